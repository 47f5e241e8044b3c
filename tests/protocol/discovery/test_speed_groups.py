"""Rare fast peers find each other, although each peer sees only a part of the directory."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import pytest

from protocol.deadlines import MAX_SILENCE_S
from protocol.discovery.directory import Directory, validate_entry
from protocol.discovery.speed_groups import SpeedGroups
from protocol.identity import RunId
from protocol.run.records import CensusRecord, LedgerState, Levels, pack_record
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.protocol.samples import RUN, SENT_AT_S, as_role, identity, record, virtual

SLOW = 100.0


class GroupedPeer:
    """A training peer with a directory and speed groups."""

    def __init__(self, number: int, speed: float, transport: MemoryTransport) -> None:
        self.identity, self.speed, self.transport = identity(number), speed, transport
        self.directory = Directory(dht=transport.dht, identity=self.identity, run=RunId(RUN))
        self.groups = SpeedGroups(self.directory, dht=transport.dht, identity=self.identity)

    async def beat(self) -> None:
        now_s = self.transport.network.now_s()
        await self.directory.publish(
            record(self.identity, tokens_per_s=self.speed, sent_at_s=now_s, sequence=int(now_s))
        )
        await self.directory.refresh()


@contextlib.asynccontextmanager
async def swarm_of(speeds: Sequence[float], *, level: int) -> AsyncIterator[list[GroupedPeer]]:
    """Peers that have read the directory at this level, and then their speed groups."""
    network, members = MemoryNetwork(), []
    async with contextlib.AsyncExitStack() as stack:
        for number, speed in enumerate(speeds):
            transport = MemoryTransport(network, identity(number).peer_id, validator=validate_entry)
            members.append(GroupedPeer(number, speed, await stack.enter_async_context(transport)))
            census = as_role(CensusRecord, record(identity(0)), ledger=LedgerState())
            levels = Levels(verified=level, unverified=level)
            members[-1].directory.layout.follow(census.model_copy(update={"levels": levels}), 0.0)
        for _ in range(2):
            await asyncio.gather(*(member.beat() for member in members))
            await asyncio.gather(*(member.groups.update() for member in members))
            await asyncio.sleep(MAX_SILENCE_S)
        yield members


@virtual
async def test_fast_peers_in_different_buckets_find_each_other_and_the_slow_majority_does_no_extra_work() -> None:
    async with swarm_of([7000.0, 8000.0, 9000.0, 13_000.0] + [SLOW] * 92, level=2) as members:
        fast = {member.identity.peer_id for member in members[:4]}
        for member in members[:4]:
            others = fast - {member.identity.peer_id}
            assert not others <= member.directory.neighbours.keys()
            assert member.groups.trainers.keys() == others
        assert not any(member.groups.trainers for member in members[4:])


@virtual
async def test_a_swarm_with_one_bucket_uses_no_speed_groups() -> None:
    async with swarm_of([8000.0, 8000.0, SLOW], level=0) as members:
        assert not any("speed" in key for member in members for key in member.transport.dht.storage._by_key)


@pytest.mark.parametrize(
    ("group", "is_valid"), [("speed6", True), ("speed7", True), ("speed8", False), ("speed06", False), ("other", False)]
)
def test_a_record_is_stored_only_in_the_groups_of_its_speed(group: str, is_valid: bool) -> None:
    own = identity(1)
    value = pack_record(record(own, tokens_per_s=SLOW), own)
    assert bool(validate_entry(f"{RUN}/{group}/0/0", own.peer_id, value, SENT_AT_S + 100.0)) == is_valid

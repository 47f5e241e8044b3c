"""The directory: its entries in the DHT, and which peers each peer sees."""

import asyncio
import math
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S, MAX_TTL_S, RECORD_TTL_S
from protocol.discovery.buckets import BUCKET_RECORDS, Bucket, Layout, bucket_to_visit, digest_of
from protocol.discovery.directory import MAX_LIFE_S, Directory, validate_entry
from protocol.identity import PeerId, RunId
from protocol.run.records import MAX_LEVEL, CensusRecord, LedgerState, Levels, MachineRecord, PeerRecord, pack_record
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.transport import DhtEntry, admissible_version
from tests.protocol.discovery.table import TableDht
from tests.protocol.samples import (
    RUN,
    SENT_AT_S,
    as_role,
    certificate,
    damaged,
    fuzz,
    identity,
    of_trainer,
    record,
    ticket,
    virtual,
)

RUN_ID = RunId(RUN)
A, B = identity(1), identity(2)
PACKED = pack_record(record(A, name="a name", tokens_per_s=12.5), A)
KEY = f"{RUN}/peers/0/0"
EXPIRES_AT_S = SENT_AT_S + 105.0


@pytest.mark.parametrize("level", [0, 1, MAX_LEVEL])
def test_a_public_record_is_accepted_only_in_its_own_bucket(level: int) -> None:
    public = pack_record(record(A, certificate=ticket(kind="public").certify(A.peer_id)), A)
    bucket = Bucket.of(digest_of(A.peer_id), level)
    own, other = bucket.key(RUN_ID), Bucket(level, bucket.number ^ 1).key(RUN_ID)
    assert validate_entry(own, A.peer_id, public, EXPIRES_AT_S)
    assert not validate_entry(other, A.peer_id, public, EXPIRES_AT_S)
    assert bool(validate_entry(other, A.peer_id, PACKED, EXPIRES_AT_S)) == (level > 0), (
        "a trusted peer may be a surveyor"
    )
    for subkey in (B.peer_id, "", "\udcff", "x" * 100_000):
        assert not validate_entry(own, subkey, PACKED, EXPIRES_AT_S)


@pytest.mark.parametrize(
    "key",
    [
        "",
        "peers/0/0",
        f"{RUN}/peers/0",
        f"{RUN}/peers/0/00",
        f"{RUN}/peers/00/0",
        f"{RUN}/peers/0/0\n",
        f"{RUN}/blobs/0/0",
        f"{RUN}/peers/-1/0",
        f"{RUN}/peers/99/0",
        f"{RUN}/peers/٠/0",
        f"{RUN.upper()}/peers/0/0",
        f"{'cd' * 32}/peers/0/0",
        "x" * 100_000,
    ],
)
def test_malformed_keys_are_refused(key: str) -> None:
    assert not validate_entry(key, A.peer_id, PACKED, EXPIRES_AT_S)


@pytest.mark.slow
@fuzz
@given(
    key=st.just(KEY) | st.text(max_size=99) | damaged(KEY.encode()).map(lambda b: b.decode(errors="surrogateescape")),
    value=st.just(PACKED) | damaged(PACKED) | st.binary(max_size=200),
)
def test_an_entry_with_any_changed_byte_is_refused(key: str, value: bytes) -> None:
    is_bucket = key in {Bucket(level, n).key(RUN_ID) for level in range(MAX_LEVEL + 1) for n in range(1 << level)}
    assert bool(validate_entry(key, A.peer_id, value, EXPIRES_AT_S)) == (is_bucket and value == PACKED)


@pytest.mark.parametrize("expires_at_s", [math.inf, -math.inf, math.nan, SENT_AT_S - 1.0, SENT_AT_S + MAX_LIFE_S + 1.0])
def test_a_record_with_an_impossible_expiry_is_refused(expires_at_s: float) -> None:
    """Otherwise the records of peers that are gone could be kept forever."""
    for at_s, is_valid in ((SENT_AT_S + MAX_LIFE_S, True), (expires_at_s, False)):
        entry = DhtEntry(subkey=A.peer_id, value=PACKED, expires_at_s=at_s)
        assert bool(admissible_version(validate_entry, KEY, entry, now_s=SENT_AT_S)) == is_valid


class DirectoryPeer:
    """A peer that publishes records and reads the directory."""

    def __init__(self, number: int, dht: TableDht, *, level: int = 0) -> None:
        self.identity = identity(number)
        self.id = self.identity.peer_id
        self.directory = Directory(dht=dht, identity=self.identity, run=RUN_ID)
        self.directory.layout.levels = Levels(verified=level, unverified=level)
        self._dht = dht
        self._sequence = 0

    async def publish(self, role: type[PeerRecord] | None = None, **changes: Any) -> bool:
        self._sequence += 1
        fields = {"sequence": self._sequence, "sent_at_s": self._dht.now_s()} | changes
        own = record(self.identity, **fields)
        return await self.directory.publish(as_role(role, own) if role else own)

    async def poll(self) -> set[PeerId]:
        return set(await self.directory.refresh())


@pytest.fixture
def dht() -> TableDht:
    return TableDht()


@virtual
async def test_peers_see_each_other_until_they_leave(dht: TableDht) -> None:
    a, b, c = (DirectoryPeer(number, dht) for number in range(3))
    assert await a.poll() == set()
    assert a.directory.all_records == {}
    for peer in (a, b, c):
        assert await peer.publish(name=f"peer {peer.id[-4:]}")
    assert await a.poll() == {b.id, c.id} == set(a.directory.peers)
    assert a.directory.peers[b.id].name == f"peer {b.id[-4:]}"
    assert set(a.directory.all_records) == {a.id, b.id, c.id}
    await b.publish(state="leaving")
    assert await a.poll() == {c.id}
    assert a.directory.all_records[b.id].state == "leaving"
    assert set(a.directory.departed) == {b.id}
    await b.publish()
    assert await a.poll() == {b.id, c.id}


@virtual
async def test_a_machine_that_is_counted_as_gone_takes_its_stage_peers_along_until_their_next_records(
    dht: TableDht,
) -> None:
    reader, machine, stage_peer, other = (DirectoryPeer(number, dht) for number in range(4))
    delegated = certificate(machine.id).delegate(machine.identity, to=stage_peer.identity)
    await machine.publish(MachineRecord)
    await other.publish()
    await reader.poll()
    await asyncio.sleep(4.0)
    await stage_peer.publish(certificate=delegated)
    assert await reader.poll() == {machine.id, stage_peer.id, other.id}
    await asyncio.sleep(2.0)
    assert reader.directory.silence_s(machine.id) == 2.0
    reader.directory.count_as_gone(machine.id)
    assert set(reader.directory.peers) == {other.id} == await reader.poll()
    await machine.publish(MachineRecord)
    await stage_peer.publish(certificate=delegated)
    assert await reader.poll() == {machine.id, stage_peer.id, other.id}


@virtual
async def test_a_silent_peer_counts_as_gone_although_the_dht_still_has_its_record(dht: TableDht) -> None:
    a, b = DirectoryPeer(1, dht), DirectoryPeer(2, dht)
    await b.publish(round=7)
    seen_until_s = 0.0
    for _ in range(60):
        if b.id in await a.poll():
            seen_until_s = asyncio.get_running_loop().time()
        await asyncio.sleep(3.0)
    assert seen_until_s == GONE_AFTER_S
    assert of_trainer(a.directory.departed[b.id]).round == 7
    await b.publish()
    assert await a.poll() == {b.id}
    await asyncio.sleep(FORGET_AFTER_S + 1.0)
    await a.poll()
    assert a.directory.departed == {}


@virtual
async def test_two_machines_with_the_same_identity_notice_it(dht: TableDht) -> None:
    one, other = DirectoryPeer(1, dht), DirectoryPeer(1, dht)
    await one.publish()
    await one.poll()
    assert not one.directory.is_shared_identity
    await other.publish(sequence=7)
    await one.poll()
    assert one.directory.is_shared_identity


@virtual
async def test_the_record_of_an_earlier_start_with_a_later_clock_is_not_another_machine(dht: TableDht) -> None:
    earlier, restarted = DirectoryPeer(1, dht), DirectoryPeer(1, dht)
    await earlier.publish(sequence=7, sent_at_s=dht.now_s() + 8.0)
    await restarted.poll()
    await restarted.publish()
    await earlier.publish(sequence=7, sent_at_s=dht.now_s() + 8.0)  # a real DHT keeps the later record
    await restarted.poll()
    assert not restarted.directory.is_shared_identity
    await earlier.publish(sequence=8, sent_at_s=dht.now_s() + 9.0)
    await restarted.poll()
    assert restarted.directory.is_shared_identity


@pytest.mark.parametrize("skew_s", [-60.0, 60.0])
@virtual
async def test_a_peer_whose_clock_is_a_minute_off_is_always_seen(dht: TableDht, skew_s: float) -> None:
    reader = DirectoryPeer(1, dht)
    for sequence in range(1, 40):
        its_now_s = dht.now_s() + skew_s
        value = pack_record(record(B, sequence=sequence, sent_at_s=its_now_s), B)
        entry = DhtEntry(subkey=B.peer_id, value=value, expires_at_s=its_now_s + GONE_AFTER_S + 60.0)
        assert admissible_version(validate_entry, KEY, entry, now_s=dht.now_s())
        dht.table[KEY][B.peer_id] = entry
        assert await reader.poll() == {B.peer_id}
        await asyncio.sleep(3.0)


@virtual
async def test_a_peer_whose_clock_was_set_back_is_seen_again_after_a_restart(dht: TableDht) -> None:
    a, b = DirectoryPeer(1, dht), DirectoryPeer(2, dht)
    await b.publish(sequence=3_600_000)
    await a.poll()
    sent_at_s = a.directory.peers[b.id].sent_at_s
    await asyncio.sleep(GONE_AFTER_S + 1.0)
    await b.publish(sequence=1, sent_at_s=sent_at_s + GONE_AFTER_S + 1.0)
    assert await a.poll() == {b.id}


@virtual
async def test_the_record_with_the_highest_sequence_counts_and_invalid_entries_are_ignored(dht: TableDht) -> None:
    a, b = DirectoryPeer(1, dht), DirectoryPeer(2, dht)
    for sequence, seen in ((7, 7), (5, 7), (8, 8)):
        await b.publish(sequence=sequence, round=sequence)
        good = dht.table[KEY][b.id]
        for subkey, value in [
            ("nobody", good.value),
            (identity(3).peer_id, good.value),
            (identity(4).peer_id, b"\xc1"),
            (identity(5).peer_id, good.value[:64] + b"\x91" * 300),
        ]:
            dht.table[KEY][subkey] = DhtEntry(subkey=subkey, value=value, expires_at_s=good.expires_at_s)
        assert await a.poll() == {b.id}
        assert of_trainer(a.directory.peers[b.id]).round == seen


@virtual
async def test_without_a_network_peers_stay_listed_until_their_records_are_old(dht: TableDht) -> None:
    a, b = DirectoryPeer(1, dht), DirectoryPeer(2, dht)
    await b.publish()
    await a.poll()
    dht.is_down = True
    assert not await a.publish()
    assert await a.poll() == {b.id}
    assert a.directory.num_failed_reads > 0
    await asyncio.sleep(GONE_AFTER_S + 1.0)
    assert await a.poll() == set()
    dht.is_down = False
    await b.publish()
    assert await a.poll() == {b.id}


async def run_swarm(
    peers: Sequence[DirectoryPeer], *, num_beats: int, num_lookers: int | None = None
) -> list[set[PeerId]]:
    """Let all peers publish, and the first `num_lookers` read the directory, `num_beats` times.

    Returns:
        For each of the first peers, the peers that it has seen.
    """
    seen: list[set[PeerId]] = [set() for _ in peers[:num_lookers]]
    for beat in range(num_beats):
        for peer in peers:
            await peer.publish()
        for looker, found in zip(peers, seen, strict=False):
            found |= set(await looker.directory.refresh(extra=bucket_to_visit(RUN_ID, beat, looker.id)))
        await asyncio.sleep(3.0)
    return seen


@virtual
async def test_a_small_swarm_uses_one_bucket_and_one_read_per_refresh(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht) for number in range(16)]
    assert all(len(seen) == 15 for seen in await run_swarm(peers, num_beats=2))
    assert {peer.directory.level for peer in peers} == {0}
    dht.num_reads = 0
    await peers[0].poll()
    assert dht.num_reads == 1


@virtual
async def test_in_a_larger_swarm_buckets_stay_small_and_each_peer_sees_all_others_in_turn(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht) for number in range(48)]
    for peer in peers:
        peer.directory.layout.follow(census(levels=Levels(verified=2, unverified=2)), 0.0)
    seen = await run_swarm(peers, num_beats=14, num_lookers=3)
    assert max([len(await dht.get(Bucket(2, number).key(RUN_ID))) for number in range(4)]) < BUCKET_RECORDS
    assert min(map(len, seen)) == 47


@virtual
async def test_peers_in_the_same_neighbourhood_see_each_other(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht, level=1) for number in range(48)]
    await run_swarm(peers, num_beats=1)
    neighbours = {peer.id: set(peer.directory.neighbours) for peer in peers}
    assert all(one in neighbours[other] for one, others in neighbours.items() for other in others)
    assert all(BUCKET_RECORDS / 2 < len(others) < BUCKET_RECORDS for others in neighbours.values())
    own = peers[0].directory
    assert set(own.neighbourhood) == neighbours[peers[0].id] | {peers[0].id}


@virtual
async def test_the_directory_works_over_a_transport_that_checks_every_record() -> None:
    network = MemoryNetwork()
    async with (
        MemoryTransport(network, A.peer_id, validator=validate_entry) as near,
        MemoryTransport(network, B.peer_id, validator=validate_entry) as far,
    ):
        here = Directory(dht=near.dht, identity=A, run=RUN_ID)
        there = Directory(dht=far.dht, identity=B, run=RUN_ID)
        for sequence in range(1, 30):
            assert await here.publish(record(A, sequence=sequence, sent_at_s=network.now_s()))
            assert await there.publish(record(B, sequence=sequence, sent_at_s=network.now_s()))
            assert (await here.refresh())[B.peer_id].sequence == sequence
            assert (await there.refresh())[A.peer_id].sequence == sequence
            await asyncio.sleep(3.0)
        forged = pack_record(record(A, sequence=99, sent_at_s=network.now_s()), A)
        assert not await far.dht.store(KEY, B.peer_id, forged, ttl_s=60.0)


@virtual
async def test_a_peer_is_forgotten_only_when_no_node_can_hold_its_last_record(dht: TableDht) -> None:
    reader, other = DirectoryPeer(0, dht), DirectoryPeer(1, dht)
    await other.publish()
    await reader.poll()
    for wait_s, is_remembered in ((MAX_TTL_S, True), (GONE_AFTER_S + 1.0, False)):
        await asyncio.sleep(wait_s)
        await reader.poll()
        assert math.isfinite(reader.directory.silence_s(other.id)) == is_remembered


def census(**changes: Any) -> CensusRecord:
    return as_role(CensusRecord, record(A), **{"ledger": LedgerState()} | changes)


def test_only_a_trusted_peer_can_store_a_census_and_only_in_the_bucket_that_it_names() -> None:
    subkey = f"{A.peer_id}/census"
    public = census(certificate=ticket(kind="public").certify(A.peer_id))
    assert validate_entry(KEY, subkey, pack_record(census(), A), EXPIRES_AT_S)
    assert not validate_entry(KEY, subkey, pack_record(public, A), EXPIRES_AT_S)
    assert not validate_entry(KEY, subkey, pack_record(census(level=1), A), EXPIRES_AT_S)
    assert not validate_entry(KEY, A.peer_id, pack_record(census(), A), EXPIRES_AT_S)


def test_an_older_census_counts_only_after_the_newer_one_has_expired() -> None:
    layout = Layout()
    assert layout.follow(census(sequence=2, sent_at_s=SENT_AT_S + 3600.0), 0.0)
    assert not layout.follow(census(sequence=1), RECORD_TTL_S)
    assert layout.follow(census(sequence=1), RECORD_TTL_S + 1.0)

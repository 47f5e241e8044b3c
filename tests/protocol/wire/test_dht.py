"""The rules that the real and the simulated DHT share: what a heartbeat waits for, and what a trusted node sends."""

import asyncio
import random
from collections import Counter
from types import SimpleNamespace
from typing import cast

import pytest

from protocol.deadlines import DHT_WAIT_S, GONE_AFTER_S, HEARTBEAT_S
from protocol.helpers.bounded_table import Priority, Rank
from protocol.identity import PeerId
from protocol.wire.dht import NUM_HOLDERS, DhtReply, DhtRequest, ReplicatedDht
from protocol.wire.dht_budget import BURST_S, MAX_BYTES_PER_S, MAX_PAUSE_S
from protocol.wire.dht_storage import MAX_ENTRIES_PER_KEY
from protocol.wire.slots import Member
from protocol.wire.transport import Author, DhtEntry, Gatekeeper
from tests.protocol.samples import now_s, virtual

PUBLIC = Member(invitation="forum", is_trusted=False)
TRUSTED = Member(invitation="friends", is_trusted=True)


class ListedDht(ReplicatedDht):
    """The first nodes of the list are the nearest ones to every key. Only the last node is trusted. A value begins
    with its author."""

    def __init__(self, nodes: list[ListedDht], member: Member) -> None:
        super().__init__(PeerId(str(len(nodes))), validator=None, unix_time=now_s, rng=random.Random(len(nodes)))
        gate = SimpleNamespace(
            is_trusted=member.is_trusted,
            author_of=lambda value: Author(PeerId(value.partition(b" ")[0].decode()), Priority),
            note_call=lambda peer: None,
            priority=lambda peer: Priority(Rank.VERIFIED if peer == "verified" else Rank.CONNECTED),
        )
        self.gate = cast(Gatekeeper, gate)
        self.nodes = nodes
        self.member = member
        self.delay_s = 0.0
        self.hides_records = False
        self.served = Counter[str]()

    def _nearest(self, key: str, *, trusted_only: bool) -> dict[PeerId, Member]:
        return {node.peer_id: node.member for node in (self.nodes[-1:] if trusted_only else self.nodes[:NUM_HOLDERS])}

    async def _search(self, key: str) -> None:
        pass

    async def _call(self, peer: PeerId, request: DhtRequest) -> DhtReply:
        node = self.nodes[int(peer)]
        await asyncio.sleep(node.delay_s)
        if node.hides_records:
            return DhtReply(is_accepted=True)
        reply = node.serve(request, caller=self.peer_id, member=self.member)
        node.served.update(calls=1, entries=len(reply.entries))
        return reply

    async def beat(self) -> dict[str, float]:
        """Publish and read; returns the age of each record."""
        assert await self.store("key", self.peer_id, f"{self.peer_id} {now_s()}".encode(), ttl_s=100.0)
        return {entry.subkey: now_s() - float(entry.value.split()[1]) for entry in await self.get("key")}

    def serve_crowd(self, num_peers: int, *, key: str = "other") -> list[DhtReply]:
        return [self.serve(DhtRequest(key=key), caller=PeerId(f"x{n}"), member=PUBLIC) for n in range(num_peers)]


def listed_nodes() -> list[ListedDht]:
    """The holders, a writer, a reader and the trusted node."""
    nodes: list[ListedDht] = []
    for member in [*[PUBLIC] * (NUM_HOLDERS + 2), TRUSTED]:
        nodes += [ListedDht(nodes, member)]
    return nodes


@pytest.mark.parametrize("slow", [0, -1])
@virtual
async def test_a_slow_holder_or_backup_delays_only_one_heartbeat_briefly(slow: int) -> None:
    *_, writer, reader, _ = nodes = listed_nodes()
    await reader.beat()
    nodes[slow].delay_s = 2.3
    waited_s = 0.0
    for _round in range(20):
        await writer.beat()
        started_s = now_s()
        assert (await reader.beat())[writer.peer_id] < HEARTBEAT_S
        waited_s += now_s() - started_s
        await asyncio.sleep(HEARTBEAT_S)
    assert waited_s == pytest.approx(DHT_WAIT_S)


@virtual
async def test_if_all_answers_are_late_they_serve_the_next_heartbeat() -> None:
    *_, writer, reader, _ = nodes = listed_nodes()
    await reader.beat()
    await writer.beat()
    for node in nodes:
        node.delay_s = 2.3
    for is_seen in (False, True):
        assert (writer.peer_id in await reader.beat()) == is_seen
        await asyncio.sleep(HEARTBEAT_S)


@virtual
async def test_a_reader_gets_each_record_once_and_not_from_the_backup() -> None:
    *holders, writer, reader, trusted = listed_nodes()
    await writer.beat()
    for _ in range(5):
        await reader.beat()
    assert sum(holder.served["entries"] for holder in holders) == 1
    assert trusted.served["entries"] == 0


@pytest.mark.parametrize("num_peers", [128, 512])
@virtual
async def test_a_backup_keeps_hidden_peers_visible_with_a_bounded_rate_of_calls(num_peers: int) -> None:
    *holders, writer, reader, trusted = listed_nodes()
    for holder in holders:
        holder.hides_records = True
    for number in range(42):
        if number % 10 == 0:
            trusted.serve_crowd(num_peers)
        await writer.beat()
        assert (await reader.beat())[writer.peer_id] < GONE_AFTER_S
        await asyncio.sleep(HEARTBEAT_S)
    assert trusted.served["calls"] / 2 * num_peers / now_s() < 50
    await asyncio.sleep(MAX_PAUSE_S)
    assert trusted.serve_crowd(1)[0].pause_s == 0.0


@virtual
async def test_a_flood_of_reads_gets_bounded_traffic_and_does_not_slow_verified_peers() -> None:
    *_, trusted = listed_nodes()
    await trusted.store("key", "record", bytes(8000), ttl_s=100.0)
    sent_bytes = 0
    for _second in range(10):
        replies = trusted.serve_crowd(200, key="key")
        sent_bytes += sum(len(entry.value) for reply in replies for entry in reply.entries)
        for name, member in {"verified": PUBLIC, "friend": TRUSTED}.items():
            reply = trusted.serve(DhtRequest(key="key"), caller=PeerId(name), member=member)
            assert (len(reply.entries), reply.pause_s) == (1, 0.0)
        await asyncio.sleep(1.0)
    assert 0 < sent_bytes <= MAX_BYTES_PER_S * (now_s() + BURST_S)


@virtual
async def test_a_node_can_store_only_its_own_records() -> None:
    """Otherwise it could copy a trusted peer's record into every bucket, or speak for any number of keys."""
    holder, *_ = listed_nodes()
    request = DhtRequest(key="key", entry=DhtEntry(subkey="author", value=b"author 0", expires_at_s=now_s() + 100.0))
    assert not holder.serve(request, caller=PeerId("other"), member=TRUSTED).is_accepted
    assert not holder.storage.get("key")
    assert holder.serve(request, caller=PeerId("author"), member=PUBLIC).is_accepted


@virtual
async def test_the_invented_records_in_one_holders_answer_displace_no_other_records() -> None:
    *_, writer, reader, _ = listed_nodes()
    await writer.beat()
    await reader.beat()
    invented = [
        DhtEntry(subkey=f"x{n}", value=b"x 0", expires_at_s=now_s() + 100.0) for n in range(MAX_ENTRIES_PER_KEY)
    ]
    for entry in invented:
        reader._keep("key", entry, holder="liar")
    assert writer.peer_id in [record.entry.subkey for record in reader.storage.get("key")]

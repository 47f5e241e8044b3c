"""The directory: its entries in the DHT, and which peers each peer sees."""

import asyncio
import hashlib
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S
from protocol.discovery.directory import (
    BUCKET_RECORDS,
    MAX_LIFE_S,
    Directory,
    bucket_key,
    bucket_to_visit,
    validate_entry,
)
from protocol.errors import StreamClosedError
from protocol.identity import PeerId, RunId
from protocol.run.membership import Membership
from protocol.run.records import BootstrapRecord, MachineRecord, PeerRecord, pack_record
from protocol.run.run_facts import RunFacts
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.transport import Dht, DhtEntry, is_admissible
from tests.protocol.samples import (
    RUN,
    SENT_AT_S,
    as_role,
    certificate,
    damaged,
    fuzz,
    identity,
    manifest,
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


def digest(peer: str) -> bytes:
    return hashlib.sha256(peer.encode()).digest()


@pytest.mark.parametrize("level", [0, 1, 5, 17])
def test_a_record_is_accepted_only_in_its_own_bucket(level: int) -> None:
    own = bucket_key(RUN_ID, level, digest(A.peer_id))
    assert validate_entry(own, A.peer_id, PACKED, EXPIRES_AT_S)
    number = int(own.rpartition("/")[2])
    assert not validate_entry(f"{RUN}/peers/{level}/{number + 1}", A.peer_id, PACKED, EXPIRES_AT_S)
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
    assert validate_entry(key, A.peer_id, value, EXPIRES_AT_S) == ((key, value) == (KEY, PACKED))


@pytest.mark.parametrize("expires_at_s", [math.inf, -math.inf, math.nan, SENT_AT_S - 1.0, SENT_AT_S + MAX_LIFE_S + 1.0])
def test_a_record_with_an_impossible_expiry_is_refused(expires_at_s: float) -> None:
    """Otherwise old records could outlast newer ones."""
    assert is_admissible(validate_entry, KEY, A.peer_id, PACKED, SENT_AT_S + MAX_LIFE_S, SENT_AT_S)
    assert not is_admissible(validate_entry, KEY, A.peer_id, PACKED, expires_at_s, SENT_AT_S)


class TableDht(Dht):
    """A table that several directories share in place of a DHT. Its clock is that of the event loop."""

    def __init__(self) -> None:
        self.table: dict[str, dict[str, DhtEntry]] = defaultdict(dict)
        self.is_down = False
        self.num_reads = 0

    def now_s(self) -> float:
        return SENT_AT_S + asyncio.get_running_loop().time()

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float, trusted_only: bool = False) -> bool:
        if self.is_down:
            raise StreamClosedError("the network is down")
        entry = DhtEntry(subkey=subkey, value=value, expires_at_s=self.now_s() + ttl_s)
        self.table[key][subkey] = entry
        return True

    async def get(self, key: str, *, trusted_only: bool = False) -> list[DhtEntry]:
        if self.is_down:
            raise StreamClosedError("the network is down")
        self.num_reads += 1
        return [entry for entry in self.table[key].values() if entry.expires_at_s > self.now_s()]


class DirectoryPeer:
    """A peer that publishes records and reads the directory."""

    def __init__(self, number: int, dht: TableDht, *, level: int = 0) -> None:
        self.identity = identity(number)
        self.id = self.identity.peer_id
        self.directory = Directory(dht=dht, identity=self.identity, run=RUN_ID)
        self.directory.level = level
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


@pytest.mark.parametrize("skew_s", [-60.0, 60.0])
@virtual
async def test_a_peer_whose_clock_is_a_minute_off_is_always_seen(dht: TableDht, skew_s: float) -> None:
    reader = DirectoryPeer(1, dht)
    for sequence in range(1, 40):
        its_now_s = dht.now_s() + skew_s
        value = pack_record(record(B, sequence=sequence, sent_at_s=its_now_s), B)
        entry = DhtEntry(subkey=B.peer_id, value=value, expires_at_s=its_now_s + GONE_AFTER_S + 60.0)
        assert is_admissible(validate_entry, KEY, B.peer_id, value, entry.expires_at_s, dht.now_s())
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


def shares_bucket(peer: PeerId, other: PeerId, level: int) -> bool:
    return bucket_key(RUN_ID, level, digest(peer)) == bucket_key(RUN_ID, level, digest(other))


@virtual
async def test_a_small_swarm_uses_one_bucket_and_two_reads_per_refresh(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht) for number in range(16)]
    assert all(len(seen) == 15 for seen in await run_swarm(peers, num_beats=2))
    assert {peer.directory.level for peer in peers} == {0}
    dht.num_reads = 0
    await peers[0].poll()
    assert dht.num_reads == 2


@virtual
async def test_in_a_larger_swarm_buckets_stay_small_and_each_peer_sees_all_others_in_turn(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht) for number in range(48)]
    await run_swarm(peers, num_beats=1)
    await asyncio.sleep(200.0)  # the first records at level 0 expire
    seen = await run_swarm(peers, num_beats=20, num_lookers=3)
    assert {peer.directory.level for peer in peers} <= {1, 2}
    assert max([len(await dht.get(key)) for key in list(dht.table)]) <= 2 * BUCKET_RECORDS
    assert min(map(len, seen)) == 47


@virtual
async def test_in_a_larger_swarm_a_survey_finds_all_peers_and_all_peers_find_the_bootstrap_node(dht: TableDht) -> None:
    peers = [DirectoryPeer(number, dht, level=1 + number % 2) for number in range(60)]
    bootstrap = DirectoryPeer(60, dht, level=1)
    await bootstrap.publish(BootstrapRecord)
    for peer in peers:
        await peer.publish()
    found = [record.peer for _ in range(6) for record in await bootstrap.directory.survey()]
    assert set(found) == {peer.id for peer in [*peers, bootstrap]}
    assert bootstrap.directory.peers == {}, "most of them do not have our record"
    assert all([bootstrap.id in await peer.poll() for peer in peers])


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
async def test_a_new_peer_finds_the_bucket_level_of_a_large_swarm(dht: TableDht) -> None:
    newcomer = DirectoryPeer(5000, dht)
    numbers = [number for number in range(4000) if shares_bucket(identity(number).peer_id, newcomer.id, 7)]
    neighbours = [
        DirectoryPeer(number, dht, level=7) for number in numbers[:20]
    ]  # part of a swarm of about 20 · 2^7 peers
    for peer in neighbours:
        await peer.publish()
    assert await newcomer.poll() == {peer.id for peer in neighbours}
    assert newcomer.directory.level == 7


@virtual
async def test_a_small_group_that_was_separated_finds_the_swarm_again(dht: TableDht) -> None:
    group = [DirectoryPeer(number, dht) for number in range(2)]
    await run_swarm(group, num_beats=1)
    numbers = [number for number in range(100, 200) if shares_bucket(identity(number).peer_id, group[0].id, 2)]
    swarm = [DirectoryPeer(number, dht, level=2) for number in numbers]
    for _ in range(20):
        for peer in [*swarm, *group]:
            await peer.publish()
        await group[0].poll()
        await asyncio.sleep(3.0)
    assert group[0].directory.level == 2
    assert await group[0].poll() >= {peer.id for peer in swarm}


@virtual
async def test_a_bucket_that_is_small_by_chance_keeps_contact_with_the_swarm(dht: TableDht) -> None:
    buckets = defaultdict(list)
    for number in range(200):
        buckets[bucket_key(RUN_ID, 2, digest(identity(number).peer_id))].append(number)
    numbers = [
        number for bucket, size in zip(buckets.values(), (5, 16, 16, 16), strict=True) for number in bucket[:size]
    ]
    peers = [DirectoryPeer(number, dht, level=2) for number in numbers]
    newcomer = DirectoryPeer(numbers[0], dht)
    await run_swarm([*peers[1:], newcomer], num_beats=6)
    assert {peer.directory.level for peer in [*peers[1:], newcomer]} == {2}


@virtual
async def test_a_swarm_that_has_shrunk_uses_one_bucket_again(dht: TableDht) -> None:
    few = [DirectoryPeer(number, dht, level=6) for number in range(4)]
    assert all(len(seen) == 3 for seen in await run_swarm(few, num_beats=4))
    assert {peer.directory.level for peer in few} == {0}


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
async def test_a_full_public_invitation_gets_room_only_when_one_of_its_peers_is_gone(
    dht: TableDht, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.discovery.directory._MAX_SIGHTINGS_PER_INVITATION", 1)
    reader, first, second = (DirectoryPeer(number, dht) for number in range(3))
    public = ticket(kind="public")
    for peer in (first, second):
        await peer.publish(certificate=public.certify(peer.id))
        assert await reader.poll() == {first.id}
    await asyncio.sleep(GONE_AFTER_S + 1.0)
    await second.publish(certificate=public.certify(second.id))
    assert await reader.poll() == {second.id}


def test_a_public_peer_cannot_store_its_record_under_the_key_of_trusted_peers() -> None:
    public = pack_record(record(A, certificate=ticket("forum", kind="public").certify(A.peer_id)), A)
    assert validate_entry(KEY, A.peer_id, public, EXPIRES_AT_S)
    assert validate_entry(f"{RUN}/trusted/0/0", A.peer_id, PACKED, EXPIRES_AT_S)
    assert not validate_entry(f"{RUN}/trusted/0/0", A.peer_id, public, EXPIRES_AT_S)


@virtual
async def test_only_trusted_nodes_hold_the_key_of_trusted_peers(dht: TableDht) -> None:
    peer = DirectoryPeer(0, dht)
    peer.directory.membership = Membership(RunFacts(manifest()), unix_time=dht.now_s)
    peer.directory.membership.has_public_peers = True
    with patch.object(dht, "store", wraps=dht.store) as store, patch.object(dht, "get", wraps=dht.get) as get:
        await peer.poll()
        await peer.publish()
    for method in (store, get):
        assert {call.args[0] for call in method.call_args_list if call.kwargs["trusted_only"]} == {f"{RUN}/trusted/0/0"}

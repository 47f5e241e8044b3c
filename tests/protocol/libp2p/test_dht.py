"""The libp2p DHT with malicious peers: first its search alone, then a live node."""

import asyncio
import math
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import msgpack
import pytest

from protocol.libp2p.dht import Libp2pDht, live_entries
from protocol.libp2p.dht_storage import MAX_ENTRIES_PER_KEY
from protocol.libp2p.hivemind import (
    DHTID,
    DictionaryDHTValue,
    PeerID,
    ValueWithExpiration,
    dht_pb2,
)
from protocol.wire.slots import Member
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.protocol.nodes import Attacker, answers, node_process, transport_in
from tests.protocol.samples import bomb, identity, virtual


def test_of_a_nodes_answer_only_live_and_complete_records_count() -> None:
    answer, soon_s = DictionaryDHTValue(), time.time() + 60
    with answer.freeze():  # otherwise the expired record would be dropped at once
        answer.store("expired", msgpack.packb(["run/x", b"v"]), 1.0)
    answer.store("no bytes", [300], soon_s)
    answer.store("other key", msgpack.packb(["run/y", b"v"]), soon_s)
    answer.store("good", msgpack.packb(["run/x", b"v"]), soon_s)
    assert [entry.subkey for entry in live_entries("run/x", ValueWithExpiration(answer, soon_s))] == ["good"]


@virtual
async def test_a_search_returns_only_nodes_that_answer() -> None:
    """A single participant can invent any number of nodes that are nearer than all real ones."""
    key = DHTID.generate("key")
    real = {DHTID(int(key) ^ 1 << bit): f"real {bit}" for bit in range(100, 120)}
    invented = {DHTID(int(key) ^ number): f"invented {number}" for number in range(1, 33)}

    async def find(peer: str, keys: list[DHTID]) -> dict[DHTID, tuple[None, dict[DHTID, str]]] | None:
        if peer in real.values():
            return {key: (None, invented)}
        await asyncio.sleep(3.0)
        return None

    dht = Libp2pDht(mock.Mock(), None, connect=mock.AsyncMock())
    dht._node = mock.Mock(node_id=DHTID.generate("own"), _call_find_with_blacklist=find)
    dht._node.protocol.bucket_size = 20
    dht._node.protocol.routing_table.get_nearest_neighbors.return_value = [*real.items()]
    assert set(await dht._search(key, lambda value: None)) == {dht._node.node_id, *real}


@virtual
async def test_heartbeats_search_again_only_after_a_while_or_when_a_holder_fails() -> None:
    nodes = {DHTID.generate(str(number)): f"node {number}" for number in range(20)}
    asked: list[str] = []
    is_answering = True

    async def find(peer: str, keys: list[DHTID]) -> dict[DHTID, tuple[None, dict[DHTID, str]]] | None:
        asked.append(peer)
        return {keys[0]: (None, {})} if is_answering else None

    async def num_finds() -> int:
        asked.clear()
        await dht.store("key", "own", b"record", ttl_s=60.0)
        await dht.get("key")
        return len(asked)

    dht = Libp2pDht(mock.Mock(), None, connect=mock.AsyncMock())
    dht._node = mock.MagicMock(node_id=DHTID.generate("own"), _call_find_with_blacklist=find)
    dht._node.protocol.bucket_size = 20
    dht._node.protocol.routing_table.get_nearest_neighbors.return_value = [*nodes.items()]
    dht._node.protocol.call_store = mock.AsyncMock(return_value=[True])
    assert [await num_finds() for _ in range(3)] == [22, 2, 2]
    await asyncio.sleep(41)
    assert await num_finds() == 22
    is_answering = False
    assert await num_finds() == 2 + 20


@virtual
async def test_a_trusted_node_holds_a_key_that_public_peers_surround() -> None:
    key, trusted = DHTID.generate(source="key"), identity(1).peer_id
    sybils = {DHTID(int(key) ^ number): PeerID.from_base58(identity(number).peer_id) for number in range(2, 32)}
    dht = Libp2pDht(mock.Mock(), None, connect=mock.AsyncMock())
    dht.gate = mock.Mock(is_trusted=False, trusted_peers=lambda: [trusted])
    dht.gate.member = lambda peer: Member(invitation="any", is_trusted=peer == trusted)
    dht._daemon.peer_id = PeerID.from_base58(identity(0).peer_id)
    find = mock.AsyncMock(side_effect=lambda peer, keys: {keys[0]: (None, sybils)})
    dht._node = mock.MagicMock(node_id=DHTID.generate("own"), _call_find_with_blacklist=find)
    dht._node.protocol.bucket_size = 20
    dht._node.protocol.routing_table.get_nearest_neighbors.return_value = [*sybils.items()][:20]
    store = dht._node.protocol.call_store = mock.AsyncMock(return_value=[True])
    await dht.get("key")
    assert trusted in [call.args[0].to_base58() for call in find.call_args_list]
    await dht.store("key", "own", b"record", ttl_s=60.0)
    assert trusted in [call.args[0].to_base58() for call in store.call_args_list]
    assert store.call_count == 8


@pytest.mark.net
async def test_asking_for_the_time_does_not_count_against_the_quota(tmp_path: Path) -> None:
    async with transport_in(tmp_path / "a") as volunteer, transport_in(tmp_path / "b") as stranger:
        peer = await stranger.dial((await volunteer.addresses())[0])
        stranger.guard(mock.Mock(knows_run=False, member=lambda _: None))  # so that it does not enter the DHT
        assert await stranger.dht.clock_difference_s(peer) is not None
        assert volunteer.traffic.total_bytes == 0


@pytest.fixture(scope="module")
def victim(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[subprocess.Popen[str], str]]:
    with node_process(tmp_path_factory.mktemp("victim")) as started:
        yield started


@asynccontextmanager
async def attack(folder: Path, victim: tuple[subprocess.Popen[str], str]) -> AsyncIterator[Attacker]:
    """An attacker connected to the victim, which must keep running and answering."""
    process, address = victim
    async with transport_in(folder) as transport:
        peer = await transport.connect(address)
        assert await answers(transport, peer)
        yield Attacker(transport, peer)
        assert process.poll() is None, "the node ended"
        assert await answers(transport, peer)


@pytest.mark.slow
@pytest.mark.net
async def test_a_live_node_refuses_malformed_and_forged_records_and_stores_valid_ones(
    tmp_path: Path, victim: tuple[subprocess.Popen[str], str]
) -> None:
    async with attack(tmp_path, victim) as attacker:
        soon_s, me, good = time.time() + 60, msgpack.packb("me"), msgpack.packb(["run/x", b"me: hello"])
        for depth in (7, 300, 5000):
            assert await attacker.is_refused("run/x", bomb(depth), b"v", soon_s)
            assert await attacker.is_refused("run/x", me, bomb(depth), soon_s)
            assert await attacker.is_refused("run/x", b"", bomb(depth), soon_s)  # as a whole dictionary
        assert await attacker.is_refused("run/x", b"\xdd\x7f\xff\xff\xff" + bytes(100_000), b"v", soon_s)
        for expiry_s in (math.inf, math.nan, time.time() + 3600, time.time() - 1):
            assert await attacker.is_refused("run/x", me, good, expiry_s)
        assert await attacker.is_refused("run/other", me, good, soon_s)  # the value names another key
        for subkey in ("you", None, 7):
            assert await attacker.is_refused("run/x", msgpack.packb(subkey), good, soon_s)
        assert await attacker.is_refused("run/x", me, good, soon_s, in_cache=True)
        assert await attacker.is_refused("run/x", me, msgpack.packb(["run/x", b"me" + bytes(MAX_VALUE_BYTES)]), soon_s)
        assert await attacker.is_refused("run/x", me, good, soon_s, peer=dht_pb2.NodeInfo(node_id=bytes(20)))
        assert await attacker.store("run/x", me, good, soon_s) == [True]
        assert [entry.value for entry in await attacker.transport.dht.get("run/x")] == [b"me: hello"]


@pytest.mark.net
async def test_a_live_node_stores_a_limited_number_of_records_per_key(
    tmp_path: Path, victim: tuple[subprocess.Popen[str], str]
) -> None:
    async with attack(tmp_path, victim) as attacker:
        key, soon_s = DHTID.generate(source="run/flood").to_bytes(), time.time() + 60

        async def burst(start: int) -> None:
            numbers = range(start, start + 60)
            request = dht_pb2.StoreRequest(
                keys=[key] * 60,
                subkeys=[msgpack.packb(f"{number}") for number in numbers],
                values=[msgpack.packb(["run/flood", b"%d" % number + bytes(4000)]) for number in numbers],
                expiration_time=[soon_s] * 60,
                in_cache=[False] * 60,
            )
            await attacker.call("rpc_store", request, dht_pb2.StoreResponse)

        for start in range(0, 900, 300):
            await asyncio.gather(*(burst(start + offset) for offset in range(0, 300, 60)))
        assert len(await attacker.transport.dht.get("run/flood")) <= MAX_ENTRIES_PER_KEY


def test_invented_neighbours_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.dht._MAX_NAMED_PEERS", 2)
    dht = Libp2pDht(mock.Mock(), None, connect=mock.AsyncMock())
    source, *named = (PeerID(bytes([number])) for number in range(5))
    dht._note_source(source, named)
    assert list(dht._named_by) == named[-2:]

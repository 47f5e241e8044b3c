"""The libp2p DHT and malicious messages: first its storage and checks alone, then a live node."""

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

from protocol.errors import ProtocolError
from protocol.libp2p.dht import MAX_ENTRIES_PER_KEY, MAX_KEYS, BoundedStorage, Libp2pDht, live_entries
from protocol.libp2p.hivemind import (
    DHTID,
    DictionaryDHTValue,
    PeerID,
    ValueWithExpiration,
    bounded_loads,
    check_response,
    dht_pb2,
    node_id,
)
from tests.protocol.nodes import Attacker, answers, node_process, transport_in
from tests.protocol.samples import bomb, identity, virtual

net = pytest.mark.net


def test_deeply_nested_messages_are_refused() -> None:
    table = msgpack.ExtType(0x50, msgpack.packb([8, 1.0, [["subkey", b"value", 1.0]]]))  # as the DHT sends its tables
    assert isinstance(bounded_loads(msgpack.packb(table)), DictionaryDHTValue)
    nested = msgpack.ExtType(0x50, msgpack.packb([8, 1.0, [["subkey", table, 1.0]]]))
    for data in (msgpack.packb(nested), bomb(1), bomb(300), bomb(5000), b"\x91" * 100_000, b"\xdd\x7f\xff\xff\xff"):
        with pytest.raises(ProtocolError, match=r"bad msgpack: ."):
            bounded_loads(data)


def test_storage_keeps_the_newest_record_and_refuses_impossible_ones() -> None:
    storage, now_s = BoundedStorage(), time.time()
    for expiry_s in (math.inf, -math.inf, math.nan, 0.0, 1e300):
        assert not storage.store_subkey(DHTID(1), "s", b"v", expiry_s)
    assert not storage.store(DHTID(1), b"a value without a subkey", now_s + 60)
    assert storage.get(DHTID(1)) is None
    assert storage.store_subkey(DHTID(1), "s", b"new", now_s + 60)
    assert not storage.store_subkey(DHTID(1), "s", b"old", now_s + 30)
    found = storage.get(DHTID(1))
    assert found is not None
    assert found.value.get("s") == (b"new", now_s + 60)


def test_after_a_wrong_clock_was_set_back_new_records_replace_the_old_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    storage, now_s = BoundedStorage(), time.time()
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s + 3600)
        assert storage.store_subkey(DHTID(1), "s", b"old", now_s + 3660)
    assert storage.get(DHTID(1)) is None
    assert storage.store_subkey(DHTID(1), "s", b"new", now_s + 60)


def test_when_the_storage_is_full_existing_records_can_still_be_updated() -> None:
    storage, now_s = BoundedStorage(), time.time()
    honest = DHTID(7)
    assert storage.store_subkey(honest, "me", b"1", now_s + 60)
    kept = sum(storage.store_subkey(honest, f"sybil {n}", bytes(8), now_s + 60) for n in range(2000))
    assert kept == MAX_ENTRIES_PER_KEY - 1
    kept = sum(storage.store_subkey(DHTID(n), "x", bytes(4000), now_s + 60) for n in range(100, 5000))
    assert kept == MAX_KEYS - 1
    assert storage.store_subkey(honest, "me", b"2", now_s + 61)
    assert storage.total_bytes <= MAX_KEYS * 4000 + MAX_ENTRIES_PER_KEY * 8


def test_forged_answers_that_would_end_or_misdirect_a_search_are_refused() -> None:
    peer, other = (PeerID.from_base58(identity(number).peer_id) for number in (1, 2))
    endless = dht_pb2.FindResult(type=dht_pb2.FOUND_DICTIONARY, value=b"", expiration_time=math.inf)
    forged = dht_pb2.FindResult(nearest_node_ids=[node_id(peer).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    honest = dht_pb2.FindResult(nearest_node_ids=[node_id(other).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    check_response(dht_pb2.FindResponse(results=[honest]), peer)
    for bad in (
        dht_pb2.FindResponse(results=[endless]),
        dht_pb2.FindResponse(results=[forged]),
        dht_pb2.PingResponse(peer=dht_pb2.NodeInfo(node_id=node_id(other).to_bytes())),
    ):
        with pytest.raises(ProtocolError):
            check_response(bad, peer)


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

    dht = Libp2pDht(mock.Mock(), None)
    dht._node = mock.Mock(node_id=DHTID.generate("own"), _call_find_with_blacklist=find)
    dht._node.protocol.bucket_size = 20
    dht._node.protocol.routing_table.get_nearest_neighbors.return_value = [*real.items()]
    assert set(await dht._search(key, lambda value: None)) == {dht._node.node_id, *real}


# ---- a live node ----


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


@net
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
        assert await attacker.is_refused("run/x", me, msgpack.packb(["run/x", b"me" + bytes(5000)]), soon_s)
        assert await attacker.is_refused("run/x", me, good, soon_s, peer=dht_pb2.NodeInfo(node_id=bytes(20)))
        assert await attacker.store("run/x", me, good, soon_s) == [True]
        assert [entry.value for entry in await attacker.transport.dht.get("run/x")] == [b"me: hello"]


@net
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

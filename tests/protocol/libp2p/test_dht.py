"""The libp2p DHT with malicious peers: first its search alone, then a live node."""

import asyncio
import math
import time
from functools import partial
from pathlib import Path
from unittest import mock

import pytest

from protocol.deadlines import DHT_WAIT_S, PING_S, QUICK_REPLY_S
from protocol.libp2p.dht import RECORDS_PROTOCOL, Libp2pDht
from protocol.libp2p.dht_checks import node_id
from protocol.libp2p.hivemind import DHTID, P2PHandlerError, PeerID, dht_pb2
from protocol.libp2p.protobuf import RecordsReply, RecordsRequest
from protocol.wire.dht import NUM_HOLDERS, SEARCH_INTERVAL_S, SEARCH_WIDTH
from protocol.wire.slots import Member
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.protocol.nodes import answers, node_process, transport_in
from tests.protocol.samples import bomb, identity, now_s, virtual


class FakeRouting:
    """A real routing table with 20 peers, and fake calls. `peers` is ordered by the distance from "key"."""

    def __init__(self) -> None:
        from hivemind.dht.routing import RoutingTable  # only after our patches

        peers = (PeerID.from_base58(identity(number).peer_id) for number in range(30))
        *self.peers, own = sorted(peers, key=lambda peer: node_id(peer) ^ DHTID.generate(source="key"))
        self.table = RoutingTable(node_id(own), bucket_size=20, depth_modulo=5)
        for peer in self.peers[4:24]:
            self.add(peer)
        self.named: list[PeerID] = []
        self.silent: list[PeerID] = []
        self.called: list[PeerID] = []
        self.num_finds = 0
        daemon = mock.Mock(peer_id=own, call_protobuf_handler=self.call)
        self.dht = Libp2pDht(daemon, peer_id=own.to_base58(), validator=None, connect=mock.AsyncMock())
        protocol = mock.AsyncMock(bucket_size=20, routing_table=self.table)
        protocol.call_ping.side_effect = self.add
        protocol.update_routing_table.side_effect = lambda _, peer, responded: self.table.__delitem__(node_id(peer))
        self.dht._node = mock.Mock(node_id=node_id(own), protocol=protocol, _call_find_with_blacklist=self.find)

    def add(self, peer: PeerID) -> None:
        self.table.add_or_update_node(node_id(peer), peer)

    async def find(self, peer: PeerID, keys: list[DHTID]) -> object:
        self.num_finds += 1
        if peer in self.silent:
            await asyncio.sleep(PING_S)
            return None
        self.add(peer)
        return {keys[0]: (None, {node_id(other): other for other in self.named})}

    async def call(self, peer: PeerID, *_: object) -> object:
        self.called.append(peer)
        await asyncio.sleep(1000.0 if peer in self.silent else 0.0)
        return RecordsReply(is_accepted=True)

    async def store(self) -> set[PeerID]:
        """Returns the nodes that were called."""
        self.called.clear()
        await self.dht.store("key", "own", b"record", ttl_s=60.0)
        return set(self.called)


@virtual
async def test_invented_neighbours_neither_hold_a_key_nor_delay_a_heartbeat() -> None:
    routing = FakeRouting()
    routing.named = routing.peers[:4]
    routing.silent = routing.peers[:3]
    for limit_s in (2 * DHT_WAIT_S, 0.0):
        started_s = now_s()
        assert await routing.store() == set(routing.peers[3 : 3 + NUM_HOLDERS])
        await routing.dht.get("key")
        assert now_s() - started_s <= limit_s
        await asyncio.sleep(SEARCH_INTERVAL_S)


@virtual
async def test_holders_follow_the_routing_table_without_a_new_search() -> None:
    routing = FakeRouting()
    await routing.store()
    routing.add(newcomer := routing.peers[0])
    routing.silent = [newcomer]
    assert newcomer in await routing.store()
    await asyncio.sleep(QUICK_REPLY_S + 1.0)
    assert newcomer not in await routing.store()
    assert routing.num_finds == SEARCH_WIDTH


@virtual
async def test_a_trusted_node_holds_a_key_that_public_peers_surround() -> None:
    routing = FakeRouting()
    trusted = routing.peers[-1]
    routing.dht.gate = mock.Mock(is_trusted=False, trusted_peers=lambda: [trusted.to_base58()])
    routing.dht.gate.member = lambda peer: Member(invitation="any", is_trusted=peer == trusted.to_base58())
    await routing.dht.get("key")
    assert trusted in routing.called
    assert trusted in await routing.store()


@pytest.mark.slow
@pytest.mark.net
async def test_asking_for_the_time_does_not_count_against_the_quota(tmp_path: Path) -> None:
    async with transport_in(tmp_path / "a") as volunteer, transport_in(tmp_path / "b") as stranger:
        peer = await stranger.dial((await volunteer.addresses())[0])
        stranger.guard(mock.Mock(knows_run=False, member=lambda _: None))  # so that it does not enter the DHT
        assert await stranger.dht.clock_difference_s(peer) is not None
        assert volunteer.traffic.total_bytes == 0


@pytest.mark.slow
@pytest.mark.net
async def test_a_live_node_refuses_malformed_and_forged_records_and_stores_valid_ones(tmp_path: Path) -> None:
    soon_s = time.time() + 300

    async def is_stored(key: bytes = b"run/x", **changes: object) -> bool:
        entry = {"subkey": b"me", "value": b"me: hello", "expires_at_s": soon_s} | changes
        return bool((await call(RECORDS_PROTOCOL, RecordsRequest(key=key, entry=entry), RecordsReply)).is_accepted)

    with node_process(tmp_path / "victim") as (_, address):
        async with transport_in(tmp_path) as attacker:
            victim = await attacker.connect(address)
            call = partial(attacker.daemon.call_protobuf_handler, PeerID.from_base58(victim))
            nested = dht_pb2.StoreRequest(
                keys=[bytes(20)], subkeys=[bomb(5000)], values=[b"v"], expiration_time=[soon_s], in_cache=[False]
            )
            with pytest.raises(P2PHandlerError):
                await call("DHTProtocol.rpc_store", nested, dht_pb2.StoreResponse)
            for expiry_s in (math.inf, math.nan, time.time() + 3600, time.time() - 1):
                assert not await is_stored(expires_at_s=expiry_s)
            for name in (b"you", b"\xff", bytes(100_000)):
                assert not await is_stored(subkey=name)
                assert not await is_stored(key=name)
            assert not await is_stored(value=b"me" + bytes(MAX_VALUE_BYTES))
            assert await is_stored()
            assert [entry.value for entry in await attacker.dht.get("run/x")] == [b"me: hello"]
            assert await answers(attacker, victim)


def test_invented_neighbours_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 2)
    dht = FakeRouting().dht
    source, *named = (PeerID(bytes([number])) for number in range(5))
    dht._note_source(source, named)
    assert list(dht._named_by) == named[-2:]

"""The DHT of the simulated network."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import UserError
from protocol.helpers.steady_clock import SteadyClock
from protocol.identity import PeerId
from protocol.simulated.dht import position_of
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.dht import SEARCH_WIDTH
from tests.protocol.samples import fuzz, now_s, virtual
from tests.protocol.simulated.peers import A, B, three_peers


@virtual
async def test_during_a_partition_each_half_sees_its_own_records() -> None:
    network = MemoryNetwork()
    async with three_peers(network) as (a, b, _):

        async def seen(transport: MemoryTransport) -> set[bytes]:
            return {entry.value for entry in await transport.dht.get("k")}

        await a.dht.store("k", "a", b"1", ttl_s=60)
        network.partition([A], [B])
        await asyncio.sleep(1)
        await a.dht.store("k", "a", b"2", ttl_s=60)
        await b.dht.store("k", "b", b"3", ttl_s=60)
        assert (await seen(a), await seen(b)) == ({b"2"}, {b"1", b"3"})
        network.heal()
        assert await seen(b) == {b"2", b"3"}
        await a.dht.store("k", "a", b"4", ttl_s=60)
        network.crash(A)
        await asyncio.sleep(59)
        assert await seen(b) == {b"4", b"3"}, "records must outlast the peer that published them"
        await asyncio.sleep(2)
        assert await seen(b) == set()


@fuzz
@given(num_peers=st.integers(1, 40), key=st.text(max_size=5), gone=st.sets(st.integers(0, 39)))
@virtual
async def test_the_peers_nearest_to_a_key_hold_its_records(num_peers: int, key: str, gone: set[int]) -> None:
    network = MemoryNetwork()
    peers = [MemoryTransport(network, PeerId(f"p{number}")) for number in range(num_peers)]
    alive = [peer for number, peer in enumerate(peers) if number not in gone]
    for peer in peers:
        network.add(peer)
    network.nearest(key, A)
    for peer in set(peers) - set(alive):
        network.remove(peer)
    nearest = sorted(alive, key=lambda peer: peer.dht.position ^ position_of(key))
    assert network.nearest(key, A) == [peer.dht for peer in nearest[:SEARCH_WIDTH]]


@pytest.mark.parametrize(("num_peers", "num_hops"), [(1, 1), (20, 1), (21, 2), (401, 3)])
@virtual
async def test_a_dht_lookup_takes_as_many_hops_as_in_kademlia(num_peers: int, num_hops: int) -> None:
    network = MemoryNetwork(link=LinkSpec(latency_s=0.5))
    peers = [MemoryTransport(network, PeerId(f"p{number}")) for number in range(num_peers)]
    for peer in peers:
        network.add(peer)
    await peers[0].dht._search("k")
    assert now_s() == pytest.approx(num_hops * 1.0)


@virtual
async def test_a_reader_applies_its_own_validator_to_records() -> None:
    network = MemoryNetwork()
    async with (
        MemoryTransport(network, PeerId("lax")) as lax,
        MemoryTransport(
            network,
            PeerId("strict"),
            validator=lambda key, subkey, value, expiry: None if value == b"bad" else (expiry, 0),
        ) as strict,
    ):
        for value in (b"good", b"bad"):
            assert await lax.dht.store("k", value.decode(), value, ttl_s=60)
        assert {entry.value for entry in await lax.dht.get("k")} == {b"good", b"bad"}
        assert {entry.value for entry in await strict.dht.get("k")} == {b"good"}


@virtual
async def test_each_peer_dates_and_judges_records_by_its_own_clock() -> None:
    network = MemoryNetwork()
    behind = SteadyClock(system=lambda: network.now_s() - 600.0, monotonic=network.now_s)
    async with MemoryTransport(network, A) as a, MemoryTransport(network, B, clock=behind) as b:
        await b.dht.store("k", "b", b"1", ttl_s=60)
        assert [len(await node.dht.get("k")) for node in (a, b)] == [0, 1]
        with pytest.raises(UserError, match="differ by 10 minutes"):
            await b.connect((await a.addresses())[0])

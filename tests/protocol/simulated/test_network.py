"""Crashes and partitions in the simulated network."""

import asyncio

import pytest

from protocol.errors import DeadlineError, PeerUnreachableError, StreamClosedError, UserError
from protocol.simulated.network import KEEPALIVE_S, MemoryNetwork, MemoryTransport
from tests.protocol.samples import now_s, stall, virtual
from tests.protocol.simulated.peers import ECHO, A, B, C, ask, echo, three_peers


@virtual
async def test_a_crash_resets_streams_and_the_peer_can_be_started_again() -> None:
    network = MemoryNetwork()
    async with three_peers(network) as (a, b, _):
        with pytest.raises(UserError, match="already running"):
            await MemoryTransport(network, A).__aenter__()
        b.handle("/llm-node/ignore/1", stall)
        reader, writer = await a.open(B, ECHO), await a.open(B, "/llm-node/ignore/1")
        waiting = [asyncio.ensure_future(reader.read_exactly(1)), asyncio.ensure_future(writer.write(bytes(64 << 20)))]
        await asyncio.sleep(1)
        assert not any(task.done() for task in waiting)
        network.crash(B)
        for task in [*waiting, reader.write(b"x")]:
            with pytest.raises(StreamClosedError):
                await task
        for one, other in ((a, B), (b, A)):
            with pytest.raises(PeerUnreachableError):
                await one.open(other, ECHO)
        async with MemoryTransport(network, B) as restarted:
            restarted.handle(ECHO, echo)
            await ask(a, B)


@virtual
async def test_a_short_partition_delays_and_a_long_one_breaks_streams() -> None:
    network = MemoryNetwork()
    async with three_peers(network) as (a, *_):
        async with await a.open(B, ECHO) as across, await a.open(C, ECHO) as within:
            network.partition([A, C], [B])
            await across.write(b"x")
            waiting = asyncio.ensure_future(across.read_exactly(1))
            await asyncio.sleep(KEEPALIVE_S - 1)
            assert not waiting.done()
            network.heal()
            assert await waiting == b"x"
            await asyncio.sleep(KEEPALIVE_S)
            await across.write(b"y")
            assert await across.read_exactly(1) == b"y", "a partition that has ended must not break streams"

            network.partition([B])
            began_s = now_s()
            with pytest.raises(StreamClosedError):
                await across.read_exactly(1)
            assert now_s() - began_s == pytest.approx(KEEPALIVE_S)
            await within.write(b"x")
            assert await within.read_exactly(1) == b"x"
        with pytest.raises(DeadlineError):
            await a.open(B, ECHO, timeout_s=7)
        asyncio.get_running_loop().call_later(3, network.heal)
        assert await ask(a, B) - began_s == pytest.approx(KEEPALIVE_S + 7 + 3)


@virtual
async def test_a_malformed_or_outdated_address_reaches_no_peer() -> None:
    async with three_peers(MemoryNetwork()) as (a, *_):
        with pytest.raises(UserError, match="not an address"):
            await a.connect("rubbish")
        with pytest.raises(PeerUnreachableError):
            await a.connect(f"/memory/999/p2p/{B}")


@virtual
async def test_a_crashed_peer_reads_nothing_from_the_dht() -> None:
    async with three_peers(network := MemoryNetwork()) as (a, b, _):
        assert await a.dht.store("key", A, b"value", ttl_s=60)
        network.crash(B)
        assert await b.dht.get("key") == []


@virtual
async def test_a_large_network_forgets_idle_wires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.simulated.network._MAX_WIRES", 2)
    async with three_peers(network := MemoryNetwork()) as (a, *_):
        for peer in (B, C, B):
            await ask(a, peer)
            await asyncio.sleep(1.0)
        assert len(network._wires) <= 2

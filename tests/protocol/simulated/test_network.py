"""The simulated network and its virtual time: latency, bandwidth, losses, crashes, partitions and the DHT."""

import asyncio
import math
import os
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import DeadlineError, PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.simulated.network import (
    KEEPALIVE_S,
    NUM_REPLICAS,
    Chance,
    DeadlockError,
    LinkSpec,
    MemoryNetwork,
    MemoryTransport,
    StubPayload,
    position_of,
    run_virtual,
)
from protocol.transport import Stream
from tests.protocol.samples import fuzz, identity, now_s, set_link, stall, virtual

A, B, C = (identity(number).peer_id for number in range(3))
ECHO, SINK = "/llm-node/echo/1", "/llm-node/sink/1"


async def echo(stream: Stream) -> None:
    while True:
        await stream.write(await stream.read_exactly(1))


async def ask(transport: MemoryTransport, peer: PeerId) -> float:
    """Let `peer` echo a byte. Returns the time of the answer."""
    async with await transport.open(peer, ECHO) as stream:
        await stream.write(b"x")
        assert await stream.read_exactly(1) == b"x"
    return now_s()


async def read_megabyte(stream: Stream) -> None:
    await stream.read_exactly(1_000_000)
    await stream.write(b"k")


async def send_megabyte(transport: MemoryTransport) -> None:
    async with await transport.open(B, SINK) as stream:
        await stream.write(bytes(1_000_000))
        await stream.read_exactly(1)


@asynccontextmanager
async def three_peers(network: MemoryNetwork) -> AsyncIterator[list[MemoryTransport]]:
    """The peers A, B and C on this network. Each serves ECHO and SINK."""
    async with AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(MemoryTransport(network, peer)) for peer in (A, B, C)]
        for transport in peers:
            transport.handle(ECHO, echo)
            transport.handle(SINK, read_megabyte)
        yield peers
    assert asyncio.all_tasks() == {asyncio.current_task()}


# ---- virtual time ----


def test_virtual_time_jumps_to_the_next_timer() -> None:
    async def scenario() -> list[tuple[str, float]]:
        log: list[tuple[str, float]] = []

        async def note(name: str, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            log.append((name, now_s()))

        async with asyncio.TaskGroup() as group:
            for name, delay_s in (("c", 3600.0), ("a", 1.0), ("b", 2.0)):
                group.create_task(note(name, delay_s))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(600):
                await asyncio.Event().wait()
        return [*log, ("end", now_s())]

    assert run_virtual(scenario()) == [("a", 1.0), ("b", 2.0), ("c", 3600.0), ("end", 4200.0)]


def test_a_deadlock_is_reported_and_exceptions_are_raised() -> None:
    with pytest.raises(DeadlockError, match="all tasks wait"):
        run_virtual(asyncio.Event().wait())
    with pytest.raises(KeyError, match="mine"):
        run_virtual(asyncio.to_thread(os.environ.__getitem__, "mine"))


def test_virtual_time_stands_still_while_a_thread_works() -> None:
    async def work() -> float:
        timer = asyncio.ensure_future(asyncio.sleep(100))
        await asyncio.to_thread(time.sleep, 0.01)
        after_s = now_s()
        await timer
        return after_s

    assert run_virtual(work()) == 0.0


def test_rounding_errors_do_not_stop_virtual_time() -> None:
    async def tick() -> float:
        for _ in range(5000):
            await asyncio.sleep(0.1)
        return now_s()

    assert run_virtual(tick()) == pytest.approx(500.0, abs=1e-3)


# ---- links ----


@virtual
async def test_transfers_take_the_time_of_latency_and_shared_bandwidth() -> None:
    async with three_peers(MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=1e6))) as (a, *_):
        async with await a.open(B, SINK):
            assert now_s() == pytest.approx(0.1), "one round trip"
        async with asyncio.TaskGroup() as group:
            group.create_task(send_megabyte(a))
            group.create_task(send_megabyte(a))
        assert now_s() == pytest.approx(0.1 + 0.1 + 2.0 + 2 * 0.05, abs=1e-3)


@virtual
async def test_a_stub_payload_takes_as_long_as_real_data_but_is_not_copied() -> None:
    async with three_peers(MemoryNetwork(link=LinkSpec(bytes_per_s=1e6))) as (a, b, _):
        found: list[bytes] = []

        async def read(stream: Stream) -> None:
            out = bytearray(b"." * 8)
            await stream.read_into(memoryview(out))
            found.extend([bytes(out), await stream.read_exactly(1_999_999)])
            await stream.write(b"k")

        b.handle("/llm-node/stub/1", read)
        async with await a.open(B, "/llm-node/stub/1") as stream:
            await stream.write(b"true")
            await stream.write(memoryview(StubPayload(3_000_000))[:2_000_000])
            await stream.write(b"end")
            await stream.read_exactly(1)
        assert found == [b"true....", bytes(1_999_996) + b"end"]
        assert now_s() == pytest.approx(2.0, abs=1e-3)
        assert b.traffic.received_bytes == 2_000_007


@virtual
async def test_each_direction_can_have_its_own_link() -> None:
    slow, fast = LinkSpec(latency_s=3.0), LinkSpec(latency_s=1.0)
    network = MemoryNetwork(links=lambda source, target: slow if (source, target) == (A, B) else fast)
    async with three_peers(network) as (a, *_):
        assert await ask(a, B) == pytest.approx(8.0)
        assert await ask(a, C) == pytest.approx(12.0)
        set_link(network, A, C, LinkSpec(latency_s=10.0))
        with pytest.raises(DeadlineError):
            await a.open(C, ECHO, timeout_s=5.0)
        assert now_s() == pytest.approx(17.0)


@pytest.mark.parametrize("ratio", [0.5, 2.0])
def test_log_normal_numbers_have_the_given_mean_and_deviation(ratio: float) -> None:
    chance = Chance(0)
    draws = [chance.log_normal(0.2, ratio, index) for index in range(20_000)]
    assert sum(draws) / len(draws) == pytest.approx(0.2, rel=0.06)
    logs = [math.log(draw) for draw in draws]  # whose deviation follows exactly from the ratio
    assert statistics.pstdev(logs) == pytest.approx(math.sqrt(math.log1p(ratio * ratio)), rel=0.02)
    assert chance.log_normal(0.2, 0.0, "x") == 0.2


@virtual
async def test_messages_have_random_latencies_and_keep_their_order() -> None:
    arrivals: list[float] = []
    async with three_peers(MemoryNetwork(seed=3, link=LinkSpec(latency_s=0.05, latency_ratio=1.0))) as (a, b, _):

        async def note(stream: Stream) -> None:
            for expected in range(50):
                assert await stream.read_exactly(1) == bytes([expected])
                arrivals.append(now_s())

        b.handle("/llm-node/note/1", note)
        async with await a.open(B, "/llm-node/note/1") as stream:
            for number in range(50):
                await stream.write(bytes([number]))
            await asyncio.sleep(10)
    assert len(set(arrivals)) > 2


def test_other_links_do_not_change_a_link_s_random_numbers() -> None:
    async def echo_time_s(*, others: bool) -> float:
        link = LinkSpec(latency_s=0.05, latency_ratio=1.0)
        async with three_peers(MemoryNetwork(seed=5, link=link)) as (a, _, c), asyncio.TaskGroup() as tasks:
            if others:
                tasks.create_task(ask(c, B))
            return await ask(a, B)

    assert run_virtual(echo_time_s(others=True)) == run_virtual(echo_time_s(others=False))


@virtual
async def test_the_given_share_of_streams_breaks_after_the_given_number_of_writes() -> None:
    survived: list[int] = []
    link = LinkSpec(latency_s=0.1, stream_loss=0.3, spared_writes=2)
    async with three_peers(MemoryNetwork(seed=1, link=link)) as (a, *_):
        for _ in range(150):
            async with await a.open(B, ECHO) as stream:
                survived.append(0)
                with suppress(StreamClosedError):
                    while survived[-1] < 5:
                        await stream.write(b"x")
                        await stream.read_exactly(1)
                        survived[-1] += 1
    assert set(survived) == {2, 5}
    assert survived.count(2) / 150 == pytest.approx(0.3, abs=0.1)


@virtual
async def test_streams_messages_and_dht_calls_are_counted() -> None:
    async with three_peers(MemoryNetwork()) as (a, b, _):
        await ask(a, B)
        await a.dht.store("k", "s", b"v", ttl_s=60)
        await a.dht.get("k")
        await a.dht.get("l")
        assert (a.counts.streams, a.counts.messages, b.counts.messages) == (1, 1, 1)
        assert (a.counts.dht_stores, a.counts.dht_gets, a.counts.dht_hops) == (1, 2, 3)


# ---- crashes and partitions ----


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


# ---- the DHT ----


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
    nearest = sorted(alive, key=lambda peer: peer.position ^ position_of(key))
    assert network.nearest(key, A) == nearest[:NUM_REPLICAS]


@pytest.mark.parametrize(("num_peers", "num_hops"), [(1, 1), (20, 1), (21, 2), (401, 3)])
@virtual
async def test_a_dht_lookup_takes_as_many_hops_as_in_kademlia(num_peers: int, num_hops: int) -> None:
    network = MemoryNetwork(link=LinkSpec(latency_s=0.5))
    peers = [MemoryTransport(network, PeerId(f"p{number}")) for number in range(num_peers)]
    for peer in peers:
        network.add(peer)
    await peers[0].dht.get("k")
    assert now_s() == pytest.approx(num_hops * 1.0)


@virtual
async def test_a_reader_applies_its_own_validator_to_records() -> None:
    network = MemoryNetwork()
    async with (
        MemoryTransport(network, PeerId("lax")) as lax,
        MemoryTransport(
            network, PeerId("strict"), validator=lambda key, subkey, value, expiry: value != b"bad"
        ) as strict,
    ):
        for value in (b"good", b"bad"):
            assert await lax.dht.store("k", value.decode(), value, ttl_s=60)
        assert {entry.value for entry in await lax.dht.get("k")} == {b"good", b"bad"}
        assert {entry.value for entry in await strict.dht.get("k")} == {b"good"}

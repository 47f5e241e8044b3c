"""Simulated links: latency, bandwidth and losses."""

import asyncio
import math
import statistics
from contextlib import suppress

import pytest

from protocol.errors import DeadlineError, StreamClosedError
from protocol.simulated.links import Chance, LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.transport import Stream
from tests.protocol.samples import now_s, set_link, virtual
from tests.protocol.simulated.peers import ECHO, SINK, A, B, C, ask, three_peers


async def send_megabyte(transport: MemoryTransport) -> None:
    async with await transport.open(B, SINK) as stream:
        await stream.write(bytes(1_000_000))
        await stream.read_exactly(1)


@virtual
async def test_transfers_take_the_time_of_latency_and_shared_bandwidth() -> None:
    async with three_peers(MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=1e6))) as (a, *_):
        async with await a.open(B, SINK):
            assert now_s() == pytest.approx(0.1), "one round trip"
        async with asyncio.TaskGroup() as group:
            group.create_task(send_megabyte(a))
            group.create_task(send_megabyte(a))
        assert now_s() == pytest.approx(0.1 + 0.1 + 2.0 + 2 * 0.05, abs=1e-3)


@pytest.mark.parametrize(("bytes_per_s", "rest_s"), [(1e7, 0.19), (5e4, 38.0), (math.inf, 0.0)])
@virtual
async def test_a_new_bandwidth_also_applies_to_queued_data(bytes_per_s: float, rest_s: float) -> None:
    network = MemoryNetwork(link=LinkSpec(bytes_per_s=1e5))
    async with three_peers(network) as (a, *_), asyncio.TaskGroup() as group:
        group.create_task(send_megabyte(a))
        await asyncio.sleep(1.0)
        set_link(network, A, B, LinkSpec(bytes_per_s=bytes_per_s))
        group.create_task(send_megabyte(a))
    assert now_s() == pytest.approx(1.0 + rest_s, abs=1e-3)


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
        assert a.counts.dht_calls == 2 * 5, "both other peers get two searches, a store and two reads"

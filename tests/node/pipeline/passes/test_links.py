"""The measurements of the links that lead away from a machine."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.links import (
    MAX_PROBE_BYTES,
    MAX_PROBES,
    PAUSE_S,
    PROBE_PROTOCOL,
    NetworkLinks,
    Probe,
    ProbeResult,
    are_links_known,
    link_note,
)
from protocol.deadlines import LONG_PATIENCE_S, REPLY_S, SPREAD_S
from protocol.errors import LlmNodeError
from protocol.helpers.changes import Changes
from protocol.run.records import MAX_LINKS, MachineRecord, tail_of
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import read_bulk, read_message, write_message
from protocol.wire.transport import Stream
from tests.node.pipeline.planning.swarms import Offered, records_of, run_of
from tests.node.pipeline.records import peer_id, record
from tests.protocol.samples import Log, as_role, offenders, set_link, virtual
from tests.protocol.uplinks import SharedUplinks
from tests.waiting import eventually

SLOW, FAST = LinkSpec(latency_s=0.05, bytes_per_s=1e6), LinkSpec(latency_s=0.002, bytes_per_s=2e7)
RUN = run_of(2)


@contextlib.asynccontextmanager
async def measuring(network: MemoryNetwork, num_machines: int) -> AsyncIterator[Mock]:
    """Machine 0 measures its links. Yields its session after a few seconds."""
    async with contextlib.AsyncExitStack() as stack:
        for number in reversed(range(num_machines)):
            session = Mock()
            session.node.facts.manifest = RUN
            session.node.facts.changes = Changes()
            session.node.transport = await stack.enter_async_context(MemoryTransport(network, peer_id(number)))
            links = NetworkLinks(session.node, progress=session.progress, uplink=Uplink())
        others = range(1, num_machines)
        session.node.directory.machines = {peer_id(n): as_role(MachineRecord, record(n, None)) for n in others}
        stack.callback(asyncio.create_task(links.run()).cancel)
        await asyncio.sleep(5.0)
        yield session


def speeds(session: Mock, *numbers: int) -> list[float]:
    found = {note.peer: note.bytes_per_s for note in session.progress.links}
    return [found[tail_of(peer_id(number))] for number in numbers]


@virtual
async def test_probes_measure_each_link_and_follow_a_change() -> None:
    network = MemoryNetwork(link=FAST)
    set_link(network, peer_id(0), peer_id(1), SLOW)
    async with measuring(network, 3) as session:
        assert speeds(session, 1, 2) == pytest.approx([1e6, 2e7], rel=0.05)
        assert max(note.latency_s for note in session.progress.links) == pytest.approx(0.05, rel=0.05)
        set_link(network, peer_id(0), peer_id(2), SLOW)
        await asyncio.sleep(3 * MAX_PROBES * PAUSE_S)
        assert speeds(session, 2) == pytest.approx([1e6], rel=0.05)
        assert session.node.transport.traffic.sent_bytes < 5000 * asyncio.get_running_loop().time()


@pytest.mark.parametrize(("is_shared", "total"), [(True, 1e6), (False, 3e6)])
@virtual
async def test_probes_show_whether_the_uplink_or_the_receivers_are_the_limit(is_shared: bool, total: float) -> None:
    network = SharedUplinks(lambda _: 1e6, latency_s=0.05) if is_shared else MemoryNetwork(link=SLOW)
    async with measuring(network, 4) as session:
        await asyncio.sleep(5.0)
        assert speeds(session, 0, 1) == pytest.approx([total, 1e6], rel=0.05)


@virtual
async def test_a_machine_that_cannot_be_reached_is_listed_without_a_speed_until_it_has_left() -> None:
    async with measuring(MemoryNetwork(link=FAST), 2) as session:
        session.node.directory.machines[peer_id(9)] = as_role(MachineRecord, record(9, None))
        session.node.facts.changes.notify()
        await asyncio.sleep(20.0)
        assert speeds(session, 9) == [0.0]
        del session.node.directory.machines[peer_id(9)]
        session.node.facts.changes.notify()
        await asyncio.sleep(PAUSE_S)
        assert [note.peer for note in session.progress.links] == [tail_of(peer_id(1))]


@virtual
async def test_a_placement_gets_the_first_links_in_time_if_measuring_all_takes_too_long() -> None:
    async with measuring(MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=5e4)), MAX_LINKS) as session:
        session.progress.links = []
        await asyncio.sleep(LONG_PATIENCE_S - SPREAD_S - asyncio.get_running_loop().time())
        assert MAX_LINKS // 3 <= len(session.progress.links) < MAX_LINKS
        assert all(note.bytes_per_s for note in session.progress.links)


@virtual
async def test_a_machine_that_dies_during_its_probe_blocks_the_receiver_only_for_a_while() -> None:
    async with (
        measuring(MemoryNetwork(link=FAST), 2) as session,
        await session.node.transport.open(peer_id(1), PROBE_PROTOCOL) as abandoned,
    ):
        await write_message(abandoned, Probe())
        await asyncio.sleep(1.0)
        async with asyncio.timeout(REPLY_S), await session.node.transport.open(peer_id(1), PROBE_PROTOCOL) as stream:
            await write_message(stream, Probe())
            assert await read_message(stream, Probe) == Probe()


@virtual
async def test_a_link_that_was_congested_during_its_first_probe_is_never_published_as_slow() -> None:
    network = MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=3.8e3))
    async with measuring(network, 2) as session:
        set_link(network, peer_id(0), peer_id(1), SLOW)
        await eventually(lambda: session.progress.links)
        assert speeds(session, 1) == pytest.approx([1e6], rel=0.05)


def test_links_are_known_when_all_machines_have_tried_each_other() -> None:
    records = records_of(RUN, dict.fromkeys("ab", Offered(1)))
    assert are_links_known(records, RUN.stages)
    assert not are_links_known([*records, *records_of(RUN, {"new": Offered(1)})], RUN.stages)


@pytest.mark.expects_warning("broke the protocol /llm-node/probe")
@virtual
async def test_a_probe_with_too_many_bytes_is_a_violation(caplog: Log) -> None:
    async with (
        measuring(MemoryNetwork(), 2) as session,
        await session.node.transport.open(peer_id(1), PROBE_PROTOCOL) as stream,
    ):
        await write_message(stream, Probe.model_construct(num_bytes=MAX_PROBE_BYTES + 1))
        with pytest.raises(LlmNodeError):
            await stream.read_exactly(1)
    assert offenders(caplog) == [peer_id(0)]


@virtual
async def test_a_record_holds_a_limited_number_of_links() -> None:
    async with measuring(MemoryNetwork(link=FAST), MAX_LINKS + 4) as session:
        assert len(session.progress.links) == MAX_LINKS


@virtual
async def test_a_link_that_has_become_too_slow_for_its_probes_is_measured_with_smaller_ones() -> None:
    network = MemoryNetwork(link=FAST)
    async with measuring(network, 2) as session:
        set_link(network, peer_id(0), peer_id(1), LinkSpec(latency_s=0.05, bytes_per_s=4e3))
        await asyncio.sleep(2 * MAX_PROBES * PAUSE_S)
        assert speeds(session, 1) == pytest.approx([4e3], rel=0.05)


@virtual
async def test_delayed_pings_do_not_make_a_link_seem_fast() -> None:
    network = MemoryNetwork(link=SLOW)

    async def answer_pings_late(stream: Stream) -> None:
        for _ in range(3):
            num_bytes = (await read_message(stream, Probe)).num_bytes
            await (read_bulk(stream, num_bytes) if num_bytes else asyncio.sleep(delay_s))
            await write_message(stream, Probe())

    async with measuring(network, 1) as session, MemoryTransport(network, peer_id(1)) as receiver:
        receiver.handle(PROBE_PROTOCOL, answer_pings_late)
        session.node.directory.machines[peer_id(1)] = as_role(MachineRecord, record(1, None))
        session.node.facts.changes.notify()
        delay_s = 0.0
        await asyncio.sleep(5.0)
        delay_s = 1.0
        await asyncio.sleep(2 * PAUSE_S)
        assert speeds(session, 1) == pytest.approx([1e6], rel=0.05)


def test_a_short_burst_does_not_count_beside_a_larger_probe() -> None:
    link = link_note(peer_id(1), [ProbeResult(30_000, 0.01, 0.0), ProbeResult(100_000, 0.1, 0.0)])
    assert link.bytes_per_s == pytest.approx(1e6)


@virtual
async def test_a_machine_takes_part_in_one_probe_at_a_time() -> None:
    async with measuring(MemoryNetwork(link=FAST), 2) as session:
        first, second = [await session.node.transport.open(peer_id(1), PROBE_PROTOCOL) for _ in range(2)]
        async with first, second:
            await write_message(first, Probe())
            await write_message(second, Probe())
            answer = asyncio.create_task(read_message(second, Probe))
            for _ in range(2):
                await asyncio.sleep(1.0)
                assert not answer.done()
                await write_message(first, Probe())
            await answer

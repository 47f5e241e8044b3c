"""The measurements of the links that lead to a peer."""

import asyncio

import pytest

from node.pipeline.passes.links import (
    ENOUGH_TRANSFERS,
    FRESH_S,
    MAX_PROBE_BYTES,
    MIN_PROBE_BYTES,
    PROBE_PROTOCOL,
    NetworkLinks,
    Probe,
)
from protocol.errors import LlmNodeError
from protocol.run.records import MAX_LINKS, tail_of
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import write_message
from tests.node.pipeline.records import peer_id
from tests.protocol.samples import Log, offenders, set_link, virtual

SLOW, FAST = LinkSpec(latency_s=0.05, bytes_per_s=1e6), LinkSpec(latency_s=0.002, bytes_per_s=2e7)
PAYLOAD_BYTES = 100_000


@virtual
async def test_probes_measure_the_latency_and_the_speed_of_each_link() -> None:
    network = MemoryNetwork()
    set_link(network, peer_id(0), peer_id(1), SLOW)
    set_link(network, peer_id(0), peer_id(2), FAST)
    async with (
        MemoryTransport(network, peer_id(0)) as own,
        MemoryTransport(network, peer_id(1)) as slow,
        MemoryTransport(network, peer_id(2)) as fast,
    ):
        links, *_ = [NetworkLinks(each, payload_bytes=PAYLOAD_BYTES) for each in (own, slow, fast)]
        peers = [own.peer_id, peer_id(9), slow.peer_id, fast.peer_id]  # peer 9 does not exist
        for _ in range(6):
            await links.probe_next(peers)
            await asyncio.sleep(1.0)
        found = {note.peer: note for note in links.notes()}
        assert set(found) == {tail_of(peer_id(1)), tail_of(peer_id(2))}
        for number, spec in ((1, SLOW), (2, FAST)):
            note = found[tail_of(peer_id(number))]
            assert note.latency_s == pytest.approx(spec.latency_s, rel=0.05)
            assert note.bytes_per_s == pytest.approx(spec.bytes_per_s, rel=0.1)
        for _ in range(16):
            links.note_transfer(slow.peer_id, 1_000_000, 2.0)
        assert {note.peer: note for note in links.notes()}[tail_of(slow.peer_id)].bytes_per_s == 5e5
        await links.probe_next([])
        assert links.notes() == [], "measurements of peers that have left must be dropped"


@virtual
async def test_probes_transfer_a_payload_only_until_the_speed_of_the_link_is_known() -> None:
    network = MemoryNetwork(link=SLOW)
    async with MemoryTransport(network, peer_id(0)) as own, MemoryTransport(network, peer_id(1)) as other:
        links, _ = NetworkLinks(own, payload_bytes=PAYLOAD_BYTES), NetworkLinks(other, payload_bytes=PAYLOAD_BYTES)
        sent = []
        for pause_s in (1.0,) * 6 + (FRESH_S, 1.0):
            before = other.traffic.sent_bytes
            await links.probe_next([other.peer_id])
            sent.append(other.traffic.sent_bytes - before)
            await asyncio.sleep(pause_s)
    carried = [num_bytes >= PAYLOAD_BYTES for num_bytes in sent]
    assert carried == [False] + [True] * (ENOUGH_TRANSFERS - 1) + [False] * 3 + [True]
    assert MIN_PROBE_BYTES <= sent[0] < MIN_PROBE_BYTES + 1000, "the first probe must be small"
    assert max(sent) < PAYLOAD_BYTES + 1000


@pytest.mark.expects_warning("broke the protocol /llm-node/probe")
@virtual
async def test_a_probe_that_asks_for_too_many_bytes_is_a_violation(caplog: Log) -> None:
    async with (
        MemoryTransport(network := MemoryNetwork(), peer_id(0)) as own,
        MemoryTransport(network, peer_id(1)) as other,
    ):
        NetworkLinks(own, payload_bytes=PAYLOAD_BYTES)
        async with await other.open(own.peer_id, PROBE_PROTOCOL) as stream:
            await write_message(stream, Probe.model_construct(num_bytes=MAX_PROBE_BYTES + 1))
            with pytest.raises(LlmNodeError):
                await stream.read_exactly(1)
    assert offenders(caplog) == [other.peer_id]


@virtual
async def test_a_record_holds_a_limited_number_of_links() -> None:
    network = MemoryNetwork(link=FAST)
    others = [MemoryTransport(network, peer_id(number)) for number in range(1, MAX_LINKS + 4)]
    async with MemoryTransport(network, peer_id(0)) as own:
        links = NetworkLinks(own, payload_bytes=PAYLOAD_BYTES)
        for transport in others:
            await transport.__aenter__()
            NetworkLinks(transport, payload_bytes=PAYLOAD_BYTES)
        for _ in others:
            await links.probe_next([transport.peer_id for transport in others])
        assert len(links.notes()) == MAX_LINKS
        for transport in others:
            await transport.__aexit__(None, None, None)

"""All that a simulated peer sends shares its uplink."""

import asyncio

import pytest

from protocol.identity import PeerId
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.uplinks import Uplinks
from protocol.wire.messages import write_bulk
from tests.protocol.samples import now_s, virtual
from tests.protocol.simulated.peers import SINK, A, B, C, ask, three_peers


async def send_megabyte(transport: MemoryTransport, peer: PeerId, *, after_s: float = 0.0) -> float:
    await asyncio.sleep(after_s)
    async with await transport.open(peer, SINK) as stream:
        await write_bulk(stream, bytes(1_000_000))
        await stream.read_exactly(1)
    return now_s()


@virtual
async def test_streams_to_different_peers_get_equal_parts_of_the_uplink() -> None:
    async with three_peers(MemoryNetwork(uplinks=Uplinks(lambda _: 1e6))) as (a, b, _):
        ends_s = await asyncio.gather(send_megabyte(a, B), send_megabyte(a, C, after_s=0.5), send_megabyte(b, C))
        assert list(ends_s) == pytest.approx([1.5, 2.0, 1.0], abs=0.01)


@virtual
async def test_messages_and_dht_answers_go_first_and_delay_bulk_data() -> None:
    uplinks = Uplinks(lambda _: 1e6)
    async with three_peers(MemoryNetwork(uplinks=uplinks)) as (a, *_):
        sending = asyncio.create_task(send_megabyte(a, B))
        await asyncio.sleep(0.5)
        assert uplinks.dht_call_s(C, A, sent_bytes=0, received_bytes=200_000) == pytest.approx(0.2)
        assert await ask(a, C) == pytest.approx(0.7, abs=0.01)
        assert await sending == pytest.approx(1.2, abs=0.01)

"""Three peers on a simulated network, and the protocols that they serve in tests."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

from protocol.identity import PeerId
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.transport import Stream
from tests.protocol.samples import identity, now_s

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

"""One llm-node peer without a model: transport, averager and replica exchange a vector of random weights.

    python -m tests.benchmarks.sync_runs.ours FOLDER

It executes commands from standard input (see driver.py). Each public method of `OurCommands` is a command.
"""

import asyncio
import os
import socket
import sys
import time
from pathlib import Path

import torch
import uvloop

from averaging.averager import Averager
from averaging.partner_pool import ExchangeLimits
from kernels.huge_pages import in_huge_pages
from protocol.identity import Identity, PeerId, RunId
from protocol.libp2p.streams import Libp2pStream
from protocol.libp2p.transport import Libp2pTransport
from protocol.wire.transport import Stream
from tests.averaging.replicas import OneSlice, TrustingAdmission
from tests.benchmarks.sync_runs.driver import Json, drift, initial_weights, read_command, reply, used_cpu_s, wait_until
from tests.protocol.nodes import transport_in

RAW_PROTOCOL = "/llm-node/benchmark-raw/1"
RAW_BYTES = 200_000_000
DEADLINE_S = 120.0


class OurCommands:
    """The commands that the benchmark can send to this peer."""

    def __init__(self, transport: Libp2pTransport, identity: Identity) -> None:
        self._transport, self._identity = transport, identity
        self._random = torch.Generator().manual_seed(os.getpid())
        self._raw_done = asyncio.Event()
        transport.handle(RAW_PROTOCOL, self._serve_raw)

    async def connect(self, partner: str, address: str) -> None:
        """Connect to the other peer. If `address` is empty, the other peer connects to this one."""
        self._partner = PeerId(partner)
        if address:
            await self._transport.connect(address)

    async def prepare(self, numel: int) -> None:
        """Create a replica with the same initial weights as the other peer."""
        theta = in_huge_pages(torch.empty(numel))  # as for a real model
        theta.copy_(initial_weights(numel))
        self._replica = OneSlice(theta, admission=TrustingAdmission())
        self._averager = Averager(
            transport=self._transport,
            identity=self._identity,
            run=RunId("b7" * 32),
        )
        await self._averager.__aenter__()

    async def exchange(self, round: int, at_s: float) -> Json:
        """Run one exchange: encode, transfer, admission, averaging."""
        drift(self._replica.theta, self._random)
        sent_bytes = self._transport.traffic.sent_bytes
        await asyncio.to_thread(wait_until, at_s)
        cpu_s, times = used_cpu_s(), [time.monotonic()]
        update = await asyncio.to_thread(self._replica.pack, round=round, tokens=1000)
        times.append(time.monotonic())
        deadline_s = asyncio.get_running_loop().time() + DEADLINE_S
        limits = ExchangeLimits(search_deadline_s=deadline_s, transfer_deadline_s=deadline_s, round_s=DEADLINE_S)
        (result,) = await self._averager.exchange(update, candidates=[self._partner], limits=limits)
        times.append(time.monotonic())
        assert result.remote is not None, f"the exchange failed: {result.outcome}"
        await asyncio.to_thread(self._replica.apply, update, [result.remote])
        times.append(time.monotonic())
        return {
            "times_s": times,
            "cpu_s": used_cpu_s() - cpu_s,
            "bytes": self._transport.traffic.sent_bytes - sent_bytes,
        }

    async def raw(self, dials: bool) -> Json:
        """Send RAW_BYTES in both directions over a stream, without any processing. No exchange can be faster."""
        if not dials:
            await self._raw_done.wait()
            self._raw_done.clear()
            return {}
        async with await self._transport.open(self._partner, RAW_PROTOCOL) as stream:
            await stream.write(b"b")
            await stream.read_exactly(1)
            begun_s = time.monotonic()
            await _move(stream, dials=True)
            return {"MBps": RAW_BYTES / 1e6 / (time.monotonic() - begun_s)}

    async def _serve_raw(self, stream: Stream) -> None:
        await stream.read_exactly(1)
        await stream.write(b"b")
        await _move(stream, dials=False)
        self._raw_done.set()


async def _move(stream: Stream, *, dials: bool) -> None:
    """Send and receive in two threads, directly on the socket to the daemon instead of through the event loop."""
    assert isinstance(stream, Libp2pStream)
    transport = stream._writer.transport
    transport.pause_reading()  # type: ignore[attr-defined]
    with socket.socket(fileno=os.dup(transport.get_extra_info("socket").fileno())) as bare:
        bare.setblocking(True)
        # The event loop must have stopped reading before the other peer sends.
        bare.sendall(b"c") if dials else await asyncio.to_thread(bare.recv, 1)
        await asyncio.gather(asyncio.to_thread(_receive, bare), asyncio.to_thread(bare.sendall, bytes(RAW_BYTES)))
        bare.sendall(b"k")  # each peer confirms that it has received everything
        await asyncio.to_thread(bare.recv, 1)


def _receive(bare: socket.socket) -> None:
    buffer, missing = memoryview(bytearray(1 << 20)), RAW_BYTES
    while missing:
        received = bare.recv_into(buffer[:missing])
        assert received, "the stream broke"
        missing -= received


async def main(folder: Path) -> None:
    """Answer commands until standard input ends."""
    async with transport_in(folder, validator=None) as transport:
        reply({"peer": transport.peer_id, "address": (await transport.addresses())[0]})
        commands = OurCommands(transport, Identity.load(folder / "key"))
        while command := await asyncio.to_thread(read_command):
            reply(await getattr(commands, command.pop("do"))(**command) or {})


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main(Path(sys.argv[1])))

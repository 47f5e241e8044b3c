"""Measures the network links that lead to this peer, for the planner.

Each peer measures its incoming links, from the activations and gradients that arrive and from one
probe per heartbeat. It publishes the results in its record, so both directions of a link are known.
Simultaneous transfers share a connection, but the receiver cannot tell how many there are. So it publishes
the upper quartile of the latest speeds.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.run.records import MAX_LINKS, LinkNote, tail_of
from protocol.wire.messages import Message, read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Stream, Transport

PROBE_PROTOCOL = "/llm-node/probe/1"
MIN_PROBE_BYTES, MAX_PROBE_BYTES = 32 << 10, 512 << 10
PROBE_S = 0.5
"""A probe is as large as a payload, but not larger than what the link carries in this time. Much smaller probes would
be misleading, because TCP starts slowly."""
ENOUGH_TRANSFERS = 4
"""After this many measured transfers, probes measure only the latency of a link."""
FRESH_S = 300.0
"""If the latest measured transfer is older than this, probes measure the speed again."""
NUM_PINGS = 3
PROBE_TIMEOUT_S = 10.0
MAX_BYTES_PER_S = 1e10
MAX_LATENCY_S = 60.0


class Probe(Message):
    """Asks for an `Echo` and this number of bytes."""

    num_bytes: Annotated[int, Field(ge=0, le=MAX_PROBE_BYTES)]


class Echo(Message):
    """Answers a probe, before the bytes."""


@dataclass(slots=True)
class _LinkMeasurements:
    """The measurements of the network link from one peer."""

    round_trip_s: float = 0.0
    probed_at_s: float = float("-inf")
    measured_at_s: float = float("-inf")
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=16))
    """Bytes per second of the latest transfers."""

    @property
    def bytes_per_s(self) -> float:
        """Upper quartile; 0 if nothing was measured."""
        return sorted(self.speeds)[3 * len(self.speeds) // 4] if self.speeds else 0.0


class NetworkLinks:
    """Measures the network links that lead to this peer, and answers the probes of other peers."""

    def __init__(self, transport: Transport, *, payload_bytes: int) -> None:
        self._transport = transport
        self._probe_bytes = min(max(payload_bytes, MIN_PROBE_BYTES), MAX_PROBE_BYTES)
        self._links: dict[PeerId, _LinkMeasurements] = {}
        transport.handle(PROBE_PROTOCOL, self.serve)

    def note_transfer(self, peer: PeerId, num_bytes: int, seconds: float) -> None:
        """Record that `num_bytes` arrived from a peer within `seconds`."""
        link = self._links.get(peer)
        if link is not None and link.round_trip_s:
            link.speeds.append(num_bytes / max(seconds, num_bytes / MAX_BYTES_PER_S))
            link.measured_at_s = asyncio.get_running_loop().time()

    def notes(self) -> list[LinkNote]:
        """The measurements for this peer's record: those of the links that were probed last."""
        known = sorted(self._links.items(), key=lambda item: -item[1].probed_at_s)
        return [
            LinkNote(
                peer=tail_of(peer), latency_s=min(link.round_trip_s / 2, MAX_LATENCY_S), bytes_per_s=link.bytes_per_s
            )
            for peer, link in known
            if link.round_trip_s
        ][:MAX_LINKS]

    async def probe_next(self, peers: Iterable[PeerId]) -> None:
        """Probe the peer whose last probe is the oldest. Measurements of peers that are not in `peers` are dropped."""
        self._links = {
            p: self._links.get(p) or _LinkMeasurements() for p in sorted(peers) if p != self._transport.peer_id
        }
        if not self._links:
            return
        peer, link = min(self._links.items(), key=lambda item: item[1].probed_at_s)
        link.probed_at_s = asyncio.get_running_loop().time()
        with contextlib.suppress(LlmNodeError, TimeoutError):  # the peer will be probed again
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._probe(peer, link)

    async def _probe(self, peer: PeerId, link: _LinkMeasurements) -> None:
        async with await self._transport.open(peer, PROBE_PROTOCOL) as stream:
            link.round_trip_s = min([await _ask(stream, 0) for _ in range(NUM_PINGS)])
            age_s = asyncio.get_running_loop().time() - link.measured_at_s
            if len(link.speeds) < ENOUGH_TRANSFERS or age_s >= FRESH_S:
                num_bytes = round(min(self._probe_bytes, max(link.bytes_per_s * PROBE_S, MIN_PROBE_BYTES)))
                seconds = await _ask(stream, num_bytes)
                # If the transfer took hardly longer than the round trip, the difference is mostly noise.
                self.note_transfer(peer, num_bytes, max(seconds - link.round_trip_s, 0.1 * seconds))

    async def serve(self, stream: Stream) -> None:
        """Handler of `/llm-node/probe/1`: answer the messages of one probe."""
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            for _ in range(NUM_PINGS + 1):
                probe = await read_message(stream, Probe)
                await write_message(stream, Echo())
                if probe.num_bytes:
                    await write_bulk(stream, bytes(probe.num_bytes))
                    return


async def _ask(stream: Stream, num_bytes: int) -> float:
    """Ask for `num_bytes` bytes; returns the seconds until all have arrived."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await write_message(stream, Probe(num_bytes=num_bytes))
    await read_message(stream, Echo)
    if num_bytes:
        await read_bulk(stream, num_bytes)
    return loop.time() - started_s

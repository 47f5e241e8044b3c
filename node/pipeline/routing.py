"""Which peer holds which stage, how fast the links between peers are, and greedy paths for microbatches without a plan.

A greedy path is chosen as in SWARM (Ryabinin et al., arXiv 2301.11913): at every stage it takes the peer that is
expected to be free first. The estimate uses the peer's speed and the number of microbatches that this peer has sent it
in the current iteration. The order of the stages is drawn at random for every microbatch, so that over time every
replica receives microbatches of all origins and with all patterns of skipped stages.

Each peer measures its incoming links, from the activations and gradients that arrive and from one probe per heartbeat.
It publishes the results in its record, so both directions of a link are known. Simultaneous transfers share a line, but
the receiver cannot tell how many there are. So it publishes the upper quartile of the latest speeds.
"""

import asyncio
import contextlib
import random
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import Annotated

from pydantic import Field

from node.pipeline.planning.problem import is_order
from protocol.directory import MAX_LINKS, LinkNote, PeerRecord
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.transport import Stream, Transport
from protocol.wire import Message, read_bulk, read_message, write_bulk, write_message

MAX_SPEEDUP = 16.0
"""A peer counts as at most this many times as fast as the median. Otherwise a peer that publishes a false speed would
get all microbatches."""
TRIES = 64
"""Attempts to draw a valid order of stages."""

# ---- stages


def stage_peers(records: Mapping[PeerId, PeerRecord], stage: int | None = None) -> dict[PeerId, PeerRecord]:
    """The records of the peers that are training this stage, or any stage."""
    return {
        peer: r
        for peer, r in records.items()
        if r.state == "training" and r.stage is not None and stage in (None, r.stage)
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A peer that trains a stage.

    Args:
        forward_s: its forward pass of one microbatch; 0 if unknown.
        is_new: whether it appeared only seconds ago. Other peers may not know it yet, and would refuse a path through it.
    """

    stage: int
    forward_s: float = 0.0
    is_new: bool = False


class StageMap:
    """The live stage peers as this peer sees them. A microbatch visits `path_length` of the stages."""

    def __init__(self, *, num_stages: int, path_length: int) -> None:
        self.num_stages, self.path_length = num_stages, path_length
        self._holders: dict[PeerId, Holder] = {}
        self._left: dict[PeerId, int] = {}
        """The stages of peers that have left in this iteration. Microbatches still have them on their paths."""
        self._num_given: Counter[PeerId] = Counter()
        self._usual_s = 1.0

    def update(self, holders: Mapping[PeerId, Holder]) -> None:
        """Replace the map's content by the stage peers that are live now, including this peer."""
        self._left |= {peer: each.stage for peer, each in self._holders.items()}
        self._holders = {peer: each for peer, each in holders.items() if each.stage < self.num_stages}
        self._usual_s = median_high([each.forward_s for each in holders.values() if each.forward_s > 0.0] or [1.0])

    def begin_iteration(self) -> None:
        """Forget the peers that have left, and how many microbatches were sent to each peer."""
        self._left.clear()
        self._num_given.clear()

    @property
    def peers(self) -> list[PeerId]:
        """All live stage peers."""
        return sorted(self._holders)

    @property
    def has_paths(self) -> bool:
        """Whether enough stages have a live peer for a path of full length."""
        return len({0, *(each.stage for each in self._holders.values())}) >= self.path_length

    def stage_of(self, peer: str) -> int | None:
        """The stage that a peer holds; None for an unknown peer."""
        holder = self._holders.get(PeerId(peer))
        return None if holder is None else holder.stage

    def _last_stage_of(self, peer: str) -> int | None:
        stage = self.stage_of(peer)
        return self._left.get(PeerId(peer)) if stage is None else stage

    def holders(self, stage: int) -> list[PeerId]:
        """The live peers of a stage, in a fixed order."""
        return sorted(peer for peer, each in self._holders.items() if each.stage == stage)

    def replicas(self, peer: str) -> list[PeerId]:
        """The other peers of that peer's stage; the one that is expected to be free first comes first."""
        stage = self._last_stage_of(peer)
        return sorted((p for p in self._holders if self.stage_of(p) == stage and p != peer), key=self._free_after_s)

    def is_path(self, peers: Sequence[str]) -> bool:
        """Whether the rules allow a microbatch to visit these peers in this order."""
        stages = [stage for peer in peers if (stage := self._last_stage_of(peer)) is not None]
        return len(stages) == len(peers) and is_order(stages, self.num_stages)

    def path(self, origin: PeerId, *, seed: str, planned: Mapping[int, PeerId | None] | None = None) -> list[PeerId]:
        """Choose the path of one microbatch, and count the microbatch as sent to these peers.

        The path is shorter than `path_length` if too few stages have live peers.

        Args:
            origin: a peer of stage 0.
            seed: seed of the order of stages, and of the choice between equal peers.
            planned: the stages to visit after stage 0, and the peers that held them when the plan was made. Peers that
                no longer hold their stage are replaced. Without a plan, or if a stage has no peer left, the path is
                greedy.
        """
        rng = random.Random(seed)
        held = [stage for stage in range(1, self.num_stages) if self.holders(stage)]
        if not planned or not planned.keys() <= set(held):
            planned = dict.fromkeys(self._draw_order(rng, held))
        path = [origin]
        for stage, peer in planned.items():
            if peer is None or self.stage_of(peer) != stage:
                holders = self.holders(stage)
                rng.shuffle(holders)
                peer = min(holders, key=lambda each: (self._holders[each].is_new, self._free_after_s(each)))
            path.append(peer)
            self._num_given[peer] += 1
        return path

    def _free_after_s(self, peer: PeerId) -> float:
        """Expected seconds until a peer has computed all microbatches that this peer sent it, and one more."""
        forward_s = max(self._holders[peer].forward_s or self._usual_s, self._usual_s / MAX_SPEEDUP)
        return (self._num_given[peer] + 1) * forward_s

    def _draw_order(self, rng: random.Random, held: list[int]) -> list[int]:
        """Draw some of these stages in a valid order, in which sometimes two neighbours are swapped.

        This does not choose from a list of all orders, since a pipeline of two dozen stages has millions of them.
        """
        length = min(self.path_length - 1, len(held))
        for _ in range(TRIES):
            order = sorted(rng.sample(held, length))
            place = rng.randrange(2 * length) if 1 < length < len(held) else 0
            if 0 < place < length:
                order[place - 1], order[place] = order[place], order[place - 1]
            if is_order((0, *order), self.num_stages):
                return order
        return held[:length]  # no valid order was found: too many neighbouring stages are lost


# ---- links

PROBE_PROTOCOL = "/llm-node/probe/1"
MIN_PROBE_BYTES, MAX_PROBE_BYTES = 32 << 10, 512 << 10
PROBE_S = 0.5
"""A probe is as large as a payload, but not larger than what the link carries in this time. Much smaller probes would
be misleading, because TCP starts slowly."""
ENOUGH_TRANSFERS, FRESH_S = 4, 300.0
"""Probes measure only the latency of a link after this many measured transfers, as long as the latest of them is not
older than FRESH_S."""
NUM_PINGS, PROBE_TIMEOUT_S = 3, 10.0
MAX_BYTES_PER_S, MAX_LATENCY_S = 1e10, 60.0


class Probe(Message):
    """Asks for an `Echo` and this number of bytes."""

    num_bytes: Annotated[int, Field(ge=0, le=MAX_PROBE_BYTES)]


class Echo(Message):
    """Answers a probe, before the bytes."""


def tail_of(peer: PeerId) -> str:
    """The last characters of a peer's id, which records use to name the other end of a link."""
    return peer[-8:]


@dataclass(slots=True)
class _Link:
    """The measurements of the link from one peer."""

    round_trip_s: float = 0.0
    probed_at_s: float = float("-inf")
    measured_at_s: float = float("-inf")
    speeds: deque[float] = field(default_factory=lambda: deque(maxlen=16))
    """Bytes per second of the latest transfers."""

    @property
    def bytes_per_s(self) -> float:
        """Upper quartile; 0 if nothing was measured."""
        return sorted(self.speeds)[3 * len(self.speeds) // 4] if self.speeds else 0.0


class Links:
    """Measures the links that lead to this peer, and answers the probes of other peers."""

    def __init__(self, transport: Transport, *, payload_bytes: int) -> None:
        self._transport = transport
        self._probe_bytes = min(max(payload_bytes, MIN_PROBE_BYTES), MAX_PROBE_BYTES)
        self._links: dict[PeerId, _Link] = {}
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
        self._links = {p: self._links.get(p) or _Link() for p in sorted(peers) if p != self._transport.peer_id}
        if not self._links:
            return
        peer, link = min(self._links.items(), key=lambda item: item[1].probed_at_s)
        link.probed_at_s = asyncio.get_running_loop().time()
        with contextlib.suppress(LlmNodeError, TimeoutError):  # the peer will be probed again
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self._probe(peer, link)

    async def _probe(self, peer: PeerId, link: _Link) -> None:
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

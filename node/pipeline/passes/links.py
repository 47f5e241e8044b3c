"""Measures the network links that lead away from this machine, for the planner.

A probe sends about one payload to another machine, and waits for the confirmation. One receiver may be
too slow to fill the uplink, so further probes go to several machines at once. Other traffic can only slow a
probe down. So a machine takes part in one probe at a time, probes queue for the uplink like payloads, and
the best of the latest results is published. The round trip that is subtracted is the shortest of them all,
because a delayed ping would make a link seem fast.

Real payloads are not timed, because a placement also needs the links that carry none yet.
"""

import asyncio
import contextlib
import itertools
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, NamedTuple

from pydantic import Field

from node.pipeline.passes.codec import ActivationCodec
from node.pipeline.passes.forwarder import Uplink
from node.swarm.progress import Progress
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import REPLY_S
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.run.records import MAX_LINKS, LinkNote, MachineRecord, tail_of
from protocol.run.stages import offers_of
from protocol.wire.messages import Message, read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Stream

PROBE_PROTOCOL = "/llm-node/probe/1"
MIN_PROBE_BYTES, MAX_PROBE_BYTES = 32 << 10, 4 << 20
PROBE_S = 0.5
"""A probe is as large as a payload, but not larger than what the link carries in this time. Much smaller probes would
be misleading, because TCP starts slowly."""
NUM_FIRST_PROBES = 4
"""A link is published only after this many probes. While a run's files are downloaded, one probe can be wrong by 10×."""
MIN_LINKS = MAX_LINKS // 3
"""In a large swarm, a placement waits for this many links of each machine, so these are measured first."""
MAX_PROBES = 6
"""Results per link that are kept."""
PAUSE_S = 30.0
"""Between two probes, once all links are known."""
NUM_RECEIVERS = 3
MAX_BYTES_PER_S = 1e10


class Probe(Message):
    """Announces this number of bytes. The answer is an empty `Probe`."""

    num_bytes: Annotated[int, Field(ge=0, le=MAX_PROBE_BYTES)] = 0


def are_links_known(records: Collection[MachineRecord], stages: range) -> bool:
    """Whether each machine has tried its links to the others, or in a large swarm to some of them."""
    machines = offers_of(records, stages).keys()
    tried = ({tail_of(r.peer), *(note.peer for note in r.links)} for r in records if tail_of(r.peer) in machines)
    return all(len(machines & own) >= min(len(machines), MIN_LINKS) for own in tried)


class ProbeResult(NamedTuple):
    """`transfer_s` lasts until the bytes are confirmed. A failed probe has no bytes."""

    num_bytes: int
    transfer_s: float
    round_trip_s: float


def link_note(peer: PeerId, results: Collection[ProbeResult]) -> LinkNote:
    """The speed is 0 without results. Small probes do not count beside large ones, because rate limiters let bursts pass."""
    round_trip_s = min((result.round_trip_s for result in results), default=0.0)
    # If a transfer took hardly longer than the round trip, the difference is mostly noise.
    speeds = (
        num_bytes / max(transfer_s - round_trip_s, 0.1 * transfer_s, num_bytes / MAX_BYTES_PER_S)
        for num_bytes, transfer_s, _ in results
        if 2 * num_bytes > max(results).num_bytes
    )
    return LinkNote(peer=tail_of(peer), latency_s=round_trip_s / 2, bytes_per_s=max(speeds, default=0.0))


class NetworkLinks:
    """Publishes the links of a machine in its record, and answers the probes of other machines."""

    def __init__(self, node: SwarmNode, *, progress: Progress, uplink: Uplink) -> None:
        self._directory = node.directory
        self._changes = node.facts.changes
        self._progress = progress
        self._transport = node.transport
        self._own = self._transport.peer_id
        self._uplink = uplink
        self._probe_bytes = min(ActivationCodec.of_run(node.facts.manifest).mean_bytes, MAX_PROBE_BYTES)
        self._results = defaultdict[PeerId, deque[ProbeResult]](lambda: deque(maxlen=MAX_PROBES))
        """The latest measurements, by receiver. Our own id stands for several receivers."""
        self._probing = asyncio.Lock()
        self._transport.handle(PROBE_PROTOCOL, self._serve)

    async def run(self) -> None:
        """Measure new links at once, and then all links in turn. This never returns."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + PAUSE_S
        turns = itertools.count()
        others: list[PeerId] = []

        def have_receivers_changed() -> bool:
            return self._receivers() != others

        while True:
            others = self._receivers()
            targets = [*others, self._own] if len(others) > 1 else others
            for peer in self._results.keys() - targets:
                del self._results[peer]
            known = [peer for peer in targets if len(self._results[peer]) >= NUM_FIRST_PROBES]
            self._progress.links = [link_note(peer, self._results[peer]) for peer in known]
            if new := [peer for peer in others if peer not in known]:
                await self._measure([*new[:MIN_LINKS], *targets[len(others) :]], others)
            elif not await self._changes.until(have_receivers_changed, timeout_s=due_s - loop.time()):
                due_s = loop.time() + PAUSE_S
                await self._measure([targets[next(turns) % len(targets)]] if targets else [], others)

    def _receivers(self) -> list[PeerId]:
        """The machines whose ids follow ours, so that not all machines probe the same one at the same time."""
        machines = [peer for peer, record in self._directory.machines.items() if record.state == "serving"]
        return sorted(machines, key=lambda peer: (peer < self._own, peer))[: MAX_LINKS - 1]

    async def _measure(self, targets: Iterable[PeerId], others: list[PeerId]) -> None:
        for target in targets:
            fastest = sorted(filter(self._speed, others), key=self._speed)[-NUM_RECEIVERS:]
            peers = (fastest or others[:1]) if target == self._own else [target]
            seconds = min(PROBE_S / len(peers), self._probe_bytes / max(1.0, *map(self._speed, peers)))
            sizes = {peer: max(int(seconds * self._speed(peer)), MIN_PROBE_BYTES) for peer in peers}
            results = self._results[target]
            try:
                results.append(await self._probe(sizes))
            except LlmNodeError, TimeoutError:
                results.append(ProbeResult(0, REPLY_S, REPLY_S))

    def _speed(self, peer: PeerId) -> float:
        return link_note(peer, self._results.get(peer, ())).bytes_per_s

    async def _probe(self, sizes: Mapping[PeerId, int]) -> ProbeResult:
        """Send this many bytes to each machine at the same time."""
        num_bytes = sum(sizes.values())
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(await self._uplink.acquire(num_bytes, hop=0))
            await stack.enter_async_context(asyncio.timeout(REPLY_S))
            streams = {p: await stack.enter_async_context(await self._transport.open(p, PROBE_PROTOCOL)) for p in sizes}
            for peer in sorted([self._own, *sizes]):  # all machines lock in the same order, which prevents deadlocks
                await (_send(streams[peer]) if peer in streams else stack.enter_async_context(self._probing))
            pings = await asyncio.gather(*map(_send, streams.values()))
            seconds = max(await asyncio.gather(*map(_send, streams.values(), sizes.values(), strict=False)))
        return ProbeResult(num_bytes, seconds, min(*pings, REPLY_S))

    async def _serve(self, stream: Stream) -> None:
        """The first of three messages takes the lock, the second is a ping, and the third has the bytes."""
        async with asyncio.timeout(REPLY_S):
            await read_message(stream, Probe)
            async with self._probing:
                for _ in range(2):
                    await write_message(stream, Probe())
                    if num_bytes := (await read_message(stream, Probe)).num_bytes:
                        await read_bulk(stream, num_bytes)
            await write_message(stream, Probe())


async def _send(stream: Stream, num_bytes: int = 0) -> float:
    """Returns the seconds until the bytes are confirmed."""
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await write_message(stream, Probe(num_bytes=num_bytes))
    if num_bytes:
        await write_bulk(stream, bytes(num_bytes))
    await read_message(stream, Probe)
    return loop.time() - started_s

"""Passes a micro-batch on to the next peer of its path, or to a substitute if that peer fails.

The peer that holds a micro-batch is responsible for it until the next peer has passed it on. For activations,
the holder tries the planned peer, then the other replicas of that peer's stage, and then the path without
that stage, if it may be skipped. A gradient can only go to the peer that computed the forward pass. If all
fail, the holder tells the previous peer or the origin (the first-stage peer that started the micro-batch).
A peer that timed out is tried last, for four times the time it cost. The time limit of a peer begins
only when the payload has left the queue for this machine's uplink (`Uplink`). Payloads within a machine do not queue.

No stage counts a micro-batch twice in an iteration. If a holder stops waiting for a peer that is only slow,
two peers may compute the same forward pass. But the origin accepts only the first result, and the gradient
takes the path of that result.
"""

import asyncio
import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterator
from typing import Literal

from node.computing.compute import Compute
from node.events import EventLog, peer_name
from node.pipeline.passes.codec import PassResult
from node.pipeline.passes.messages import NOTICE_PROTOCOL, TASK_PROTOCOL, Notice, Reply, Task
from node.pipeline.passes.microbatches import Held
from node.pipeline.passes.routing import StageMap
from node.pipeline.passes.terms import StageTerms
from protocol.deadlines import PING_S
from protocol.errors import LlmNodeError, TransportError
from protocol.identity import PeerId
from protocol.wire.messages import read_message, write_bulk, write_message
from protocol.wire.transport import Stream, Transport

PENALTY = 4.0
"""A peer that timed out is tried last for this many times the time that it cost."""
HOLD_FRACTION = 0.97
"""A payload holds the uplink for at most this fraction of its sending time. The overlap shows if the uplink has become faster.
It adds up while the queue is never empty, so with much more of it, payloads share the uplink after all."""
MIN_SPEEDS, MAX_SPEEDS = 4, 64
"""Measurements that are needed, and that are kept. A single one may come from a peer that was busy."""
NUM_ARRIVED = 16
"""Payloads over which one measurement may extend."""


class Forwarder:
    """Sends micro-batches to the next peer, and to other peers if that fails."""

    def __init__(
        self,
        terms: StageTerms,
        *,
        transport: Transport,
        stages: StageMap,
        events: EventLog,
        compute: Compute,
        uplink: Uplink,
    ) -> None:
        self._terms = terms
        self._transport = transport
        self._stages = stages
        self._events = events
        self._compute = compute
        self._uplink = uplink
        self._last_until_s: dict[str, float] = {}
        """Loop time until which each peer that failed is tried last."""

    async def pass_on(self, task: Task, output: PassResult, held: Held, taken: asyncio.Event) -> bool:
        """Send the result that this peer has computed for `task` to the next peer.

        Args:
            taken: is set as soon as another peer has received the result.

        Returns:
            True if another peer is now responsible. Otherwise the micro-batch is lost, or the previous peer is still
            responsible for it.
        """
        phase = held.phase
        for attempt in self._attempts(task):
            if held.visit is None:  # it has been removed, for example because the iteration has ended
                break
            # If the micro-batch has come back meanwhile, a peer that seemed to fail has done its work after all.
            if await self._offer(attempt, output, taken) or held.phase != phase:
                return True
        if task.position == 0:
            held.lose("no peer accepted the micro-batch")
        elif taken.is_set():
            kind: Literal["lost", "lost-gradient"] = "lost" if task.kind == "forward" else "lost-gradient"
            notice = Notice(run=task.run, iteration=task.iteration, kind=kind, microbatch=task.microbatch)
            await self.notify(PeerId(task.path[0]), notice)
        return False

    def is_local(self, peer: str) -> bool:
        """Whether a stage peer runs on this machine."""
        return self._stages.share_machine(self._transport.peer_id, peer)

    async def notify(self, peer: PeerId, notice: Notice) -> None:
        """Send a notice. Errors are ignored: a receiver without the notice only waits until its deadline."""
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(PING_S):
                async with await self._transport.open(peer, NOTICE_PROTOCOL, timeout_s=PING_S) as stream:
                    await write_message(stream, notice)

    def heard_from(self, peer: PeerId) -> None:
        """Stop trying this peer last, because it works."""
        self._last_until_s.pop(peer, None)

    # ---- choosing a peer

    def _attempts(self, task: Task) -> Iterator[Task]:
        """The tasks that may follow this one, in the order in which they are tried."""
        path = task.path
        if task.kind != "forward":  # after the loss, the gradient goes to the last peer
            yield task.model_copy(update={"kind": "backward", "position": (task.position - 1) % len(path)})
            return
        following = task.position + 1
        if following == len(path):
            yield task.model_copy(update={"kind": "loss", "position": 0})
            return
        others = [peer for peer in self._stages.replicas(path[following]) if peer not in path]
        others.sort(key=lambda peer: not self.is_local(peer))
        for peer in sorted([path[following], *others], key=self._is_tried_last):
            changed = [*path[:following], peer, *path[following + 1 :]]
            yield task.model_copy(update={"position": following, "path": changed})
        shorter = [*path[:following], *path[following + 1 :]]
        if len(shorter) > 1 and self._stages.is_path(shorter):
            yield from self._attempts(task.model_copy(update={"path": shorter}))

    def _is_tried_last(self, peer: str) -> bool:
        return asyncio.get_running_loop().time() < self._last_until_s.get(peer, 0.0)

    # ---- sending to one peer

    async def _offer(self, task: Task, output: PassResult, taken: asyncio.Event) -> bool:
        """Send a result to one peer; True once that peer, or a later one, is responsible for the micro-batch."""
        loop = asyncio.get_running_loop()
        timeout_s = self._terms.hop_timeout_s
        peer = PeerId(task.path[task.position])
        is_local = self.is_local(peer)
        payload = await output.payload(self._compute, is_local=is_local)
        task = task.model_copy(update={"payload_bytes": payload.nbytes, "is_local": is_local})
        release: Callable[[], None]
        release = (lambda: None) if is_local else await self._uplink.acquire(payload.nbytes, hop=task.hop)
        started_s = loop.time()
        try:
            async with asyncio.timeout(timeout_s) as limit, await self._transport.open(peer, TASK_PROTOCOL) as stream:
                began_s = loop.time()
                await self._send(stream, task, payload)
                if not is_local:
                    self._uplink.note_arrival(payload.nbytes, began_s=began_s)
                release()
                taken.set()
                limit.reschedule(loop.time() + timeout_s)
                while (await _read_yes(stream)).reason == "trying":
                    limit.reschedule(loop.time() + timeout_s)
        except (LlmNodeError, TimeoutError) as error:
            self._last_until_s[peer] = loop.time() + PENALTY * (loop.time() - started_s)
            self._report_failure(task, str(error) or "no answer in time")
            return False
        finally:
            release()
        self.heard_from(peer)
        return True

    async def _send(self, stream: Stream, task: Task, payload: memoryview) -> None:
        """Send a task and its payload without waiting for the answer in between, which saves a round trip per hop.

        Raises:
            TransportError: the peer refused the task; the message is its reason.
        """
        await write_message(stream, task)
        # The peer reads the payload only when it has room, so a chunk may take as long as a hop.
        sending = asyncio.create_task(write_bulk(stream, payload, chunk_timeout_s=self._terms.hop_timeout_s))
        try:
            await _read_yes(stream)
            await sending
        finally:
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)

    def _report_failure(self, task: Task, reason: str) -> None:
        peer = PeerId(task.path[task.position])
        name = peer_name(peer, self._stages.records)
        self._events.detail(
            "hop_failed",
            f"Micro-batch {task.microbatch} ({task.kind}) was not accepted by {name}: {reason}",
            iteration=task.iteration,
            microbatch=task.microbatch,
            kind=task.kind,
            peer=peer,
            reason=reason,
        )


async def _read_yes(stream: Stream) -> Reply:
    reply = await read_message(stream, Reply)
    if not reply.ok:
        raise TransportError(reply.reason)
    return reply


class Uplink:
    """Gives a machine's uplink to one payload at a time, the most urgent first.

    Payloads that share an uplink all arrive late, and the next peers wait meanwhile. So payloads wait in a queue.
    A payload holds the uplink until it has arrived, or for the time that the uplink needs for it. A payload
    for a slow or dead peer then continues beside the next one, and does not block the uplink.

    The speed of the uplink is the highest that recent payloads have reached together. Until it is known,
    no payload waits. node/pipeline/planning/simulate.py has the same rule.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        """For each waiting payload, in the order of arrival: its hop, and the future that wakes it."""
        self._current: asyncio.Future[None] | None = None
        self._arrived: deque[tuple[float, int]] = deque(maxlen=NUM_ARRIVED)
        """The loop time at which each of the latest payloads began, and its bytes."""
        self._speeds: deque[float] = deque(maxlen=MAX_SPEEDS)
        """Bytes per second."""

    async def acquire(self, num_bytes: int, *, hop: int) -> Callable[[], None]:
        """Wait until a payload may be sent. Returns a function that releases the uplink early; further calls do nothing.

        Args:
            hop: which transfer of its micro-batch this is. The lowest is the most urgent, because its micro-batch has
                the longest way left.
        """
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[None] = loop.create_future()
        release = functools.partial(self._release, granted)
        self._waiting.append((hop, granted))
        self._admit()
        try:
            await granted
        except asyncio.CancelledError:
            release()  # the uplink may have been granted just before the cancellation
            raise
        is_known = len(self._speeds) >= MIN_SPEEDS
        loop.call_later(HOLD_FRACTION * num_bytes / max(self._speeds) if is_known else 0.0, release)
        return release

    def note_arrival(self, num_bytes: int, *, began_s: float) -> None:
        """Measure the uplink: a peer has just confirmed a payload whose first byte was written at this loop time."""
        now_s = asyncio.get_running_loop().time()
        self._arrived.append((began_s, num_bytes))
        # Only payloads that began and arrived within a span count, so the result is never above the true speed.
        speeds = [
            sum(size for start_s, size in self._arrived if start_s >= since_s) / (now_s - since_s)
            for since_s, _ in self._arrived
            if since_s < now_s
        ]
        if speeds:
            self._speeds.append(max(speeds))

    def _release(self, granted: asyncio.Future[None]) -> None:
        if self._current is granted:
            self._current = None
            self._admit()

    def _admit(self) -> None:
        self._waiting = [waiter for waiter in self._waiting if not waiter[1].done()]
        if self._current is None and self._waiting:
            _, self._current = min(self._waiting, key=lambda waiter: waiter[0])
            self._current.set_result(None)

"""Passes a micro-batch on to the next peer of its path, or to a substitute if that peer fails.

The peer that holds a micro-batch is responsible for it until another peer has accepted it. The holder
tries the planned peer, then the other replicas of that peer's stage, and then, in a forward pass, the
path without that stage, if it may be skipped. If all fail, it tells the previous peer or the origin
(the first-stage peer that started the micro-batch).
A peer that timed out is tried last, for four times the time it cost. The time limit of a peer begins
only when the payload has left the queue for this machine's uplink (`Uplink`). Payloads within a machine do not queue.

No stage counts a micro-batch twice. If a holder stops waiting for a peer that is only slow, two peers
may compute the same forward pass, but the origin accepts only the first result. A peer counts its
gradient only after the holder has confirmed it. The holder confirms to one peer at most, and only
after its own gradient has been confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Literal

from torch import Tensor

from node.events import EventLog, peer_name
from node.pipeline.passes.codec import PassResult
from node.pipeline.passes.messages import (
    INPUT_PROTOCOL,
    NOTICE_PROTOCOL,
    TASK_PROTOCOL,
    InputRequest,
    Notice,
    Reply,
    Task,
)
from node.pipeline.passes.microbatches import Held
from node.pipeline.passes.routing import StageMap
from node.pipeline.passes.terms import StageTerms
from node.runtime.compute import Compute
from protocol.errors import LlmNodeError, TransportError
from protocol.identity import PeerId
from protocol.wire.messages import read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Stream, Transport

CLOSE_TIMEOUT_S = 3.0
PENALTY = 4.0
"""A peer that timed out is tried last for this many times the time that it cost."""
HOLD_FRACTION = 0.9
"""A payload holds the uplink for at most this fraction of its sending time. The overlap shows if the uplink has become faster."""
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

    async def forward(
        self, task: Task, output: PassResult, taken: asyncio.Future[bool], held: Callable[[], Held | None]
    ) -> bool:
        """Send the activations that this peer has computed for `task` to the next peer.

        Args:
            taken: receives whether another peer has accepted the micro-batch, as soon as that is known.
            held: returns the micro-batch, or None if it has been removed, for example because the iteration has ended.

        Returns:
            True if another peer is now responsible. Otherwise the micro-batch is lost, or the previous peer is still
            responsible for it.
        """
        try:
            for attempt in self._attempts(task):
                if (microbatch := held()) is None:
                    break
                # If the gradient has arrived meanwhile, a peer that seemed to fail has done its work after all.
                if microbatch.phase != "out" or await self._offer(attempt, output, taken):
                    return True
            if taken.done():
                await self.report_loss(task)
            return False
        finally:
            if not taken.done():
                taken.set_result(False)

    async def backward(self, task: Task, output: PassResult, counts: asyncio.Future[bool]) -> bool:
        """Send the gradient that this peer has computed for `task` to the previous peer of the path. If that fails,
        send it to another peer of the same stage.

        Args:
            counts: receives whether this peer's own gradient counts. The gradient for the next peer is sent before that
                is known. If this peer's gradient does not count, the next peer does not count its own either, and no
                further peer is tried.

        Returns:
            Whether a peer has computed its backward pass and was told whether that counts.
        """
        position = (task.position - 1) % len(task.path)  # after the loss, that of the last peer
        task = _task_for(task.path[position], task, "backward", position)
        others = self._substitutes(task.path, position) if position else []
        for attempt in [task, *(_task_for(peer, task, "again", position) for peer in others)]:
            result = await self._offer_gradient(attempt, output, counts)
            if result:
                return True
            if result is False or not await asyncio.shield(counts):
                break
        if await asyncio.shield(counts):
            await self.report_loss(task)
        return False

    async def fetch_input(self, task: Task) -> tuple[Tensor, Tensor]:
        """Fetch the activations that the peer before `task.position` sent on after its forward pass, and their tokens.

        Raises:
            TransportError: that peer cannot be reached, or does not have the activations any more.
            ProtocolError: that peer sent an invalid answer.
        """
        peer = PeerId(task.path[task.position - 1])
        request = InputRequest(
            run=task.run,
            iteration=task.iteration,
            origin=task.path[0],
            microbatch=task.microbatch,
            is_local=self.is_local(peer),
        )
        format = self._terms.codec.for_hop(is_local=request.is_local).activations
        async with asyncio.timeout(self._terms.hop_timeout_s):
            async with await self._transport.open(peer, INPUT_PROTOCOL) as stream:
                await write_message(stream, request)
                await _read_yes(stream)
                payload = await read_bulk(stream, format.num_bytes)
        return await self._compute.run_in_second_thread(format.decode, payload), format.decode_tokens(payload)

    def is_local(self, peer: str) -> bool:
        """Whether a stage peer runs on this machine."""
        return self._stages.share_machine(self._transport.peer_id, peer)

    async def report_loss(self, task: Task) -> None:
        """Tell the origin that a micro-batch is lost, unless this peer is the origin."""
        if task.path[0] != self._transport.peer_id:
            kind: Literal["lost", "lost-gradient"] = "lost" if task.kind == "forward" else "lost-gradient"
            notice = Notice(run=task.run, iteration=task.iteration, kind=kind, microbatch=task.microbatch)
            await self.notify(PeerId(task.path[0]), notice)

    async def notify(self, peer: PeerId, notice: Notice) -> None:
        """Send a notice. Errors are ignored: a receiver without the notice only waits until its deadline."""
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                async with await self._transport.open(peer, NOTICE_PROTOCOL) as stream:
                    await write_message(stream, notice)
                    await _wait_until_closed(stream)

    def heard_from(self, peer: PeerId) -> None:
        """Stop trying this peer last, because it works."""
        self._last_until_s.pop(peer, None)

    # ---- choosing a peer

    def _attempts(self, task: Task) -> Iterator[Task]:
        """The tasks that may follow a forward pass, in the order in which they are tried."""
        path = task.path
        following = task.position + 1
        if following == len(path):
            yield task.model_copy(update={"kind": "loss", "position": 0})
            return
        for peer in sorted([path[following], *self._substitutes(path, following)], key=self._is_tried_last):
            yield _task_for(peer, task, "forward", following)
        shorter = [*path[:following], *path[following + 1 :]]
        if len(shorter) > 1 and self._stages.is_path(shorter):
            yield from self._attempts(task.model_copy(update={"path": shorter}))

    def _substitutes(self, path: list[str], position: int) -> list[str]:
        """Other replicas of the stage at this position, in the order in which they are tried."""
        others: list[str] = [peer for peer in self._stages.replicas(path[position]) if peer not in path]
        return sorted(others, key=lambda peer: (self._is_tried_last(peer), not self.is_local(peer)))

    def _is_tried_last(self, peer: str) -> bool:
        return asyncio.get_running_loop().time() < self._last_until_s.get(peer, 0.0)

    # ---- sending to one peer

    async def _offer(self, task: Task, output: PassResult, taken: asyncio.Future[bool]) -> bool:
        """Send activations to one peer; True once that peer, or a later one, is responsible for the micro-batch."""
        loop = asyncio.get_running_loop()
        timeout_s = self._terms.hop_timeout_s
        is_passed_on = False
        sending = await self._queue(task, output)
        with self._noting_failure(task):
            async with asyncio.timeout(timeout_s) as limit, sending as stream:
                if not taken.done():
                    taken.set_result(True)
                limit.reschedule(loop.time() + timeout_s)
                while (await _read_yes(stream)).reason == "trying":
                    limit.reschedule(loop.time() + timeout_s)
            is_passed_on = True
        return is_passed_on  # noqa: RET504 (a failure ends the block early)

    async def _offer_gradient(self, task: Task, output: PassResult, counts: asyncio.Future[bool]) -> bool | None:
        """Send a gradient to one peer.

        Returns:
            True: the peer has computed its backward pass and was told whether that counts. False: the peer has computed
            it and may have been told to count it, so no other peer may be asked. None: the peer counts nothing.
        """
        result: bool | None = None
        sending = await self._queue(task, output)
        with self._noting_failure(task):
            async with asyncio.timeout(self._terms.hop_timeout_s), sending as stream:
                await _read_yes(stream)
                result = False
                await write_message(stream, Reply(ok=await asyncio.shield(counts)))
                await _wait_until_closed(stream)
            result = True
        return result  # noqa: RET504 (a failure ends the block early)

    async def _queue(self, task: Task, output: PassResult) -> contextlib.AbstractAsyncContextManager[Stream]:
        """Encode the payload for its receiver, and wait for the uplink if it needs that. Entering the result sends it."""
        is_local = self.is_local(task.path[task.position])
        payload = await output.payload(self._compute, is_local=is_local)
        task = task.model_copy(update={"payload_bytes": payload.nbytes, "is_local": is_local})
        if is_local:
            return self._sent(task, payload, lambda: None)
        return self._sent(task, payload, await self._uplink.acquire(payload.nbytes, hop=task.hop))

    @contextlib.asynccontextmanager
    async def _sent(self, task: Task, payload: memoryview, release: Callable[[], None]) -> AsyncIterator[Stream]:
        """A stream on which the peer has confirmed the payload. The uplink is released then, or if sending fails."""
        try:
            async with await self._transport.open(PeerId(task.path[task.position]), TASK_PROTOCOL) as stream:
                began_s = asyncio.get_running_loop().time()
                await self._send(stream, task, payload)
                if not task.is_local:
                    self._uplink.note_arrival(payload.nbytes, began_s=began_s)
                release()
                yield stream
        finally:
            release()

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

    @contextlib.contextmanager
    def _noting_failure(self, task: Task) -> Iterator[None]:
        """If the peer at `task.position` fails, end the block without an error, and try this peer last for a while."""
        peer = PeerId(task.path[task.position])
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            yield
        except (LlmNodeError, TimeoutError) as error:
            self._last_until_s[peer] = loop.time() + PENALTY * (loop.time() - started_s)
            reason = str(error) or "no answer in time"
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
        else:
            self.heard_from(peer)


def _task_for(peer: str, task: Task, kind: str, position: int) -> Task:
    """The next task of the same micro-batch, for `peer`, which gets this position on its path."""
    path = [*task.path[:position], peer, *task.path[position + 1 :]]
    return task.model_copy(update={"kind": kind, "position": position, "path": path})


async def _read_yes(stream: Stream) -> Reply:
    reply = await read_message(stream, Reply)
    if not reply.ok:
        raise TransportError(reply.reason)
    return reply


async def _wait_until_closed(stream: Stream) -> None:
    """Wait until the other side closes the stream. On a busy machine p2pd may drop data sent right before the end."""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await stream.read_exactly(1)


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
        self._waiting = [each for each in self._waiting if not each[1].done()]
        if self._current is None and self._waiting:
            _, self._current = min(self._waiting, key=lambda each: each[0])
            self._current.set_result(None)

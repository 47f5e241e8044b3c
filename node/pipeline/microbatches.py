"""The microbatches at this peer: which tasks it accepts, which task it computes next, and which peer gets the result.

Every task belongs to one iteration, and so to one version of the weights. An iteration ends when every origin has
announced its end, or at a deadline. Then each peer drops the microbatches that it still holds.

The peer that holds a microbatch is responsible for it until another peer has accepted it. The holder tries the planned
peer, then the other replicas of that peer's stage, and then, in a forward pass, the path without that stage. If all
fail, it tells the previous peer or the origin. A peer that timed out is tried last, for four times the time it cost.

No stage counts a microbatch twice. If a holder stops waiting for a peer that is only slow, two peers may compute the
same forward pass, but the origin accepts only the first result. A peer counts its gradient only after the holder has
confirmed it. The holder confirms to one peer at most, and only after its own gradient has been confirmed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass
from statistics import median_low
from typing import Literal

from node.events.log import EventLog
from node.pipeline.messages import (
    INPUT_PROTOCOL,
    NOTICE_PROTOCOL,
    TASK_PROTOCOL,
    ActivationCodec,
    InputRequest,
    MicrobatchKey,
    Notice,
    Refusal,
    Reply,
    Task,
)
from node.pipeline.routing import StageMap
from node.pipeline.trainer import Visit
from protocol.errors import LlmNodeError, TransportError
from protocol.identity import PeerId, RunId
from protocol.transport import Stream, Transport
from protocol.wire import bulk_buffer, read_bulk_into, read_message, write_bulk, write_message

MAX_WAITING = 4
"""Number of microbatches that a peer accepts in addition to its slots."""
MAX_LEAD = 1024
"""Iterations by which other peers may be ahead; a peer that is further behind must join again."""
CLOSE_TIMEOUT_S = 3.0
PENALTY = 4.0
"""A peer that timed out is tried last for this many times the time that it cost."""


@dataclass(slots=True, kw_only=True)
class StageTerms:
    """Settings of the run that are the same for all stage peers.

    Args:
        slots: most microbatches that a peer holds between their forward and backward pass.
        per_origin: most microbatches of one origin that a peer holds at once.
        hop_timeout_s: how long a holder waits until the next peer has computed a task, including the time in its queue.
            This changes with the speed of the peers.
    """

    run: RunId
    codec: ActivationCodec
    slots: int
    per_origin: int = 64
    hop_timeout_s: float = 30.0


class MicrobatchLostError(LlmNodeError):
    """A microbatch did not come back to its origin."""


@dataclass(slots=True, kw_only=True)
class Held:
    """A microbatch at this peer, from the beginning of its forward pass to the end of its backward pass.

    Args:
        path: all peers that the microbatch visits, as far as this peer has been told.
        has_slot: whether the microbatch occupies a slot.
        visit: what the backward pass needs; None before the forward pass, and after the microbatch has been removed.
        sent: the activations that this peer sent to the next stage, in case another replica must repeat that stage.
        phase: "out" until the gradient arrives here, then "back". At the origin "turned" comes between the two, as soon
            as the activations for the loss have arrived.
        loss: only at the origin, in nats per token.
        finished: only at the origin; receives the loss when all gradients are counted.
    """

    path: list[str]
    has_slot: bool = False
    visit: Visit | None = None
    sent: memoryview | None = None
    phase: Literal["out", "turned", "back"] = "out"
    loss: float | None = None
    finished: asyncio.Future[float] | None = None

    def lose(self, reason: str) -> None:
        """Record that the microbatch will not come back; without effect except at the origin."""
        if self.finished is not None and not self.finished.done():
            self.finished.set_exception(MicrobatchLostError(reason))
            self.finished.exception()  # marks the error as seen, or asyncio warns if no task waits for it


class Microbatches:
    """The microbatches at one peer, and the iteration that they belong to."""

    def __init__(self, terms: StageTerms, peer: PeerId, stages: StageMap, scheduler: Scheduler) -> None:
        self.iteration = 0
        self._terms, self._peer, self._stages, self._scheduler = terms, peer, stages, scheduler
        self._held: dict[MicrobatchKey, Held] = {}
        self._ended: dict[PeerId, int] = {}
        """The last iteration that each origin has ended."""
        self._announced: dict[PeerId, int] = {}
        """The same, but only from messages, not from records, which arrive later."""
        self._changed = asyncio.Event()
        self._is_open, self._has_left = True, False

    def take(self, key: MicrobatchKey, held: Held) -> Held:
        """Add a microbatch."""
        assert key not in self._held
        self._held[key] = held
        return held

    def get(self, task: Task) -> Held | None:
        """The microbatch of a task; None if it is not here or its iteration is not in progress."""
        return self.find(task.key, task.iteration)

    def find(self, key: MicrobatchKey, iteration: int) -> Held | None:
        """The microbatch with this key; None if it is not here or its iteration is not in progress."""
        return self._held.get(key) if self._is_open and iteration == self.iteration else None

    def forget(self, task: Task, held: Held) -> None:
        """Remove a microbatch, unless it has already been removed."""
        if self.get(task) is held:
            self._remove(task.key)

    def _remove(self, key: MicrobatchKey) -> None:
        held = self._held.pop(key)
        self.free_slot(held)
        if held.visit is not None:
            held.visit.is_removed = True
            held.visit = None  # its gradients take much memory, and a task may still refer to `held`
        self.wake_waiting()

    def free_slot(self, held: Held) -> None:
        """Free the slot of a microbatch, if it has one."""
        if held.has_slot:
            held.has_slot = False
            self._scheduler.free_slot()

    # ---- iterations

    def note_end(self, origin: PeerId, iteration: int, *, by_record: bool = False) -> None:
        """Record that an origin has ended an iteration. Iterations more than MAX_LEAD ahead are ignored.

        Args:
            by_record: whether this comes from the origin's record and not from one of its messages.
        """
        if iteration <= self.iteration + MAX_LEAD:
            self._ended[origin] = max(iteration, self._ended.get(origin, -1))
            if not by_record:
                self._announced[origin] = max(iteration, self._announced.get(origin, -1))
            self.wake_waiting()

    def has_ended(self, origin: PeerId) -> bool:
        """Whether the origin has ended the current iteration."""
        return self._ended.get(origin, -1) >= self.iteration

    def has_announced_end(self, origin: PeerId) -> bool:
        """Whether this peer knows from a message of the origin that the origin has ended the current iteration."""
        return self._announced.get(origin, -1) >= self.iteration

    def wake_waiting(self) -> None:
        """Wake all tasks that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for_end(
        self, origins: Callable[[], Iterable[PeerId]], *, enough: Callable[[Iterable[bool]], bool] = all
    ) -> bool:
        """Wait until all origins have ended the iteration, or one if `enough` is `any`. There is no deadline.

        Args:
            origins: returns the live origins. It is called after every change, because peers that have left are not
                waited for. Origins that joined after the first call are not waited for either.

        Returns:
            False if the wait ended because the swarm is more than one iteration ahead.
        """
        wanted = set(origins())
        while not enough(self.has_ended(peer) for peer in wanted.intersection(origins())):
            if self._swarm_iteration() > self.iteration + 1:
                return False
            await self._changed.wait()
        return True

    def close(self, *, for_good: bool = False) -> None:
        """End the iteration: remove all microbatches, and accept none until the next iteration begins.

        Args:
            for_good: whether this peer leaves, so that no other iteration begins.
        """
        self._is_open, self._has_left = False, self._has_left or for_good
        for key, held in list(self._held.items()):
            held.lose("the iteration is over")
            self._remove(key)
        self.wake_waiting()

    def begin(self, iteration: int | None = None) -> None:
        """Begin an iteration; by default the next one, or the swarm's iteration if that is later."""
        self.close()
        self.iteration = max(self.iteration + 1, self._swarm_iteration()) if iteration is None else iteration
        self._is_open = True
        self.wake_waiting()

    def _swarm_iteration(self) -> int:
        """The median iteration of the origins and this peer.

        If there is only one origin, this is the later of its iteration and ours, because it starts all microbatches.
        """
        origins = [peer for peer in self._ended if self._stages.stage_of(peer) == 0]
        known = [self.iteration, *(self._ended[peer] + 1 for peer in origins if peer != self._peer)]
        return median_low(known) if len(origins) > 1 else max(known)

    # ---- incoming tasks

    async def refusal(self, task: Task, sender: PeerId) -> Refusal | None:
        """The reason to refuse a task, or None.

        A task of the next iteration waits here until that iteration begins, and a task that finds no room waits until
        there is some. So the sender does not skip a stage that is only busy. A task of a new peer waits until this peer
        has read the new peer's record.
        """
        if task.run != self._terms.run:
            return "wrong-run"
        if task.kind == "forward" and sender == task.path[0] and self._stages.stage_of(sender) == 0:
            self.note_end(sender, task.iteration - 1)  # in case the notice of that end was lost
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._terms.hop_timeout_s):
                while not self._has_left and (
                    task.iteration == self.iteration + 1
                    or self._waits_for_room(task)
                    or None in (self._stages.stage_of(sender), self._stages.stage_of(task.path[0]))
                ):
                    await self._changed.wait()
        if task.iteration > self.iteration and not self._has_left:
            return "early"
        if task.iteration < self.iteration or not self._is_open:
            return "stale"
        if not self._leads_here(task, sender):
            return "not-for-me"
        held = self._held.get(task.key)
        if task.kind in ("forward", "again"):
            return None if held is None and self._has_room and not self._is_at_limit(task.path[0]) else "full"
        due = "turned" if task.kind == "backward" and task.position == 0 else "out"
        if held is None or held.phase != due or held.sent is None:
            return "unknown"
        is_same_path = task.kind == "loss" or task.path[: task.position + 1] == held.path[: task.position + 1]
        return None if is_same_path else "not-for-me"

    @property
    def _has_room(self) -> bool:
        return len(self._held) < self._terms.slots + MAX_WAITING

    def _is_at_limit(self, origin: str) -> bool:
        """Whether this peer already holds as many microbatches of an origin as it may."""
        return sum(started == origin for started, _ in self._held) >= self._terms.per_origin

    def _waits_for_room(self, task: Task) -> bool:
        is_due = self._is_open and task.iteration == self.iteration and task.kind in ("forward", "again")
        return is_due and not self._has_room and not self._is_at_limit(task.path[0])

    def _leads_here(self, task: Task, sender: PeerId) -> bool:
        """Whether the path is valid, has this peer at `task.position`, and leads from the sender to this peer."""
        path, position = task.path, task.position
        if position >= len(path) or path[position] != self._peer or not self._stages.is_path(path):
            return False
        if task.kind == "loss":
            return position == 0 and path[-1] == sender
        if task.kind == "forward":
            return position > 0 and path[position - 1] == sender
        return (position > 0 or task.kind == "backward") and path[(position + 1) % len(path)] == sender


class Scheduler:
    """Gives the processor to one task at a time, in order of arrival. node/pipeline/planning/simulate.py has the same rule.

    A forward pass takes a slot, which is free again when the microbatch's backward pass begins. While no slot is free,
    forward passes wait and other tasks overtake them.

    Args:
        slots: most microbatches that may be between their forward and backward pass at this peer.
    """

    def __init__(self, slots: int) -> None:
        self.free_slots = slots
        self._is_busy = False
        self._waiting: list[tuple[bool, asyncio.Future[None]]] = []
        """For each waiting task: whether it needs a slot, and the future that wakes it."""

    @contextlib.asynccontextmanager
    async def turn(self, *, takes_slot: bool = False) -> AsyncIterator[None]:
        """Wait for the processor, and hold it during the block. The slot stays taken afterwards."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append((takes_slot, turn))
        self._admit()
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():  # the processor was assigned just before the cancellation
                self._is_busy = False
                self.free_slots += takes_slot
                self._admit()
            raise
        try:
            yield
        finally:
            self._is_busy = False
            self._admit()

    def free_slot(self) -> None:
        """Free one slot, because a microbatch leaves or begins its backward pass."""
        self.free_slots += 1
        self._admit()

    def _admit(self) -> None:
        self._waiting = [each for each in self._waiting if not each[1].cancelled()]
        for place, (takes_slot, turn) in enumerate(self._waiting):
            if not self._is_busy and (self.free_slots > 0 or not takes_slot):
                self._is_busy = True
                self.free_slots -= takes_slot
                del self._waiting[place]
                turn.set_result(None)
                return


class Forwarder:
    """Sends microbatches to the next peer, and to other peers if that fails."""

    def __init__(self, terms: StageTerms, transport: Transport, stages: StageMap, events: EventLog) -> None:
        self._terms, self._transport, self._stages, self._events = terms, transport, stages, events
        self._last_until_s: dict[str, float] = {}
        """Loop time until which each peer that failed is tried last."""

    async def forward(
        self, task: Task, payload: memoryview, taken: asyncio.Future[bool], held: Callable[[], Held | None]
    ) -> bool:
        """Send the activations that this peer has computed for `task` to the next peer.

        Args:
            taken: receives whether another peer has accepted the microbatch, as soon as that is known.
            held: returns the microbatch, or None if it has been removed, for example because the iteration has ended.

        Returns:
            True if another peer is now responsible. Otherwise the microbatch is lost, or the previous peer is still
            responsible for it.
        """
        try:
            for attempt in self._attempts(task):
                if (microbatch := held()) is None:
                    break
                # If the gradient has arrived meanwhile, a peer that seemed to fail has done its work after all.
                if microbatch.phase != "out" or await self._offer(attempt, payload, taken):
                    return True
            if taken.done():
                await self.report_loss(task)
            return False
        finally:
            if not taken.done():
                taken.set_result(False)

    async def backward(self, task: Task, payload: memoryview, counts: asyncio.Future[bool]) -> bool:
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
            result = await self._offer_gradient(attempt, payload, counts)
            if result:
                return True
            if result is False or not await asyncio.shield(counts):
                break
        if await asyncio.shield(counts):
            await self.report_loss(task)
        return False

    async def fetch_input(self, task: Task) -> memoryview:
        """Fetch the activations that the peer before `task.position` sent on after its forward pass.

        Raises:
            TransportError: that peer cannot be reached, or does not have the activations any more.
            ProtocolError: that peer sent an invalid answer.
        """
        request = InputRequest(run=task.run, iteration=task.iteration, origin=task.path[0], microbatch=task.microbatch)
        async with asyncio.timeout(self._terms.hop_timeout_s):
            async with await self._transport.open(PeerId(task.path[task.position - 1]), INPUT_PROTOCOL) as stream:
                await write_message(stream, request)
                await _read_yes(stream)
                payload = bulk_buffer(self._terms.codec.num_bytes)
                await read_bulk_into(stream, payload)
                return payload

    async def report_loss(self, task: Task) -> None:
        """Tell the origin that a microbatch is lost, unless this peer is the origin."""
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
        path, following = task.path, task.position + 1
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
        return sorted((p for p in self._stages.replicas(path[position]) if p not in path), key=self._is_tried_last)

    def _is_tried_last(self, peer: str) -> bool:
        return asyncio.get_running_loop().time() < self._last_until_s.get(peer, 0.0)

    # ---- sending to one peer

    async def _offer(self, task: Task, payload: memoryview, taken: asyncio.Future[bool]) -> bool:
        """Send activations to one peer; True once that peer, or a later one, is responsible for the microbatch."""
        loop, timeout_s, is_taken = asyncio.get_running_loop(), self._terms.hop_timeout_s, False
        with self._noting_failure(task):
            async with asyncio.timeout(timeout_s) as limit:
                async with await self._transport.open(PeerId(task.path[task.position]), TASK_PROTOCOL) as stream:
                    await self._send(stream, task, payload)
                    if not taken.done():
                        taken.set_result(True)
                    limit.reschedule(loop.time() + timeout_s)
                    while (await _read_yes(stream)).reason == "trying":
                        limit.reschedule(loop.time() + timeout_s)
                is_taken = True
        return is_taken

    async def _offer_gradient(self, task: Task, payload: memoryview, counts: asyncio.Future[bool]) -> bool | None:
        """Send a gradient to one peer.

        Returns:
            True: the peer has computed its backward pass and was told whether that counts. False: the peer has computed
            it and may have been told to count it, so no other peer may be asked. None: the peer counts nothing.
        """
        result: bool | None = None
        with self._noting_failure(task):
            async with asyncio.timeout(self._terms.hop_timeout_s):
                async with await self._transport.open(PeerId(task.path[task.position]), TASK_PROTOCOL) as stream:
                    await self._send(stream, task, payload)
                    await _read_yes(stream)
                    result = False
                    await write_message(stream, Reply(ok=await asyncio.shield(counts)))
                    await _wait_until_closed(stream)
                result = True
        return result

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
        peer, loop = PeerId(task.path[task.position]), asyncio.get_running_loop()
        started_s = loop.time()
        try:
            yield
        except (LlmNodeError, TimeoutError) as error:
            self._last_until_s[peer] = loop.time() + PENALTY * (loop.time() - started_s)
            self._events.emit(
                "hop_failed",
                iteration=task.iteration,
                microbatch=task.microbatch,
                kind=task.kind,
                peer=peer,
                reason=str(error) or "no answer in time",
            )
        else:
            self.heard_from(peer)


def _task_for(peer: str, task: Task, kind: str, position: int) -> Task:
    """The next task of the same microbatch, for `peer`, which gets this position on its path."""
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

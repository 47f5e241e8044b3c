"""The server of a stage peer: it checks the tasks that other peers send, computes them, and passes the results on.

    forward    receive activations ─► compute ─► send the result on ─► release the previous peer from its responsibility
    loss       at the origin: receive activations ─► head and loss ─► send the gradient to the last peer of the path
    backward   like forward, with a gradient; the gradients of the weights count at once

When an iteration ends, the passes that wait are dropped. A pass in progress still counts, but its result is not passed on.
"""

import asyncio
import contextlib
import math
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch import Tensor

from model.data.batch_format import token_ids
from node.computing.compute import Compute, out_of_memory_cause
from node.events import EventLog
from node.pipeline.passes.codec import ActivationFormat, PassResult
from node.pipeline.passes.forwarder import Forwarder, Uplink
from node.pipeline.passes.messages import (
    EVALUATION_PROTOCOL,
    NOTICE_PROTOCOL,
    TASK_PROTOCOL,
    EvaluationRequest,
    Notice,
    Reply,
    Task,
)
from node.pipeline.passes.microbatches import MAX_WAITING, Held, Microbatches, MicrobatchLostError
from node.pipeline.passes.routing import StageMap
from node.pipeline.passes.scheduler import Scheduler
from node.pipeline.passes.terms import StageTerms
from node.pipeline.passes.worker import StageWorker, Visit
from node.pipeline.planning.simulate import BACKWARD, FORWARD, LOSS
from protocol.deadlines import CLOSE_S, REPLY_S
from protocol.errors import OutOfMemoryError, ProtocolError, TransportError, is_out_of_memory
from protocol.helpers.time_account import spending
from protocol.identity import PeerId
from protocol.run.records import MAX_PATHS
from protocol.wire.messages import bulk_buffer, read_bulk, read_bulk_into, read_message, write_bulk, write_message
from protocol.wire.transport import Stream, Transport

LATEST_WEIGHT = 0.2
"""Weight of the latest pass in the moving averages of this peer's speed."""
TASKS_PER_MICROBATCH = 3
"""A micro-batch's two passes and a substitute's repetition may overlap. Each task has a payload in memory, and a sender could
otherwise pile them up, by repeating a task or by dropping its micro-batch."""


class StageServer:
    """Serves the tasks of one stage peer, and sends the micro-batches that it starts."""

    def __init__(
        self,
        terms: StageTerms,
        *,
        transport: Transport,
        compute: Compute,
        worker: StageWorker,
        stages: StageMap,
        events: EventLog,
        uplink: Uplink,
    ) -> None:
        self.peer = transport.peer_id
        self.stages = stages
        self.compute = compute
        self._terms = terms
        self._transport = transport
        self._worker = worker
        self._codec = terms.codec
        self._scheduler = Scheduler(terms.slots)
        self._forwarder = Forwarder(
            terms, transport=transport, stages=stages, events=events, compute=compute, uplink=uplink
        )
        self.microbatches = Microbatches(terms, self.peer, stages, self._scheduler)
        self.pass_s: dict[int, float] = {}
        """Moving averages of the seconds of a pass, by FORWARD, LOSS and BACKWARD."""
        self.paths: deque[list[str]] = deque(maxlen=min(MAX_PATHS, terms.per_origin))
        """The paths of this peer's last finished micro-batches, with the substitutes for peers that failed."""
        self._evaluating = asyncio.Lock()
        self._task_slots = asyncio.Semaphore(TASKS_PER_MICROBATCH * (terms.slots + MAX_WAITING))
        self._memory_problem = ""
        self._is_out_of_memory = asyncio.Event()
        self._announcements: set[asyncio.Future[list[None]]] = set()
        self._handlers = {
            TASK_PROTOCOL: self.serve_task,
            NOTICE_PROTOCOL: self.serve_notice,
            EVALUATION_PROTOCOL: self.serve_evaluation,
        }
        for protocol, handler in self._handlers.items():
            transport.handle(protocol, handler)

    async def close(self) -> None:
        """Accept no more requests. Announcements in progress have CLOSE_S to arrive."""
        for protocol in self._handlers:
            self._transport.unhandle(protocol)
        self.microbatches.close(for_good=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await asyncio.gather(*self._announcements)

    async def raise_when_out_of_memory(self) -> None:
        """Wait until memory has run out in a pass for another peer, and then raise OutOfMemoryError."""
        await self._is_out_of_memory.wait()
        raise OutOfMemoryError(f"{self._memory_problem}; close other programs")

    @contextlib.contextmanager
    def _noting_out_of_memory(self) -> Iterator[None]:
        """Pass such an error to `raise_when_out_of_memory`, because those of handlers and heartbeat callbacks are only logged."""
        try:
            yield
        except Exception as error:  # raised again unless memory ran out
            if not is_out_of_memory(error):
                raise
            self._memory_problem = out_of_memory_cause(error)
            self._is_out_of_memory.set()

    # ---- micro-batches that this peer starts, at stage 0

    async def train(self, tokens: Tensor, *, path: list[PeerId]) -> float:
        """Send one micro-batch through the pipeline and back.

        Args:
            tokens: int64 [B, T + 1].
            path: the peers to visit, beginning with this peer; at least two.

        Returns:
            The loss in nats per token, once the gradients are counted at all peers of the path.

        Raises:
            MicrobatchLostError: the micro-batch did not come back. Gradients that were already counted stay counted.
        """
        if len(path) < 2:
            raise MicrobatchLostError("no other stage has a peer")
        task = Task(
            run=self._terms.run,
            iteration=self.microbatches.iteration,
            microbatch=secrets.randbits(62),
            kind="forward",
            path=list(path),
            position=0,
            payload_bytes=self._codec.activations.num_bytes,
        )
        finished: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        held = self.microbatches.take(task.key, Held(path=task.path, finished=finished))

        async def start() -> None:
            if output := await self._compute_forward(task, held, self._worker.admit(tokens)):
                await self._forwarder.pass_on(task, output, held, asyncio.Event())
            else:
                held.lose("the iteration is over")

        try:
            async with asyncio.TaskGroup() as tasks:
                starting = tasks.create_task(start())
                await asyncio.wait([finished])
                starting.cancel()
            if not finished.exception():
                self.paths.append(held.path)
            elif held.visit is not None:  # the iteration goes on, and its other micro-batches need the slots
                self._announce(held.path, kind="dropped", microbatch=task.microbatch)
            return finished.result()
        finally:
            self.microbatches.forget(task, held)

    def announce_end(self, peers: Iterable[PeerId], *, num_trained: int = 0) -> asyncio.Future[list[None]]:
        """Tell these peers that all our micro-batches have come back or are lost; returns a future to wait for that."""
        self.microbatches.note_end(self.peer, self.microbatches.iteration, num_trained=num_trained)
        return self._announce(peers, kind="end", num_trained=num_trained)

    def _announce(self, peers: Iterable[str], **fields: Any) -> asyncio.Future[list[None]]:
        notice = Notice(run=self._terms.run, iteration=self.microbatches.iteration, **fields)
        others = [PeerId(peer) for peer in peers if peer != self.peer]
        announcement = asyncio.gather(*(self._forwarder.notify(peer, notice) for peer in others))
        self._announcements.add(announcement)
        announcement.add_done_callback(self._announcements.discard)
        return announcement

    # ---- handlers of streams

    async def serve_task(self, stream: Stream) -> None:
        """Handler of `/llm-node/stage/1`; see node/pipeline/passes/messages.py."""
        serve = {"forward": self._forward, "loss": self._loss, "backward": self._backward}
        async with asyncio.timeout(REPLY_S):
            task = await read_message(stream, Task)
        refusal = await self.microbatches.refusal(task, stream.peer)
        if refusal is not None or self._task_slots.locked():
            await write_message(stream, Reply(ok=False, reason=refusal or "full"))
            return
        if task.payload_bytes != self._codec.for_hop(is_local=task.is_local).of_task(task.kind).num_bytes:
            raise ProtocolError("payload of a wrong size", peer=stream.peer)
        self._forwarder.heard_from(stream.peer)
        with self._noting_out_of_memory():
            async with self._task_slots:
                await serve[task.kind](stream, task)

    async def serve_notice(self, stream: Stream) -> None:
        """Handler of `/llm-node/stage-notice/1`."""
        async with asyncio.timeout(REPLY_S):
            notice = await read_message(stream, Notice)
        if notice.run != self._terms.run:
            return
        if notice.kind == "end":
            if self.stages.stage_of(stream.peer) == 0:
                self.microbatches.note_end(stream.peer, notice.iteration, num_trained=notice.num_trained)
        elif notice.kind == "dropped":
            if self.microbatches.find(key := (stream.peer, notice.microbatch), notice.iteration):
                self.microbatches.remove(key)
        else:
            held = self.microbatches.find((self.peer, notice.microbatch), notice.iteration)
            if held is not None and held.phase == ("out" if notice.kind == "lost" else "turned"):
                held.lose(f"…{stream.peer[-8:]} could not pass the micro-batch on")

    async def serve_evaluation(self, stream: Stream) -> None:
        """Handler of `/llm-node/stage-forward/1`: one forward pass for a peer of stage 0."""
        async with asyncio.timeout(self._terms.hop_timeout_s):
            request = await read_message(stream, EvaluationRequest)
            is_valid = request.run == self._terms.run and (
                self._forwarder.is_local(stream.peer) or not request.is_local
            )
            if not is_valid or self.stages.stage_of(stream.peer) != 0:
                await write_message(stream, Reply(ok=False, reason="not-for-me"))
                return
            with self._noting_out_of_memory():
                async with self._evaluating:
                    await write_message(stream, Reply(ok=True))
                    format = self._codec.for_hop(is_local=request.is_local).activations
                    hidden = await read_bulk(stream, format.num_bytes)
                    result = await self.compute.run(self._run_evaluation, format, hidden)
                    await write_bulk(stream, result)  # with the lock, so that unread results do not pile up

    # ---- the tasks

    async def _forward(self, stream: Stream, task: Task) -> None:
        held = self.microbatches.take(task.key, Held(path=task.path))
        is_done = False
        try:
            inputs, payload = await self._receive(stream, task)
            tokens = self._tokens_in(payload, self._codec.for_hop(is_local=task.is_local).activations)
            output = await self._compute_forward(task, held, self._worker.admit(inputs, tokens))
            is_done = await self._pass_on(task, output, held, holder=stream)
        finally:
            if not is_done:
                self.microbatches.forget(task, held)

    async def _compute_forward(self, task: Task, held: Held, visit: Visit) -> PassResult | None:
        """Wait for a slot, and compute a forward pass; None if the micro-batch has been removed meanwhile."""
        async with self._scheduler.acquire(takes_slot=True):
            if self.microbatches.get(task) is not held:
                self._scheduler.free_slot()
                return None
            held.has_slot = True
            held.visit = visit
            output = await self._timed(FORWARD, self._run_forward, visit, self._is_next_local(task))
        held.phase = "out"
        return output

    async def _loss(self, stream: Stream, task: Task) -> None:
        hidden, _ = await self._receive(stream, task)
        held = self.microbatches.get(task)
        if held is None or held.phase != "out":  # lost, or already received from another peer
            await write_message(stream, Reply(ok=False, reason="unknown"))
            return
        held.phase = "turned"
        held.path = task.path
        await _reply(stream, Reply(ok=True))
        async with self._scheduler.acquire():
            if held.visit is None:
                return
            output = await self._timed(LOSS, self._run_loss, held, hidden, self._is_next_local(task))
        if output is not None:
            task = task.model_copy(update={"loss": held.loss if math.isfinite(held.loss) else None})
            await self._forwarder.pass_on(task, output, held, asyncio.Event())

    async def _backward(self, stream: Stream, task: Task) -> None:
        held = self.microbatches.get(task)
        assert held is not None, "Microbatches.refusal accepts no gradient without its micro-batch"
        held.phase = "back"
        try:
            gradient, _ = await self._receive(stream, task)
            if held.finished is not None:
                await _reply(stream, Reply(ok=True))
            elif task.loss is not None:
                held.loss = task.loss
            async with self._scheduler.acquire():
                if held.visit is None:
                    return
                self.microbatches.free_slot(held)
                output = await self._timed(BACKWARD, self._run_backward, held, gradient, self._is_next_local(task))
            if held.finished is None:
                await self._pass_on(task, output, held, holder=stream)
            elif not held.finished.done():
                held.finished.set_result(held.loss)
        finally:
            held.lose("its gradient was not received")  # without effect if it has finished
            self.microbatches.forget(task, held)

    async def _pass_on(self, task: Task, output: PassResult | None, held: Held, *, holder: Stream) -> bool:
        """Like `Forwarder.pass_on`. This also tells the previous peer whether it is still responsible."""
        taken = asyncio.Event()

        async def answer() -> None:
            while not taken.is_set():
                try:
                    async with asyncio.timeout(self._terms.hop_timeout_s / 2):
                        await taken.wait()
                except TimeoutError:  # the previous peer must not give up while this one tries several next peers
                    await _reply(holder, Reply(ok=True, reason="trying"))
            await _reply(holder, Reply(ok=True))

        async with asyncio.TaskGroup() as tasks:
            answering = tasks.create_task(answer())
            is_done = output is not None and await self._forwarder.pass_on(task, output, held, taken)
            if not taken.is_set():
                answering.cancel()
                await _reply(holder, Reply(ok=is_done, reason="" if is_done else "failed"))
        return is_done

    async def _receive(self, stream: Stream, task: Task) -> tuple[Tensor, memoryview]:
        """Read the payload of a task, and confirm it. Returns the decoded values, and the payload."""
        format = self._codec.for_hop(is_local=task.is_local).of_task(task.kind)
        payload = bulk_buffer(format.num_bytes)
        await read_bulk_into(stream, payload)
        await write_message(stream, Reply(ok=True))  # only now, because it releases the sender's uplink
        try:
            # Do not wait for the pass in progress, or the task would enter the queue too late.
            return await self.compute.run_in_second_thread(format.decode, payload), payload
        except ProtocolError:
            await _reply(stream, Reply(ok=False, reason="bad-payload"))
            raise

    def _tokens_in(self, payload: memoryview, format: ActivationFormat) -> Tensor:
        """A run on plain text ignores the marks of conversations, because it has planned no memory for their mask."""
        tokens = format.decode_tokens(payload)
        return tokens if self._terms.has_conversations else token_ids(tokens)

    # ---- computations

    async def measure_speed(self) -> None:
        """Run a forward pass, so that `pass_s` is up to date although this peer gets no micro-batches."""
        for kind in (LOSS, BACKWARD):  # peers then estimate them from the forward pass
            self.pass_s.pop(kind, None)
        format = self._codec.activations
        with self._noting_out_of_memory():
            await self._timed(FORWARD, self._run_evaluation, format, memoryview(bytes(format.num_bytes)))

    def _is_next_local(self, task: Task) -> bool:
        """Whether the planned receiver of this task's result runs on this machine."""
        position = task.position + (1 if task.kind == "forward" else -1)
        return self._forwarder.is_local(task.path[position % len(task.path)])

    async def _timed[T](self, kind: int, function: Callable[..., T], *args: Any) -> T:
        """Run a pass and remember how long it took."""
        result, seconds = await self.compute.timed(function, *args)
        self.pass_s[kind] = (1.0 - LATEST_WEIGHT) * self.pass_s.get(kind, seconds) + LATEST_WEIGHT * seconds
        return result

    def _run_forward(self, visit: Visit, is_local: bool) -> PassResult:
        return PassResult(self._codec, self._worker.forward(visit), visit.tokens).encode(is_local=is_local)

    def _run_loss(self, held: Held, hidden: Tensor, is_local: bool) -> PassResult | None:
        if (visit := held.visit) is None:  # checked on the compute thread, which may have taken the inner step by now
            return None
        held.loss, gradient = self._worker.loss(visit, hidden)
        return PassResult(self._codec, gradient).encode(is_local=is_local)

    def _run_backward(self, held: Held, gradient: Tensor, is_local: bool) -> PassResult | None:
        if (visit := held.visit) is None:
            return None
        visit.loss = held.loss
        onward = self._worker.backward(visit, gradient)
        return None if onward is None else PassResult(self._codec, onward).encode(is_local=is_local)

    @spending("evaluation")
    def _run_evaluation(self, format: ActivationFormat, hidden: memoryview) -> memoryview:
        inputs = format.decode(hidden)
        tokens = self._tokens_in(hidden, format)
        return format.encode(self._worker.run_layers(inputs, tokens), tokens)


async def _reply(holder: Stream, reply: Reply) -> None:
    """The micro-batch continues even if the previous peer is gone."""
    with contextlib.suppress(TransportError):
        await write_message(holder, reply)

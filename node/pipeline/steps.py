"""The inner steps of a stage peer, which connect the pipeline to the round loop.

Each step that the round loop asks for is one iteration of the pipeline:

    first-stage peer     send micro-batches ─► wait until they have come back ─► tell all peers
    every peer           compute tasks until every first-stage peer has finished, or until the deadline ─► inner step

There is no coordinator. Peers stop waiting for a first-stage peer (an *origin*) that was silent in two iterations, until
they hear from it again. A peer that is behind the others, because it was suspended or has just joined, continues with
their iteration.

Rounds follow the clock, and iterations are counted separately. An iteration begins only if every stage has a training peer.
Its deadline is never later than the end of the run. A lost micro-batch is sent again, because its data counts as used.
"""

import asyncio
import contextlib
import hashlib
import math
from collections.abc import Callable, Sequence
from statistics import fmean, median_low

import torch
from torch import Tensor

from model.data.batches import heldout_batches
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.training.trainer import StepStats
from node.data.batches import BatchSource
from node.pipeline.passes.codec import ActivationCodec, PassResult
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.messages import EVALUATION_PROTOCOL, EvaluationRequest, Reply
from node.pipeline.passes.microbatches import MAX_LEAD, MicrobatchLostError
from node.pipeline.passes.routing import Holder, StageMap
from node.pipeline.passes.server import StageServer
from node.pipeline.passes.terms import StageTerms
from node.pipeline.passes.worker import StageWorker
from node.pipeline.planning.live_paths import LivePaths
from node.pipeline.planning.simulate import BACKWARD, FORWARD, LOSS
from node.swarm.session import Session
from protocol.deadlines import GONE_AFTER_S, SPREAD_S
from protocol.errors import LlmNodeError
from protocol.helpers.time_account import spending
from protocol.identity import PeerId
from protocol.run.invitations import machine_of
from protocol.run.records import StageRecord, of_role
from protocol.run.sizes import deadlines_of
from protocol.run.stages import holds_stage
from protocol.wire.messages import read_bulk, read_message, write_bulk, write_message

NUM_HELDOUT = 4
"""Micro-batches that measure the held-out loss."""
PATIENCE = 2
"""Number of silent iterations after which an origin is no longer waited for."""
STUCK_S = 2 * GONE_AFTER_S
"""If all micro-batches are lost for this long, the cause is not a dead peer, which would have left the directory."""


class PipelineSteps:
    """The inner steps of a peer that holds one stage.

    Args:
        source: provides the sequences at stage 0.
        heldout: token ids of the held-out set.
        step_optimizer: takes the inner step of an iteration, and returns its number of tokens.
        uplink: shared by all stage peers of this machine.
    """

    def __init__(
        self,
        session: Session,
        *,
        worker: StageWorker,
        step_optimizer: Callable[[], int],
        source: BatchSource,
        heldout: Tokens,
        uplink: Uplink,
    ) -> None:
        manifest = session.manifest
        node = session.node
        spec = manifest.pipeline
        inner = manifest.inner
        self.iteration_timeout_s = deadlines_of(manifest).iteration_s(expected_s=0.0)
        self._session = session
        self._worker = worker
        self._source = source
        self._spec = spec
        self._directory = node.directory
        self._progress = session.progress
        self._peer = node.transport.peer_id
        self._codec = ActivationCodec.of_run(manifest)
        self._stages = StageMap(num_stages=spec.stages, fixed_stages=spec.fixed_stages)
        self._terms = StageTerms(
            run=manifest.run_id,
            codec=self._codec,
            slots=spec.slots,
            has_conversations=manifest.may_have_conversations,
            per_origin=spec.microbatches,
            hop_timeout_s=self.iteration_timeout_s / 4,
        )
        self._server = StageServer(
            self._terms,
            transport=node.transport,
            compute=session.compute,
            worker=worker,
            stages=self._stages,
            events=session.events,
            uplink=uplink,
        )
        self._paths = LivePaths(manifest, stages=self._stages, transport=node.transport, events=session.events)
        self._step_optimizer = step_optimizer
        self._silent: dict[PeerId, int] = {}
        """For each origin: the number of iterations since its last message."""
        self._reads_data = worker.stage.number == 0
        self._heldout = (
            heldout_microbatches(heldout, spec.microbatch_sequences, inner.sequence_tokens) if self._reads_data else []
        )
        self._iterating = asyncio.Lock()
        self._is_measured = True
        self._failed_with: list[PeerId] = []
        """The stage peers of the last iteration, if all of this peer's micro-batches were lost in it."""
        self._warn_at_s = math.inf
        self.batches: list[Tensor] = []
        """The micro-batches that this peer has read, and that have not come back yet. Checkpoints include this list."""
        self.num_trained = 0
        """The micro-batches that the origins have reported for the last iteration."""
        self.trained_iteration = 0
        """The last iteration that has trained this peer's weights, or the one in which it entered."""
        self._seen_at_s: dict[tuple[PeerId, int], float] = {}
        """Loop time at which each peer was first seen with its stage."""

    def enter(self) -> None:
        """Begin with the current iteration of the swarm, according to the peers' records."""
        self.poll()
        iterations = [record.iteration for record in self._directory.neighbours.values() if holds_stage(record)]
        microbatches = self._server.microbatches
        # The other peers refuse the tasks of an iteration that they have ended, and they follow a single origin.
        choose = max if self._stages.holders(0) == [self._peer] else median_low
        own = microbatches.iteration + microbatches.has_ended(self._peer)
        microbatches.begin(max(choose(iterations or [0]), own, self._progress.iteration))
        self._progress.iteration = self._server.microbatches.iteration
        self.trained_iteration = max([self._progress.iteration, *iterations])

    def poll(self) -> None:
        """Read from the directory which peer holds which stage, and which iterations have ended."""
        now_s = asyncio.get_running_loop().time()
        seen = self._seen_at_s
        holders = dict[PeerId, Holder]()
        self._seen_at_s = {}
        records = self._other_records()
        for peer, record in records.items():
            since_s = self._seen_at_s[peer, record.stage] = seen.get((peer, record.stage), now_s)
            is_new = now_s - since_s < SPREAD_S
            holders[peer] = Holder(
                stage=record.stage, forward_s=record.forward_s, is_new=is_new, machine=record.machine
            )
            if record.stage == 0 and record.iteration > 0:
                self._server.microbatches.note_end(peer, record.iteration - 1, by_record=True)
        machine = machine_of(self._peer, self._session.announcement.certificate)
        holders[self._peer] = Holder(
            stage=self._worker.stage.number, forward_s=self._progress.forward_s, machine=machine
        )
        self._stages.update(holders)
        self._stages.records = self._directory.all_records
        self._server.microbatches.lose_stranded({peer: record.iteration for peer, record in records.items()})
        self._server.microbatches.changes.notify()

    async def _fit_to_speeds(self) -> None:
        """Set the time limits. They also suit `sync.uplink_mbit`, because a link may slow down at any time."""
        manifest = self._session.manifest
        await self._paths.estimate()
        # All micro-batches are uploaded, and the last one travels along its path and back.
        num_bytes = 2 * (self._spec.microbatches + self._spec.stages) * self._codec.mean_bytes
        expected_s = max(self._paths.iteration_s, num_bytes / manifest.sync.uplink_bytes_per_s)
        self.iteration_timeout_s = deadlines_of(manifest).iteration_s(expected_s)
        self._terms.hop_timeout_s = self.iteration_timeout_s / 4

    def _other_records(self) -> dict[PeerId, StageRecord]:
        """The records of the other live peers in this peer's pipeline."""
        return {p: r for p, r in of_role(StageRecord, self._directory.neighbours).items() if r.state == "training"}

    async def poll_directory(self) -> None:
        """`poll` as a heartbeat task."""
        self.poll()
        await self._fit_to_speeds()

    async def measure_speed(self) -> None:
        """A peer that seemed slow for a moment may get no micro-batches. Without this, it would never be measured again."""
        if not self._is_measured:
            self._is_measured = True
            await self._server.measure_speed()

    async def update_plan(self) -> None:
        """Make or fetch the newest plan of the paths."""
        await self._paths.update_plan(self._server.microbatches.iteration)

    # ---- steps

    async def step(self) -> tuple[StepStats, float]:
        """Run one iteration, once there is a path through the model. The result has no tokens if the run is over by then."""
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._server.raise_when_out_of_memory())
            result = await self._iterate()
            watching.cancel()
        return result

    async def _iterate(self) -> tuple[StepStats, float]:
        await self._wait_for_path()
        await self._fit_to_speeds()
        self.batches += await self._new_microbatches()
        total = self._session.run.facts.total_rounds
        left_s = self._session.run.clock.left_s(total - 1) if total else math.inf
        if left_s <= 0.0:
            await self._session.run.facts.changes.wait()  # otherwise the round loop of a shortened run would spin
            return StepStats(loss=math.nan, tokens=0), 0.0
        peers = self._stages.peers
        started_s = asyncio.get_running_loop().time()
        own = self.batches[: self._paths.num_microbatches]
        losses: dict[int, float] = {}
        microbatches = self._server.microbatches
        async with self._iterating:  # if this is cancelled, it takes no inner step or a whole one
            number = microbatches.iteration
            is_complete = await self._run_passes(own, losses, timeout_s=min(self.iteration_timeout_s, left_s))
            microbatches.close()
            tokens = await self._session.compute.run(self._step_optimizer)
            self.num_trained = microbatches.num_trained
            microbatches.begin()
        self.batches[: len(own)] = lost = [batch for place, batch in enumerate(own) if place not in losses]
        self._note_failure(peers if own and not losses else [])
        if tokens:
            self.trained_iteration = number
        seconds = asyncio.get_running_loop().time() - started_s
        self._is_measured = tokens > 0
        self._update_progress()
        self._session.events.detail(
            "iteration",
            f"Iteration {number}: trained on {tokens} tokens; {len(losses)} micro-batches finished, "
            f"{len(lost)} were lost{'' if is_complete else '; the time limit was reached'}",
            number=number,
            tokens=tokens,
            returned=len(losses),
            lost=len(lost),
            complete=is_complete,
            seconds=round(seconds, 3),
            expected_s=round(self._paths.iteration_s, 3),
        )
        return StepStats(loss=fmean(losses.values() or [math.nan]), tokens=tokens), seconds

    async def _run_passes(self, batches: Sequence[Tensor], losses: dict[int, float], *, timeout_s: float) -> bool:
        """Send this peer's micro-batches, and serve those of others. Returns whether all origins have finished in time.

        Args:
            losses: receives the loss of each micro-batch that comes back, by its place in `batches`.
        """
        microbatches = self._server.microbatches
        is_complete = False
        self._stages.begin_iteration()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if self._reads_data:
                    if not batches:  # do not end the iteration before another peer has trained
                        await microbatches.wait_for_end(lambda: self._stages.holders(0), enough=any)
                    await self._send(batches, losses)
                is_complete = await microbatches.wait_for_end(self._awaited)
        for origin in self._stages.holders(0):
            self._silent[origin] = 0 if microbatches.has_announced_end(origin) else self._silent.get(origin, 0) + 1
        return is_complete

    async def _send(self, batches: Sequence[Tensor], losses: dict[int, float]) -> None:
        """Send all micro-batches concurrently, and wait until they have come back or are lost. This fills `losses`."""

        async def send(place: int, path: list[PeerId]) -> None:
            with contextlib.suppress(MicrobatchLostError):
                losses[place] = await self._server.train(batches[place], path=path)

        try:
            async with asyncio.TaskGroup() as tasks:
                for place, path in enumerate(self._paths.choose(self._server.microbatches.iteration, len(batches))):
                    tasks.create_task(send(place, path))
        finally:
            # This is not awaited, because one peer that does not answer would delay the iteration.
            self._server.announce_end(self._stages.peers, num_trained=len(losses))

    def _awaited(self) -> list[PeerId]:
        """The origins that the current iteration waits for."""
        return [
            peer
            for peer in self._stages.holders(0)
            if self._silent.get(peer, 0) < PATIENCE or self._server.microbatches.has_ended(peer)
        ]

    def _note_failure(self, peers: list[PeerId]) -> None:
        """Set `_failed_with`, and warn once if iterations keep failing with the same peers."""
        now_s = asyncio.get_running_loop().time()
        if peers != self._failed_with:
            self._failed_with = peers
            self._warn_at_s = now_s + STUCK_S if peers else math.inf
        elif now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            self._session.events.warn(
                "pipeline_stuck",
                "No micro-batch comes back, so the model learns nothing. A connection may be blocked or too slow: "
                "run `llm-node doctor` on each machine, or start a run with a lower --set sync.uplink_mbit",
            )

    async def _new_microbatches(self) -> list[Tensor]:
        """All have the same shape, so the last few sequences of a run may be left out."""
        num_new = self._paths.num_microbatches - len(self.batches)
        if not self._reads_data or num_new <= 0:
            return []
        size = self._spec.microbatch_sequences
        sequences = await self._source.next(size * num_new)
        if 0 < len(sequences) < size:  # this peer has trained on all that it can, so it may propose the end now
            await self._source.next(size)
        return [batch for batch in torch.split(sequences, size) if len(batch) == size]

    @property
    def _has_path(self) -> bool:
        """Whether every stage has a training peer, and stage 0 answers."""
        return bool(self._awaited()) and self._stages.is_complete

    async def _wait_for_path(self) -> None:
        """After a failed iteration, also wait for the time of one, or until the peers change. A dead peer stays in the
        directory for a while, and useless forward passes would delay the machine that loads its stages."""
        self.poll()
        changes = self._server.microbatches.changes
        await changes.until(lambda: self._stages.peers != self._failed_with, timeout_s=self._paths.iteration_s)
        await changes.until(lambda: self._has_path)

    def _update_progress(self) -> None:
        progress = self._progress
        pass_s = self._server.pass_s
        progress.iteration = self._server.microbatches.iteration
        progress.forward_s = pass_s.get(FORWARD, progress.forward_s)
        progress.backward_s = pass_s.get(BACKWARD, 0.0)
        progress.loss_s = pass_s.get(LOSS, 0.0)
        progress.paths = list(self._server.paths)

    @property
    def is_left_behind(self) -> bool:
        """Whether most origins are more than MAX_LEAD iterations ahead, so that this peer ignores their messages."""
        iterations = [record.iteration for record in self._other_records().values() if record.stage == 0]
        return bool(iterations) and median_low(iterations) > self._server.microbatches.iteration + MAX_LEAD

    async def end_of_iteration(self) -> None:
        """Wait until no iteration is in progress."""
        async with self._iterating:
            pass

    async def close(self) -> None:
        """Accept no more requests from other peers."""
        await self._server.close()

    # ---- the held-out loss of a model that no peer holds

    async def evaluate(self, round: int) -> float | None:
        """The held-out loss in nats per token; None if this peer does not measure it in this round, or fails to.

        After each round, one random peer of stage 0 sends a few held-out micro-batches through all stages in order.
        It asks one stage after the other, so that no peer has to store anything, and skips replicas that fail.
        It passes each payload on unchanged, so the activations are rounded at most once per stage, and not at all
        between the stages of this machine.
        """
        run = self._session.manifest.run_id
        drawn = {p: hashlib.sha256(f"llm-node:measure\0{run}\0{round}\0{p}".encode()) for p in self._stages.holders(0)}
        if not self._heldout or self._peer != min(drawn, key=lambda peer: drawn[peer].digest(), default=None):
            return None
        compute = self._session.compute
        worker = self._worker
        losses = list[LossSum]()
        failed: set[PeerId] = set()
        try:
            async with asyncio.timeout(self.iteration_timeout_s):
                for tokens in self._heldout:
                    hidden = await compute.run(spending("evaluation")(worker.infer), tokens)
                    result = PassResult(self._codec, hidden, tokens)
                    for stage in range(1, self._spec.stages):
                        result = await self._send_through(stage, result, failed)
                    losses.append(LossSum.of_batch(await compute.run(worker.evaluate, result.values, tokens), tokens))
        except LlmNodeError, TimeoutError:
            return None
        mean = LossSum.total(losses).mean
        return mean if math.isfinite(mean) else None

    async def _send_through(self, stage: int, before: PassResult, failed: set[PeerId]) -> PassResult:
        """The hidden states after a stage, from the first of its replicas that answers.

        Args:
            failed: replicas to skip; those that fail now are added.

        Raises:
            MicrobatchLostError: no replica answers.
        """
        compute = self._session.compute
        transport = self._session.node.transport
        for peer in self._stages.holders(stage):
            if peer not in failed:
                is_local = self._stages.share_machine(self._peer, peer)
                format = self._codec.for_hop(is_local=is_local).activations
                payload = await before.payload(compute, is_local=is_local)
                try:
                    async with asyncio.timeout(self._terms.hop_timeout_s):
                        async with await transport.open(peer, EVALUATION_PROTOCOL) as stream:
                            await write_message(stream, EvaluationRequest(run=self._terms.run, is_local=is_local))
                            if (await read_message(stream, Reply)).ok:
                                await write_bulk(stream, payload)
                                answer = await read_bulk(stream, format.num_bytes)
                                after = PassResult(self._codec, await compute.run(format.decode, answer), before.tokens)
                                after.payloads[is_local] = answer
                                return after
                except LlmNodeError, TimeoutError:
                    pass
                failed.add(peer)
        raise MicrobatchLostError(f"no peer of stage {stage} answers")


def heldout_microbatches(tokens: Tokens, sequences: int, sequence_tokens: int) -> list[Tensor]:
    """A few micro-batches, int64 [B, T + 1], spread evenly over the held-out set; the same at every peer."""
    if tokens.size <= sequence_tokens:
        return []
    windows = list(heldout_batches(tokens, sequence_tokens=sequence_tokens, num_sequences=1))
    num_sequences = NUM_HELDOUT * sequences
    rows = torch.cat([windows[number * len(windows) // num_sequences] for number in range(num_sequences)])
    return list(rows.view(NUM_HELDOUT, sequences, -1).unbind())

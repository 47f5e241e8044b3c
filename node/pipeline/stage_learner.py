"""Connects the trainer of one stage to the swarm. Its steps are the iterations of the pipeline (steps.py)."""

import contextlib
import math
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from model.data.shards import Tokens
from model.training.trainer import StepStats
from node.data.batches import BatchSource
from node.events import EventLog
from node.learners.training_started import report_training
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.stage_trainer import StageTrainer
from node.pipeline.steps import PipelineSteps
from node.rounds.learner import HeldoutLoss, Learner, OnLoss
from node.swarm.progress import SPEED_WINDOW
from node.swarm.session import Session
from protocol.run.records import MAX_ROUND, LedgerState
from protocol.run.step_rule import StepConditions


class StageLearner(Learner):
    """Lets `trainer` take a step after each iteration. See `PipelineSteps` for the other arguments."""

    serves_others = True
    has_whole_model = False
    steps: PipelineSteps
    """Set by `running`."""

    def __init__(
        self, trainer: StageTrainer, *, session: Session, source: BatchSource, heldout: Tokens, uplink: Uplink
    ) -> None:
        self.trainer = trainer
        self.recipe = trainer.recipe
        self.stage = trainer.stage
        super().__init__(trainer.manifest, trainer.flat, compute=session.compute, keeps_ema=self.recipe.keeps_ema)
        self.session = session
        self._source = source
        self._heldout = heldout
        self._uplink = uplink
        self._untrained: list[Tensor] = []
        """`PipelineSteps.batches`. Their data counts as used, so they must survive a stop."""
        self._conditions = StepConditions()
        self.lr_scale = 1.0
        """The learning rate's factor in the iteration in progress."""
        self._iterations: deque[tuple[float, int]] = deque(maxlen=SPEED_WINDOW)
        """The seconds and micro-batches of recent iterations. Failed iterations are left out, because they may end at once."""

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        self._source.resume(data)
        self.steps = PipelineSteps(
            self.session,
            worker=self.trainer.worker,
            step_optimizer=self.end_iteration,
            source=self._source,
            heldout=self._heldout,
            uplink=self._uplink,
        )
        self.steps.batches = self._untrained = [torch.tensor(batch) for batch in data["untrained"]] if data else []
        self.steps.enter()
        try:
            yield
        finally:
            self._source.stop_downloads()
            await self.steps.close()

    def report_start(self, events: EventLog) -> None:
        devices = str(self.recipe.device)
        report_training(events, self.manifest.inner, recipe=self.recipe, devices=devices, round=self.state.round)

    async def step(self, lr_scale: float) -> tuple[StepStats, float]:
        self.lr_scale = lr_scale
        run = self.session.run
        self._conditions = StepConditions(tokens_per_s=run.tokens_per_s, run_tokens=run.expected_tokens)
        version = run.facts.trained.num_microbatches
        stats, seconds = await self.steps.step()
        if stats.tokens:
            self._count_iteration(version, tokens=stats.tokens, seconds=seconds)
        return replace(stats, gradient_norm=self.trainer.gradient_norm), seconds

    def _count_iteration(self, earlier_version: int, *, tokens: int, seconds: float) -> None:
        """Replicas count each other's micro-batches too, so their versions agree. An average may have counted them already."""
        microbatch_tokens = self.manifest.pipeline.microbatch_sequences * self.manifest.inner.sequence_tokens
        num_trained = max(self.steps.num_trained, math.ceil(tokens / microbatch_tokens))
        self.session.run.facts.add_training(LedgerState(num_microbatches=min(earlier_version + num_trained, MAX_ROUND)))
        self._iterations.append((seconds, num_trained))

    @property
    def microbatch_s(self) -> float:
        """See `MachineNote.microbatch_s`."""
        return sum(seconds for seconds, _ in self._iterations) / max(sum(count for _, count in self._iterations), 1)

    def end_iteration(self) -> int:
        """The part of `step` that runs on the compute thread. See `StageTrainer.step`."""
        if tokens := self.trainer.step(replace(self._conditions, schedule=self.lr_scale, gains=self.state.gains)):
            self.state.count_step(tokens)
        return tokens

    async def finish_step(self) -> None:
        await self.steps.end_of_iteration()

    async def heldout_loss(self, on_loss: OnLoss | None = None) -> HeldoutLoss | None:
        loss = await self.steps.evaluate(self.state.round)
        return None if loss is None else HeldoutLoss(loss)

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        return None  # a stage alone has no loss

    def restart(self) -> None:
        self.trainer.restart()

    def state_dict(self) -> dict[str, Tensor]:
        return self.trainer.optimizer.named_tensors()

    def load_state_dict(self, tensors: Mapping[str, Tensor]) -> None:
        self.trainer.optimizer.load_named_tensors(tensors)

    def saved_values(self) -> dict[str, Any]:
        return {"data": self._source.state_dict() | {"untrained": [batch.tolist() for batch in self._untrained]}}

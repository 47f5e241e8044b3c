"""The inner steps that the round loop (node/training/rounds.py) asks for.

`InnerSteps` is the interface. `BatchSteps` implements it for a whole model, and
node/pipeline/steps.py for a stage.
"""

import asyncio
from abc import ABC, abstractmethod

from torch import Tensor

from model.evaluate import LossSum
from node.machine.compute import Compute
from node.training.batches import BatchSource
from node.training.training_state import StepStats
from node.training.whole_trainer import WholeTrainer
from protocol.errors import UserError


class InnerSteps(ABC):
    """Takes inner steps, either on this peer's own batches (`BatchSteps`) or in a pipeline (`PipelineSteps`).

    A peer that leaves cancels the step in progress. The weights must then be those before or after the whole step.
    """

    heldout_tokens = 0
    """Number of tokens on which `evaluate` measures the loss."""
    source_losses: dict[str, float] | None = None
    """The last result of `evaluate` for each source, if the run has several and this peer has the whole model."""

    @abstractmethod
    async def step(self) -> tuple[StepStats, float]:
        """Take one inner step; returns its statistics and the seconds that it took. Without data, this may never return."""

    @abstractmethod
    async def evaluate(self) -> float | None:
        """Measure the held-out loss; None if this peer does not measure it or fails to."""


class BatchSteps(InnerSteps):
    """Trains the whole model on this peer's own batches."""

    def __init__(self, trainer: WholeTrainer, compute: Compute, source: BatchSource) -> None:
        self._source = source
        self._trainer = trainer
        self._compute = compute
        self.heldout_tokens = trainer.manifest.data.heldout_tokens
        self._is_cancelled = False

    async def step(self) -> tuple[StepStats, float]:
        return await self._take_step(await self._next_sequences())

    async def _next_sequences(self) -> Tensor:
        trainer = self._trainer
        num_sequences = trainer.step_size.sequences
        sequences = await self._source.next(num_sequences)
        if not len(sequences):  # the data is used up; the round loop cancels this step when the run ends
            await asyncio.Event().wait()
        text = trainer.text = self._source.windows
        assert text is not None
        return await asyncio.to_thread(text.draw_secretly, num_sequences) if trainer.adds_noise else sequences

    async def _take_step(self, sequences: Tensor) -> tuple[StepStats, float]:
        parts = self._trainer.step(sequences, must_pause=self._must_pause)
        total_s = 0.0
        while True:
            try:
                stats, seconds = await self._compute.timed(next, parts)
            except asyncio.CancelledError:
                self._is_cancelled = True  # the thread must not begin another part of the step
                raise
            total_s += seconds
            if stats is not None:
                return stats, total_s
            await self._compute.let_others_run()  # run all waiting calls now, because each pause of a step is costly

    def _must_pause(self) -> bool:
        return self._is_cancelled or self._compute.is_awaited

    async def evaluate(self) -> float | None:
        weights = self._trainer.flat.views(self._trainer.result)
        try:
            losses = await self._compute.run(self._trainer.evaluate_sources, weights)
        except UserError:  # another program has taken the memory
            return None
        if len(losses) > 1:
            self.source_losses = {name: round(loss.mean, 4) for name, loss in losses.items()}
        return LossSum.total(losses.values()).mean

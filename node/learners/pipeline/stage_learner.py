"""The learner of one stage. Its steps are the iterations of the pipeline (steps.py), with gradients from worker.py."""

import contextlib
import time
from collections.abc import AsyncIterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from model.architectures.transformer import Stage
from model.data.shards import Tokens
from model.training.initial_model import initial_model
from model.training.recipe import PLAIN_RECIPE, Recipe
from node.data.batches import BatchSource
from node.learners.decoder_learner import DecoderLearner
from node.learners.pipeline.codec import ActivationCodec
from node.learners.pipeline.rebuild import StageRebuilder
from node.learners.pipeline.steps import PipelineSteps
from node.learners.pipeline.worker import StageWorker
from node.rounds.learner import HeldoutLoss, Rebuilder, StepStats
from node.swarm.session import Session
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest

MEASURE_S, MEASURE_PASSES = 0.5, 20
"""A speed measurement takes two passes, and then goes on until one of these limits is reached."""


_NO_TEXT = np.zeros(0, dtype=np.uint16)


class StageLearner(DecoderLearner):
    """Trains one replica of a stage. See `DecoderLearner` for the other arguments.

    Args:
        heldout: held-out tokens [T].
        store: has the files with the initial weights, if the run continues from a published model.
    """

    serves_others = True
    steps: PipelineSteps
    """Set by `running`."""

    def __init__(
        self,
        manifest: Manifest,
        *,
        stage: int,
        heldout: Tokens = _NO_TEXT,
        store: BlobStore | None = None,
        recipe: Recipe = PLAIN_RECIPE,
        source: BatchSource | None = None,
    ) -> None:
        self.stage = stage
        self._heldout = heldout
        model = self._new_model(manifest, store, recipe)
        super().__init__(manifest, model, recipe=recipe, source=source)
        self.worker = StageWorker(model, recipe)

    def _new_model(self, manifest: Manifest, store: BlobStore | None, recipe: Recipe) -> Stage:
        return initial_model(manifest, self.stage, store, recipe=recipe)

    def _codec(self) -> ActivationCodec:
        return ActivationCodec.of_run(self.manifest)

    async def connect(self, session: Session) -> Rebuilder | None:
        await super().connect(session)
        # Now, because other new peers choose their stage by the speeds in the records.
        session.progress.forward_s = await session.compute.run(self.measure_forward)
        return StageRebuilder(session, self.state, stage=self.stage)

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        async with super().running(data):
            self.steps = PipelineSteps(
                self.session,
                worker=self.worker,
                step_optimizer=self.end_iteration,
                source=self.source,
                heldout=self._heldout,
                codec=self._codec(),
            )
            self.steps.enter()
            try:
                with self.session.service.watching(self.steps.watchers):
                    yield
            finally:
                await self.steps.close()

    async def step(self, lr_share: float) -> tuple[StepStats, float]:
        self.lr_share = lr_share
        return await self.steps.step()

    async def finish_step(self) -> None:
        await self.steps.end_of_iteration()

    async def heldout_loss(self) -> HeldoutLoss | None:
        loss = await self.steps.evaluate(self.state.round)
        return None if loss is None else HeldoutLoss(loss)

    def measure_forward(self) -> float:
        """The seconds of one micro-batch's forward pass. The fastest pass counts, since other programs can only delay one."""
        spec = self.manifest.pipeline
        inner = self.manifest.inner
        inputs = torch.zeros(spec.microbatch_sequences, inner.sequence_tokens, self.manifest.model.hidden_size)
        if self.recipe.compiles_layers:
            self._compile_passes(inputs, None)
            if self.manifest.may_have_conversations:
                self._compile_passes(inputs, torch.zeros(inputs.shape[:2], dtype=torch.int64))
        seconds: list[float] = []
        while len(seconds) < 2 or (sum(seconds) < MEASURE_S and len(seconds) < MEASURE_PASSES):
            started_s = time.perf_counter()
            self.worker.run_layers(inputs).cpu()  # waits until a GPU has finished
            seconds.append(time.perf_counter() - started_s)
        return min(seconds)

    def _compile_passes(self, hidden: Tensor, positions: Tensor | None) -> None:
        """Run a micro-batch that does not count. Otherwise other peers would wait while its passes are compiled."""
        tokens = torch.zeros(len(hidden), hidden.shape[1] + 1, dtype=torch.int64)
        visit = self.worker.admit(hidden if self.stage else tokens, positions)
        self.worker.run_layers(hidden, positions)
        if not self.stage:
            self.worker.loss(visit, hidden)
        self.worker.backward(visit, hidden)

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        return None  # a stage alone has no loss

    def end_iteration(self) -> int:
        """Take the inner step of an iteration; returns the number of tokens in its gradient, 0 if there was no step."""
        tokens = self.worker.end_iteration()
        if tokens:
            self.step_optimizer(tokens)
            self.worker.clear()
        return tokens

"""The trainer of one stage. It takes inner steps with the gradients from node/pipeline/worker.py."""

import time
from collections.abc import Mapping

import torch
from torch import Tensor

from model.transformer import Stage
from node.pipeline.worker import StageWorker
from node.training.initial_model import initial_model
from node.training.recipe import PLAIN_RECIPE, Recipe
from node.training.training_state import TrainingState
from protocol.blobs import BlobStore
from protocol.manifest import Manifest

MEASURE_S, MEASURE_PASSES = 0.5, 20
"""A speed measurement takes two passes, and then goes on until one of these limits is reached."""


class StageTrainer(TrainingState):
    """The training state of one stage's replica.

    Args:
        model: the stage to train; by default that of the run's model, with its initial weights.
        store: has the files with the initial weights, if the run continues from a published model.
        recipe: how this machine trains.
    """

    def __init__(
        self,
        manifest: Manifest,
        *,
        stage: int,
        model: Stage | None = None,
        store: BlobStore | None = None,
        recipe: Recipe = PLAIN_RECIPE,
    ) -> None:
        self.stage = stage
        if model is None:
            model = initial_model(manifest, stage, store, recipe=recipe)
        super().__init__(manifest, model.to(recipe.device), recipe=recipe)
        self.worker = StageWorker(model, recipe)

    def measure_forward(self) -> float:
        """The seconds of one micro-batch's forward pass. The fastest pass counts, since other programs can only delay one."""
        spec = self.manifest.pipeline
        inner = self.manifest.inner
        inputs = torch.zeros(spec.microbatch_sequences, inner.sequence_tokens, self.manifest.model.hidden_size)
        if self.recipe.compiles_layers:
            self._compile_passes(inputs)
        seconds: list[float] = []
        while len(seconds) < 2 or (sum(seconds) < MEASURE_S and len(seconds) < MEASURE_PASSES):
            started_s = time.perf_counter()
            self.worker.run_layers(inputs).cpu()  # waits until a GPU has finished
            seconds.append(time.perf_counter() - started_s)
        return min(seconds)

    def _compile_passes(self, hidden: Tensor) -> None:
        """Run a micro-batch that does not count. Otherwise other peers would wait while its passes are compiled."""
        tokens = torch.zeros(len(hidden), hidden.shape[1] + 1, dtype=torch.int64)
        visit = self.worker.admit(hidden if self.stage else tokens)
        if not self.stage:
            self.worker.loss(visit, hidden)
        self.worker.backward(visit, hidden)

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        return None  # a stage alone has no loss

    def step(self) -> int:
        """Take the inner step of an iteration; returns the number of tokens in its gradient, 0 if there was no step."""
        tokens = self.worker.end_iteration()
        if tokens:
            self.take_step(tokens)
            self.worker.clear()
        return tokens

"""The trainer of a whole model on one device. All methods are synchronous and run on the compute thread.

What it has in common with the trainer of a cluster is in node/training/whole_trainer.py.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from kernels.threads import in_threads
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.layers.precision import Precision
from model.transformer import trained_parameters
from node.training.gradients import Gradients
from node.training.initial_model import initial_model
from node.training.mixed_precision import MixedPrecision
from node.training.privacy import NoisyGradient
from node.training.recipe import PLAIN_RECIPE, Recipe
from node.training.training_state import StepStats
from node.training.whole_trainer import WholeTrainer
from protocol.blobs import BlobStore
from protocol.manifest import Manifest


class Trainer(WholeTrainer):
    """Trains a whole model on this peer's own batches.

    Args:
        manifest: the run.
        heldout: held-out tokens [T].
        store: has the files with the initial weights, if the run continues from a published model.
        recipe: how this machine trains.
    """

    def __init__(
        self, manifest: Manifest, *, heldout: Tokens, store: BlobStore | None = None, recipe: Recipe = PLAIN_RECIPE
    ) -> None:
        self._device = recipe.device
        self.model = initial_model(manifest, None, store, recipe=recipe)
        super().__init__(manifest, self.model, heldout=heldout, recipe=recipe)
        self.least_noise = recipe.noise
        self.adds_noise = bool(recipe.noise)
        trained = [*trained_parameters(self.model).values()]
        self._noisy = NoisyGradient(trained, noise=recipe.noise) if recipe.noise else None
        self._mixed = MixedPrecision(self.model, recipe.precision, compiles=recipe.compiles_layers)
        micro_batch_size = recipe.micro_batch_size or manifest.inner.step_sequences
        self.gradients = Gradients(self.model, self.flat, mixed=self._mixed, micro_batch_size=micro_batch_size)

    @property
    def devices(self) -> str:
        return str(self._device)

    @property
    def _batch_sequences(self) -> int:
        return self.gradients.part_sequences

    def step(self, sequences: Tensor, *, must_pause: Callable[[], bool] = lambda: False) -> Iterator[StepStats | None]:
        """With noise, the number of sequences stays secret, so the step counts as `inner.step_sequences`."""
        inner = self.manifest.inner
        optimizer = self.optimizer
        loss = math.nan
        if self._noisy is not None:  # the loss stays secret, since it would tell others something about the text
            for number, sequence in enumerate(sequences):
                if number:
                    yield None
                self.gradients.compute(sequence[None])
                self._noisy.add()
            self._noisy.finish(inner.step_sequences)
        else:
            loss = yield from self.gradients.compute_in_parts(sequences, must_pause=must_pause)
        if self.optimizer is not optimizer:  # every replacement of the weights begins with a new optimizer
            yield StepStats(loss=math.nan, tokens=0)
            return
        tokens = (inner.step_sequences if self.adds_noise else len(sequences)) * inner.sequence_tokens
        self.take_step(tokens)
        yield StepStats(loss=loss, tokens=tokens)

    def fit_step_size(self, *, tokens_per_s: float, num_rounds: float) -> None:
        if self._noisy is None:  # ε is computed for steps of a fixed size
            super().fit_step_size(tokens_per_s=tokens_per_s, num_rounds=num_rounds)

    def _sample_loss(self, span: slice, values: Tensor) -> float | None:
        if self._noisy is not None:  # the decision would tell something about the text
            return None
        return super()._sample_loss(span, values)

    def _loss(self, batches: Iterable[Tensor]) -> LossSum:
        most = self.gradients.micro_batch_size // self.gradients.part_sequences
        with self._mixed.for_evaluation():
            return LossSum.total(in_threads(self._summed_loss, [*batches], most=most))

    @torch.no_grad()  # in each thread
    def _summed_loss(self, batch: Tensor) -> LossSum:
        with Precision(self.flat.theta.dtype).autocast(self._device):
            return LossSum.of_batch(self.model.loss(batch.to(self._device)), batch)

    @contextlib.contextmanager
    def _using(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """On a GPU the weights are copied into the model, and its own weights are
        kept in main memory. A CPU needs no copies."""
        own = {name: parameter.data.cpu() for name, parameter in trained_parameters(self.model).items()}
        try:
            self._put(weights)
            yield
        finally:
            self._put(own)

    def _put(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in trained_parameters(self.model).items():
            if parameter.is_cpu:
                parameter.data = weights[name]
            else:
                parameter.data.copy_(weights[name])

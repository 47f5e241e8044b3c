"""The training step of a full language model, and its losses.

The trainer has two parts: a backend that computes gradients, and an optimizer. The caller brings the
batches. node/learners/full_model_learner.py connects it to a swarm.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from model.data.batches import heldout_batches, heldout_by_source
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.training.backend import Backend
from model.training.step_results import StepResults
from protocol.errors import is_out_of_memory
from protocol.helpers.time_account import spending
from protocol.run.manifest import Manifest
from protocol.run.step_rule import StepConditions, StepSettings, step_settings


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStats:
    """The result of one inner step: its mean loss (NaN if there is none), and its number of tokens or other samples.

    A GPU reports the loss and the gradient norm of the previous step (step_results.py).
    """

    loss: float
    tokens: int
    gradient_norm: float = math.nan
    """Before clipping; NaN if it is unknown."""
    device_s: float = 0.0
    """How long a GPU needs for this step, if it may still be computing it."""


class FullModelTrainer:
    """Trains the model of `backend`.

    Args:
        heldout: held-out tokens [T]. They are measured with the run's sequence length, so that all peers get the same loss.
        sequence_tokens: the length of this peer's sequences; 0 for the run's.
    """

    def __init__(self, manifest: Manifest, backend: Backend, *, heldout: Tokens, sequence_tokens: int = 0) -> None:
        self.manifest = manifest
        self.sequence_tokens = sequence_tokens or manifest.sequence_tokens
        self.backend = backend
        self.optimizer = backend.new_optimizer()
        self._heldout = heldout_by_source(heldout, manifest.data)
        self._results = StepResults(backend.recipe.device)

    def step(
        self,
        sequences: Tensor,
        *,
        conditions: StepConditions,
        must_pause: Callable[[], bool] = lambda: False,
        waits: bool = False,
    ) -> Generator[None, None, StepStats]:
        """Take one training step on int64 `sequences` [B, T + 1].

        This yields between two micro-batches if `must_pause()` is true. The caller may then read and change the weights. If
        it calls `restart`, the step is dropped, and has no tokens.

        Args:
            waits: return only when the device has finished. A step that has paused does so too.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """
        inner = self.manifest.inner
        optimizer = self.optimizer
        has_paused = False

        def is_pause_due() -> bool:
            nonlocal has_paused
            has_paused |= (is_due := must_pause())
            return is_due

        self._results.begin_step()
        loss = yield from self.backend.compute_gradient(sequences, is_pause_due)
        if self.optimizer is not optimizer:  # `restart` has made a new one
            return StepStats(loss=math.nan, tokens=0)
        norm = optimizer.update(self.settings(conditions), loss)
        tokens = len(sequences) * self.sequence_tokens
        result = self._results.end_step(loss, norm, num_tokens=tokens, waits=waits or has_paused)
        if self.backend.recipe.noise:  # the number of sequences stays secret, and the norm is mostly that of the noise
            return StepStats(loss=result.loss, tokens=inner.step_sequences * inner.sequence_tokens)
        return StepStats(
            loss=result.loss, tokens=tokens, gradient_norm=result.gradient_norm, device_s=result.token_s * tokens
        )

    def settings(self, conditions: StepConditions) -> StepSettings:
        """`step_settings` for this trainer's sequence length and noise."""
        if self.backend.recipe.noise:  # ε is computed for a fixed batch size
            conditions = replace(conditions, fixed_sequences=self.manifest.inner.step_sequences)
        return step_settings(self.manifest, replace(conditions, sequence_tokens=self.sequence_tokens))

    def restart(self) -> None:
        """Call this when all of θ has been replaced. It resets the optimizer, and drops the step in progress."""
        self.backend.write_weights(slice(None))
        self.optimizer = self.backend.new_optimizer()
        self._results = StepResults(self.backend.recipe.device)

    @contextlib.contextmanager
    def changing(self, span: slice) -> Iterator[None]:
        """θ[span] may be read and changed inside the block."""
        self.backend.read_weights(span)
        try:
            yield
        finally:
            self.backend.write_weights(span)

    def heldout_losses(
        self, weights: Mapping[str, Tensor] | None = None, *, texts: Mapping[str, Tokens] | None = None
    ) -> dict[str, LossSum]:
        """The loss of each held-out source, or of each local text, by its name, with these weights or the current ones."""
        split = functools.partial(
            heldout_batches, sequence_tokens=self.sequence_tokens if texts else self.manifest.sequence_tokens
        )

        def loss(tokens: Tokens) -> LossSum:
            try:
                return self.backend.loss(split(tokens, num_sequences=self.backend.loss_batch_size))
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
            return self.backend.loss(split(tokens, num_sequences=1))  # the error above has kept tensors alive

        with contextlib.nullcontext() if weights is None else self.backend.using(weights):
            return {name: loss(tokens) for name, tokens in (texts or self._heldout).items()}

    @spending("evaluation")
    def loss_with(self, sequences: Tensor, *, span: slice, values: Tensor) -> float:
        """The mean loss of int64 `sequences` [B, T + 1] with other `values` for θ[span]. Only this slice is copied."""
        backend = self.backend
        theta = backend.flat.theta[span]
        with self.changing(span):
            own = theta.to("cpu", copy=True)
            try:
                theta.copy_(values)
                backend.write_weights(span)
                return backend.loss(torch.split(sequences, backend.loss_batch_size)).mean
            finally:
                theta.copy_(own)

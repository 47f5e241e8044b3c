"""A learner that has the whole language model, and trains it on this peer's own batches.

`step` is one inner step from beginning to end. The gradient is computed on one device (device_learner.py), or on a
cluster (node/learners/cluster/cluster_learner.py).
"""

import asyncio
import contextlib
import functools
import math
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.data.batches import Windows, heldout_batches, heldout_by_source
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.training.batch_size import choose_step_size
from model.training.recipe import Recipe
from node.data.batches import BatchSource
from node.learners.decoder_learner import DecoderLearner
from node.rounds.learner import HeldoutLoss, StepStats
from protocol.errors import UserError, is_out_of_memory
from protocol.run.manifest import Manifest

MIN_SAMPLE_TOKENS, MAX_SAMPLE_TOKENS = 256, 2048
SAMPLE_SHARE = 0.1
"""Within those limits, a loss check uses this share of the tokens that the peer trains on in a round. Three checks then take
about a tenth of a round."""


class WholeLearner(DecoderLearner):
    """Trains a whole model.

    Args:
        heldout: held-out tokens [T].
    """

    def __init__(
        self, manifest: Manifest, model: LanguageModel, *, heldout: Tokens, recipe: Recipe, source: BatchSource | None
    ) -> None:
        super().__init__(manifest, model, recipe=recipe, source=source)
        self.sample_tokens = MIN_SAMPLE_TOKENS
        """The tokens of a loss check, but it has at least one sequence."""
        self._heldout = heldout_by_source(heldout, manifest.data)
        self.text: Windows | None = None
        """The text that this peer is reading. The loss check takes its sample from it."""

    async def step(self, lr_share: float) -> tuple[StepStats, float]:
        session = self.session
        self.lr_share = lr_share
        self.fit_step_size(tokens_per_s=session.progress.tokens_per_s, run_tokens=session.expected_tokens)
        sequences = await self._next_sequences()
        return await session.compute.timed_in_parts(functools.partial(self.train, sequences))

    def train(self, sequences: Tensor, must_pause: Callable[[], bool] = lambda: False) -> Iterator[StepStats | None]:
        """Compute the gradient of int64 `sequences` [B, T + 1], and take a step. See `Compute.timed_in_parts`.

        During a pause, the weights may be packed and averaged. If they are replaced, the step is dropped.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """
        inner, optimizer = self.manifest.inner, self.optimizer
        loss = yield from self._compute_gradient(sequences, must_pause)
        if self.optimizer is not optimizer:  # `restart` has made a new one
            yield StepStats(loss=math.nan, tokens=0)
            return
        # With noise, the number of sequences stays secret.
        tokens = (inner.step_sequences if self.recipe.noise else len(sequences)) * inner.sequence_tokens
        self.step_optimizer(tokens, loss=loss)
        yield StepStats(loss=loss, tokens=tokens)

    @abstractmethod
    def _compute_gradient(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, float]:
        """Compute the gradient of the mean loss, and return that loss. Yield soon after `must_pause()` has become true."""

    async def _next_sequences(self) -> Tensor:
        num_sequences = self.step_size.sequences
        sequences = await self.source.next(num_sequences)
        if not len(sequences):  # the data is used up; the round loop cancels this step when the run ends
            await asyncio.Event().wait()
        text = self.text = self.source.windows
        assert text is not None
        return await asyncio.to_thread(text.draw_secretly, num_sequences) if self.recipe.noise else sequences

    def fit_step_size(self, *, tokens_per_s: float, run_tokens: float) -> None:
        """Set `step_size` for the next step. See `choose_step_size` for the arguments."""
        if self.recipe.noise:  # ε is computed for steps of a fixed size
            return
        self.step_size = choose_step_size(self.manifest, tokens_per_s=tokens_per_s, run_tokens=run_tokens)
        affordable = int(SAMPLE_SHARE * tokens_per_s * self.manifest.sync.round_s)
        self.sample_tokens = min(max(affordable, MIN_SAMPLE_TOKENS), MAX_SAMPLE_TOKENS)

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        return LossSum.total(self.evaluate_sources(weights).values()).mean

    async def heldout_loss(self) -> HeldoutLoss | None:
        try:
            losses = await self.session.compute.run(self.evaluate_sources, self.flat.views(self.state.result))
        except UserError:  # another program has taken the memory
            return None
        sources = {name: round(loss.mean, 4) for name, loss in losses.items()}
        return HeldoutLoss(LossSum.total(losses.values()).mean, sources if len(sources) > 1 else None)

    def evaluate_sources(self, weights: Mapping[str, Tensor] | None = None) -> dict[str, LossSum]:
        """Like `evaluate`, but for the held-out tokens of each source, by its name."""
        split = functools.partial(
            heldout_batches, sequence_tokens=self.manifest.inner.sequence_tokens, num_sequences=self._batch_sequences
        )
        with contextlib.nullcontext() if weights is None else self._using(weights):
            return {name: self._loss(split(tokens)) for name, tokens in self._heldout.items()}

    def sample_loss(self, span: slice, values: Tensor) -> float | None:
        """The loss on random sequences of this peer's text, which partners cannot predict."""
        if self.text is None or self.recipe.noise:  # with noise, the decision would tell something about the text
            return None
        num_sequences = max(1, self.sample_tokens // self.manifest.inner.sequence_tokens)
        sample = self.text.sample(num_sequences, seed=self.state.secret_seed(span))
        try:
            with self._using_slice(span, values):
                return self._loss(torch.split(sample, self._batch_sequences)).mean
        except RuntimeError as error:
            if is_out_of_memory(error):  # another program has taken it
                return None
            raise

    @contextlib.contextmanager
    def _using_slice(self, span: slice, values: Tensor) -> Iterator[None]:
        """Use other values for θ[span] inside the block. Only this slice is copied."""
        theta = self.flat.theta[span]
        self.read_weights(span)
        own = theta.to("cpu", copy=True)
        try:
            with self.changing(span):
                theta.copy_(values)
            yield
        finally:
            with self.changing(span):
                theta.copy_(own)

    @property
    @abstractmethod
    def _batch_sequences(self) -> int:
        """The most sequences that a batch for `_loss` may have."""

    @abstractmethod
    def _loss(self, batches: Iterable[Tensor]) -> LossSum:
        """The loss of the weights in use on these batches, int64 [B, T + 1] each."""

    @abstractmethod
    def _using(self, weights: Mapping[str, Tensor]) -> contextlib.AbstractContextManager[None]:
        """Use other weights inside the block."""

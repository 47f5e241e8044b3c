"""What the trainers of a whole model have in common: the interface of a step, the held-out loss and the loss check.

There is one for a single device (node/training/trainer.py) and one for a cluster (node/cluster/trainer.py).
"""

import contextlib
import functools
import hashlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from model.data.batches import Windows, heldout_batches, heldout_by_source
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.transformer import Transformer
from node.training.recipe import Recipe
from node.training.step_size import choose_step_size
from node.training.training_state import StepStats, TrainingState
from protocol.errors import is_out_of_memory
from protocol.manifest import Manifest

MIN_SAMPLE_TOKENS, MAX_SAMPLE_TOKENS = 256, 2048
SAMPLE_SHARE = 0.1
"""Within those limits, a loss check uses this share of the tokens that the peer trains on in a round. Three checks then take
about a tenth of a round."""


class WholeTrainer(TrainingState):
    """Trains a whole model on this peer's own batches.

    Args:
        heldout: held-out tokens [T].
    """

    adds_noise = False
    """Whether steps are protected by noise. Their sequences must then come from `Windows.draw_secretly`."""

    def __init__(self, manifest: Manifest, model: Transformer, *, heldout: Tokens, recipe: Recipe) -> None:
        super().__init__(manifest, model, recipe=recipe)
        if recipe.keeps_ema:
            self._ema = self.replica.base.clone()
        self.sample_tokens = MIN_SAMPLE_TOKENS
        """The tokens of a loss check, but it has at least one sequence."""
        self._heldout = heldout_by_source(heldout, manifest.data)
        self.text: Windows | None = None
        """The text that this peer is reading. The loss check takes its sample from it."""

    @property
    @abstractmethod
    def devices(self) -> str:
        """The devices that train, for the owner."""

    @abstractmethod
    def step(self, sequences: Tensor, *, must_pause: Callable[[], bool] = lambda: False) -> Iterator[StepStats | None]:
        """One inner step on any number of sequences, int64 [B, T + 1].

        On a slow machine a step can take minutes. So this pauses and yields None soon after `must_pause()` has become
        true. During a pause, the weights may be packed and averaged. If this peer takes over other weights meanwhile, the
        step is dropped, and has no tokens. The last value is the step's statistics.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """

    def fit_step_size(self, *, tokens_per_s: float, num_rounds: float) -> None:
        self.step_size = choose_step_size(self.manifest, tokens_per_s=tokens_per_s, num_rounds=num_rounds)
        affordable = int(SAMPLE_SHARE * tokens_per_s * self.manifest.sync.round_s)
        self.sample_tokens = min(max(affordable, MIN_SAMPLE_TOKENS), MAX_SAMPLE_TOKENS)

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        return LossSum.total(self.evaluate_sources(weights).values()).mean

    def evaluate_sources(self, weights: Mapping[str, Tensor] | None = None) -> dict[str, LossSum]:
        """Like `evaluate`, but for the held-out tokens of each source, by its name."""
        split = functools.partial(
            heldout_batches, sequence_tokens=self.manifest.inner.sequence_tokens, num_sequences=self._batch_sequences
        )
        with contextlib.nullcontext() if weights is None else self._using(weights):
            return {name: self._loss(split(tokens)) for name, tokens in self._heldout.items()}

    def _sample_loss(self, span: slice, values: Tensor) -> float | None:
        """The loss on random sequences of this peer's text.

        The seed is a hash of our exact weights. Partners receive them only rounded, so they cannot predict the sequences.
        """
        if self.text is None:
            return None
        num_sequences = max(1, self.sample_tokens // self.manifest.inner.sequence_tokens)
        seed = int.from_bytes(hashlib.sha256(self.replica.base[span][:1024].numpy().tobytes()).digest(), "big")
        sample = self.text.sample(num_sequences, seed=seed)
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
        with self._changing(span):
            own = theta.to("cpu", copy=True)
            try:
                theta.copy_(values)
                self._store_theta(span)
                yield
            finally:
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

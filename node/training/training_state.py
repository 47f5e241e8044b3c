"""The training state of a peer: weights, inner optimizer, averaging state and counters.

`TrainingState` is the base class of the trainer of a whole model (node/training/whole_trainer.py) and of
the trainer of a pipeline stage (node/pipeline/trainer.py). All methods are synchronous and run on
the compute thread.

    step, step, …  ─►  end_round (packs a slice to send)  ─►  step, step, …  ─►  apply

`apply` runs between two steps, when the exchange is done.
"""

from __future__ import annotations

import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from averaging.flat_parameters import FlatParameters
from averaging.replica import Replica
from averaging.slice import Outcome, RemoteUpdate, Update
from model.formats.weights import decode_weights, encode_weights
from model.optim import CLIP_NORM, InnerOptimizer, build_optimizer, set_learning_rate, set_weight_decay
from model.transformer import Stage, trained_parameters
from node.training.recipe import PLAIN_RECIPE, Recipe
from node.training.step_size import MAX_LEARNING_RATE_FACTOR, StepSize
from protocol.errors import UserError
from protocol.manifest import Manifest


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStats:
    """The result of one inner step: mean loss in nats per token (NaN if there is none), and number of tokens."""

    loss: float
    tokens: int


EMA_SHARE, MAX_EMA_PERIODS = 1 / 8, 16
"""The EMA covers about the last eighth of all rounds so far, but never more than 16 periods."""
ALL_WEIGHTS = slice(None)


class TrainingState(ABC):
    """Weights, inner optimizer and averaging state of one peer.

    Args:
        manifest: the run.
        model: the whole model or a stage, with initial weights, on the device for training.
        recipe: how this machine trains.
    """

    def __init__(self, manifest: Manifest, model: Stage, *, recipe: Recipe = PLAIN_RECIPE) -> None:
        self.manifest = manifest
        self._module = model
        self.recipe = recipe
        self.flat = FlatParameters(model)
        self.optimizer = self._new_optimizer()
        self.replica = Replica(self.flat.theta, num_slices=manifest.num_slices, loss=self._sample_loss)
        self.lr_share = 1.0
        """The learning rate of the next step as a share of `inner.lr` (node/training/schedule.py)."""
        self.step_size = StepSize(sequences=manifest.inner.step_sequences)
        self.num_rollbacks = 0
        """`Control.num_rollbacks` when the weights were loaded."""
        self.round = 0
        self.steps_in_round = 0
        self.tokens = 0
        self.num_divergences = 0
        """Number of rounds whose training was discarded, because the weights were not finite."""
        self.least_noise = 0.0
        """The smallest noise of any training step in this run (node/training/privacy.py)."""
        self.is_shared = False
        """Whether these weights contain training of other peers, from this session or an earlier one."""
        self._ema: Tensor | None = None
        """See `Recipe.keeps_ema`."""

    @property
    def result(self) -> Tensor:
        """The weights that users and new peers get, fp32 [P] in main memory."""
        return self.replica.base if self._ema is None else self._ema

    def end_training(self) -> None:
        """Add the training since each slice's last turn to `base`. Call this when the last exchange is over."""
        self._load_theta(ALL_WEIGHTS)
        if math.isfinite(float(torch.linalg.vector_norm(self.flat.theta))):
            self.replica.base.copy_(self.flat.theta)
        else:
            self._undo_training()

    def keep_better_result(self) -> float | None:
        """Keep only the EMA or only the current weights, whichever has the lower held-out loss, and return that loss.

        The current weights are better if the learning rate has fallen for long enough. Call this after `end_training`.
        """
        loss = self.evaluate()
        if self._ema is not None and loss is not None:
            ema = self.flat.views(self._ema)
            if (ema_loss := self.evaluate(ema)) is not None and ema_loss < loss:
                self.adopt(ema, self.round)
                loss = ema_loss
        self._ema = None
        return loss

    @contextlib.contextmanager
    def _changing(self, span: slice) -> Iterator[None]:
        """Read and change θ[span] inside the block."""
        self._load_theta(span)
        try:
            yield
        finally:
            self._store_theta(span)

    def _load_theta(self, span: slice) -> None:  # noqa: B027  # only in a cluster is θ a copy of the model's weights
        """Copy the model's weights to θ[span]."""

    def _store_theta(self, span: slice) -> None:  # noqa: B027  # as above
        """Copy θ[span] to the model's weights."""

    def _new_optimizer(self) -> InnerOptimizer:
        return build_optimizer(
            self._module,
            self.manifest.inner.optimizer,
            weight_decay=self.manifest.inner.weight_decay,
            muon_dtype=self.recipe.precision.dtype,
            state_bits=self.recipe.savings.state_bits,
        )

    def _reset_optimizer(self) -> None:
        """Forget the state of the optimizer, because it belongs to other weights."""
        self.optimizer = self._new_optimizer()

    @abstractmethod
    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        """Mean loss over the held-out set in nats per token.

        Args:
            weights: weights to evaluate instead of the current ones.

        Returns:
            The loss, or None for a pipeline stage, which cannot compute a loss alone.
        """

    def _sample_loss(self, span: slice, values: Tensor) -> float | None:
        """The loss with other values for θ[span], for the loss check; None for a pipeline stage."""
        return None

    def fit_step_size(self, *, tokens_per_s: float, num_rounds: float) -> None:  # noqa: B027  # stages have a fixed size
        """Set `step_size` for the next step. See `choose_step_size` for the arguments."""

    def take_step(self, tokens: int) -> None:
        """Take a step of the inner optimizer with the current gradients, which were computed from `tokens` tokens."""
        inner = self.manifest.inner
        gains = self.replica.swarm_size.gains
        factor = self.step_size.lr_factor
        if inner.optimizer == "muon":  # the limit is that of the fast peers, so that no slow peer exceeds their rate
            factor = min(factor * self.replica.swarm_size.slow_peer_factor, MAX_LEARNING_RATE_FACTOR)
        else:  # AdamW learns much less if its learning rate is too high, so it gets only the outer momentum
            gains = replace(gains, learning_rate=1.0)
        rate = inner.lr * self.lr_share * factor * gains.learning_rate
        set_learning_rate(self.optimizer, rate, smoothing=self.step_size.smoothing)
        set_weight_decay(self.optimizer, inner.weight_decay * gains.weight_decay)
        torch.nn.utils.clip_grad_norm_(self._module.parameters(), CLIP_NORM)
        self.optimizer.step()
        self.steps_in_round += 1
        self.replica.count_tokens(tokens)
        self.tokens += tokens

    def end_round(self, next_round: int) -> Update:
        """End the round: take the outer momentum step of a slice, and pack it. The next step belongs to `next_round`.

        The update gets the number `next_round - 1`. After missed rounds, this is the round for which the other peers
        exchange now. If the slice is not finite, the training since the last exchanges is discarded, and the weights from
        before it are packed.
        """
        round = next_round - 1
        with self._changing(self.replica.span_of(round)):
            try:
                update = self.replica.end_round(round)
            except FloatingPointError:
                self._undo_training()
                update = self.replica.end_round(round)
        self.round = next_round
        self.steps_in_round = 0
        return update

    def _undo_training(self) -> None:
        self.num_divergences += 1
        with self._changing(ALL_WEIGHTS):
            self.replica.undo_training()
        self._reset_optimizer()

    def apply(self, own: Update, partners: Sequence[RemoteUpdate]) -> Outcome:
        """Average the slice of our update with those of the partners, if there are any."""
        replica, span = self.replica, self.replica.span_of(own.round)
        with self._changing(span) if partners else contextlib.nullcontext():
            outcome = replica.slice_of(own.round).apply(own, partners)
        self.is_shared = self.is_shared or outcome.kind in ("averaged", "clipped")
        if self._ema is not None and own.round < self.round:  # later rounds are those of the final averaging
            num_periods = min(max(EMA_SHARE * self.round / len(replica.slices), 1.0), MAX_EMA_PERIODS)
            self._ema[span].lerp_(replica.base[span], 1.0 / num_periods)
        return outcome

    def snapshot(self) -> bytes:
        """`result` as a safetensors file, from which new peers start."""
        return encode_weights(self.flat.views(self.result))

    def read_snapshot(self, data: bytes) -> dict[str, Tensor]:
        """Decode a snapshot of this run's model.

        Raises:
            CheckpointError: names, shapes or types do not fit the model, or values are not finite.
        """
        return decode_weights(data, {name: tuple(p.shape) for name, p in trained_parameters(self._module).items()})

    def distance(self, weights: Mapping[str, Tensor]) -> float:
        """The relative distance of `weights` from our own after the last round: ‖weights − own‖ / ‖own‖."""
        own = self.flat.views(self.replica.base)
        squares = sum(float((weights[name] - view).square().sum()) for name, view in own.items())
        return math.sqrt(squares) / max(float(torch.linalg.vector_norm(self.replica.base)), 1e-30)

    def is_near(self, weights: Mapping[str, Tensor]) -> bool:
        """Whether `weights` are as near to our own as those of a usual partner."""
        norm = float(torch.linalg.vector_norm(self.replica.base))
        return self.distance(weights) * norm <= self.replica.usual_distance

    def adopt(self, weights: Mapping[str, Tensor], round: int) -> None:
        """Continue from another peer's weights in `round`. The optimizer state is reset, and the training of the current
        round is discarded."""
        for name, view in self.flat.views(self.replica.base).items():
            view.copy_(weights[name])
        with self._changing(ALL_WEIGHTS):
            self.replica.start_from(self.replica.base)
        if self._ema is not None:
            self._ema.copy_(self.replica.base)
        self._reset_optimizer()
        self.round = round

    def checkpoint(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Everything needed to continue later: tensors, and a JSON-compatible dict with the other values."""
        self._load_theta(ALL_WEIGHTS)
        averaging, histories = self.replica.state_dict()
        tensors = {f"replica.{key}": value for key, value in averaging.items()}
        tensors["theta"] = self.flat.theta
        if self._ema is not None:
            tensors["mean"] = self._ema
        for index, state in self.optimizer.state_dict().items():
            tensors |= {f"optimizer.{index}.{key}": value for key, value in state.items()}
        meta = {
            "round": self.round,
            "steps_in_round": self.steps_in_round,
            "tokens": self.tokens,
            "is_shared": self.is_shared,
            "least_noise": self.least_noise,
            "replica": histories,
            "num_rollbacks": self.num_rollbacks,
        }
        return tensors, meta

    def count_earlier(self, meta: Mapping[str, Any]) -> None:
        """Continue the count of tokens and the smallest noise of an earlier session.

        Args:
            meta: the values in its checkpoint.

        Raises:
            UserError: that session was protected by noise, and this one is not.
        """
        earlier_noise = float(meta.get("least_noise", 0.0))
        if meta["tokens"] and earlier_noise and not self.least_noise:
            raise UserError(
                f"this peer has protected its text with noise; join with --noise {earlier_noise:g} again, or with another "
                "--home folder"
            )
        self.tokens = max(self.tokens, int(meta["tokens"]))
        if self.tokens:
            self.least_noise = min(self.least_noise, earlier_noise)

    def restore(self, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        """Load a state that `checkpoint` returned.

        Raises:
            KeyError, ValueError, RuntimeError: the checkpoint belongs to another model.
        """
        averaging = {key.removeprefix("replica."): each for key, each in tensors.items() if key.startswith("replica.")}
        self.replica.load_state_dict(averaging, meta["replica"])
        with self._changing(ALL_WEIGHTS):
            self.flat.theta.copy_(tensors["theta"])
        if self._ema is not None:
            self._ema.copy_(tensors.get("mean", self.replica.base))  # none if that session had too little memory
        self._restore_optimizer(tensors)
        self.count_earlier(meta)
        self.round = int(meta["round"])
        self.steps_in_round = int(meta["steps_in_round"])
        self.is_shared = bool(meta["is_shared"])

    def _restore_optimizer(self, tensors: Mapping[str, Tensor]) -> None:
        states: dict[int, dict[str, Tensor]] = {}
        for key, value in tensors.items():
            if key.startswith("optimizer."):
                _, index, name = key.split(".", 2)
                states.setdefault(int(index), {})[name] = value
        self.optimizer.load_state_dict(states)

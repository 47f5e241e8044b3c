"""What the swarm keeps of a learner's weights: the averaging state, an EMA, and counters.

    step, step, …  ─►  end_round (packs a slice to send)  ─►  step, step, …  ─►  apply

All methods run on the compute thread, between two micro-batches. But if `can_stage`, then `end_round`, `add` and `apply`
may run beside the steps. They then work in RAM, and the compute thread only queues a copy, and later adds a difference.
"""

import contextlib
import math
import statistics
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any, Protocol

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG, AveragingConfig
from averaging.defence.steady_harm import secret_of
from averaging.rule.replica import Allocator, Replica, SliceTraining, zeros_in_memory
from averaging.rule.slice import Outcome, RemoteUpdate, Update
from kernels.stochastic_rounding import copy_rounded
from model.formats.quantized_weights import quantization_error
from model.training.flat_parameters import LAYOUT_KEY, FlatWeights
from node.computing.compute import Compute
from node.computing.staging import StagedCopy, can_stage, pinned, queue_addition
from node.rounds.divergence import LossHistory
from protocol.helpers.time_account import spending
from protocol.run.manifest import SyncSpec
from protocol.run.step_rule import Gains

ALL_WEIGHTS = slice(None)
MAX_VARIANCE_FACTOR = 2.0


class LearnerCalls(Protocol):
    """The methods that a `TrainingState` calls on its learner. `Learner` (node/rounds/learner.py) explains them."""

    gathers_state: bool

    def read_weights(self, span: slice) -> None: ...
    def changing(self, span: slice) -> contextlib.AbstractContextManager[None]: ...
    def restart(self) -> None: ...
    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None: ...
    def ranking_loss(self, weights: Mapping[str, Tensor]) -> float | None: ...
    def sample_loss(self, span: slice, values: Tensor) -> float | None: ...
    def state_dict(self) -> dict[str, Tensor]: ...
    def saved_values(self) -> dict[str, Any]: ...
    def load_state_dict(self, tensors: Mapping[str, Tensor]) -> None: ...
    def continue_from(self, meta: Mapping[str, Any]) -> None: ...


class TrainingState:
    """The state of one learner.

    Args:
        keeps_ema: whether to keep an EMA of the weights, for users and new peers. In a run without end the learning
            rate never decays, so the weights of a single round are noisy, and their EMA has a much lower loss.
        inner_optimizer, zeros, config: see `Replica`.
    """

    def __init__(
        self,
        learner: LearnerCalls,
        flat: FlatWeights,
        *,
        sync: SyncSpec,
        num_slices: int,
        keeps_ema: bool,
        compute: Compute,
        inner_optimizer: str | None = None,
        zeros: Allocator = zeros_in_memory,
        config: AveragingConfig = DEFAULT_CONFIG,
    ) -> None:
        self._learner = learner
        self._compute = compute
        self.flat = flat
        self.replica = Replica(
            flat.theta,
            sync=sync,
            inner_optimizer=inner_optimizer,
            shapes=flat.shapes,
            num_slices=num_slices,
            num_buffer_values=flat.num_buffer_values,
            loss=self._checked_loss,
            zeros=zeros,
            config=config,
        )
        self.num_rollbacks = 0
        """`Control.num_rollbacks` when the weights were loaded."""
        self.round = 0
        """It is loaded with the weights. During the rounds, `Timetable` chooses it."""
        self.steps_in_round = 0
        self._steps_of_last_rounds = deque([0], maxlen=num_slices)
        self.tokens = 0
        self.invitation = ""
        """The key of the invitation with which this peer has trained its `tokens`."""
        self.num_changes = 0
        """Grows whenever the weights change."""
        self.has_ended = False
        """Whether `end_training` was called."""
        self.num_divergences = 0
        """Number of rounds whose training was discarded, because the weights were not finite."""
        self.losses = LossHistory()
        self.loaded_round = 0
        """The number of rounds that the loaded weights had trained. The swarm may be in a much later round."""
        self._busy_s = deque([0.0], maxlen=9)
        """For each of the last rounds, the time that averaging has taken."""
        self.is_shared = False
        """Whether these weights contain training of other peers, from this session or an earlier one."""
        self._ema = self.replica.base.clone() if keeps_ema else None

    @property
    def result(self) -> Tensor:
        """The weights that users and new peers get, fp32 [P] in RAM."""
        return self.replica.base if self._ema is None else self._ema

    @spending("averaging")
    def end_training(self) -> None:
        """Add the training since each slice's last exchange to `base`. Call this when the last exchange is over."""
        self.has_ended = True
        self.num_changes += 1
        self._learner.read_weights(ALL_WEIGHTS)
        if math.isfinite(float(torch.linalg.vector_norm(self.flat.theta))):
            self.replica.copy_to_base()
        else:
            self._undo_training()

    def keep_better_result(self) -> float | None:
        """Keep only the EMA or only the current weights, whichever has the lower `ranking_loss`; returns `result_loss`.

        The current weights are better if the learning rate has fallen for long enough. Call this after `end_training`.
        """
        self._drop_worse_result()
        return self.result_loss()

    def take_newest_result(self) -> None:
        """Like `end_training` and `keep_better_result`, but without an evaluation unless there is an EMA."""
        self.end_training()
        self._drop_worse_result()

    def _drop_worse_result(self) -> None:
        base = self.flat.views(self.replica.base)
        if self._ema is not None and (loss := self._learner.ranking_loss(base)) is not None:
            ema = self.flat.views(self._ema)
            if (ema_loss := self._learner.ranking_loss(ema)) is not None and ema_loss < loss:
                self.adopt(ema, self.round)
        self._ema = None

    def result_loss(self) -> float | None:
        """The held-out loss of `result`."""
        return self._learner.evaluate(self.flat.views(self.result))

    @property
    def gains(self) -> Gains:
        """The gains for the next step. The loss check and the outer momentum use the same ones."""
        return self.replica.swarm_size.gains

    def count_step(self, tokens: int, *, num_steps: int = 1) -> None:
        """Note that training on this many tokens has changed the weights. A script reports several steps at once."""
        self.num_changes += 1
        self.steps_in_round += num_steps
        self.replica.count_step(tokens, num_steps=num_steps)
        self.tokens += tokens

    def can_stage(self) -> bool:
        """Whether averaging should run beside the steps. It needs two copies of a slice in fp32."""
        return self._has_room_for(2 * self.replica.slices[-1].base.nbytes)

    def _has_room_for(self, num_bytes: int) -> bool:
        return self._compute.uses_spare_ram and can_stage(self.flat.theta.device, num_bytes)

    def end_round(
        self, next_round: int, *, is_alone: bool = False, on_copied: Callable[[], object] = lambda: None
    ) -> Update:
        """End the round: begin the outer step of a slice, and pack it. The next step belongs to `next_round`.

        The update gets the number `next_round - 1`. After missed rounds, this is the round for which the other peers
        exchange now. If the slice is not finite, the training since the last exchanges is discarded, and the weights from
        before it are packed.

        Args:
            is_alone: see `Slice.pack`.
            on_copied: beside the steps, this is called as soon as the next round has begun.
        """
        round = next_round - 1
        self._busy_s.append(0.0)
        try:
            if self._compute.is_beside_steps:
                update = self._pack_a_copy(round, is_alone=is_alone, on_copied=on_copied)
            else:
                self._begin_round(next_round)
                update = self._pack(round, is_alone=is_alone)
        except FloatingPointError:
            update = self._compute.between_steps(self._undo_and_pack, round)
        self.num_changes += 1
        steps_per_round = statistics.fmean(self._steps_of_last_rounds)
        self.replica.swarm_size.steps_per_period = steps_per_round * len(self.replica.slices)
        return update

    def _begin_round(self, round: int) -> None:
        self.round = round
        self._steps_of_last_rounds.append(self.steps_in_round)
        self.steps_in_round = 0

    def _pack(self, round: int, *, is_alone: bool = False) -> Update:
        with self._changing(round):
            return self.replica.end_round(round, is_alone=is_alone)

    def _undo_and_pack(self, round: int) -> Update:
        self._undo_training()
        return self._pack(round)

    def _pack_a_copy(self, round: int, *, is_alone: bool, on_copied: Callable[[], object]) -> Update:
        theta, current = self.flat.theta, self.replica.slice_of(round)

        @spending("averaging")
        def copy() -> tuple[StagedCopy, SliceTraining]:
            staged = StagedCopy({"theta": current.theta}, theta.device)
            self._begin_round(round + 1)
            return staged, self.replica.take_training(round)

        staged, training = self._compute.between_steps(copy)
        on_copied()
        before = staged.take()["theta"]
        with self._standing_in(round, before.to(torch.float32, copy=True)) as weights:
            update = self.replica.end_round(round, training, is_alone=is_alone)
            weights.sub_(before)
            del before  # the difference reuses its pinned memory
        return update

    @contextlib.contextmanager
    def _changing(self, round: int) -> Iterator[None]:
        """The block may add something to the round's slice of θ. Between two steps, it may also read it."""
        if self._compute.is_beside_steps:
            with self._standing_in(round, torch.zeros_like(self.replica.slice_of(round).base)):
                yield
            return
        with spending("averaging") as block, self._learner.changing(self.replica.span_of(round)):
            yield
        self._busy_s[-1] += block.seconds

    @contextlib.contextmanager
    def _standing_in(self, round: int, weights: Tensor) -> Iterator[Tensor]:
        """`weights` replace the round's slice of θ inside the block. What they are at its end is added to θ."""
        with spending("averaging") as block:
            with self.replica.slice_of(round).standing_in(weights):
                yield weights
            difference = pinned(weights) if weights.any() else None
        self._busy_s[-1] += block.seconds
        if difference is not None:
            self._compute.between_steps(self._add_to_theta, self.replica.span_of(round), difference)

    @spending("averaging")
    def _add_to_theta(self, span: slice, difference: Tensor) -> None:
        with self._learner.changing(span):
            queue_addition(self.flat.theta[span], difference)

    @contextlib.contextmanager
    def _limiting_variances(self) -> Iterator[None]:
        """Averaging changes BatchNorm's variances by a limited factor. The rounding step of a small one follows its large
        neighbours, so rounding alone could bring it near zero, which multiplies the layer's output."""
        vectors = (self.flat.theta, self.replica.base) if self.flat.num_buffer_values else ()
        views = [
            view for vector in vectors for name, view in self.flat.views(vector).items() if name.endswith("running_var")
        ]
        before = [view.clone() for view in views]
        yield
        for view, old in zip(views, before, strict=True):
            view.copy_(torch.where(old > 0.0, view.clamp(old / MAX_VARIANCE_FACTOR, old * MAX_VARIANCE_FACTOR), view))

    @spending("evaluation")
    def _checked_loss(self, span: slice, values: Tensor) -> float | None:
        """The loss with other values in `span`. Its time does not count in `averaging_s`, because public
        partners could then slow the pace."""
        return self._compute.between_steps(spending("evaluation")(self._learner.sample_loss), span, values)

    @property
    def averaging_s(self) -> float:
        """The usual time that packing and averaging take in a round. Any thread may read this."""
        return statistics.median_low(self._busy_s.copy())

    def _undo_training(self) -> None:
        self.num_divergences += 1
        self.replica.undo_training()
        self._learner.restart()

    def add(self, own: Update, partners: Sequence[RemoteUpdate]) -> None:
        """Average with the first partners, while the updates of others may still arrive. `apply` must follow."""
        with self._changing(own.round), self._limiting_variances():
            self.replica.slice_of(own.round).add(own, partners)

    @spending("averaging")
    def apply(self, own: Update, partners: Sequence[RemoteUpdate]) -> Outcome:
        """Average the slice of our update with those of the partners, if there are any."""
        replica, span = self.replica, self.replica.span_of(own.round)
        current = replica.slice_of(own.round)
        changing = contextlib.nullcontext() if current.has_added(partners) else self._changing(own.round)
        with changing, self._limiting_variances():
            outcome = current.apply(own, partners)
        self.num_changes += 1
        self.is_shared = self.is_shared or outcome.kind in ("averaged", "clipped")
        if self._ema is not None and own.round < self.round:  # later rounds are those of the final averaging
            ema = DEFAULT_CONFIG.ema
            num_periods = min(
                max(ema.fraction_of_run * self.round / len(replica.slices), 1.0), ema.max_span_factor * replica.pace
            )
            self._ema[span].lerp_(replica.base[span], 1.0 / num_periods)
        return replace(outcome, harmful=replica.take_harmful(outcome.verdicts))

    def secret_seed(self, span: slice) -> int:
        """A seed for the data of a loss check: a hash of our exact weights. Partners receive those only rounded."""
        return secret_of(self.replica.base[span])

    def tolerates_quantization(self) -> bool:
        """Whether quantization to 8 bits would change each slice by no more than its usual distance to a partner. It would
        change them more if the learning rate is small, as in most fine-tunes and near the end of a run."""
        # A new peer has not packed all slices yet.
        if known := [part for part in self.replica.slices if part.usual_distance]:
            return all(quantization_error(part.base) <= part.usual_distance for part in known)
        # It has packed no training at all, but its steps since then show how fast the weights move.
        first = self.replica.slices[0]
        moved = self._compute.between_steps(lambda: float(torch.dist(first.theta.cpu().float(), first.base)))
        return quantization_error(first.base) <= moved

    def distance(self, weights: Mapping[str, Tensor]) -> float:
        """The relative distance of `weights` from our own after the last round: ‖weights − own‖ / ‖own‖."""
        own = self.flat.views(self.replica.base)
        squares = sum(float((weights[name] - view).square().sum()) for name, view in own.items())
        return math.sqrt(squares) / max(float(torch.linalg.vector_norm(self.replica.base)), 1e-30)

    def is_near(self, weights: Mapping[str, Tensor]) -> bool:
        """Whether `weights` are as near to our own as those of a usual partner."""
        norm = float(torch.linalg.vector_norm(self.replica.base))
        return self.distance(weights) * norm <= self.replica.usual_distance

    @spending("checkpoints")
    def adopt(self, weights: Mapping[str, Tensor], round: int) -> None:
        """Continue from another peer's weights in `round`. The optimizer state is reset, and the training of the current
        round is discarded."""
        for name, view in self.flat.views(self.replica.base).items():
            view.copy_(weights[name])
        self.replica.start_from(self.replica.base)
        if self._ema is not None:
            self._ema.copy_(self.replica.base)
        self._learner.restart()
        self.num_changes += 1
        self.round = round

    def checkpoint(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Everything needed to continue later: tensors, and a JSON-compatible dict with the other values."""
        self._learner.read_weights(ALL_WEIGHTS)
        averaging, histories = self.replica.state_dict()
        tensors = {f"replica.{key}": value for key, value in averaging.items()}
        tensors["theta"] = self.flat.theta
        if self._ema is not None:
            tensors["ema"] = self._ema
        return tensors | self._learner.state_dict(), self.saved_values() | {"replica": histories}

    @property
    def gathers_state(self) -> bool:
        """See `Learner.gathers_state`."""
        return self._learner.gathers_state

    def stage(self, tensors: Mapping[str, Tensor]) -> StagedCopy | None:
        """Copy those tensors of a checkpoint that a step changes. None if they must be written before the next step."""
        changing = {name: tensor for name, tensor in tensors.items() if not name.startswith(("replica.", "ema"))}
        if self._has_room_for(sum(tensor.nbytes for tensor in changing.values())):
            return StagedCopy(changing, self.flat.theta.device)
        return None

    def weights_only_checkpoint(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Like `checkpoint`, but only with θ and the EMA. A peer continues from it as from another peer's snapshot."""
        self._learner.read_weights(ALL_WEIGHTS)
        theta = self.replica.base if self.has_ended else self.flat.theta  # θ may have only 16 bits
        tensors = {"theta": theta if theta.sum().isfinite() else self.replica.base}
        if self._ema is not None:
            tensors["ema"] = self._ema
        return tensors, self.saved_values()

    def saved_values(self) -> dict[str, Any]:
        """The values of every checkpoint, in types that JSON can represent."""
        return self._learner.saved_values() | {
            LAYOUT_KEY: self.flat.layout(),
            "round": self.round,
            "steps_in_round": self.steps_in_round,
            "tokens": self.tokens,
            "invitation": self.invitation,
            "is_shared": self.is_shared,
            "losses": asdict(self.losses),
            "num_rollbacks": self.num_rollbacks,
        }

    def count_earlier(self, meta: Mapping[str, Any]) -> None:
        """Continue the count of tokens of an earlier session. See `Learner.continue_from`.

        Tokens from another invitation are left out, because it may be revoked. Otherwise the peer's stored record has them.
        """
        self._learner.continue_from(meta)
        if meta.get("invitation", self.invitation) == self.invitation:
            self.tokens = max(self.tokens, int(meta["tokens"]))

    def restore(self, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        """Load a state that `checkpoint` or `weights_only_checkpoint` returned.

        Raises:
            KeyError, ValueError, RuntimeError: the checkpoint belongs to another model.
        """
        has_our_order = self.flat.has_order_of(meta)  # otherwise only the weights can be used
        if "replica" in meta and has_our_order:
            self._restore_tensors(tensors, meta["replica"])
        else:
            self.adopt(self.flat.saved_views(tensors["theta"], meta), self.round)
        if self._ema is not None and has_our_order:
            self._ema.copy_(tensors.get("ema", self.replica.base))  # none if that session had too little memory
        self.count_earlier(meta)
        self.round = self.loaded_round = int(meta["round"])
        self.steps_in_round = int(meta["steps_in_round"])
        self.is_shared = bool(meta["is_shared"])
        if meta.get("local_digest") == self._learner.saved_values().get("local_digest"):  # losses on the same data
            self.losses = LossHistory.of_checkpoint(meta)

    def _restore_tensors(self, tensors: Mapping[str, Tensor], histories: Mapping[str, Any]) -> None:
        averaging = {
            key.removeprefix("replica."): tensor for key, tensor in tensors.items() if key.startswith("replica.")
        }
        self.replica.load_state_dict(averaging, histories)
        copy_rounded(self.flat.theta, tensors["theta"])
        if not self.flat.theta.sum().isfinite():  # a script that raises on NaN would never reach the end of a round
            self.replica.undo_training()
        self._learner.restart()
        self._learner.load_state_dict(tensors)

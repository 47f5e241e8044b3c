"""The seam between the swarm, which knows a vector of weights θ, and a learner, which knows a model.

    the swarm                               a learner
    rounds, partners, averaging,    ◄──►    a language model on one device, on a cluster, or as one stage of a pipeline;
    snapshots, checkpoints                  the loop of a user's script

The swarm asks a learner to take steps. Between two steps it changes a slice of θ, replaces all of θ, or asks for the loss
of other weights. Plain methods run on the compute thread, and coroutines on the event loop.
"""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from averaging.config import DEFAULT_CONFIG, SITES_CONFIG
from averaging.rule.replica import Allocator, zeros_in_memory
from model.training.flat_parameters import FlatWeights
from model.training.trainer import StepStats
from node.computing.compute import Compute
from node.events import EventLog
from node.rounds.training_state import TrainingState
from node.storage.local_heldout import LocalHeldout
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

OnLoss = Callable[[float, int], None]
"""Gets the held-out loss of `state.result` and its number of tokens, before these weights change. Steps may go on meanwhile."""


@dataclass(frozen=True, slots=True)
class HeldoutLoss:
    """The held-out loss, and that of each source of the data if there are several."""

    mean: float
    sources: dict[str, float] | None = None
    local: float | None = None
    """See `Learner.local_loss`."""


class Learner(ABC):
    """Trains a model whose shared weights are `flat`. Only `step` and `evaluate` must be defined.

    Args:
        keeps_ema, zeros: see `TrainingState`.
    """

    serves_others = False
    """Whether other peers wait for this learner's steps. Then it goes on until `finish_step`, even if a pause is due."""
    has_whole_model = True
    """False if the weights are useful only together with those of other peers."""
    gathers_state = False
    """Whether `state_dict` collects the optimizer's state from other processes, and so needs RAM for all of it."""
    local_heldout: LocalHeldout | None = None
    num_checked_tokens = 0
    """The tokens of all loss checks so far, if the learner knows them."""

    def __init__(
        self,
        manifest: Manifest,
        flat: FlatWeights,
        *,
        compute: Compute,
        keeps_ema: bool = False,
        zeros: Allocator = zeros_in_memory,
    ) -> None:
        self.manifest = manifest
        self.flat = flat
        self.compute = compute
        self.state = TrainingState(
            self,
            flat,
            sync=manifest.sync,
            num_slices=exchange_plan(manifest).num_slices,
            keeps_ema=keeps_ema,
            compute=compute,
            inner_optimizer=None if manifest.kind == "custom" else manifest.inner.optimizer,
            zeros=zeros,
            config=SITES_CONFIG if manifest.has_local_data else DEFAULT_CONFIG,
        )

    # ---- training

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        """The steps are taken inside this block. After it, the weights must not change any more.

        Args:
            data: the entry "data" of `state_dict` in this peer's last checkpoint, even if the weights come from elsewhere.
        """
        yield

    def report_start(self, events: EventLog) -> None:
        """Tell the owner how this learner trains."""
        events.info("training", f"Training from round {self.state.round}", round=self.state.round)

    @abstractmethod
    async def step(self, lr_scale: float) -> tuple[StepStats, float]:
        """Take one inner step and call `state.count_step`; returns its statistics and the seconds that it took.

        Without data, this may never return. If it is cancelled, the weights must be those before or after the step.

        Args:
            lr_scale: the learning rate as a fraction of its peak (node/rounds/schedule.py).
        """

    async def finish_step(self) -> None:  # noqa: B027  # see `serves_others`
        """Wait until no other peer waits for the step in progress."""

    # ---- the weights

    def read_weights(self, span: slice) -> None:  # noqa: B027  # most models are views of θ
        """Bring θ[span] up to date, if θ is only a copy of the model's weights."""

    def changing(self, span: slice) -> contextlib.AbstractContextManager[None]:
        """θ[span] is read and changed inside the block. The model must have that change afterwards."""
        return contextlib.nullcontext()

    def restart(self) -> None:  # noqa: B027
        """All of θ has been replaced. Give it to the model, and forget the optimizer's state and the step in progress."""

    # ---- the loss

    @abstractmethod
    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        """The held-out loss of these weights, or of the current ones; None if this learner has no loss."""

    def accuracy_at(self, loss: float) -> float | None:
        """With DPO, the accuracy of the weights on which this peer has recently measured this held-out loss."""
        return None

    def local_loss(self, weights: Mapping[str, Tensor]) -> float | None:
        """The loss on `local_heldout`; None if there is none."""
        return None

    async def measure_local_loss(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        """`local_loss` on the compute thread; by default of `state.result`."""
        if self.local_heldout is None:
            return None
        return await self.compute.run(self.local_loss, weights or self.flat.views(self.state.result))

    def ranking_loss(self, weights: Mapping[str, Tensor]) -> float | None:
        """The loss by which this peer may choose between weights. Public text must not choose in a run on local data."""
        return self.local_loss(weights) if self.manifest.has_local_data else self.evaluate(weights)

    def sample_loss(self, span: slice, values: Tensor) -> float | None:
        """A quick loss with other values for θ[span], for the loss check of a partner; None if there is none."""
        return None

    async def heldout_loss(self, on_loss: OnLoss | None = None) -> HeldoutLoss | None:
        """The loss that this peer reports after a round; None if it does not measure it now.

        Only a full language model calls `on_loss`.
        """
        try:
            loss = await self.compute.run(self.evaluate, self.flat.views(self.state.result))
        except UserError:  # another program has taken the memory
            return None
        return None if loss is None else HeldoutLoss(loss)

    # ---- checkpoints

    def state_dict(self) -> dict[str, Tensor]:
        """The tensors that a full checkpoint needs besides those of the `TrainingState`."""
        return {}

    def saved_values(self) -> dict[str, Any]:
        """The values that every checkpoint needs besides those of the `TrainingState`, in types that JSON can represent."""
        return {}

    def load_state_dict(self, tensors: Mapping[str, Tensor]) -> None:  # noqa: B027
        """Restore the tensors of `state_dict`, after `restart`."""

    def continue_from(self, meta: Mapping[str, Any]) -> None:  # noqa: B027
        """Take over the values of an earlier session's `saved_values`, even if its weights are not used.

        Raises:
            UserError: this session must not continue that one.
        """

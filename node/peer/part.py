"""The interface of the part of the model that a peer trains: the whole model (whole_model.py) or one stage (stage.py)."""

from abc import ABC, abstractmethod

from node.state.joining import Joining, Start
from node.state.snapshots import Snapshots
from node.swarm.service import Watcher
from node.training.batches import BatchSource
from node.training.inner_steps import InnerSteps
from node.training.rounds import RoundLoop
from node.training.training_state import TrainingState


class ModelPart(ABC):
    """Everything in which training a whole model differs from training a stage.

    The constructors build the model, so they run on the compute thread. Then `Training` calls `load_weights`, `begin`,
    perhaps `wind_down`, and `end`, in this order.
    """

    trainer: TrainingState

    @property
    @abstractmethod
    def devices(self) -> str:
        """The names of the devices that train, for the owner."""

    @abstractmethod
    async def load_weights(self, joining: Joining) -> Start:
        """Load the weights to start from. Raises the errors of `Joining.start`."""

    @abstractmethod
    def begin(self, snapshots: Snapshots, source: BatchSource) -> tuple[InnerSteps, list[Watcher]]:
        """Get ready to train; returns what takes the inner steps, and the functions to run after every heartbeat."""

    @abstractmethod
    async def wind_down(self, rounds: RoundLoop) -> None:
        """Before a pause: finish the work for which other peers wait, and begin no more."""

    async def end(self) -> None:  # noqa: B027  # only stages serve other peers
        """Stop computing for other peers, so that the weights no longer change."""

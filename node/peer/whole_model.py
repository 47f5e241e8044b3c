"""A peer that trains the whole model on its own batches."""

from model.data.shards import Tokens
from node.cluster.commands import Cluster
from node.cluster.trainer import ClusterTrainer
from node.peer.part import ModelPart
from node.state.joining import Joining, Start
from node.state.snapshots import Snapshots
from node.swarm.service import Watcher
from node.swarm.session import Session
from node.training.batches import BatchSource
from node.training.inner_steps import BatchSteps, InnerSteps
from node.training.recipe import Recipe
from node.training.rounds import RoundLoop
from node.training.trainer import Trainer
from node.training.whole_trainer import WholeTrainer


class WholeModel(ModelPart):
    """The whole model.

    Args:
        heldout: held-out tokens [T].
        cluster: the ranks that train together; None if this process trains alone.
    """

    trainer: WholeTrainer

    def __init__(self, session: Session, *, recipe: Recipe, heldout: Tokens, cluster: Cluster | None) -> None:
        self._session = session
        store = session.service.store
        if cluster is None:
            self.trainer = Trainer(session.manifest, heldout=heldout, store=store, recipe=recipe)
        else:
            self.trainer = ClusterTrainer(
                session.manifest, cluster=cluster, heldout=heldout, store=store, recipe=recipe
            )

    @property
    def devices(self) -> str:
        return self.trainer.devices

    async def load_weights(self, joining: Joining) -> Start:
        return await joining.start()

    def begin(self, snapshots: Snapshots, source: BatchSource) -> tuple[InnerSteps, list[Watcher]]:
        return BatchSteps(self.trainer, self._session.compute, source), []

    async def wind_down(self, rounds: RoundLoop) -> None:
        rounds.stop_steps()  # the owner gets the machine back at once, however long the exchange takes
        await rounds.stop_exchanges()

"""A peer that trains one stage of a language model. Its machine starts and stops it (machine.py)."""

import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from model.data.shards import Tokens
from model.training.initial_model import initial_model
from model.training.recipe import Recipe
from node.checkpoints.snapshots import Snapshots
from node.data.batches import BatchSource
from node.peer.language_model_workload import open_data
from node.peer.lifecycle import Trigger
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.peer.training_phase import TrainingPhase
from node.peer.workload import Workload
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.stage_trainer import StageTrainer
from node.pipeline.stage_learner import StageLearner
from node.pipeline.stage_node import StageNode
from node.pipeline.stage_records import StageView
from node.pipeline.stage_rounds import StageRounds
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback, LocalResources, SwarmNode
from protocol.run.records import reads_data
from protocol.run.signed_manifest import SignedManifest


@dataclass(frozen=True, slots=True, kw_only=True)
class StageJob:
    """What a stage peer gets from its machine."""

    stage: int
    recipe: Recipe
    machine: Session
    uplink: Uplink


class StageWorkload(Workload):
    """One stage of our decoder."""

    source: BatchSource
    _heldout: Tokens
    """Both are set by `prepare`."""

    def __init__(self, session: Session, options: PeerOptions, *, job: StageJob) -> None:
        super().__init__(session)
        self._options = options
        self._job = job

    @property
    def view(self) -> StageView:
        return StageView(self._session.node.directory, self._job.stage)

    async def prepare(self) -> None:
        self.source, self._heldout = await open_data(self._session, self._options)

    async def new_learner(self) -> Learner:
        return await self._session.compute.run(self._build)

    def _build(self) -> StageLearner:
        session = self._session
        job = self._job
        model = initial_model(session.manifest, job.stage, session.node.store, recipe=job.recipe)
        trainer = StageTrainer(session.manifest, model, recipe=job.recipe)
        return StageLearner(
            trainer, session=session, source=self.source, heldout=self._heldout, uplink=self._job.uplink
        )

    async def run_rounds(self, rounds: RoundLoop, snapshots: Snapshots, *, max_rounds: int) -> bool:
        assert isinstance(snapshots.learner, StageLearner)
        await StageRounds(snapshots.learner).run(rounds, snapshots, max_rounds=max_rounds)
        return True


class StagePeer(Peer):
    """Trains until the run ends, or until `run` is cancelled. Pauses, rollbacks and a lack of memory are left to the machine."""

    _workload: StageWorkload

    def __init__(
        self, signed: SignedManifest, resources: LocalResources, *, options: PeerOptions, job: StageJob
    ) -> None:
        self.job = job
        super().__init__(signed, resources, compute=job.machine.compute, options=options)
        self.session.announcement.stage = job.stage
        self.session.announcement.num_rollbacks = job.machine.announcement.num_rollbacks

    def _node_type(self) -> Callable[..., SwarmNode]:
        return functools.partial(StageNode, machine=self.job.machine.node)

    def _new_workload(self) -> StageWorkload:
        return StageWorkload(self.session, self._options, job=self.job)

    def _heartbeat_tasks(self, phase: TrainingPhase | None) -> Iterator[HeartbeatCallback]:
        if phase is None:
            return
        learner = phase.learner
        assert isinstance(learner, StageLearner)
        yield from super()._heartbeat_tasks(phase)
        if (updates := self._workload.source.updates) is not None and reads_data(self.job.stage):
            yield updates.lost_shards.poll
            yield updates.poll
        yield learner.steps.poll_directory
        yield learner.steps.measure_speed
        yield learner.steps.update_plan
        yield functools.partial(self._begin_again_if_needed, learner)

    async def _begin_again_if_needed(self, learner: StageLearner) -> None:
        if self.lifecycle.allows(Trigger.RUN_GOES_ON) and StageRounds(learner).has_lagging_stage:
            self.lifecycle.advance(Trigger.RUN_GOES_ON)
        elif learner.steps.is_left_behind and self.lifecycle.advance(Trigger.FELL_BEHIND):
            self.session.events.info("fell_behind", f"Stage {learner.stage} has fallen behind, and joins again")

    async def wind_down(self) -> None:
        """Finish the iteration and the exchanges for which other peers wait."""
        if self._phase is not None:
            await self._phase.wind_down()

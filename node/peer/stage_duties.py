"""What a peer of a split model does besides training: it keeps a copy of the next stage, and moves where it is needed."""

from node.checkpoints.stage_backup import StageBackup
from node.events.pipeline import MovingToStage
from node.learners.pipeline.assignment import Assignment
from node.learners.pipeline.balance import Balance
from node.learners.pipeline.stage_learner import StageLearner
from node.peer.lifecycle import Lifecycle, Trigger
from node.swarm.service import HeartbeatCallback


def stage_callbacks(learner: StageLearner, assignment: Assignment, lifecycle: Lifecycle) -> list[HeartbeatCallback]:
    """The functions to run after every heartbeat."""
    session, stage = learner.session, learner.stage
    manifest, service = session.manifest, session.service
    balance = Balance(manifest, peer=session.identity.peer_id, stage=stage, fitting=assignment.fitting)
    next_stage = (stage + 1) % manifest.pipeline.stages
    backup = StageBackup(
        manifest, service.resources, service.directory, stage=next_stage, control=lambda: session.run.control
    )

    async def keep_copy() -> None:
        """In case the next stage loses all its peers."""
        await backup.poll(in_use=[ref.root for ref in session.announcement.snapshots])

    async def move_if_needed() -> None:
        target = balance.poll(service.directory.neighbourhood, total_rounds=session.run.total_rounds)
        if learner.steps.is_left_behind:
            target = stage  # join the same stage again
        if target is None or not lifecycle.allows(Trigger.OTHER_STAGE_CHOSEN):
            return
        session.events.emit(MovingToStage(stage=stage, to=target))
        assignment.next_stage = target  # other peers read this and do not move to the same stage
        await service.beat()
        await learner.finish_step()
        if not lifecycle.advance(Trigger.OTHER_STAGE_CHOSEN):
            assignment.next_stage = None

    return [keep_copy, move_if_needed]

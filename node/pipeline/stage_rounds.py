"""Runs the rounds of a stage peer only while the pipeline is complete (protocol/run/stages.py).

Otherwise the peer is announced as "waiting". It then takes no data and runs no rounds, so the run's time does not count.
stage_timetable.py makes the decisions.
"""

import asyncio

from node.checkpoints.snapshots import Snapshots
from node.peer.lifecycle import Lifecycle, Trigger
from node.pipeline.stage_learner import StageLearner
from node.pipeline.stage_timetable import StageTimetable
from node.rounds.loop import RoundLoop
from protocol.deadlines import SPREAD_S, URGENT_POLL_S


class StageRounds:
    """The rounds of one stage peer, and the waits between them."""

    def __init__(self, rounds: RoundLoop, *, snapshots: Snapshots, lifecycle: Lifecycle) -> None:
        assert isinstance(snapshots.learner, StageLearner)
        self._rounds = rounds
        self._snapshots = snapshots
        self._lifecycle = lifecycle
        self._steps = snapshots.learner.steps
        self._session = snapshots.learner.session
        self._pipeline = StageTimetable(self._session.run, snapshots.learner.stage)

    async def run(self) -> None:
        """Like `RoundLoop.run`, with a wait whenever the pipeline is not complete."""
        changes = self._session.run.facts.changes  # new records, and this peer's steps and rounds
        while True:
            await self._wait_for_pipeline()
            async with asyncio.TaskGroup() as tasks:
                training = tasks.create_task(self._train())
                training.add_done_callback(lambda _: changes.notify())
                while not training.done():
                    await changes.wait()
                    self._pipeline.follow_ledger(self._steps.trained_iteration)
                    self._pipeline.limit_clock(self._steps.iteration_timeout_s)
                    if must_wait := self._pipeline.must_wait(self._rounds.timetable.round):
                        training.cancel()
                        break
            if not must_wait:
                return

    async def _train(self) -> None:
        await self._rounds.run()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + SPREAD_S
        await self._session.node.beat()
        while not self._pipeline.has_work_units_before(self._rounds.timetable.round) and loop.time() < deadline_s:
            await asyncio.sleep(URGENT_POLL_S)
            await self._session.node.beat()

    async def _wait_for_pipeline(self) -> None:
        session = self._session
        timetable = self._rounds.timetable
        while True:
            if self._pipeline.go_back(timetable):
                self._snapshots.withdraw(lambda ref: True)  # their ledgers are larger
                text = f"One stage lacks some of the training, so the run repeats it from round {timetable.round}"
                session.events.info("training_repeated", text, round=timetable.round)
            if self._pipeline.may_resume:
                break
            session.progress.round = timetable.round
            if self._lifecycle.advance(Trigger.MODEL_INCOMPLETE) or self._pipeline.has_all_stages:
                session.run.clock.stop()
                await session.node.beat()  # the wait may end soon
                await asyncio.sleep(URGENT_POLL_S)
            else:
                await session.run.facts.changes.wait()
        self._pipeline.resume(timetable)
        self._lifecycle.advance(Trigger.MODEL_COMPLETE)
        self._steps.enter()
        self._pipeline.follow_ledger(self._steps.trained_iteration)

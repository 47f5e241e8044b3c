"""What the round loop tells its learner and its partners. A toy problem keeps these tests fast; test_rounds.py has whole peers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from node.computing.compute import Compute
from node.rounds.loop import RoundLoop
from node.rounds.timetable import GRACE_FRACTION
from node.swarm.session import Session
from protocol.run.round_times import PaceChange, RoundTimes
from tests.events import recording
from tests.node.runs import Run, changed
from tests.node.toy_swarm import ToyLearner
from tests.node.virtual_swarm import neighbourhood, session_of
from tests.protocol.samples import virtual
from tests.waiting import eventually

ROUND_S = 20.0


@contextlib.asynccontextmanager
async def training(session: Session, *, after_round: Any = None) -> AsyncIterator[ToyLearner]:
    """Run the round loop inside the block."""
    learner = ToyLearner(session.manifest, 0, compute=session.compute, step_s=1.0)
    loop = RoundLoop(session, learner=learner, after_round=after_round or mock.AsyncMock())
    async with session.node.running(), learner.running(None), loop.partners.averager, asyncio.TaskGroup() as tasks:
        running = tasks.create_task(loop.run())
        yield learner
        running.cancel()


@virtual
async def test_the_learning_rate_warms_up_only_in_the_first_steps_of_the_swarm(run: Run, tmp_path: Path) -> None:
    signed, _ = changed(run, inner__warmup_steps=4, sync__round_s=ROUND_S, sync__total_rounds=100)
    async with neighbourhood(tmp_path, 2) as nodes, training(session_of(signed, nodes[0], recording()[0])) as first:
        await asyncio.sleep(ROUND_S / 2)
        async with training(session_of(signed, nodes[1], recording()[0])) as newcomer:
            await eventually(lambda: newcomer.lr_scales)
    assert first.lr_scales[:5] == pytest.approx([0.25, 0.5, 0.75, 1.0, 1.0])
    assert newcomer.lr_scales[0] == pytest.approx(1.0)


@virtual
async def test_no_partner_waits_for_a_peer_that_has_missed_the_round(run: Run, tmp_path: Path) -> None:
    signed, _ = changed(run, sync__round_s=ROUND_S, sync__total_rounds=100)
    events, recorded = recording()
    async with neighbourhood(tmp_path, 2) as nodes:
        punctual = session_of(signed, nodes[0], events)
        late = session_of(signed, nodes[1], recording()[0])
        async with training(punctual), training(late):
            await eventually(lambda: recorded.fields("exchange"))
            with mock.patch.object(late.compute, "wait_for_thread", asyncio.Event().wait):  # an endless micro-batch
                await eventually(lambda: len(recorded.fields("exchange")) == 2)
                position = punctual.run.clock.position
    assert [fields["outcome"] for fields in recorded.fields("exchange")] == ["averaged", "alone"]
    assert position == pytest.approx(2 + GRACE_FRACTION, abs=0.05)


@virtual
async def test_the_replica_follows_a_change_of_the_pace(run: Run, tmp_path: Path) -> None:
    """The pace sets how many updates of public partners are checked for steady harm."""
    signed, _ = changed(run, sync__round_s=ROUND_S, sync__total_rounds=100)
    async with neighbourhood(tmp_path, 1) as (node,):
        session = session_of(signed, node, recording()[0])
        session.run.facts.times = RoundTimes(signed.manifest.sync, [PaceChange(from_round=1, round_s=2 * ROUND_S)])
        async with training(session) as learner:
            await eventually(lambda: session.progress.rounds_done == 1)
            assert learner.state.replica.pace == 1.0
            await eventually(lambda: session.progress.rounds_done == 2)
            assert learner.state.replica.pace == 0.5


@pytest.mark.parametrize(("is_gpu", "min_steps", "max_steps"), [(True, 9, 10), (False, 0, 1)])
@virtual
async def test_a_gpu_trains_while_packing_waits_for_a_slow_checkpoint(
    run: Run, tmp_path: Path, is_gpu: bool, min_steps: int, max_steps: int
) -> None:
    signed, _ = changed(run, sync__round_s=ROUND_S, sync__total_rounds=100)
    is_saved = asyncio.Event()
    async with neighbourhood(tmp_path, 1) as (node,):
        session = session_of(signed, node, recording()[0])
        async with training(session, after_round=lambda rounds: is_saved.wait()) as learner:
            with mock.patch.object(learner.state, "can_stage", return_value=is_gpu):
                await eventually(lambda: learner.lr_scales and session.run.clock.position > 2.0)
                before = len(learner.lr_scales)
                await asyncio.sleep(10.0)
                assert min_steps <= len(learner.lr_scales) - before <= max_steps
                assert session.progress.rounds_done == 1
                is_saved.set()
                await eventually(lambda: session.progress.rounds_done == 2)


@virtual
async def test_a_gpu_trains_if_a_checkpoint_begins_just_before_packing(run: Run, tmp_path: Path) -> None:
    signed, _ = changed(run, sync__round_s=ROUND_S, sync__total_rounds=100)
    async with neighbourhood(tmp_path, 1) as (node,):
        session = session_of(signed, node, recording()[0])
        last_micro_batch = mock.AsyncMock()
        async with training(session) as learner:
            with (
                mock.patch.object(learner.state, "can_stage", return_value=True),
                mock.patch.object(session.compute, "wait_for_thread", last_micro_batch),
                mock.patch.object(Compute, "has_work_beside_steps", property(lambda _: last_micro_batch.called)),
            ):
                await eventually(lambda: last_micro_batch.called)
                before = len(learner.lr_scales)
                await asyncio.sleep(10.0)
                assert len(learner.lr_scales) - before >= 9
                assert session.progress.rounds_done == 0

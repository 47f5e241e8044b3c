"""Machines hold several stages, take over from each other, and relieve each other. All in virtual time."""

import asyncio
import gc
import weakref
from collections import Counter
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest

from node.pipeline.machine import StageMachine
from node.pipeline.stage_peer import StageJoining
from protocol.errors import CheckpointError, TransportError, UserError
from tests.bootstrap.stories import key_of, story, swarm_of
from tests.node.runs import Run, changed, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow

PASS_S = 0.2


@pytest.fixture(scope="module")
def six_stages(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(
        tmp_path_factory.mktemp("six"),
        model__num_layers=6,
        pipeline__stages=6,
        pipeline__skip_ratio=0.0,
        pipeline__microbatches=2,
        pipeline__microbatch_sequences=2,
    )


@pytest.fixture
def without_snapshots(six_stages: Run, tmp_path: Path) -> VirtualSwarm:
    """An endless run with two stages, whose first snapshots are not due during a test."""
    return swarm_of(changed(six_stages, pipeline__stages=2), tmp_path, sync__snapshot_interval_s=600.0)


def num_steps(swarm: VirtualSwarm) -> int:
    return sum(event["returned"] > 0 for name in swarm.peers for event in swarm.events(name, "iteration"))


def lost_steps(swarm: VirtualSwarm, names: str) -> int:
    """The most steps that a stage on one of these machines lacks."""
    taken = Counter(step["stage"] for name in swarm.peers for step in swarm.events(name, "step") if step["tokens"])
    machines = [cast(StageMachine, swarm.peers[name]) for name in names]
    return max(
        taken[stage] - peer.node.facts.trained.num_steps
        for machine in machines
        for stage, peer in machine.stage_peers.items()
    )


def counts(swarm: VirtualSwarm) -> dict[str, int]:
    return {name: len(peer.summary().stages or ()) for name, peer in swarm.peers.items()}


@virtual
async def test_three_unequal_machines_train_six_stages_and_two_say_what_is_lacking(
    six_stages: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(six_stages, tmp_path, total_rounds=4)
    swarm.rooms = {"a": Room(1), "b": Room(3), "c": Room(2)}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=PASS_S)
        swarm.start(tasks, "b", step_s=PASS_S)
        await asyncio.sleep(20.0)
        for name in ("a", "b", "organiser"):
            *_, last = (event.text for event in swarm.recorded[name] if event.name == "stages_missing")
            assert "lacks 1 machine with 2.0 GiB of memory" in last
        swarm.start(tasks, "c", step_s=PASS_S)
    assert counts(swarm) == {"a": 1, "b": 3, "c": 2}
    assert all(summary.finished and summary.is_approved and summary.tokens for summary in swarm.summaries.values())


@pytest.mark.parametrize("killed", "abc")
@virtual
async def test_the_others_take_over_from_their_backups_when_a_machine_is_killed(
    six_stages: Run, tmp_path: Path, killed: str
) -> None:
    swarm = swarm_of(six_stages, tmp_path, total_rounds=8)
    swarm.rooms = dict.fromkeys("abc", Room(3))
    async with story() as tasks:
        lives = {name: tasks.create_task(swarm.live(name, step_s=PASS_S)) for name in "abc"}
        await eventually(
            lambda: len({e["stage"] for name in "abc" for e in swarm.events(name, "stage_backed_up")}) == 6
        )
        lost = swarm.peers[killed].summary().stages or []
        swarm.network.crash(key_of(killed).peer_id)
        lives[killed].cancel()
        await asyncio.sleep(5.0)
        before = num_steps(swarm)
        step_s = max(event["seconds"] for event in swarm.events(killed, "iteration"))
        await asyncio.sleep(20.0 + 2 * step_s)  # the backups lack two steps, for which the run waits
        assert num_steps(swarm) > before
    rebuilt = [event for name in swarm.summaries for event in swarm.events(name, "stage_rebuilt")]
    assert sorted(event["stage"] for event in rebuilt) == lost
    assert [summary.finished for summary in swarm.summaries.values()] == [True, True]


@virtual
async def test_a_newcomer_relieves_a_machine_without_a_loss_of_training(six_stages: Run, tmp_path: Path) -> None:
    swarm = swarm_of(six_stages, tmp_path, total_rounds=12)
    swarm.rooms = {"a": Room(6), "b": Room(2)}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=PASS_S)
        await eventually(lambda: num_steps(swarm) > 1)
        swarm.start(tasks, "b", step_s=PASS_S)
    assert counts(swarm) == {"a": 4, "b": 2}
    assert len([*(swarm.folder("a") / "stages").iterdir()]) == 4
    assert not any(swarm.events(name, event) for name in "ab" for event in ("stage_lost", "training_repeated"))
    assert all(summary.finished and summary.is_approved for summary in swarm.summaries.values())


@virtual
async def test_a_newcomer_that_gets_stage_0_during_an_iteration_does_not_stall_the_run(tmp_path: Path) -> None:
    shape: dict[str, Any] = {"pipeline__stages": 6, "pipeline__microbatches": 4, "pipeline__microbatch_sequences": 1}
    swarm = swarm_of(tiny_run(tmp_path / "run", model__num_layers=6, **shape), tmp_path)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", step_s=0.8)
        await swarm.until("a", "iteration", number=2)
        swarm.start(tasks, "c", step_s=0.25)
        await eventually(lambda: any(0 in event["stages"] for event in swarm.events("c", "stages")), poll_s=0.1)
        await asyncio.sleep(29.0)
        swarm.stop()
    assert sum(event["returned"] > 0 for event in swarm.events("c", "iteration")) >= 2


@virtual
async def test_a_newcomer_seems_as_fast_as_an_equal_machine_that_has_measured_its_passes(
    without_snapshots: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.pipeline.machine.LATEST_SPEED_WEIGHT", 1.0)
    monkeypatch.setattr(
        "node.pipeline.planning.swarm_costs.FLOPS_PER_WEIGHT", 0.1
    )  # real passes are much slower than the trial
    swarm = without_snapshots
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=PASS_S)
        await swarm.until("a", "step", round=2)
        swarm.start(tasks, "b", step_s=PASS_S)
        await eventually(lambda: "b" in swarm.peers and swarm.peers["b"].session.announcement.offer is not None)
        old, new = (swarm.peers[name].session.announcement.offer for name in "ab")
        swarm.stop()
    assert old is not None
    assert new is not None
    assert old.efficiency < 0.5
    assert new.flops == pytest.approx(old.flops, rel=0.1)


@virtual
async def test_a_machine_that_returns_with_less_memory_offers_the_stage_that_no_longer_fits(
    without_snapshots: VirtualSwarm,
) -> None:
    swarm = without_snapshots
    async with story() as tasks:
        life = tasks.create_task(swarm.live("a", step_s=PASS_S))
        await swarm.until("a", "step", round=2)
        swarm.stop("a")
        await life
        before = num_steps(swarm)
        swarm.rooms = {"a": Room(1), "b": Room(1)}
        swarm.start(tasks, "a", "b", step_s=PASS_S)
        await eventually(lambda: num_steps(swarm) > before)
        swarm.stop()
    assert [event["stage"] for event in swarm.events("b", "stage_rebuilt")] == [1]


@virtual
async def test_a_newcomer_goes_on_if_the_other_machine_leaves_while_a_stage_moves(
    without_snapshots: VirtualSwarm,
) -> None:
    swarm = without_snapshots
    async with story() as tasks:
        life = tasks.create_task(swarm.live("a", step_s=PASS_S))
        await swarm.until("a", "step", round=3)
        swarm.start(tasks, "b", step_s=PASS_S)
        await eventually(lambda: counts(swarm)["a"] < 2, poll_s=0.1)
        swarm.stop("a")
        await life
        before = num_steps(swarm)
        await asyncio.sleep(60.0)
        assert num_steps(swarm) > before
        swarm.stop("b")
    assert lost_steps(swarm, "b") <= 1


@virtual
async def test_a_failed_attempt_to_load_a_stage_leaves_no_weights_for_the_next_one(
    without_snapshots: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = without_snapshots
    states: list[weakref.ref[Any]] = []

    async def fail(joining: StageJoining, *_: object) -> bool:
        states.append(weakref.ref(joining._state))
        raise TransportError("its backup could not be downloaded")

    monkeypatch.setattr(StageJoining, "_load_weights", fail)
    gc.disable()  # the interpreter must not collect the cycles by chance
    try:
        async with story() as tasks:
            swarm.start(tasks, "a", step_s=PASS_S)
            await eventually(lambda: len(swarm.events("a", "stage_failed")) == 4)
            assert [reference() for reference in states[:2]] == [None, None]
            swarm.stop()
    finally:
        gc.enable()


@pytest.mark.parametrize("room", [1, 2])
@virtual
async def test_all_stop_before_the_first_backup_and_the_run_waits_for_the_one_that_returns_late(
    without_snapshots: VirtualSwarm, room: int
) -> None:
    swarm = without_snapshots
    swarm.rooms = dict.fromkeys("ab", Room(1))
    async with swarm.organiser():
        async with story() as tasks:
            swarm.start(tasks, "a", "b", step_s=1.0)
            await asyncio.sleep(100.0)
            swarm.stop_without_hand_over()
        before = num_steps(swarm)
        await asyncio.sleep(200.0)
        swarm.rooms["a"] = Room(room)
        async with story() as tasks:
            swarm.start(tasks, "a", step_s=1.0)
            await asyncio.sleep(55.0)
            for name in ("a", "organiser"):
                assert swarm.recorded[name].texts("stages_missing")[-1].startswith("The run waits for b, which has")
            swarm.start(tasks, "b", step_s=1.0)
            await eventually(lambda: num_steps(swarm) > before)
            swarm.stop()
    assert lost_steps(swarm, "ab") <= 1


@virtual
async def test_ctrl_c_hands_over_before_the_first_backup(without_snapshots: VirtualSwarm) -> None:
    swarm = without_snapshots
    swarm.rooms = {"a": Room(2), "b": Room(1)}
    async with story() as tasks:
        swarm.start(tasks, "a", "b", step_s=1.0)
        await swarm.until("b", "iteration", number=8)
        swarm.stop("b")
        before = num_steps(swarm)
        await asyncio.sleep(30.0)
        assert "b" in swarm.summaries
        assert num_steps(swarm) > before + 1
        swarm.stop()
    assert lost_steps(swarm, "a") <= 1


@virtual
async def test_the_checkpoint_of_a_killed_machine_wins_over_a_takeover(without_snapshots: VirtualSwarm) -> None:
    swarm = without_snapshots
    swarm.rooms = {"a": Room(2), "b": Room(1)}
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=1.0)
        life = tasks.create_task(swarm.live("b", step_s=1.0))
        await swarm.until("b", "iteration", number=12)
        swarm.network.crash(key_of("b").peer_id)
        life.cancel()
        await asyncio.sleep(45.0)
        assert counts(swarm)["a"] == 1
        await swarm.until("a", "stage_lost")
        swarm.start(tasks, "b", step_s=1.0)
        await asyncio.sleep(30.0)
        assert counts(swarm) == {"a": 1, "b": 1}
        assert swarm.events("b", "resumed")
        assert lost_steps(swarm, "ab") <= 2
        swarm.stop()


@pytest.mark.parametrize(
    "failing", [pytest.param("save", marks=pytest.mark.expects_warning("checkpoint_failed")), "export", "fetch"]
)
@virtual
async def test_a_move_with_a_full_disk_is_undone(
    without_snapshots: VirtualSwarm, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    swarm = without_snapshots
    if failing == "save":
        monkeypatch.setattr("node.checkpoints.own_checkpoints.save_checkpoint", mock.Mock(side_effect=CheckpointError))
    else:
        monkeypatch.setattr(f"node.pipeline.stage_backup.StageBackup.{failing}", mock.Mock(side_effect=UserError))
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=1.0)
        await swarm.until("a", "iteration", number=3)
        swarm.start(tasks, "b", step_s=1.0)
        await asyncio.sleep(80.0)
        assert swarm.events("b" if failing == "fetch" else "a", "stage_failed")
        assert counts(swarm) == {"a": 2, "b": 0}
        assert lost_steps(swarm, "a") == 0
        swarm.stop()


@pytest.mark.parametrize("is_late", [False, True])
@virtual
async def test_a_lone_newcomer_waits_for_the_earlier_machines_and_their_checkpoints_win(
    without_snapshots: VirtualSwarm, is_late: bool
) -> None:
    swarm = without_snapshots
    swarm.rooms = dict.fromkeys("ab", Room(1))
    async with swarm.organiser():
        async with story() as tasks:
            swarm.start(tasks, "a", "b", step_s=1.0)
            await asyncio.sleep(100.0)
            swarm.stop_without_hand_over()
        before = num_steps(swarm)
        await asyncio.sleep(130.0)  # their last records expire
        async with story() as tasks:
            swarm.start(tasks, "c", step_s=1.0)
            await asyncio.sleep(60.0)
            assert "waits for an earlier machine" in swarm.recorded["c"].texts("stages_missing")[-1]
            if is_late:
                await swarm.until("c", "iteration")
            for name in "ab":
                assert is_late or not counts(swarm)["c"]
                swarm.start(tasks, name, step_s=1.0)
                await asyncio.sleep(30.0)
            running = [
                peer for machine in swarm.peers.values() for peer in cast(StageMachine, machine).stage_peers.values()
            ]
            assert {peer.job.stage for peer in running if peer.node.facts.trained.num_steps >= before} == {0, 1}
            swarm.stop()


@virtual
async def test_the_run_does_not_wait_for_a_revoked_machine(without_snapshots: VirtualSwarm) -> None:
    swarm = without_snapshots
    swarm.rooms = {"a": Room(2), "b": Room(1)}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=1.0)
        life = tasks.create_task(swarm.live("b", step_s=1.0))
        await swarm.until("b", "iteration", number=12)
        swarm.network.crash(key_of("b").peer_id)
        life.cancel()
        swarm.controls().revoke(key_of("b").peer_id)
        await asyncio.sleep(30.0)
        assert counts(swarm)["a"] == 2
        swarm.stop()


@virtual
async def test_a_stop_within_an_iteration_skips_no_data(
    without_snapshots: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = without_snapshots
    sent: list[list[list[int]]] = []

    async def never_return(_: object, batch: Any, **__: object) -> None:
        sent.append(batch.tolist())
        await asyncio.Event().wait()

    monkeypatch.setattr("node.pipeline.passes.server.StageServer.train", never_return)
    for is_sent in (lambda: len(sent) == 2, lambda: len(sent) == 4):
        async with story() as tasks:
            swarm.start(tasks, "a", step_s=1.0)
            await eventually(is_sent)
            swarm.stop()
    assert sent[:2] == sent[2:]

"""A run ends with its best model, also without the bootstrap node."""

from pathlib import Path

import pytest

from node.checkpoints.best_snapshot import keep_if_best, restore_best, track_newcomers
from node.learners.full_model_learner import FullModelLearner
from node.rounds.schedule import Schedule
from node.rounds.training_state import TrainingState
from tests.bootstrap.stories import exported, has_weights, swarm_of
from tests.node.checkpoints.scenes import among
from tests.node.runs import Run
from tests.node.virtual_swarm import reference
from tests.protocol.samples import virtual


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_spoilt", [False, True])
@virtual
async def test_the_best_snapshot_survives_a_restart_and_replaces_only_worse_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_spoilt: bool
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=10)
    await swarm.live("a", max_rounds=4)
    learner = swarm.peers["a"].learner
    assert learner is not None
    best = learner.state.best_snapshot
    assert best is not None
    if is_spoilt:
        monkeypatch.setattr(TrainingState, "count_step", lambda state, _: state.flat.theta.mul_(0.5))
    summary = await swarm.live("a")
    assert summary.heldout_loss_end is not None
    assert summary.heldout_loss_end == pytest.approx(best.loss) if is_spoilt else summary.heldout_loss_end < best.loss
    assert [event["round"] for event in swarm.events("a", "earlier_model")] == [best.ref.round] * is_spoilt
    assert not swarm.peers["a"].session.node.pins.pinned_by("best_snapshot")
    async with swarm.organiser():
        submitted = await swarm.live("a")
    assert submitted.heldout_loss_end == summary.heldout_loss_end
    assert has_weights(swarm, "a", exported(swarm))


@pytest.mark.slow
@pytest.mark.parametrize(("is_spoilt", "organiser_agrees"), [(False, True), (True, True), (True, False)])
@virtual
async def test_unfinished_weights_replace_the_final_model_only_if_both_nodes_find_them_clearly_better(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_spoilt: bool, organiser_agrees: bool
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    await swarm.live("b", max_rounds=3)
    if is_spoilt:
        monkeypatch.setattr(Schedule, "begin_step", lambda _: 0.01)
    if not organiser_agrees:
        monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: 5.0)
    async with swarm.organiser():
        await swarm.live("a")
        assert (await swarm.live("b")).is_approved
    assert bool(swarm.events("b", "earlier_model")) == is_spoilt
    assert has_weights(swarm, "b", exported(swarm))
    assert has_weights(swarm, "a", exported(swarm)) != (is_spoilt and organiser_agrees)


@virtual
async def test_a_peer_keeps_no_further_snapshot_while_the_bootstrap_node_answers(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=10)
    async with swarm.organiser():
        await swarm.live("a", max_rounds=3)
    assert swarm.events("a", "snapshot_published")
    assert not swarm.peers["a"].session.node.pins.pinned_by("best_snapshot")


@pytest.mark.parametrize(
    ("losses", "goes_back"), [((None, 3.0, 3.5), True), ((3.0, 2.5, 3.5), False), ((None,), False)]
)
@virtual
async def test_a_script_returns_to_before_a_late_join_only_if_the_newcomer_has_gained_nothing(
    run: Run,
    learner: FullModelLearner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    losses: tuple[float | None, ...],
    goes_back: bool,
) -> None:
    monkeypatch.setattr(learner, "has_own_heldout_data", True)
    monkeypatch.setattr("node.checkpoints.best_snapshot._heldout_noise", lambda *_: 0.05)
    async with among(run, learner, tmp_path, 2) as scene:
        node = scene.session.node
        published = reference(1, scene.weights(1.01), scene.nodes[0])
        keep_if_best(scene.snapshots, node=node, published=published, loss=6.0)
        later = reference(3, scene.weights(1.02), scene.nodes[0])
        for loss in losses:
            await scene.offer({1: []}, heldout_loss=loss, tokens=0)
            track_newcomers(scene.snapshots, node=node)
            keep_if_best(scene.snapshots, node=node, published=later, loss=10.0)
        await restore_best(scene.snapshots, node=node, last_loss=20.0)
        assert ([event["round"] for event in scene.named("earlier_model")] == [1]) == goes_back

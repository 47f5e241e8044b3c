"""In a run on local data, losses on that data choose the model, and public text only detects damage."""

import asyncio
import random
from pathlib import Path

import pytest
import torch

from node.learners.full_model_learner import FullModelLearner
from node.rounds.training_state import TrainingState
from node.storage.local_heldout import read_local_heldout
from protocol.errors import UserError
from tests.bootstrap.stories import story
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import of_trainer, virtual


def local_swarm(run: Run, folder: Path, *, rounds: int = 8, memorizes: bool = False) -> VirtualSwarm:
    local = changed(run, data__kind="local", data__index=None, data__train_tokens=0, sync__total_rounds=rounds)
    return VirtualSwarm(changed(local, data__memorizes=memorizes), folder)


def diary(folder: Path, letters: str) -> Path:
    """Text that has nothing in common with the public one."""
    path = folder / f"{letters}.txt"
    path.write_text("".join(random.Random(0).choices(letters, k=12_000)))
    return path


@pytest.mark.slow
@virtual
async def test_the_last_weights_win_although_they_are_worse_on_public_text(run: Run, tmp_path: Path) -> None:
    swarm = local_swarm(run, tmp_path, rounds=24)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", local_data=diary(tmp_path, "QZ"))
        await swarm.until("a", "snapshot_published", round=7)
        swarm.start(tasks, "b", local_data=diary(tmp_path, "JX"))
        await swarm.until("b", "heldout_loss")
        await swarm.peers["a"].node.beat()  # its next regular heartbeat may come after their first exchange is due
    approved = swarm.events("organiser", "approved")
    assert approved[-1]["loss"] > approved[0]["loss"] + 1.0
    assert not swarm.events("organiser", "earlier_model")
    assert torch.equal(swarm.weights("a"), swarm.weights("b"))
    for name, summary in swarm.summaries.items():
        assert summary.is_approved
        assert (summary.evaluation_set, summary.divergence, summary.little_change) == ("local held-out", "", "")
        assert (summary.heldout_loss_end or 9.0) < 2.0
        record = swarm.peers[name].session.announcement.record([])
        assert of_trainer(record).heldout_loss == pytest.approx(approved[-1]["loss"], abs=0.01)


@pytest.mark.slow
@virtual
async def test_a_peer_that_is_far_behind_catches_up_although_its_own_losses_are_lower(run: Run, tmp_path: Path) -> None:
    swarm = local_swarm(run, tmp_path, rounds=40)
    await swarm.live("b", local_data=diary(tmp_path, "JX"), max_rounds=1)
    async with story() as tasks:
        swarm.start(tasks, "a", local_data=diary(tmp_path, "QZ"))
        await swarm.until("a", "snapshot_published", round=15)
        await swarm.live("b", local_data=diary(tmp_path, "JX"), max_rounds=1)
        swarm.stop("a")
    assert swarm.events("b", "snapshot_adopted")


def scale_final_weights(monkeypatch: pytest.MonkeyPatch, factor: float) -> None:
    def scale(state: TrainingState) -> None:
        state.replica.base.copy_(state.flat.theta.mul_(factor))

    monkeypatch.setattr(TrainingState, "end_training", scale)


@pytest.mark.slow
@virtual
async def test_final_weights_that_are_worse_only_on_local_data_lose(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    scale_final_weights(monkeypatch, 0.7)
    swarm = local_swarm(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", local_data=diary(tmp_path, "QZ"))
        swarm.start(tasks, "b", local_data=diary(tmp_path, "QZJX"))
    (chosen,) = swarm.events("organiser", "earlier_model")
    assert chosen["round"] == swarm.events("organiser", "approved")[-2]["round"] > 1
    assert chosen["loss"] < chosen["last_loss"]
    assert all(summary.is_approved for summary in swarm.summaries.values())


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("letters", ["QZ", "JX"])
def test_losses_survive_a_restart_only_with_the_same_data(run: Run, tmp_path: Path, letters: str) -> None:
    swarm = local_swarm(run, tmp_path, rounds=30)
    reports = []
    for alphabet in ("QZ", letters):
        swarm.train("a", local_data=diary(tmp_path, alphabet), max_rounds=4)
        report = swarm.peers["a"].session.announcement.local_losses
        assert report is not None
        reports.append(report.losses.items())
    assert reports[0] & reports[1] == (reports[0] if letters == "QZ" else set())


@pytest.mark.slow
@pytest.mark.parametrize(
    "factor", [1.0, pytest.param(30.0, marks=pytest.mark.expects_warning("public-text loss has risen"))]
)
@virtual
async def test_with_noise_nothing_is_measured_on_local_data_and_public_text_detects_damage(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, factor: float
) -> None:
    scale_final_weights(monkeypatch, factor)
    swarm = local_swarm(run, tmp_path, rounds=4)
    async with swarm.organiser():
        summary = await swarm.live("a", local_data=diary(tmp_path, "QZ"), noise=0.2)
    assert swarm.controls().file.read().has_ended
    assert bool(swarm.events("organiser", "earlier_model")) == (factor > 1.0)
    record = swarm.peers["a"].session.announcement.record([])
    assert (of_trainer(record).local_losses, of_trainer(record).train_loss, summary.evaluation_set) == (
        None,
        None,
        "public-text",
    )
    assert "worse" not in summary.little_change
    assert read_local_heldout(swarm.folder("a"), swarm.signed.manifest) is None


def test_a_run_that_memorizes_holds_nothing_out(run: Run, tmp_path: Path) -> None:
    swarm = local_swarm(run, tmp_path, memorizes=True)
    swarm.train("a", local_data=diary(tmp_path, "QZ"), max_rounds=1)
    assert swarm.summaries["a"].evaluation_set == "local training-set"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_ema_better", [False, True])
def test_local_data_chooses_between_the_weights_and_their_ema(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_ema_better: bool
) -> None:
    def erase_one(state: TrainingState) -> None:
        state._ema = state.replica.base.clone()
        (state.replica.base if is_ema_better else state._ema).zero_()

    monkeypatch.setattr(TrainingState, "end_training", erase_one)
    # Public text ranks the two in the opposite order.
    monkeypatch.setattr(FullModelLearner, "evaluate", lambda self, weights: 6.0 - self.local_loss(weights))
    swarm = local_swarm(run, tmp_path)
    swarm.train("a", local_data=diary(tmp_path, "QZ"))
    assert swarm.weights("a").any()


@pytest.mark.slow
@virtual
async def test_a_peer_with_noise_neither_delays_the_end_nor_reports_a_loss_after_a_restart_without_it(
    run: Run, tmp_path: Path
) -> None:
    swarm = local_swarm(run, tmp_path, rounds=4)
    started_s = asyncio.get_running_loop().time()
    async with swarm.organiser():
        async with story() as tasks:
            swarm.start(tasks, "a", local_data=diary(tmp_path, "QZ"))
            swarm.start(tasks, "b", local_data=diary(tmp_path, "JX"), noise=0.2)
        assert asyncio.get_running_loop().time() - started_s < 180.0  # less than any wait for local losses
        assert all(summary.is_approved for summary in swarm.summaries.values())
        with pytest.RaisesGroup(pytest.RaisesExc(UserError, match="protected its text")):
            await swarm.live("b", local_data=diary(tmp_path, "JX"))
    assert swarm.peers["b"].session.announcement.local_losses is None


@pytest.mark.slow
@virtual
async def test_a_peer_whose_weights_have_diverged_recovers(run: Run, tmp_path: Path) -> None:
    swarm = local_swarm(changed(run, inner__lr=0.003), tmp_path, rounds=0)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", "c", "diverged", local_data=diary(tmp_path, "QZ"), step_s=1.4)
        await swarm.until("diverged", "exchange", round=2)
        learner = swarm.peers["diverged"].learner
        assert learner is not None
        learner.state.replica.base.mul_(30.0)
        learner.flat.theta.mul_(30.0)
        await swarm.until("diverged", "snapshot_adopted")
        swarm.stop()
    assert swarm.events("diverged", "diverged_from_swarm")
    assert swarm.weights("diverged").norm() < 2 * swarm.weights("a").norm()

"""A run ends with the best weights that a peer has measured, also if no snapshot had them."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from llm_node.cli.reports.descriptions import summary_lines
from llm_node.results.assemble import load_weights
from llm_node.results.best_weights import best_weights
from model.evaluate import LossSum
from model.training.trainer import FullModelTrainer
from node.learners.full_model_learner import FullModelLearner
from node.rounds.learner import HeldoutLoss
from node.rounds.schedule import Schedule
from node.rounds.training_state import TrainingState
from node.storage.layout import RunFile, peer_folder
from tests.bootstrap.stories import exported, has_weights, kept, story, swarm_of
from tests.node.learners.learners import learner_of
from tests.node.peer.outcomes import assert_one_model
from tests.node.pretrained import run_from
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual

pytestmark = pytest.mark.slow

NO_SNAPSHOTS = {"sync__snapshot_interval_s": 3600.0}


def measured(swarm: VirtualSwarm, name: str) -> dict[int, float]:
    return {event["round"]: event["loss"] for event in swarm.events(name, "heldout_loss")}


def spoil_after_training(monkeypatch: pytest.MonkeyPatch) -> None:
    def spoil(state: TrainingState) -> None:
        state.replica.base.copy_(state.flat.theta.mul_(0.3))

    monkeypatch.setattr(TrainingState, "end_training", spoil)


def overfit(monkeypatch: pytest.MonkeyPatch) -> list[torch.Tensor]:
    """Train on the first few batches only. The result grows by an entry in each step."""
    real = FullModelLearner._next_sequences
    batches: list[torch.Tensor] = []

    async def repeat_few(learner: FullModelLearner, num_sequences: int) -> torch.Tensor:
        batches.append(await real(learner, num_sequences))
        return batches[len(batches) % 8 if len(batches) > 8 else -1]

    monkeypatch.setattr(FullModelLearner, "_next_sequences", repeat_few)
    return batches


@pytest.mark.parametrize("has_snapshots", [False, True])
@virtual
async def test_a_stopped_run_gives_its_best_weights_too(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_snapshots: bool
) -> None:
    overfit(monkeypatch)
    swarm = swarm_of(
        run, tmp_path, total_rounds=100, inner__lr=0.02, sync__snapshot_interval_s=12 if has_snapshots else 3600
    )
    async with swarm.organiser():
        await swarm.live("a", step_s=0.5, call_s=0.001, max_rounds=10)
    manifest = swarm.signed.manifest
    folder = swarm.controls().folder
    shutil.copytree(swarm.folder("a"), peer_folder(folder))  # as in the home of `train`
    if has_snapshots:
        shutil.rmtree(peer_folder(folder) / RunFile.BEST_WEIGHTS)
    lowest = (
        min(old.approved.loss or 0.0 for old in kept(swarm)) if has_snapshots else min(measured(swarm, "a").values())
    )
    learner = learner_of(manifest, run[1])
    chosen = best_weights(manifest, folder, device="cpu")
    assert learner.evaluate(chosen.weights) == pytest.approx(lowest, rel=0.01)
    assert "--last" in chosen.choice_notes[0]
    assert (learner.evaluate(load_weights(manifest, folder, round="last").weights) or 0.0) > 1.1 * lowest


@virtual
async def test_a_run_that_overfits_ends_with_its_best_weights_and_keeps_its_last_ones(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = overfit(monkeypatch)
    swarm = swarm_of(run, tmp_path, total_rounds=24, inner__lr=0.02, **NO_SNAPSHOTS)
    async with swarm.organiser():
        summary = await swarm.live("a", step_s=0.5, call_s=0.001)
    losses = measured(swarm, "a")
    best_round = min(losses, key=losses.__getitem__)
    (earlier,) = swarm.events("a", "earlier_model")
    assert earlier["last_loss"] > 7.0  # far above random guessing
    assert "overfitted" in swarm.recorded["a"].texts("earlier_model")[0]
    assert "diverged" not in " ".join(summary_lines(summary))
    control = swarm.controls().file.read()
    assert control.approved is not None
    assert control.approved.loss == pytest.approx(losses[best_round], rel=0.01)
    assert (control.approved.round, control.reached_round) == (earlier["round"], 24)
    assert 0 < control.approved.ledger.num_steps < len(batches) / 2
    assert has_weights(swarm, "a", exported(swarm))
    last = load_weights(swarm.signed.manifest, swarm.folder("a"), round="last")
    learner = swarm.peers["a"].learner
    assert learner is not None
    assert learner.evaluate(last.weights) == pytest.approx(earlier["last_loss"])
    assert not (swarm.folder("a") / RunFile.BEST_WEIGHTS).exists()


@virtual
async def test_peers_agree_on_their_best_weights_after_a_restart_and_without_the_bootstrap_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=8, **NO_SNAPSHOTS)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", max_rounds=5, call_s=0.001)
    lowest = min(*measured(swarm, "a").values(), *measured(swarm, "b").values())
    monkeypatch.setattr(FullModelLearner, "heldout_loss", lambda *_: asyncio.sleep(0.0))
    spoil_after_training(monkeypatch)
    async with story() as tasks:
        swarm.start(tasks, "a", "b")
    assert_one_model(swarm, "a", "b")
    assert swarm.summaries["a"].heldout_loss_end == pytest.approx(lowest, rel=0.02)


@virtual
async def test_a_fine_tune_that_only_harms_ends_with_its_base_and_is_no_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Schedule, "begin_step", lambda _: -1.0)
    swarm = swarm_of(run_from(tmp_path), tmp_path, total_rounds=3, inner__lr=0.003, **NO_SNAPSHOTS)
    async with swarm.organiser():
        summary = await swarm.live("a")
    assert summary.heldout_loss_end == summary.initial_loss
    assert "The run is complete" not in " ".join(summary_lines(summary))
    assert "made the model worse" in summary.little_change
    assert swarm.peers["a"].node.facts.ends_with_base
    assert summary.is_approved
    assert has_weights(swarm, "a", exported(swarm))


@pytest.mark.parametrize(("num_tokens", "goes_back"), [(40, False), (4000, True)])
@virtual
async def test_a_rise_within_the_noise_of_few_scored_tokens_keeps_the_last_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_tokens: int, goes_back: bool
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=4, **NO_SNAPSHOTS)

    def losses(*_: object, **__: object) -> dict[str, LossSum]:
        return {"all": LossSum(num_tokens * (0.5 if len(measured(swarm, "a")) == 1 else 0.6), num_tokens)}

    monkeypatch.setattr(FullModelTrainer, "heldout_losses", losses)
    await swarm.live("a", call_s=0.001)
    assert bool(swarm.events("a", "earlier_model")) == goes_back


@pytest.mark.parametrize("cost_s", [0.5, 1.5, 3.0])
@virtual
async def test_measurements_take_at_most_a_tenth_of_a_short_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cost_s: float
) -> None:
    real = FullModelLearner.heldout_loss

    async def slowly(*args: Any) -> HeldoutLoss | None:
        await asyncio.sleep(cost_s)
        return await real(*args)

    monkeypatch.setattr(FullModelLearner, "heldout_loss", slowly)
    swarm = swarm_of(run, tmp_path, total_rounds=10)
    await swarm.live("a", step_s=2.0, call_s=0.001)
    num_measurements = len(measured(swarm, "a")) + 1  # with that of the final model
    assert num_measurements * cost_s <= 0.1 * 60.0
    assert num_measurements >= min(6, 0.05 * 60.0 / cost_s)


@virtual
async def test_weights_that_a_friend_adopts_in_round_0_do_not_count_as_the_initial_ones(
    run: Run, tmp_path: Path
) -> None:
    """Otherwise the friend says that the loss has hardly changed, although it has fallen before it came."""
    swarm = swarm_of(run, tmp_path, total_rounds=1, sync__round_s=120.0)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=4.0)
        await swarm.until("a", "step", step=10)
        swarm.stop("a")
        swarm.start(tasks, "b", step_s=4.0)
    adopted, initial = swarm.summaries["b"].heldout_loss_start, swarm.summaries["a"].initial_loss
    assert adopted is not None
    assert initial is not None
    assert adopted < initial
    assert swarm.summaries["b"].initial_loss is None

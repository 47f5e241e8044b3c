"""A run that diverges is reported to volunteers and the organiser, and a healthy one is not."""

import math
import random
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from bootstrap.checkpoints.judge import CheckpointJudge, Judgement
from llm_node.cli.reports.descriptions import summary_lines
from node.rounds.divergence import LossHistory
from node.rounds.schedule import Schedule
from node.rounds.training_state import TrainingState
from node.status.store import StatusStore
from node.storage.home import Home, keep_manifest
from protocol.run.manifest import Manifest
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import STEP_S, story, swarm_of
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import Run, changed
from tests.node.status.samples import custom_manifest, manifest, status_of
from tests.node.virtual_swarm import VirtualSwarm

FALLING = [6.9, 5.0, 4.0, 3.0, 2.5]


def verdicts(losses: Sequence[float], run: Manifest, *, train_loss: float | None = None) -> list[bool]:
    """Whether training has diverged after each held-out loss. By default, the training loss is the same."""
    history, found = LossHistory(), []
    for loss in losses:
        history.count_loss(loss, train_loss=train_loss or (loss if math.isfinite(loss) else None), manifest=run)
        found.append(history.has_diverged)
    return found


@pytest.mark.parametrize(
    "losses",
    [
        [6.9, 30.0, 53.0, 48.0],
        [53.0, 60.0, 55.0, 70.0, 40.0],
        [*FALLING, 6.0, 6.2, 5.9],
        [3.0, *[math.nan] * 3],
        [6.9, 7.5, 7.6, 7.4],
        [6.9, 11.0, 12.0, 10.0, 7.1],
    ],
    ids=["explodes", "from the first step", "below guessing", "not finite", "above guessing", "falls at the end"],
)
def test_a_loss_that_stays_far_too_high_has_diverged(losses: list[float]) -> None:
    assert verdicts(losses, manifest())[-1]
    assert not verdicts([*losses, 2.5], manifest())[-1]


def test_noise_spikes_a_bad_start_and_overfitting_are_no_divergence() -> None:
    draw = random.Random(0)
    assert not any(verdicts([2.5 + draw.gauss(0.0, 0.15) for _ in range(5000)], manifest()))
    assert not any(verdicts([*FALLING, 9.0, 6.0, 2.6, math.inf, 2.5], manifest()))
    assert not any(verdicts([30.0, 25.0, 20.0, 15.0, 10.0, 6.0], manifest()))
    assert not any(verdicts([*FALLING, 3.0, 4.0, 4.5, 5.0, 5.5], manifest(), train_loss=0.1))


@pytest.mark.parametrize(
    ("first", "last", "noise"), [(5e4, 2e4, 5e3), (0.0, -200.0, 5.0), (-3.0, -2.0, 0.5), (0.01, 0.5, 0.1)]
)
def test_a_custom_loss_may_have_any_size_and_sign(first: float, last: float, noise: float) -> None:
    draw = random.Random(0)
    losses = [first + (last - first) * step / 500 + draw.gauss(0.0, noise) for step in range(500)]
    assert not any(verdicts(losses, custom_manifest()))
    assert verdicts([*losses, *[1e6] * 3], custom_manifest())[-1]


def test_overfitting_is_no_divergence_for_a_peer_that_restarts_after_the_last_round() -> None:
    history = LossHistory()
    for loss in (*FALLING, 3.0, 4.0):
        history.count_loss(loss, train_loss=0.1, manifest=manifest())
    history.count_final_loss(4.0, train_loss=None, manifest=manifest())
    assert not history.has_diverged


@pytest.mark.parametrize(("final", "has_diverged"), [(8.94, False), (10.0, True), (math.nan, True)])
def test_a_final_loss_above_guessing_has_diverged_only_if_it_rose(final: float, has_diverged: bool) -> None:
    history = LossHistory()
    for loss in (10.15, 8.94):
        history.count_loss(loss, train_loss=loss, manifest=manifest())
    history.count_final_loss(final, train_loss=final, manifest=manifest())
    assert history.has_diverged == has_diverged


def test_a_rise_from_averaging_with_other_local_data_is_no_divergence(run: Run) -> None:
    local = changed(run, data__kind="local", data__index=None, data__train_tokens=0)[0].manifest
    assert not any(verdicts([3.0, 0.1, 1.5, 1.4, 1.3], local))
    assert verdicts([3.0, 0.1, 5.0, 5.0, 5.0], local)[-1]


def test_rounds_that_are_all_discarded_have_diverged() -> None:
    history = LossHistory()
    for is_discarded in (True, True, False, True, True):
        history.count_round(is_discarded=is_discarded)
        assert not history.has_diverged
    history.count_round(is_discarded=True)
    assert history.has_diverged


@pytest.mark.slow
def test_a_peer_that_seldom_measures_notices_soon_and_leaves_when_no_model_can_be_approved(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.rounds.evaluation.EVALUATION_FRACTION", 0.0)
    monkeypatch.setattr("node.rounds.evaluation.MAX_EVALUATION_FRACTION", 0.0)
    monkeypatch.setattr(Schedule, "begin_step", lambda self: 400.0 if self._run._progress.tokens else 1.0)
    monkeypatch.setattr(CheckpointJudge, "judge", lambda *_: Judgement("its loss is too high", None))
    swarm = trained(run, tmp_path, has_organiser=True)
    names = swarm.recorded["a"].names()
    assert "step" in names[names.index("run_diverged") :]
    assert not swarm.events("a", "submitting")
    assert "diverged before" in refused("export", tmp_path / "model", f"--home={swarm.folder('organiser')}")


def trained(run: Run, folder: Path, *, has_organiser: bool) -> VirtualSwarm:
    swarm = swarm_of(run, folder, total_rounds=7)

    async def train() -> None:
        async with story() as tasks:
            swarm.start(tasks, "a", "b", step_s=STEP_S / 2)  # a run of few steps gets another warning

    async def with_organiser() -> None:
        async with swarm.organiser():
            await train()

    run_virtual(with_organiser() if has_organiser else train())
    return swarm


def export_of_peer(swarm: VirtualSwarm, folder: Path) -> str:
    home = Home.at(folder / "home")
    own = home.run(swarm.signed.manifest.run_id)
    keep_manifest(own, swarm.signed)
    (swarm.folder("a") / "checkpoints").rename(own / "checkpoints")
    swarm.store("a").root.rename(own / "blobs")
    return done("export", folder / "model", f"--home={home.root}")


@pytest.mark.slow
@pytest.mark.parametrize(("diverges", "has_organiser"), [(False, True), (True, True), (True, False)])
def test_peer_organiser_and_export_say_whether_a_run_has_diverged(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, diverges: bool, has_organiser: bool
) -> None:
    begin_step = Schedule.begin_step

    def fraction_of_rate(self: Schedule) -> float:
        """The organiser first gets a good checkpoint, with which the run then ends."""
        begin_step(self)  # for the count of steps
        return 400.0 if diverges and self._run._progress.round >= 2 else 1.0

    monkeypatch.setattr(Schedule, "begin_step", fraction_of_rate)
    swarm = trained(run, tmp_path, has_organiser=has_organiser)
    assert len(swarm.events("a", "run_diverged")) == diverges
    texts = [summary_lines(swarm.summaries["a"])[-1], export_of_peer(swarm, tmp_path)]
    assert ("The run is complete" in texts[0]) != diverges
    if has_organiser:
        with StatusStore(swarm.controls().folder / "status.db") as store:
            page = status_of(store, swarm.signed.manifest, now_s=0.0)
        texts += [
            " ".join(notice.text for notice in page.notices),
            " ".join(swarm.recorded["organiser"].texts("notice")),
            done("export", tmp_path / "approved", f"--home={swarm.folder('organiser')}"),
        ]
        assert swarm.events("organiser", "earlier_model") or not diverges
        assert any((line["heldout_loss"] or 0.0) > 12.0 for line in swarm.events("organiser", "swarm")) == diverges
        line = r"\d+ of \d+ peers training( · diverged)? · \d+ % done · .*\S+ held-out in round \d+ · \S+ tokens/s · round \d+"
        assert any(re.fullmatch(line, text) for text in swarm.recorded["organiser"].texts("swarm"))
    assert ["diverged" in text and "lower learning rate" in text for text in texts] == [diverges] * len(texts)


@pytest.mark.slow
def test_a_round_that_ends_with_nan_weights_is_reported_and_training_goes_on(run: Run, tmp_path: Path) -> None:
    end_round = TrainingState.end_round

    def spoil(state: TrainingState, next_round: int, **options: Any) -> object:
        if not state.num_divergences:
            state.flat.theta.fill_(torch.nan)
        return end_round(state, next_round, **options)

    swarm = VirtualSwarm(run, tmp_path)
    with patch.object(TrainingState, "end_round", spoil):
        swarm.train("a")
    assert len(swarm.events("a", "diverged")) == 1
    assert swarm.summaries["a"].finished
    assert swarm.weights("a").isfinite().all()


def test_a_run_whose_first_finite_loss_is_good_has_recovered() -> None:
    assert verdicts([*[math.nan] * 3, 3.0], manifest())[-2:] == [True, False]

"""Whether the model that goes on learns: with noise, after a rollback, and when a friend joins."""

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from node.checkpoints.snapshots import Snapshots
from node.status.document import Curve, Verdict
from node.status.store import StatusStore
from node.status.web import encode_csv
from tests.bootstrap.stories import ROUND_S, story
from tests.node.runs import Run, changed, in_slices
from tests.node.status.rollback_story import Shown
from tests.node.status.samples import NOW_S, document_of, point, record, rolled_back, status_of, with_curve
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual

DOCUMENT = document_of(record(1))


def verdict_of(training_losses: Sequence[float]) -> Verdict:
    points = [point(i, train_loss=loss) for i, loss in enumerate(training_losses)]
    return with_curve(DOCUMENT, Curve(points=points)).learning.verdict


@pytest.mark.parametrize(
    ("losses", "verdict"),
    [
        ([6.0, 3.0], "yes"),
        ([2.0, 1.5, 1.9], "yes"),
        ([2.0, 1.5, 2.4], "too_early"),
        ([2.0] * 10 + [1.5] * 10 + [2.4] * 10, "too_early"),  # three steps of ten heartbeats
        ([6.0, 6.1] * 8, "not_yet"),
        ([6.0] + [3.0, 3.1] * 8 + [4.0, 4.1] * 4, "setback"),
    ],
)
def test_bad_news_needs_many_training_losses(losses: list[float], verdict: Verdict) -> None:
    assert verdict_of(losses) == verdict


def test_a_noisy_training_loss_is_never_a_setback() -> None:
    draw = random.Random(0)
    losses = [(1.0 + 1.0 / (1 + step / 10)) * draw.lognormvariate(0.0, 0.25) for step in range(120)]
    assert "setback" not in {verdict_of(losses[:length]) for length in range(len(losses))}


def test_a_peer_that_has_not_followed_a_rollback_has_no_losses_and_does_not_train() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1, round=30, heldout_loss=4.38, heldout_round=12, has_diverged=True)], now_s=NOW_S)
        document = status_of(store, control=rolled_back(0, approved_at_s=None))
    swarm = document.swarm
    assert (swarm.round, swarm.training, swarm.train_loss, swarm.heldout_loss) == (0, 0, None, None)
    assert (document.peers[0].heldout_loss, swarm.has_diverged, document.warnings) == (None, False, [])


@pytest.mark.slow
@pytest.mark.parametrize("viewer", ["organiser", "volunteer"])
def test_no_discarded_loss_returns_after_a_rollback(rollbacks: dict[str, Shown], viewer: str) -> None:
    shown = rollbacks[viewer]
    swarm = shown.continued.swarm
    assert swarm.heldout_round == shown.target.round
    assert swarm.heldout_loss == pytest.approx(shown.target_loss)
    before = {(p.heldout_round, p.heldout_loss) for p in shown.trained.curve.points if p.heldout_round}
    discarded = {(round, loss) for round, loss in before if round > shown.target.round + 1}
    assert discarded
    for document in (shown.rolled_back, shown.continued, shown.trained_again):
        rows = [row.split(",") for row in encode_csv(document.curve).splitlines()[1:]]
        measured = [(int(row[-1]), float(row[-2])) for row in rows if row[-1]]
        assert not discarded & {*measured}
        assert [round for round, _ in measured] == sorted({round for round, _ in measured})
        assert [int(row[1]) for row in rows] == sorted(int(row[1]) for row in rows)
    assert all(samples.round <= shown.target.round for samples in shown.rolled_back.samples)
    assert [samples.round for samples in shown.restarted.samples] == [0]


@pytest.mark.slow
@virtual
async def test_a_friend_with_the_initial_weights_does_not_spoil_the_losses(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Snapshots, "publish", AsyncMock(return_value=None))
    swarm = VirtualSwarm(in_slices(changed(run, sync__total_rounds=200, sync__round_s=ROUND_S), 3), tmp_path)
    async with story() as tasks:
        swarm.start(tasks, "first")
        await swarm.until("first", "heldout_loss", round=2)
        swarm.start(tasks, "friend")
        shown = []
        while len(swarm.events("friend", "heldout_loss")) < 2:
            shown.append(swarm.peers["first"].status_node.status().swarm)
            await asyncio.sleep(3.0)
        swarm.stop_without_hand_over()
    initial, caught_up = swarm.events("friend", "heldout_loss")[:2]
    own = {event["round"]: event["loss"] for event in swarm.events("first", "heldout_loss")}
    assert (initial["round"], initial["loss"]) == (0, own[0])
    assert caught_up["loss"] < own[2]
    assert all(status.heldout_loss == pytest.approx(own[status.heldout_round], abs=1e-3) for status in shown)
    assert all(status.train_loss is not None and status.train_loss < own[2] for status in shown)

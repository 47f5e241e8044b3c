"""What the status says about the length of a run, and about a loss that rises."""

import random
from collections.abc import Sequence
from typing import Any

import pytest

from node.status.document import StatusDocument
from node.status.store import StatusStore
from node.status.timeline import Timeline
from protocol.run.control import Control
from protocol.run.ledger import Ledger
from protocol.run.records import LedgerState, PeerRecord
from protocol.run.work_units import WorkUnits
from tests.node.status.samples import NOW_S, manifest, public, record, rolled_back, status_of, texts

FALLING = [2.5 + 2.0 / (1 + round) for round in range(30)]
RISING = [2.57 + 0.02 * round for round in range(10)]


def notices_after(
    losses: Sequence[float],
    *,
    rounds: Sequence[int] = (),
    public_rounds: range = range(0),
    total_rounds: int = 0,
) -> list[str]:
    """One peer reports a loss in each round. In `public_rounds` it is a public one, and no trusted peer trains."""
    timeline = Timeline(None)
    control = Control.initial(manifest())
    with StatusStore(":memory:") as store:
        for i, (round, loss) in enumerate(zip(rounds or range(len(losses)), losses, strict=True)):
            fields: dict[str, Any] = {"sequence": i + 1, "round": round, "heldout_round": round, "heldout_loss": loss}
            now_s = NOW_S + 60.0 * i
            if round < i:
                control = rolled_back(round, approved_at_s=now_s)
                timeline.note_rollbacks(control, now_s=now_s)
            fields["num_rollbacks"] = control.num_rollbacks
            store.observe([public(2, **fields) if round in public_rounds else record(1, **fields)], now_s=now_s)
            timeline.add_point(status_of(store, now_s=now_s, control=control).swarm, now_s=now_s)
        return texts(
            status_of(store, now_s=now_s, total_rounds=total_rounds, control=control, curve=timeline.curve()).notices
        )


def test_a_rising_loss_is_reported_with_a_remedy_until_the_run_ends() -> None:
    (notice,) = notices_after(FALLING + RISING)
    assert "lowest in round 29, at 2.567" in notice
    assert "`llm-node finish`" in notice
    assert not notices_after(FALLING + RISING, total_rounds=39)


def test_a_short_run_needs_two_clear_rises_in_a_row() -> None:
    (notice,) = notices_after([2.5, 1.0, 0.8, 0.9, 1.0])
    assert "lowest in round 2" in notice
    for last in ([0.8, 0.8, 1.5], [0.8, 1.0, 0.9], [0.8, 0.81, 0.82], [0.1, 0.9, 0.91]):
        assert not notices_after([2.5, 1.0, *last])


@pytest.mark.slow
def test_noise_outliers_and_a_single_jump_are_no_rise() -> None:
    draw = random.Random(0)
    flat = [2.5 + draw.gauss(0.0, 0.015) for _ in range(100)]
    assert not any(notices_after(flat[:length]) for length in range(1, 100, 7))
    assert not notices_after([*FALLING, 4.0])
    assert not notices_after([*FALLING, 1.0, *FALLING[-6:]])
    assert not notices_after(FALLING + [2.8 - 0.005 * round for round in range(15)])


def test_false_losses_of_public_peers_are_no_rise() -> None:
    assert not notices_after(FALLING + RISING, public_rounds=range(30, 40))
    assert not notices_after(FALLING[:20] + [0.1] * 10 + FALLING[-3:], public_rounds=range(20, 30))


def test_losses_that_a_rollback_has_discarded_are_no_rise() -> None:
    assert not notices_after(FALLING + RISING + FALLING[-1:], rounds=[*range(40), 29])


def half_done(*records: PeerRecord) -> StatusDocument:
    """The status after one of two epochs of a million tokens."""
    run = manifest().model_copy(update={"sync": manifest().sync.model_copy(update={"total_tokens": 2_000_000})})
    ledger = Ledger(WorkUnits.of_run(run))
    ledger.merge(LedgerState(start=ledger.units.block(1).start))
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return status_of(store, run, ledger=ledger)


def test_the_time_left_follows_from_the_tokens_left_and_the_speed_of_the_trusted_peers() -> None:
    document = half_done(record(1, tokens_per_s=100.0), public(2, tokens_per_s=1e9))
    assert (document.swarm.epochs, document.run.epochs, document.swarm.done_fraction) == (1.0, 2.0, 0.5)
    assert document.swarm.run_left_s == pytest.approx(10_000 + 4 * 20.5 + 12, abs=10), (
        "four evaluations, and the ending"
    )
    assert not document.notices

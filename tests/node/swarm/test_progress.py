"""A peer's counters."""

import math

import pytest

from tests.node.swarm.samples import note, progress


def test_a_round_without_a_free_partner_does_not_count_as_a_failed_exchange() -> None:
    own = progress()
    for outcome in ("averaged", "clipped", "alone", "refused", "timeout", "lost"):
        own.count_exchange(note(outcome))
    assert (own.exchanges_ok, own.exchanges_failed) == (2, 3)


def test_the_training_speed_is_measured_over_the_last_steps() -> None:
    own = progress()
    assert own.tokens_per_s == 0.0
    for seconds in [100.0] * 50 + [0.5] * 16:
        own.count_step(loss=5.0, tokens=64, seconds=seconds, now_s=0.0)
    assert own.tokens_per_s == pytest.approx(128.0)


def test_the_time_to_the_first_step_is_not_changed_by_later_steps() -> None:
    own = progress()
    own.began_s = 10.0
    own.count_step(loss=5.0, tokens=1, seconds=1.0, now_s=14.5)
    own.count_step(loss=5.0, tokens=1, seconds=1.0, now_s=99.0)
    assert own.time_to_first_step_s == 4.5


def test_the_held_out_loss_after_an_earlier_round_can_be_looked_up() -> None:
    own = progress()
    assert own.heldout_loss_after(3) is None
    for round, loss in ((5, 6.0), (6, 5.0), (9, 4.0)):
        own.count_heldout_loss(loss, round)
    assert [own.heldout_loss_after(round) for round in (0, 5, 6, 8, 9, 99)] == [6.0, 6.0, 5.0, 5.0, 4.0, 4.0]
    assert (own.first_heldout_loss, own.heldout_loss, own.heldout_round) == (6.0, 4.0, 9)


def test_the_training_loss_keeps_up_with_a_short_fine_tune() -> None:
    own = progress()
    for step in range(50):
        loss = 0.5 + 6.0 * 0.9**step
        own.count_step(loss=loss, tokens=1, seconds=1.0, now_s=0.0)
        assert own.train_loss == pytest.approx(loss, abs=0.2)


def test_a_step_without_tokens_is_not_the_first_step() -> None:
    own = progress()
    own.count_step(loss=math.nan, tokens=0, seconds=1.0, now_s=1.0)
    assert own.time_to_first_step_s is None

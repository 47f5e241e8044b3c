"""The learning-rate schedule."""

import pytest

from model.training.lr_schedule import planned_decay_fraction, warmup_fraction


def test_the_learning_rate_warms_up_with_the_steps() -> None:
    assert [warmup_fraction(0.0, num_steps=steps, warmup_steps=4) for steps in range(5)] == [0.25, 0.5, 0.75, 1.0, 1.0]
    assert warmup_fraction(0.0, num_steps=0, warmup_steps=0) == 1.0


def test_the_warmup_ends_after_a_tenth_of_the_run_at_the_latest() -> None:
    assert [warmup_fraction(done, num_steps=0, warmup_steps=1000) for done in (0.05, 0.1)] == [0.5, 1.0]


def test_the_learning_rate_decays_at_the_end() -> None:
    fractions = [planned_decay_fraction(done) for done in (0.5, 0.6, 0.8, 1.0, 5.0)]
    assert fractions == pytest.approx([1.0, 1.0, 0.55, 0.1, 0.1])

"""The learning-rate schedule."""

import pytest

from model.lr_schedule import learning_rate


def test_the_learning_rate_rises_stays_and_falls_at_the_end() -> None:
    def rate(position: float, total: float = 100.0) -> float:
        return learning_rate(position, 0.01, warmup=10.0, total=total)

    assert rate(1.0) == pytest.approx(0.001)
    assert rate(10.0) == rate(50.0) == rate(60.0) == 0.01
    assert rate(80.0) == pytest.approx(0.0055)
    assert rate(100.0) == rate(500.0) == pytest.approx(0.001)
    assert rate(1e9, total=0.0) == 0.01
    assert learning_rate(0.0, 0.01, warmup=0.0) == 0.01

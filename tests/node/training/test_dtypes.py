"""The choice of the fastest dtype."""

import pytest
import torch

from node.training.dtypes import FastestDtype, possible_dtypes

DTYPES = "bf16", "fp32"


def test_a_measurement_at_a_busy_time_is_corrected_by_the_next_and_does_not_undo_an_earlier_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    choice, passes = FastestDtype(DTYPES), [0.0]
    monkeypatch.setattr("time.perf_counter", lambda: sum(passes))
    for seconds, best in (((3.0, 2.0), "fp32"), ((1.0, 2.0), "bf16"), ((6.0, 1.5), "bf16")):

        def compute(name: str, seconds: tuple[float, float] = seconds) -> torch.Tensor:
            passes.append(seconds[DTYPES.index(name)])
            return torch.zeros(())

        choice.measure(compute)
        assert choice.best == best


def test_bfloat16_is_compared_only_where_it_may_be_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    for fast, expected in ((torch.float32, ["fp32"]), (torch.bfloat16, [*DTYPES])):
        monkeypatch.setattr("node.training.dtypes.fast_dtype", lambda device, fast=fast: fast)
        assert possible_dtypes(torch.device("cpu")) == expected

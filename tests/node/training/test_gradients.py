"""The choice of devices and of the fastest number format."""

import pytest
import torch

from node.training.gradients import FastestFormat, all_devices, possible_formats

FORMATS = "bf16", "fp32"


def test_a_measurement_at_a_busy_time_is_corrected_by_the_next_and_does_not_undo_an_earlier_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    choice, passes = FastestFormat(FORMATS), [0.0]
    monkeypatch.setattr("time.perf_counter", lambda: sum(passes))
    for seconds, best in (((3.0, 2.0), "fp32"), ((1.0, 2.0), "bf16"), ((6.0, 1.5), "bf16")):

        def compute(name: str, seconds: tuple[float, float] = seconds) -> torch.Tensor:
            passes.append(seconds[FORMATS.index(name)])
            return torch.zeros(())

        choice.measure(compute)
        assert choice.best == best


def test_bfloat16_is_compared_only_where_it_may_be_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    for fast, expected in ((torch.float32, ["fp32"]), (torch.bfloat16, [*FORMATS])):
        monkeypatch.setattr("node.training.gradients.fast_dtype", lambda device, fast=fast: fast)
        assert possible_formats(torch.device("cpu")) == expected


def test_of_several_cards_only_those_like_the_first_are_used(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["large", "small", "large"]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(names))
    monkeypatch.setattr(torch.cuda, "get_device_name", names.__getitem__)
    assert all_devices("cuda") == [torch.device("cuda", number) for number in (0, 2)]
    assert all_devices("cuda:1") == [torch.device("cuda", 1)]

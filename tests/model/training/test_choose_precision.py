"""Which precision a peer chooses, with made-up speeds and faults. tests/gpu has the same with a device."""

import math
from collections.abc import Sequence

import pytest
import torch

from model.architectures.layers.precision import DTYPES
from model.architectures.presets import PRESETS
from model.training import choose_precision
from model.training.choose_precision import candidates, fastest_correct
from model.training.layer_trial import ComputeMode, LayerTrial, TrialResult
from protocol.errors import UserError


class MadeUpTrial(LayerTrial):
    """`speeds` are those of a product in fp32, bf16, fp16 and int8; a layer is as fast as its products."""

    def __init__(self, device: str, speeds: Sequence[float], wrong: Sequence[str] = ()) -> None:
        self.speeds = dict(zip((*DTYPES.values(), torch.int8), speeds, strict=True))
        self.wrong = wrong
        super().__init__(PRESETS["1m"], torch.device(device), sequence_tokens=64)

    def product_s(self, dtype: torch.dtype) -> float:
        return 1 / self.speeds[dtype] if self.speeds[dtype] else math.inf

    def check(self, mode: ComputeMode) -> TrialResult:
        return TrialResult(problem="it is wrong" * any(word in str(mode) for word in self.wrong))

    def tokens_per_s(self, modes: Sequence[ComputeMode]) -> dict[ComputeMode, float]:
        return {each: self.speeds[torch.int8 if each.precision.int8 else each.precision.dtype] for each in modes}


def chosen(trial: LayerTrial, wanted: str = "auto") -> str:
    return str(fastest_correct(trial, candidates(trial, wanted), compiles=trial.device.type != "cpu")[0])


@pytest.mark.parametrize(
    ("device", "has_bf16", "speeds", "expected"),
    [
        pytest.param("cpu", False, (1, 0.05, 0.05, 0.04), "fp32", id="a CPU with nothing fast"),
        pytest.param("cpu", False, (1, 0.5, 0.5, 3), "int8 and fp32", id="VNNI, and a bf16 flag that does not help"),
        pytest.param("cpu", False, (1, 2, 9, 2.05), "bf16", id="int8 is hardly faster"),
        pytest.param("cuda", True, (2, 4, 4.5, 12), "int8 and bf16, compiled", id="RTX 4090"),
        pytest.param("cuda", False, (1, 0.5, 8, 0), "fp16, compiled", id="no bf16 and no int8"),
        pytest.param("cuda", True, (1, 0.8, 2, 0), "fp16, compiled", id="bf16 is only claimed"),
        pytest.param("cuda", False, (1, 0, 0.02, 0), "fp32, compiled", id="GTX 1080"),
    ],
)
def test_the_fastest_precision_is_chosen(
    monkeypatch: pytest.MonkeyPatch, device: str, has_bf16: bool, speeds: Sequence[float], expected: str
) -> None:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: has_bf16)
    assert chosen(MadeUpTrial(device, speeds)) == expected


@pytest.mark.parametrize(
    ("wrong", "expected", "num_warnings"),
    [
        (["compiled"], "int8 and bf16", 1),
        (["int8"], "bf16, compiled", 2),
        (["bf16"], "fp32, compiled", 4),
        (["bf16", "compiled"], "fp32", 5),
    ],
)
@pytest.mark.expects_warning("so that mode is not used")
def test_a_wrong_setting_is_left_one_step_at_a_time(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    wrong: list[str],
    expected: str,
    num_warnings: int,
) -> None:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: True)
    assert chosen(MadeUpTrial("cuda", (2, 4, 4, 12), wrong), "int8") == expected
    assert len(caplog.messages) == num_warnings
    assert caplog.messages[0].startswith("cuda fails in int8 and bf16, compiled (it is wrong), so that mode")


@pytest.mark.expects_warning("so that mode is not used")
def test_a_device_that_is_wrong_even_in_fp32_does_not_train() -> None:
    with pytest.raises(UserError, match=r"cuda cannot train \(it is wrong\); update its driver"):
        chosen(MadeUpTrial("cuda", (1, 1, 1, 1), ["fp"]), "fp16")

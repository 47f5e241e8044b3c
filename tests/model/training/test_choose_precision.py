"""Which precision a peer chooses, with made-up speeds and faults. tests/gpu has the same with a device."""

import math
from collections.abc import Sequence
from unittest import mock

import pytest
import torch

from model.architectures.layers.precision import DTYPES
from model.architectures.presets import PRESETS
from model.training import choose_precision
from model.training.choose_precision import checked_recipe
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial, TrialResult
from node.swarm.time_left import ENDLESS, WorkLeft
from protocol.errors import UserError


def made_up_trial(device: str, speeds: Sequence[float], wrong: Sequence[str] = (), *, base_bits: int = 16) -> mock.Mock:
    """`speeds` are those of a product in fp32, bf16, fp16 and int8. They are also the model's tokens per second."""
    of_dtype = dict(zip((*DTYPES.values(), torch.int8), speeds, strict=True))
    trial = mock.Mock(RecipeTrial, device=torch.device(device), model=PRESETS["1m"], base_bits=base_bits)
    trial.matmul_s = lambda dtype: 1 / of_dtype[dtype] if of_dtype[dtype] else math.inf
    trial.check.side_effect = lambda recipe: TrialResult(
        problem="it is wrong" * any(word in recipe.mode for word in wrong)
    )
    trial.speeds = lambda precisions, compiles: {
        precision: trial.model.num_parameters * of_dtype[torch.int8 if precision.int8 else precision.dtype]
        for precision in precisions
    }
    return trial


def chosen(trial: RecipeTrial, requested: str = "auto", left: WorkLeft = ENDLESS) -> str:
    choice = choose_precision.choose_precision(
        trial, requested, left_s=None if trial.device.type == "cpu" else left.training_s
    )
    return checked_recipe(trial, choice, lambda precision: Recipe(precision=precision)).mode


@pytest.mark.parametrize(
    ("base_bits", "left", "expected"),
    [
        (16, ENDLESS, ["int8 and bf16", "int8 and bf16, compiled"]),
        (4, WorkLeft(tokens=4000), ["bf16", "bf16, compiled"]),
        (4, WorkLeft(tokens=400), ["bf16"]),
        (4, WorkLeft(tokens=4000, others_tokens_per_s=36), ["bf16"]),
        (4, WorkLeft(limit_s=100), ["bf16"]),
    ],
)
def test_only_the_chosen_mode_is_compiled_and_only_for_a_long_run(
    monkeypatch: pytest.MonkeyPatch, base_bits: int, left: WorkLeft, expected: list[str]
) -> None:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: True)
    trial = made_up_trial("cuda", (2, 4, 4, 12), base_bits=base_bits)
    assert chosen(trial, left=left) == expected[-1]
    assert [call.args[0].mode for call in trial.check.call_args_list] == expected


@pytest.mark.parametrize(("compiled_int8", "expected"), [(3, "int8 and bf16, compiled"), (2, "bf16, compiled")])
def test_a_long_run_chooses_int8_by_timing_compiled_layers(
    monkeypatch: pytest.MonkeyPatch, compiled_int8: int, expected: str
) -> None:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: True)
    trial = made_up_trial("cuda", (2, 4, 4, 12))
    trial.speeds = mock.Mock(
        side_effect=lambda modes, compiles: {
            mode: (compiled_int8 if compiles else 1) if mode.int8 else 2 for mode in modes
        }
    )
    assert [chosen(trial, left=WorkLeft(limit_s=limit_s)) for limit_s in (100, 1000)] == ["bf16", "bf16, compiled"]
    assert not any(call.kwargs["compiles"] for call in trial.speeds.call_args_list)
    assert chosen(trial) == expected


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
    assert chosen(made_up_trial(device, speeds)) == expected


@pytest.mark.parametrize(
    ("wrong", "expected", "num_warnings"),
    [
        (["compiled"], "int8 and bf16", 1),
        (["int8"], "bf16, compiled", 1),
        (["bf16"], "fp32, compiled", 2),
        (["bf16", "compiled"], "fp32", 3),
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
    assert chosen(made_up_trial("cuda", (2, 4, 4, 12), wrong), "int8") == expected
    assert len(caplog.messages) == num_warnings
    assert caplog.messages[0].startswith(
        f"cuda fails in int8 and bf16{', compiled' * (wrong == ['compiled'])} (it is wrong)"
    )


@pytest.mark.expects_warning("so that mode is not used")
def test_a_device_that_is_wrong_even_in_fp32_does_not_train() -> None:
    with pytest.raises(UserError, match=r"cuda cannot train \(it is wrong\); update its driver"):
        chosen(made_up_trial("cuda", (1, 1, 1, 1), ["fp"]), "fp16")

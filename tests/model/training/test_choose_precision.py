"""Which precision a peer chooses, with made-up speeds and faults. tests/gpu has the same with a device."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

from model.architectures.layers.precision import DTYPES, Precision
from model.architectures.presets import PRESETS
from model.training import choose_precision
from model.training.choose_precision import checked_recipe, late_compiling, pays_to_compile
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial, TrialResult
from node.swarm.time_left import ENDLESS, WorkLeft
from protocol.errors import UserError
from tests.kernels.unchecked import nothing_checked
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process


@pytest.fixture(autouse=True)
def _nothing_checked(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: True)
    monkeypatch.setattr("kernels.int8.is_supported", lambda _: True)
    with nothing_checked():
        yield


@dataclass(frozen=True, kw_only=True)
class MadeUpTrial(RecipeTrial):
    """`rates` are the speeds of a matmul in fp32, bf16, fp16 and int8. They are also the model's tokens per second.

    A recipe fails its check if its mode has one of the `wrong` words.
    """

    rates: tuple[float, ...]
    wrong: tuple[str, ...]

    def _rate(self, dtype: torch.dtype) -> float:
        return dict(zip((*DTYPES.values(), torch.int8), self.rates, strict=True))[dtype]

    def matmul_s(self, dtype: torch.dtype, *, num_sequences: int = 0) -> float:
        return 1 / self._rate(dtype) if self._rate(dtype) else math.inf

    def speeds(self, precisions: Sequence[Precision]) -> dict[Precision, float]:
        work = self.model.num_active_parameters
        return {mode: work * self._rate(torch.int8 if mode.int8 else mode.dtype) for mode in precisions}

    def check(self, recipe: Recipe) -> TrialResult:
        return TrialResult(problem="it is wrong" * any(word in recipe.mode for word in self.wrong))

    def check_replay(self, recipe: Recipe) -> TrialResult:
        return TrialResult(problem="they are wrong" * (recipe.compiles_layers and "graphs" in self.wrong))


def made_up_trial(device: str, speeds: Sequence[float], wrong: Sequence[str] = ()) -> MadeUpTrial:
    return MadeUpTrial(
        device=torch.device(device), model=PRESETS["8b"], sequence_tokens=16, rates=(*speeds,), wrong=(*wrong,)
    )


RTX_4090 = made_up_trial("cuda", (2, 4, 4, 12))


def chosen(trial: RecipeTrial, requested: str = "auto") -> str:
    fastest = choose_precision.choose_precision(trial, requested)
    return checked_recipe(trial, fastest, lambda precision: Recipe(device=trial.device, precision=precision)).mode


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "left", "expected"),
    [
        ("granite", ENDLESS, True),
        ("granite", WorkLeft(tokens=4000), True),
        ("granite", WorkLeft(tokens=400), False),
        ("granite", WorkLeft(tokens=4000, others_tokens_per_s=36), False),
        ("granite", WorkLeft(limit_s=100), False),
        ("qwen3_5", ENDLESS, False),  # it has recurrent layers
        ("our decoder", ENDLESS, False),
    ],
)
def test_only_a_wrapped_model_is_compiled_and_only_for_a_long_run(
    tmp_path: Path, family: str, left: WorkLeft, expected: bool
) -> None:
    with trials_in_this_process():
        trial = RTX_4090
        if family != "our decoder":
            trial = replace(trial, model=run_of(tmp_path, family)[0].manifest.model)
        assert pays_to_compile(trial, Precision(torch.bfloat16), left_s=left.training_s) == expected


@pytest.mark.parametrize(("wrong", "expected"), [([], True), (["compiled"], False)])
@pytest.mark.expects_warning(r"cuda fails in bf16, compiled \(it is wrong\)")
def test_layers_are_compiled_only_if_their_gradient_is_correct(
    caplog: pytest.LogCaptureFixture, wrong: list[str], expected: bool
) -> None:
    trial = replace(RTX_4090, wrong=(*wrong,))
    recipe = Recipe(device=RTX_4090.device, precision=Precision(torch.bfloat16))
    assert late_compiling(trial, recipe) is None
    may_compile = late_compiling(trial, replace(recipe, compiles_layers=True))
    assert may_compile is not None
    assert may_compile() == expected
    assert len(caplog.messages) == len(wrong)


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.expects_warning("graphs fail")
def test_layers_are_not_compiled_if_their_graphs_would_be_wrong(replays: bool) -> None:
    recipe = Recipe(device=RTX_4090.device, precision=Precision(torch.bfloat16), compiles_layers=True, replays=replays)
    may_compile = late_compiling(replace(RTX_4090, wrong=("graphs",)), recipe)
    assert may_compile is not None
    assert may_compile() != replays


def test_a_gpu_does_not_use_int8_for_narrow_layers_or_a_base_of_4_bits() -> None:
    assert chosen(RTX_4090) == "int8 and bf16"
    assert chosen(replace(RTX_4090, model=PRESETS["100m"])) == "bf16"
    assert chosen(replace(RTX_4090, base_bits=4)) == "bf16"


@pytest.mark.parametrize(
    ("device", "has_bf16", "speeds", "expected"),
    [
        pytest.param("cpu", False, (1, 0.05, 0.05, 0.04), "fp32", id="a CPU with nothing fast"),
        pytest.param("cpu", False, (1, 0.5, 0.5, 3), "int8 and fp32", id="VNNI, and a bf16 flag that does not help"),
        pytest.param("cpu", False, (1, 2, 9, 2.05), "bf16", id="int8 is hardly faster"),
        pytest.param("cuda", True, (2, 4, 4.5, 12), "int8 and bf16", id="RTX 4090"),
        pytest.param("cuda", False, (1, 0.5, 8, 0), "fp16", id="no bf16 and no int8"),
        pytest.param("cuda", True, (1, 0.8, 2, 0), "fp16", id="bf16 is only claimed"),
        pytest.param("cuda", False, (1, 0, 0.02, 0), "fp32", id="GTX 1080"),
    ],
)
def test_the_fastest_precision_is_chosen(
    monkeypatch: pytest.MonkeyPatch, device: str, has_bf16: bool, speeds: Sequence[float], expected: str
) -> None:
    monkeypatch.setattr(choose_precision, "has_bf16", lambda _: has_bf16)
    assert chosen(made_up_trial(device, speeds)) == expected


@pytest.mark.parametrize(("wrong", "expected", "num_warnings"), [("int8", "bf16", 1), ("bf16", "fp32", 2)])
@pytest.mark.expects_warning("so that mode is not used")
def test_a_wrong_setting_is_left_one_step_at_a_time(
    caplog: pytest.LogCaptureFixture, wrong: str, expected: str, num_warnings: int
) -> None:
    assert chosen(replace(RTX_4090, wrong=(wrong,)), "int8") == expected
    assert len(caplog.messages) == num_warnings
    assert caplog.messages[0].startswith("cuda fails in int8 and bf16 (it is wrong)")


@pytest.mark.expects_warning("so that mode is not used")
def test_a_device_that_is_wrong_even_in_fp32_does_not_train() -> None:
    with pytest.raises(UserError, match=r"cuda cannot train \(it is wrong\); update its driver"):
        chosen(made_up_trial("cuda", (1, 1, 1, 1), ["fp"]), "fp16")

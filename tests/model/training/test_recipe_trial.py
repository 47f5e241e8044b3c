"""The check of a recipe notices a fault in each of its parts."""

import math
import pkgutil
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import torch

from model.architectures.layers.attention_mask import AttentionMask
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.shrinking import shrink_settings
from model.architectures.transformer import Transformer
from model.training import recipe_trial
from model.training.initial_model import apply_recipe
from model.training.memory_optimizations import MemoryOptimizations
from model.training.passes import Passes
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from model.training.speed_trial import measure_speed
from protocol.errors import OutOfMemoryError
from tests.families.table import FAMILIES
from tests.model.architectures.wrapped.families import default_spec
from tests.model.shapes import small_config

QLORA = RecipeTrial(
    device=torch.device("cpu"), model=PRESETS["8b"], sequence_tokens=24, lora_rank=4, base_bits=4, is_packed=True
)
STREAMING = Recipe(optimizations=MemoryOptimizations(checkpointing=True, num_streamed_layers=32))


def spoil(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    function = pkgutil.resolve_name(name)

    def spoilt(*arguments: Any, **options: Any) -> Any:
        result = function(*arguments, **options)
        return replace(result, bias=result.bias.mT) if isinstance(result, AttentionMask) else result.roll(1)

    monkeypatch.setattr(name, spoilt)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "part",
    [
        "kernels.frozen_matrix.dequantize_nf4",
        "model.architectures.transformer.tree_mask",
        "model.architectures.transformer.run_checkpointed",
        "model.architectures.streaming._streamed_forward",
    ],
)
def test_a_fault_in_any_part_is_noticed(monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    assert QLORA.check(STREAMING).error < 1e-4
    spoil(monkeypatch, part)
    assert "its gradient differs" in QLORA.check(STREAMING).problem


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma4_text", "qwen3_moe", "gpt2"])
def test_a_large_wrapped_model_is_checked_with_its_own_layers(monkeypatch: pytest.MonkeyPatch, family: str) -> None:
    trial = replace(QLORA, model=default_spec(family))
    recipe = replace(STREAMING, precision=Precision(torch.bfloat16))
    assert not trial.check(recipe).problem
    spoil(monkeypatch, "model.architectures.wrapped.wrapped_model.run_checkpointed")
    assert "its gradient differs" in trial.check(recipe).problem


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("num_streamed", "expected"), [(0, 0), (1, 1), (31, 3), (32, 4)])
def test_a_layer_and_the_head_stay_on_the_device_if_they_do_in_training(num_streamed: int, expected: int) -> None:
    with mock.patch.object(recipe_trial, "apply_recipe", wraps=apply_recipe) as applied:
        assert not QLORA.check(Recipe(optimizations=MemoryOptimizations(num_streamed_layers=num_streamed))).problem
    model, recipe = applied.call_args.args
    assert (recipe.optimizations.num_streamed_layers, len(model.layers)) == (expected, 4)


@pytest.mark.slow
def test_a_narrow_model_with_large_layers_and_adapters_gets_small_trials() -> None:
    model = PRESETS["1m"].model_copy(update={"intermediate_size": 65_536})
    trial = replace(QLORA, model=model, lora_rank=1024, base_bits=16)
    with mock.patch.object(recipe_trial, "apply_recipe", wraps=apply_recipe) as applied:
        trial.speeds([Precision()])
        trial.check(STREAMING)
    assert all(sum(map(torch.numel, call.args[0].parameters())) < 8e6 for call in applied.call_args_list)


def test_the_chunks_and_state_of_mamba_are_shrunken() -> None:
    assert {*shrink_settings({"mamba_chunk_size": 256, "ssm_state_size": 128}).values()} == {16}


def test_each_token_goes_to_all_shrunken_experts() -> None:
    assert {*shrink_settings({"num_local_experts": 8, "num_experts_per_tok": 2}).values()} == {4}


@pytest.mark.slow
@pytest.mark.parametrize(("part", "problem"), [("run_checkpointed", "no kernel"), ("run_network", "")])
def test_an_error_of_a_wrapped_model_counts_unless_the_reference_has_it_too(part: str, problem: str) -> None:
    trial = replace(QLORA, model=default_spec("gpt2", **FAMILIES["gpt2"].text))
    with mock.patch(f"model.architectures.wrapped.wrapped_model.{part}", side_effect=RuntimeError("no kernel")):
        assert trial.check(STREAMING).problem == problem


@pytest.mark.slow
def test_a_model_that_magnifies_rounding_errors_hides_no_wrong_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    trial = replace(QLORA, model=default_spec("granite", **FAMILIES["granite"].settings(attention_multiplier=1e4)))
    recipe = Recipe(precision=Precision(torch.bfloat16))
    assert trial.check(recipe).error < 0.08
    spoil(monkeypatch, "kernels.frozen_matrix.dequantize_nf4")
    assert "its gradient differs" in trial.check(recipe).problem


@pytest.mark.parametrize("sequence_tokens", [256, 1024])
def test_a_cpu_is_timed_with_enough_tokens_for_int8_to_pay(sequence_tokens: int) -> None:
    with mock.patch.object(Passes, "add") as timed:
        replace(QLORA, model=PRESETS["1m"], sequence_tokens=sequence_tokens).speeds([Precision()])
    assert timed.call_args.args[0][:, 1:].numel() == 512


SMALL = RecipeTrial(device=torch.device("cpu"), model=small_config(), sequence_tokens=16)
NO_MEMORY = torch.OutOfMemoryError("out of memory")


def test_a_lack_of_memory_is_not_blamed_on_the_device() -> None:
    with mock.patch.object(Transformer, "summed_loss", side_effect=NO_MEMORY):
        with pytest.raises(torch.OutOfMemoryError):
            SMALL.check(Recipe())
        with pytest.raises(OutOfMemoryError, match="no free memory for a test"):
            measure_speed(SMALL.device)


def test_fewer_sequences_are_timed_if_memory_runs_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RecipeTrial, "_num_sequences", 4)
    with (
        mock.patch.object(Passes, "add", side_effect=NO_MEMORY) as timed,
        pytest.raises(torch.OutOfMemoryError),
    ):
        replace(SMALL).speeds([Precision()])  # a copy has no cached number of sequences
    assert [len(call.args[0]) for call in timed.call_args_list] == [4, 2, 1]


def test_a_precision_without_a_kernel_has_no_speed() -> None:
    with mock.patch.object(Passes, "add", side_effect=NotImplementedError):
        assert SMALL.speeds([Precision()]) == {Precision(): 0.0}


def test_a_reference_without_a_gradient_approves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    loss = Transformer.summed_loss
    monkeypatch.setattr(Transformer, "summed_loss", lambda *given: 0 * loss(*given))
    assert "the CPU's gradient is zero" in SMALL.check(Recipe()).problem


@pytest.mark.slow
@pytest.mark.expects_warning("fp32")
def test_fp16_is_refused_if_only_its_fallback_gives_a_finite_gradient(monkeypatch: pytest.MonkeyPatch) -> None:
    loss = Transformer.summed_loss
    monkeypatch.setattr(
        Transformer, "summed_loss", lambda *given: loss(*given) * (math.inf if torch.is_autocast_enabled("cpu") else 1)
    )
    assert SMALL.check(Recipe(precision=Precision(torch.float16))).problem == "its gradient is not finite"

"""The check of a recipe notices a fault in each of its parts."""

import pkgutil
from dataclasses import replace

import pytest
import torch

from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.trial import installed_version, run_trial
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from model.training.savings import Savings
from protocol.run.manifest import TransformersSpec
from tests.model.architectures.wrapped.families import trials_in_this_process

QLORA = RecipeTrial(
    device=torch.device("cpu"), model=PRESETS["8b"], sequence_tokens=24, lora_rank=4, base_bits=4, is_packed=True
)
STREAMING = Recipe(savings=Savings(checkpointing=True, num_streamed_layers=32))


def spoil(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    function = pkgutil.resolve_name(name)
    monkeypatch.setattr(name, lambda *arguments, **options: function(*arguments, **options).roll(1))


@pytest.mark.parametrize(
    "part",
    [
        "layers.frozen_matrix.dequantize_nf4",
        "layers.prefix_tree.PrefixTree.expand",
        "transformer.checkpointed",
        "streaming._streamed_forward",
    ],
)
def test_a_fault_in_any_part_is_noticed(monkeypatch: pytest.MonkeyPatch, part: str) -> None:
    assert QLORA.check(STREAMING).error < 1e-4
    spoil(monkeypatch, f"model.architectures.{part}")
    assert "its gradient differs" in QLORA.check(STREAMING).problem


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gemma4_text", "qwen3_moe", "gpt2"])
def test_a_large_wrapped_model_is_checked_with_its_own_layers(monkeypatch: pytest.MonkeyPatch, family: str) -> None:
    import transformers

    settings = transformers.AutoConfig.for_model(family).to_json_string(use_diff=False)
    with trials_in_this_process():
        fields = {"version": installed_version(), "settings": settings, **run_trial(settings).shape}
    trial = replace(QLORA, model=TransformersSpec.model_validate(fields))
    recipe = replace(STREAMING, precision=Precision(torch.bfloat16))
    assert not trial.check(recipe).problem
    spoil(monkeypatch, "model.architectures.wrapped.wrapped_model.checkpointed")
    assert "its gradient differs" in trial.check(recipe).problem

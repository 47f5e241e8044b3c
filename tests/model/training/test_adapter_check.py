"""A small adapter changes a layer's output as much in every precision as in fp32."""

from pathlib import Path

import pytest
import torch

from kernels.frozen_matrix import FrozenMatrix, product_with
from model.architectures import lora
from model.architectures.layers import matmul_formats
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.formats.pretrained_4bit import nf4_codes, nf4_scales
from model.training.adapter_check import small_layer, surviving_fraction
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from tests.model.architectures.wrapped.families import model_of, run_of, trials_in_this_process

CPU = torch.device("cpu")
BF16 = Precision(torch.bfloat16)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize(
    "kind", ["bf16", "fp32", "int8", "prepared int8", "bias", pytest.param("nf4", marks=pytest.mark.slow)]
)
def test_a_small_adapter_is_not_rounded_away(dtype: torch.dtype, kind: str) -> None:
    layer = small_layer(CPU)
    if kind == "fp32":
        layer.weight.data = layer.weight.float()
    if kind == "nf4":
        codes = nf4_codes(layer.weight).view(layer.out_features, -1)
        FrozenMatrix(codes, nf4_scales(layer.weight)).assign(layer, "weight")
    if kind == "bias":
        layer.bias = torch.nn.Parameter(torch.linspace(-20, 20, layer.out_features).bfloat16().float())
    if kind == "prepared int8":
        lora.prepare_int8(layer, CPU, lambda stored: stored)
    assert surviving_fraction(layer, Precision(dtype, int8="int8" in kind)) == pytest.approx(1, abs=0.1)


def test_the_check_of_a_device_notices_an_adapter_that_is_added_after_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    trial = RecipeTrial(device=CPU, model=PRESETS["1m"], sequence_tokens=16, lora_rank=4)
    assert not trial.check(Recipe(precision=BF16)).problem
    monkeypatch.setattr(
        matmul_formats,
        "product_with",
        lambda rows, values, scales, addend: product_with(rows, values, scales, None) + addend,
    )
    assert trial.check(Recipe(precision=BF16)).problem == "it rounds small adapters away"


@pytest.mark.slow
@torch.no_grad()
def test_a_small_adapter_changes_the_logits_of_a_wrapped_model_in_bf16_as_in_fp32(tmp_path: Path) -> None:
    with trials_in_this_process():
        model = model_of(run_of(tmp_path, "phi3", inner__lora_rank=4))
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(3, 300, (256, 16), generator=generator).tolist()
    layers = lora.adapters_of(model).values()
    directions = [torch.randn(layer.lora_B.shape, generator=generator) for layer in layers]

    def change(precision: Precision) -> torch.Tensor:
        logits = []
        for factor in (0.0, 3e-4):
            for layer, direction in zip(layers, directions, strict=True):
                layer.lora_B.copy_(factor * direction)
            with precision.autocast(CPU):
                logits.append(model.padded_reader()(tokens).float())
        return logits[1] - logits[0]

    exact = change(Precision())
    # If the adapters are added after rounding, this fraction is 0.4.
    assert float((change(BF16) * exact).sum() / exact.square().sum()) == pytest.approx(1, abs=0.2)

"""A small adapter changes a layer's output as much in every precision as in fp32."""

import pytest
import torch

from model.architectures import lora
from model.architectures.layers.frozen_matrix import FrozenMatrix, frozen_matmul
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.formats.pretrained_4bit import nf4_codes, nf4_scales
from model.training.adapter_check import small_layer, surviving_fraction
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial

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
        lora.prepare_int8(layer)
    assert surviving_fraction(layer, Precision(dtype, int8="int8" in kind)) == pytest.approx(1, abs=0.1)


def test_the_check_of_a_device_notices_an_adapter_that_is_added_after_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    trial = RecipeTrial(device=CPU, model=PRESETS["1m"], sequence_tokens=16, lora_rank=4)
    assert not trial.check(Recipe(precision=BF16)).problem
    monkeypatch.setattr(lora, "frozen_matmul", lambda *arguments: frozen_matmul(*arguments[:-1]) + arguments[-1])
    assert trial.check(Recipe(precision=BF16)).problem == "it rounds small adapters away"

"""Packed conversations use torch's `varlen_attn` if the GPU has a correct one. Here a plain function stands in for it."""

import itertools
import json
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from model.architectures.layers import packed_attention
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.network import text_settings
from model.architectures.wrapped.trial_worker import examine
from model.training.choose_precision import PrecisionChoice, checked_recipe
from model.training.device_backend import DeviceBackend
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from tests.families.table import COMMON
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import recipe_for
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import publish, run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations

pytestmark = [pytest.mark.net, pytest.mark.slow]


def plain_varlen(query: Tensor, key: Tensor, value: Tensor, starts: Tensor, *_: object, **options: Any) -> Tensor:
    """As the documentation of `varlen_attn` describes it."""
    assert (starts.dtype, int(starts[-1]), options["window_size"][1]) == (torch.int32, len(query), 0)
    outputs = []
    for start, end in itertools.pairwise(dict.fromkeys(starts.tolist())):
        mask = torch.ones(end - start, end - start, dtype=torch.bool, device=query.device).tril()
        mask = mask.triu(-left) if (left := options["window_size"][0]) >= 0 else mask
        queries, keys, values = (rows[start:end].transpose(0, 1)[None] for rows in (query, key, value))
        mixed = F.scaled_dot_product_attention(queries, keys, values, mask, scale=options["scale"], enable_gqa=True)
        outputs.append(mixed[0].transpose(0, 1))
    return torch.cat(outputs)


def calls_of(kernel: Any, gpu: Gpu, family: str, **changes: Any) -> int:
    """How many layers use this kernel. The gradient must be that of masked attention."""
    publish(gpu.folder / "model", family, **changes)
    with trials_in_this_process():
        signed, store = run_of(gpu.folder, family)
    recipe = recipe_for(gpu.device, "bf16", saves_memory=False)
    gradients = DeviceBackend(signed.manifest, store=store, recipe=recipe).gradients
    tokens = as_batch(conversations(19, 12, 14, 4, 9), 32)
    gradients.compute(tokens)
    expected = gradients.vector.to("cpu", copy=True)
    with (
        mock.patch.object(packed_attention, "_DEVICE_TYPES", (gpu.device.type,)),
        mock.patch("torch.nn.attention.varlen.varlen_attn", side_effect=kernel) as patched,
    ):
        packed_attention.has_kernel(gpu.device, torch.bfloat16)
        patched.reset_mock()
        gradients.compute(tokens)
    assert (gradients.vector.cpu() - expected).norm() < 0.03 * expected.norm()
    return patched.call_count


@on(GpuSpec(), real=False)
@pytest.mark.parametrize(("family", "num_layers"), [("qwen3", 2), ("gemma3", 6), ("granite", 2)])
@in_own_process
def test_the_kernel_gives_the_gradient_of_the_mask(gpu: Gpu, family: str, num_layers: int) -> None:
    assert calls_of(plain_varlen, gpu, family) == num_layers


@on(GpuSpec(), real=False)
@in_own_process
def test_a_gpu_without_the_kernel_uses_the_mask(gpu: Gpu) -> None:
    assert calls_of(RuntimeError("FlashAttention only supports Ampere GPUs or newer"), gpu, "qwen3") == 0


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("FlashAttention gives wrong results")
@in_own_process
def test_a_kernel_that_ignores_the_window_is_not_used(gpu: Gpu) -> None:
    def without_window(*arguments: Any, **options: Any) -> Tensor:
        return plain_varlen(*arguments, **{**options, "window_size": (-1, 0)})

    assert calls_of(without_window, gpu, "gemma3") == 0


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("FlashAttention gives wrong results")
@in_own_process
def test_a_kernel_that_fails_only_with_the_heads_of_the_run_costs_no_precision(gpu: Gpu) -> None:
    def only_wide_heads(query: Tensor, *arguments: Any, **options: Any) -> Tensor:
        return plain_varlen(query, *arguments, **options) * (query.shape[-1] == 64)

    trial = RecipeTrial(device=gpu.device, model=PRESETS["1m"], sequence_tokens=32, is_packed=True)
    with (
        mock.patch.object(packed_attention, "_DEVICE_TYPES", (gpu.device.type,)),
        mock.patch("torch.nn.attention.varlen.varlen_attn", only_wide_heads),
    ):
        choice = PrecisionChoice(Precision(torch.bfloat16))
        assert checked_recipe(trial, choice, lambda mode: Recipe(device=gpu.device, precision=mode)).mode == "bf16"
    assert not packed_attention.has_kernel(gpu.device, torch.bfloat16)


@pytest.mark.parametrize(("family", "is_plain"), [("mixtral", True), ("phimoe", False), ("olmoe", False)])
def test_a_family_whose_mask_has_another_window_than_its_argument_keeps_the_mask(family: str, is_plain: bool) -> None:
    settings = text_settings(COMMON | {"model_type": family, "sliding_window": 4096, "max_position_embeddings": 8192})
    assert examine(json.loads(settings)).has_plain_attention == is_plain

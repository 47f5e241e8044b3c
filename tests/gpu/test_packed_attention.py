"""Packed conversations use torch's `varlen_attn` if the GPU has a correct one."""

import json
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor

from model.architectures.layers.packed_attention import takes_starts
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.network import text_settings
from model.architectures.wrapped.trial_worker import examine
from model.training.choose_precision import checked_recipe
from model.training.device_backend import DeviceBackend
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from tests.families.table import COMMON
from tests.gpu.emulated.attention import varlen_attention
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import recipe_for
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import publish, run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations

pytestmark = [pytest.mark.net, pytest.mark.slow]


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
        mock.patch("kernels.attention.has_tensor_cores", return_value=True),
        mock.patch("torch.nn.attention.varlen.varlen_attn", side_effect=kernel) as patched,
    ):
        gradients.compute(tokens)  # checks the kernel
        patched.reset_mock()
        gradients.compute(tokens)
    assert (gradients.vector.cpu() - expected).norm() < 0.03 * expected.norm()
    return patched.call_count


@on(GpuSpec(), real=False)
@pytest.mark.parametrize(("family", "num_layers"), [("qwen3", 2), ("gemma3", 6), ("granite", 2)])
@in_own_process
def test_the_kernel_gives_the_gradient_of_the_mask(gpu: Gpu, family: str, num_layers: int) -> None:
    assert calls_of(varlen_attention, gpu, family) == num_layers


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("FlashAttention fails")
@in_own_process
def test_a_gpu_without_the_kernel_uses_the_mask(gpu: Gpu) -> None:
    assert calls_of(RuntimeError("FlashAttention only supports Ampere GPUs or newer"), gpu, "qwen3") == 0


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("FlashAttention fails")
@in_own_process
def test_a_kernel_that_ignores_the_window_is_used_only_without_one(gpu: Gpu) -> None:
    def without_window(*arguments: Any, **options: Any) -> Tensor:
        return varlen_attention(*arguments, **{**options, "window_size": (-1, 0)})

    assert calls_of(without_window, gpu, "gemma3") == 1


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("FlashAttention fails")
@in_own_process
def test_a_kernel_that_fails_only_with_the_heads_of_the_run_costs_no_precision(gpu: Gpu) -> None:
    def only_wide_heads(query: Tensor, *arguments: Any, **options: Any) -> Tensor:
        return varlen_attention(query, *arguments, **options) * (query.shape[-1] == 64)

    trial = RecipeTrial(device=gpu.device, model=PRESETS["1m"], sequence_tokens=32, is_packed=True)
    with (
        mock.patch("kernels.attention.has_tensor_cores", return_value=True),
        mock.patch("torch.nn.attention.varlen.varlen_attn", only_wide_heads),
    ):
        choice = Precision(torch.bfloat16)
        assert checked_recipe(trial, choice, lambda mode: Recipe(device=gpu.device, precision=mode)).mode == "bf16"
        with choice.autocast(gpu.device):
            assert [takes_starts(gpu.device, width=width) for width in (32, 64)] == [False, True]


@on(GpuSpec(has_flash_attention=True), GpuSpec())
@pytest.mark.parametrize("family", ["qwen3", "granite"])
@in_own_process
def test_a_common_prompt_is_computed_once_and_gives_the_gradient_of_the_cpu(gpu: Gpu, family: str) -> None:
    publish(gpu.folder / "model", family)
    with trials_in_this_process():
        signed, store = run_of(gpu.folder, family)
    prompt, *answers = conversations(40, 9, 8, 7, 6, 11, 5)
    tokens = as_batch([np.concatenate([prompt[:20], answer]) for answer in answers], 64)
    recipes = [recipe_for(device, "bf16", saves_memory=False) for device in (torch.device("cpu"), gpu.device)]
    on_cpu, on_gpu = (DeviceBackend(signed.manifest, store=store, recipe=recipe) for recipe in recipes)
    assert on_gpu.gradients.compute(tokens) == pytest.approx(on_cpu.gradients.compute(tokens), rel=0.01)
    expected = on_cpu.gradients.vector
    assert (on_gpu.gradients.vector.cpu() - expected).norm() < 0.03 * expected.norm()
    with recipes[1].precision.autocast(gpu.device):
        num_computed = on_gpu.model.plan(tokens).ids.numel()
    assert num_computed == (
        20 + sum(len(answer) - 1 for answer in answers) if gpu.is_real or gpu.spec.has_flash_attention else 3 * 64
    )


@pytest.mark.parametrize(("family", "is_plain"), [("mixtral", True), ("phimoe", False), ("olmoe", False)])
def test_a_family_whose_mask_has_another_window_than_its_argument_keeps_the_mask(family: str, is_plain: bool) -> None:
    settings = text_settings(COMMON | {"model_type": family, "sliding_window": 4096, "max_position_embeddings": 8192})
    assert examine(json.loads(settings)).has_plain_attention == is_plain

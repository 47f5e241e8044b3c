"""Packages such as flash-linear-attention are used on a GPU if they are right, and never on a CPU."""

import logging.handlers
import sys
from collections import Counter
from collections.abc import Callable
from types import ModuleType
from typing import Any
from unittest import mock

import pytest
import torch
from transformers.integrations import hub_kernels

from model.architectures.layers.precision import Precision
from node.computing.device_choice import Inference, InferenceDevice
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import TOKENS, model_of, run_of, trials_in_this_process

pytestmark = [pytest.mark.net, pytest.mark.slow]

MODELING = "transformers.models.qwen3_5.modeling_qwen3_5"
CHUNKS = "chunk_gated_delta_rule"
STEPS = "fused_recurrent_gated_delta_rule"


def install_kernels(gpu: Gpu, *, wrong: str = "") -> Counter[str]:
    """Imitate the package `fla`, whose kernels refuse tensors on a CPU. Returns the number of calls of each kernel."""
    assert MODELING not in sys.modules
    calls: Counter[str] = Counter()

    def kernel(name: str, plain_name: str) -> Callable[..., Any]:
        def compute(q: Any, k: Any, v: Any, g: Any, beta: Any, initial_state: Any, output_final_state: bool) -> Any:
            assert not q.is_cpu, "this kernel needs a tensor on a GPU"
            calls[name] += 1
            plain = getattr(sys.modules[MODELING], plain_name)._plain
            options = {"initial_state": initial_state, "output_final_state": output_final_state}
            output, state = plain(q, k, v, g=g, beta=beta, use_qk_l2norm_in_kernel=True, **options)
            return -output if name == wrong else output, state

        return compute

    for name in ("fla", "fla.ops", "fla.ops.gated_delta_rule"):
        sys.modules[name] = ModuleType(name)
    kernels = {CHUNKS: kernel(CHUNKS, f"torch_{CHUNKS}"), STEPS: kernel(STEPS, "torch_recurrent_gated_delta_rule")}
    vars(sys.modules["fla.ops.gated_delta_rule"]).update(kernels)
    # Some versions of `transformers` call a package only on the device types in this table, which lacks the emulated GPU.
    if supported_devices := getattr(hub_kernels, "_PACKAGE_SUPPORTED_DEVICES", None):
        supported_devices["fla"] += (gpu.device.type,)
    return calls


def first_contact(gpu: Gpu) -> tuple[Any, list[str]]:
    """The run of a peer that has chosen bf16 on the GPU, and its warnings."""
    logging.getLogger().addHandler(handler := logging.handlers.BufferingHandler(100))
    run = run_of(gpu.folder, "qwen3_5", inner__lora_rank=4)
    options = PeerOptions(device=str(gpu.device), threads=1, precision="bf16", compiles=False)
    assert choose_recipe(options, options.estimate_memory(run[0].manifest)).mode == "bf16"
    return run, [record.getMessage() for record in handler.buffer]


def train_and_generate(run: Any, device: torch.device) -> None:
    model = model_of(run, device=device)
    with Precision(torch.bfloat16).autocast(device):
        torch.autograd.backward(model.loss(TOKENS))

    def write(copy: Any) -> None:
        read = copy.reader(8)
        read([5, 6, 7])
        read([8])

    inference = Inference(run[0].manifest, model_of(run), InferenceDevice(str(device)), generates=True)
    with mock.patch("model.training.recipe_trial.RecipeTrial.matmul_s", return_value=1.0):  # so a GPU takes bf16
        inference.run(write, num_tokens=8)


@on(GpuSpec(), real=False)
@in_own_process
def test_installed_kernels_are_used_on_the_gpu_and_not_on_the_cpu(gpu: Gpu) -> None:
    calls = install_kernels(gpu)
    with trials_in_this_process():
        run, warnings = first_contact(gpu)
        assert not warnings
        calls.clear()
        train_and_generate(run, torch.device("cpu"))
        assert not calls
        train_and_generate(run, gpu.device)
    assert calls == {CHUNKS: 2, STEPS: 1}


@on(GpuSpec(), real=False)
@pytest.mark.parametrize("wrong", [CHUNKS, STEPS])
@pytest.mark.expects_warning("so slower ones are used")
@in_own_process
def test_a_wrong_kernel_is_not_used_and_costs_no_precision(gpu: Gpu, wrong: str) -> None:
    calls = install_kernels(gpu, wrong=wrong)
    with trials_in_this_process():
        run, (warning,) = first_contact(gpu)
        assert "fails with the kernels of flash-linear-attention" in warning
        calls.clear()
        train_and_generate(run, gpu.device)
    assert not calls


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("much faster on a GPU")
@in_own_process
def test_the_owner_of_a_gpu_is_told_what_to_install(gpu: Gpu) -> None:
    with trials_in_this_process():
        _, (warning,) = first_contact(gpu)
    assert "install flash-linear-attention" in warning

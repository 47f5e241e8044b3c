"""The memory of attention in models that `transformers` computes."""

import pytest
import torch
from torch import Tensor

from model.hardware.devices import has_fused_attention
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import model_of, publish, run_of, trials_in_this_process

pytestmark = [pytest.mark.net, pytest.mark.slow]

LENGTH = 61


@on(GpuSpec(has_bf16=False), GpuSpec(has_fused_attention=False), real=False)
@in_own_process
def test_attention_weights_are_kept_only_without_a_fused_kernel_and_the_estimate_counts_them(gpu: Gpu) -> None:
    publish(gpu.folder / "model", "granite")
    with trials_in_this_process():
        run = run_of(gpu.folder, "granite")
    model = model_of(run).to(gpu.device)
    assert model.network.config.num_key_value_heads < model.network.config.num_attention_heads
    weights_bytes = {}

    def note(tensor: Tensor) -> Tensor:
        if tensor.shape[-2:] == (LENGTH, LENGTH):
            weights_bytes[tensor.data_ptr()] = tensor.nbytes
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        model.loss(torch.arange(3, LENGTH + 4)[None])
    is_fused = has_fused_attention(gpu.device, torch.float32)
    assert sum(weights_bytes.values()) == (0 if is_fused else model.findings.all_layers.unfused_bytes(LENGTH))
    estimates = (MemoryEstimate(run[0].manifest, device=gpu.device, has_fused_attention=has) for has in (True, False))
    fused, plain = (estimate.formulas(MemoryOptimizations()) for estimate in estimates)
    attention = model.findings.all_layers.unfused_bytes(run[0].manifest.sequence_tokens)
    assert plain.saved_bytes()[1] - fused.saved_bytes()[1] == pytest.approx(attention)
    assert attention > 0

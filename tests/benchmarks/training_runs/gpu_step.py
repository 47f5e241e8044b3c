"""What does one step cost on a GPU? It is counted on the emulated GPU (tests/gpu), which here computes no values.

Each row takes a step with a preset's smallest batch, with the settings that a peer chooses for the GPU's memory, and without
compiling. No real GPU is involved. The time is priced with a simple model of the GPU, which may be off by a third.
`make test-cuda` measures the memory.

    launches, syncs                   kernel launches and waits for the GPU, per step; also those of the prefetch thread
    micro_batch_size, optimizations   what the peer has chosen
    mfu                               the priced operations per second, as `estimate` counts them, over the GPU's peak in 16 bits
    blocking_gb, overlapped_gb        copies to and from the GPU per micro-batch (tests/gpu/copies.py); `mfu` leaves them out

`streamed_8b` trains adapters on a 4-bit base, on a card with 8 GB. Its step is one micro-batch.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from bootstrap.creation.new_run import planned_run
from llm_node.estimate.forecast import flops_per_token
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import Precision
from model.architectures.transformer import Transformer, enable_activation_checkpointing
from model.data.batch_format import START
from model.hardware.devices import has_fused_attention
from model.training.flat_parameters import FlatParameters
from model.training.gradients import Gradients
from model.training.initial_model import initial_model
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from model.training.memory_policy import best_micro_batch_size, cheapest_optimizations
from model.training.mixed_precision import MixedPrecision
from model.training.optimizer import CLIP_NORM, build_optimizer
from model.training.recipe import Recipe
from protocol.run.manifest import Manifest
from tests.benchmarks.results import Figures
from tests.cuda.steps import as_published, without_weights
from tests.gpu.copies import CopyCounter, without_prefetch_thread
from tests.gpu.emulated.install import install
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import KIND, GpuSpec

ALL_BYTES = 1 << 50
HOST_S, GAP_S = 10e-6, 2e-6
"""What a launch costs the CPU, and the least time between two kernels."""
MATMUL_FRACTION, ATTENTION_FRACTION, BANDWIDTH_FRACTION = 0.9, 0.7, 0.85
"""The assumed fractions of the GPU's peaks."""


@dataclass(frozen=True)
class GpuModel:
    """NVIDIA's figures: TFLOPS in 16 bits, and GB/s. `free_gib` leaves room for the driver and a desktop."""

    tflops: float
    gb_per_s: float
    free_gib: float


RTX_4090, RTX_3060, T4 = GpuModel(165, 1008, 22.5), GpuModel(25.5, 360, 11), GpuModel(65, 320, 14.5)
RTX_3070 = GpuModel(40.6, 448, 7)
BF16 = Precision(torch.bfloat16)


@dataclass(frozen=True)
class StepSetting:
    preset: str
    gpu: GpuModel = RTX_4090
    precision: Precision = BF16
    settings: dict[str, Any] = field(default_factory=dict)
    has_conversations: bool = False
    has_4_bit_base: bool = False


LONG = {"inner.sequence_tokens": 4096, "model.max_sequence_tokens": 4096}
ROWS = {
    "100m": StepSetting("100m"),
    "1b": StepSetting("1b"),
    "1b_int8": StepSetting("1b", precision=Precision(torch.bfloat16, int8=True)),
    "1b_adamw": StepSetting("1b", settings={"inner.optimizer": "adamw"}),
    "1b_4096": StepSetting("1b", settings=LONG),
    "1b_4096_conversations": StepSetting("1b", settings=LONG, has_conversations=True),
    "3b": StepSetting("3b"),
    "100m_rtx3060": StepSetting("100m", RTX_3060),
    "1b_rtx3060": StepSetting("1b", RTX_3060),
    "300m_t4": StepSetting("300m", T4, Precision(torch.float16)),
    "streamed_8b": StepSetting("8b", RTX_3070, has_4_bit_base=True),
}


class Clock:
    """Prices each launch by its operations or its bytes, whichever take longer. The CPU may run ahead of the GPU."""

    def __init__(self, gpu: GpuModel) -> None:
        self._gpu = gpu
        self._host_s = self.seconds = 0.0

    def observe(self, activity: Activity) -> None:
        if activity.kind == "sync":
            self._host_s = max(self._host_s, self.seconds)
        elif activity.kind == "launch":
            self._host_s += HOST_S
            moving_s = _moved_bytes(activity) / (BANDWIDTH_FRACTION * 1e9 * self._gpu.gb_per_s)
            computing_s = _weighted_operations(activity) / (1e12 * self._gpu.tflops)
            self.seconds = max(self.seconds, self._host_s) + GAP_S + max(moving_s, computing_s)


def _tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for element in value:
            yield from _tensors(element)


def _moved_bytes(activity: Activity) -> float:
    sizes = [
        tensor.element_size()
        * math.prod(size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
        for tensor in _tensors([activity.arguments, activity.result])
    ]
    if activity.name in ("gather", "scatter_", "index_select"):
        return 2 * min(sizes)
    return sum(sizes) * (2 if activity.result is None else 1)  # such operations write to their arguments


def _weighted_operations(activity: Activity) -> float:
    """The operations of a launch, in units of the GPU's peak in 16 bits."""
    tensors = [*_tensors(activity.arguments)]
    if "attention" in activity.name:
        sequences, heads, length, width = tensors[0].shape
        is_causal = any(argument is True for argument in activity.arguments)  # otherwise no keys are skipped
        operations = (2 if is_causal else 4) * sequences * heads * length**2 * width
        return operations * (2.5 if "backward" in activity.name else 1) / ATTENTION_FRACTION
    if activity.name.removesuffix("_") not in ("mm", "addmm", "bmm", "baddbmm", "_int_mm"):
        return 0.0
    left, right = tensors[-2:]
    return left.numel() * right.shape[-1] * left.element_size() / MATMUL_FRACTION


def _empty_model(manifest: Manifest, optimizations: MemoryOptimizations, device: torch.device) -> LanguageModel:
    if manifest.inner.lora_rank:
        with without_weights(manifest), without_prefetch_thread():
            return initial_model(manifest, None, mock.Mock(), recipe=Recipe(device=device, optimizations=optimizations))
    with torch.device("meta"):
        model = Transformer(manifest.decoder)
    if optimizations.checkpointing:
        enable_activation_checkpointing(model)
    for parameter in model.parameters() if optimizations.bf16_weights else ():
        parameter.data = parameter.data.bfloat16()
    return model.to_empty(device=device)


def count(row: StepSetting) -> Figures:
    """Take a first step of the optimizer, so that it has its state, and count the next whole step."""
    recorder = install(GpuSpec(memory_bytes=ALL_BYTES, has_values=False))
    device = torch.device(KIND, 0)
    manifest = planned_run(row.preset, overrides=row.settings)
    if row.has_4_bit_base:
        manifest = as_published(manifest, lora_bits=4)
    inner = manifest.inner
    sequences = torch.zeros(inner.step_sequences, inner.sequence_tokens + 1, dtype=torch.int64)
    if row.has_conversations:
        tokenizer = manifest.tokenizer.model_copy(update={"chat_template": "{{ messages }}"})
        manifest = manifest.model_copy(update={"tokenizer": tokenizer})
        sequences[:, ::500] = ~START
    recorder.meter.foreign_bytes = ALL_BYTES - int(row.gpu.free_gib * 2**30)
    is_fused = has_fused_attention(device, row.precision.dtype)
    estimate = MemoryEstimate(manifest, ALL_BYTES, device, precision=row.precision, has_fused_attention=is_fused)
    optimizations = cheapest_optimizations(estimate)
    size = min(best_micro_batch_size(estimate, optimizations), inner.step_sequences)
    model = _empty_model(manifest, optimizations, device)
    mixed = MixedPrecision(model, row.precision)
    gradients = Gradients(model, FlatParameters(model), mixed=mixed, micro_batch_size=size)
    optimizer = build_optimizer(
        model, inner.optimizer, weight_decay=0.1, matrix_dtype=row.precision.dtype, state_bits=optimizations.state_bits
    )
    optimizer.step()
    if optimizations.num_streamed_layers:
        sequences = sequences[:size]
        gradients.compute(sequences)  # only the first pass finds the buffers empty
    clock = Clock(row.gpu)
    copies = CopyCounter(recorder.meter)
    recorder.observers[:] = [clock.observe, copies.observe]
    meter = recorder.meter
    earlier_launches = meter.num_launches  # the streams count from the same start
    meter.num_syncs = 0
    gradients.compute(sequences)
    torch.nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
    optimizer.step()
    operations = flops_per_token(manifest) * len(sequences) * inner.sequence_tokens
    num_micro_batches = math.ceil(len(sequences) / size)
    return {
        "launches": meter.num_launches - earlier_launches,
        "syncs": meter.num_syncs,
        "micro_batch_size": size,
        "optimizations": optimizations.names(),
        "mfu": round(operations / clock.seconds / (1e12 * row.gpu.tflops), 3),
        "blocking_gb": round(copies.blocking_bytes / num_micro_batches / 1e9, 2),
        "overlapped_gb": round(copies.overlapped_bytes / num_micro_batches / 1e9, 2),
    }

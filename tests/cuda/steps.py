"""Takes training steps on the stub's GPU with a peer's trainer, and reports what was compiled and allocated.

The models have their real size, because the GPU's memory is never touched. Their weights get no values. The checks of
single kernels run, but pass whatever their values. Those of a whole recipe do not run, and each case names its precision.
"""

import contextlib
import gc
import json
import math
import mmap
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from bootstrap.creation.new_run import planned_run
from kernels import grouped_matmul
from kernels.attention import causal_attention
from kernels.blockwise import NF4_BLOCK
from kernels.checks import failed_checks
from kernels.frozen_matrix import SCALES_SUFFIX
from kernels.operation import Operation, triton_devices
from model.architectures.layers.precision import DTYPES, Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.batch_format import START
from model.hardware.devices import has_fused_attention, limit_gpu_memory, select_device
from model.training import initial_model
from model.training.device_backend import DeviceBackend
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_messages import shortage
from model.training.memory_policy import best_micro_batch_size, cheapest_optimizations
from model.training.recipe import Recipe
from model.training.trainer import FullModelTrainer
from model.training.weight_files import WeightFiles
from node.computing.compute import release_freed_memory
from protocol.helpers.private_folders import use_private_compile_cache
from protocol.run.manifest import InitialStateSpec, Manifest, PretrainedSpec
from protocol.run.step_rule import StepConditions
from tests.benchmarks.size_runs.meter import MachineMeter
from tests.families.table import QWEN3_30B
from tests.model.architectures.wrapped.families import trials_in_this_process

WRAPPED: dict[str, dict[str, Any]] = {
    "phi3": {"vocab_size": 32064, "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 32},
    "granite": {
        "vocab_size": 49152, "hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 16,
        "num_attention_heads": 16, "num_key_value_heads": 4,
    },
    "qwen3_5_text": {
        "vocab_size": 248320, "hidden_size": 1024, "intermediate_size": 3584, "num_hidden_layers": 8, "num_attention_heads": 8,
        "num_key_value_heads": 2, "linear_num_value_heads": 16, "tie_word_embeddings": True,
    },
}  # fmt: skip
"""The settings of models that `transformers` computes, with 3.8B, 340M and 420M parameters."""
LARGE: dict[str, dict[str, Any]] = {
    "32b": {"model_type": "qwen3", "vocab_size": 151936, "hidden_size": 5120, "intermediate_size": 25600, "num_hidden_layers": 64},
    "70b": {"model_type": "llama", "vocab_size": 128256, "hidden_size": 8192, "intermediate_size": 28672, "num_hidden_layers": 80},
    "experts": QWEN3_30B,
    "full_8b": {
        "model_type": "llama", "vocab_size": 128256, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
        "num_attention_heads": 32,
    },
    "full_3b": {
        "model_type": "llama", "vocab_size": 128256, "hidden_size": 3072, "intermediate_size": 8192, "num_hidden_layers": 28,
        "num_attention_heads": 24, "tie_word_embeddings": True,
    },
}  # fmt: skip
"""The shapes of Qwen 3 32B, Llama 3 70B, Qwen3-30B-A3B, Llama 3 8B and Llama 3.2 3B."""
SHARED_BY_LARGE = {
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 8192,
    "rms_norm_eps": 1e-5,
}
FREE_HOST_BYTES = 13 << 30
"""The free RAM of a machine with 16 GiB."""


@dataclass(frozen=True)
class Case:
    """A run, and how a peer computes it.

    Attributes:
        model: a preset, or a key of WRAPPED or LARGE.
        dtype: a key of DTYPES.
        lora_bits: the bits of the frozen weights; 0 to train all weights.
        is_packed: whether the sequences have several conversations. `transformers` reads that from the GPU, and always
            finds them packed here.
        is_uneven: whether a step has a second, smaller micro-batch.
        free_host_bytes: for a model in LARGE.
        num_built_layers: with offloading, only this many layers are built; 0 for all. The recipe is that of the whole model.
    """

    model: str
    dtype: str
    int8: bool = False
    lora_bits: int = 0
    is_packed: bool = False
    is_uneven: bool = False
    has_bootstrap_node: bool = False
    free_host_bytes: int = FREE_HOST_BYTES
    num_built_layers: int = 0

    def __str__(self) -> str:
        options = {"int8": self.int8, f"lora{self.lora_bits}": self.lora_bits, "packed": self.is_packed}
        options["uneven"] = self.is_uneven
        return "-".join([self.model, self.dtype, *(name for name, is_used in options.items() if is_used)])


@dataclass(frozen=True, kw_only=True)
class Report:
    """What happened in the steps.

    Attributes:
        choice: the micro-batch size and the optimizations that the peer has chosen for the free memory.
        problems: graph breaks, failed kernels, and reasons why a function was not compiled.
        num_compilations: how many times torch has compiled a function.
        num_late_kernels: how many kernels Triton has compiled after the first step.
        is_replayed: whether the last step was nothing but graphs.
        estimate_bytes: without the peer's margin.
        peak_bytes: the most memory that torch's allocator had handed out.
        reserved_bytes: the most that it had taken from the driver.
        host_bytes: the peak of this process during the steps, with the averaging state unless a peer keeps that on the disk.
        pinned_bytes: the pinned memory that torch holds after the steps.
        offloaded_bytes: the estimate of that.
        num_out_of_memory: how often the allocator found no room, also because its free memory was fragmented.
    """

    choice: str
    num_streamed_layers: int
    problems: list[str]
    num_compilations: int
    num_late_kernels: int
    is_replayed: bool
    estimate_bytes: float
    peak_bytes: int
    reserved_bytes: int
    host_bytes: int
    pinned_bytes: int
    offloaded_bytes: int
    num_out_of_memory: int


def take_steps(case: Case, folder: Path, *, compiles: bool) -> Report:
    """Take four steps. With `compiles`, they use Triton's kernels and graphs, and a wrapped model compiles its layers."""
    from torch._dynamo.utils import counters

    _start_afresh(compiles=compiles)
    with trials_in_this_process(), without_values():
        manifest = manifest_of(case, folder)
        estimate = estimate_of(case, manifest)
        recipe = _recipe(case, estimate, compiles=compiles)
        if case.has_bootstrap_node:
            limit_gpu_memory(recipe.device, leave_bytes=estimate.bootstrap_gpu_bytes)
        if case.num_built_layers:
            manifest = manifest_of(case, folder, num_hidden_layers=case.num_built_layers)
            streaming = replace(recipe.optimizations, num_streamed_layers=case.num_built_layers)
            recipe = replace(recipe, optimizations=streaming)
        with without_weights(manifest):
            backend = DeviceBackend(manifest, store=mock.Mock(), recipe=recipe)
    trainer = FullModelTrainer(manifest, backend, heldout=np.zeros(manifest.data.heldout_tokens, dtype=np.uint16))
    size = backend.gradients.micro_batch_size
    sequences = torch.zeros(2 * size - 1 if case.is_uneven else size, manifest.inner.sequence_tokens + 1).long()
    model = backend.model
    if isinstance(model, WrappedModel):
        model.compiler.is_on = compiles and model.is_compilable
    num_kernels = []
    with without_values(), MachineMeter(os.getpid()) as meter:
        for length in (100, 300, 300, 300):
            num_replays = backend.graphs.num_replays
            list(
                trainer.step(
                    _with_conversations(sequences, length) if case.is_packed else sequences, conditions=StepConditions()
                )
            )
            num_kernels.append(len([*Path(os.environ["TRITON_CACHE_DIR"]).rglob("*.cubin")]))
    statistics = torch.cuda.memory_stats()
    optimizations = recipe.optimizations.names()
    optimizations += [f"{number} streamed layers"] if (number := recipe.optimizations.num_streamed_layers) else []
    return Report(
        choice=", ".join([f"micro-batch size {size}", *optimizations]),
        num_streamed_layers=number,
        problems=[
            *filter(None, [model.compiler.failure if isinstance(model, WrappedModel) else ""]),
            *(f"{name}: {problem}" for name, problem in failed_checks(recipe.device).items()),
            *counters["graph_break"],
            *counters["unimplemented"],
        ],
        num_compilations=counters["stats"]["unique_graphs"],
        num_late_kernels=num_kernels[-1] - num_kernels[0],
        is_replayed=backend.graphs.num_replays - num_replays == 1 + math.ceil(len(sequences) / size),
        estimate_bytes=replace(estimate, manifest=manifest).needed_bytes(recipe.optimizations, micro_batch_size=size),
        peak_bytes=statistics["allocated_bytes.all.peak"],
        reserved_bytes=statistics["reserved_bytes.all.peak"],
        host_bytes=meter.peak_bytes + manifest.sync.state_bytes * manifest.num_trained * (not recipe.averages_on_disk),
        pinned_bytes=torch.cuda.host_memory_stats().get("allocated_bytes.current", 0),
        offloaded_bytes=size * estimate.formulas(recipe.optimizations).host_input_bytes(),
        num_out_of_memory=statistics["num_ooms"],
    )


def _with_conversations(sequences: Tensor, length: int) -> Tensor:
    """Different conversations of this length. A short length leaves a tenth of each sequence empty, which changes the shape."""
    packed = torch.randint(1000, sequences.shape, generator=torch.Generator().manual_seed(0))
    packed[:, ::length] = ~START
    if length <= sequences.shape[1] // 10:
        packed[:, -length:] = ~0
    return packed


def _start_afresh(*, compiles: bool) -> None:
    from torch._dynamo.utils import counters
    from torch._inductor import config

    # Inductor would compile several variants of a kernel or a product, and choose by timing them.
    config.triton.autotune_pointwise = False
    config.test_configs.force_filter_reduction_configs = True
    config.shape_padding = False
    use_private_compile_cache()
    triton_devices.clear()
    triton_devices.update([torch.device("cuda", 0)] * compiles)
    torch.compiler.reset()
    counters.clear()
    gc.collect()
    torch._C._cuda_clearCublasWorkspaces()
    release_freed_memory()
    select_device(torch.device("cuda", 0))
    torch.cuda.reset_peak_memory_stats()
    torch.cuda.reset_accumulated_memory_stats()


@contextlib.contextmanager
def without_values() -> Iterator[None]:
    """Replace what reads values from the GPU. Each expert gets one row, which needs as much memory. The stub has no cuDNN."""
    real_error = Operation.error
    with (
        mock.patch.object(Operation, "error", lambda *arguments: 0.0 * real_error(*arguments)),
        mock.patch.object(causal_attention, "versions", ()),
        mock.patch.object(
            grouped_matmul, "rows_of_experts", lambda ends: {row: slice(row, row + 1) for row in range(len(ends))}
        ),
    ):
        yield


def large_run(name: str, folder: Path, *, lora_rank: int = 16, **changes: int) -> Manifest:
    """A run for a model in LARGE. `changes` are settings of its config.json."""
    (folder / "config.json").write_text(json.dumps(SHARED_BY_LARGE | LARGE[name] | changes))
    return planned_run(str(folder), overrides={"inner.lora_rank": lora_rank, "inner.sequence_tokens": 2048})


def manifest_of(case: Case, folder: Path, **changes: int) -> Manifest:
    if case.model in LARGE:
        manifest = large_run(case.model, folder, lora_rank=16 if case.lora_bits else 0, **changes)
    elif case.model in PRESETS:
        manifest = planned_run(case.model)
    else:
        (folder / "config.json").write_text(json.dumps({"model_type": case.model, **WRAPPED[case.model], **changes}))
        manifest = planned_run(str(folder))
    tokenizer = manifest.tokenizer.model_copy(update={"chat_template": "{{ messages }}" if case.is_packed else ""})
    return as_published(manifest.model_copy(update={"tokenizer": tokenizer}), lora_bits=case.lora_bits)


def as_published(manifest: Manifest, *, lora_bits: int) -> Manifest:
    """The run with a pretrained base, also if its model is a preset. See `Case` for `lora_bits`."""
    inner = manifest.inner.model_copy(update={"lora_rank": 16 if lora_bits else 0})
    base = PretrainedSpec(dtype="bfloat16", quantized_by="init" if lora_bits == 4 else "", blob=manifest.tokenizer.blob)
    state = manifest.initial_state
    if not state.files:
        state = InitialStateSpec(files=[manifest.data.heldout] * (1 + manifest.model.num_layers))
    return manifest.model_copy(update={"inner": inner, "initial_state": state.model_copy(update={"pretrained": base})})


def estimate_of(case: Case, manifest: Manifest) -> MemoryEstimate:
    device = torch.device("cuda", 0)
    precision = Precision(DTYPES[case.dtype], int8=case.int8)
    is_fused = has_fused_attention(device, precision.dtype)
    estimate = MemoryEstimate(
        manifest,
        1 << 40,
        device,
        precision=precision,
        has_fused_attention=is_fused,
        has_bootstrap_node=case.has_bootstrap_node,
    )
    return estimate.within(case.free_host_bytes) if case.model in LARGE else estimate


def _recipe(case: Case, estimate: MemoryEstimate, *, compiles: bool) -> Recipe:
    """What `choose_recipe` makes of the estimate."""
    optimizations = cheapest_optimizations(estimate)
    assert estimate.fits(optimizations), "the case is too large for the card"
    assert shortage(estimate) is None
    return Recipe(
        device=torch.device(estimate.device),
        precision=estimate.precision,
        micro_batch_size=best_micro_batch_size(estimate, optimizations),
        optimizations=optimizations,
        replays=compiles and not optimizations.num_streamed_layers,
        averages_on_disk=estimate.missing_host_bytes() > 0,
    )


@contextlib.contextmanager
def without_weights(manifest: Manifest) -> Iterator[None]:
    """Inside the block, the files of the weights seem to exist. No RAM is used for what they contain."""

    zeros = torch.frombuffer(mmap.mmap(-1, 1 << 32, flags=mmap.MAP_PRIVATE), dtype=torch.uint8)  # never written

    def constant(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        return zeros[: math.prod(shape) * dtype.itemsize].view(dtype).view(*shape)

    def tensors(files: WeightFiles, file: str) -> dict[str, Tensor]:
        del files._files[1:]  # the first one has all tensors
        found = {name: constant(parameter.shape, torch.bfloat16) for name, parameter in files._parameters.items()}
        for name in files._quantizable if manifest.initial_state.stored_bits == 4 else ():
            shape = found[name].shape
            found[name] = constant((*shape[:-1], shape[-1] // 2), torch.uint8)
            found[name + SCALES_SUFFIX] = constant([shape.numel() // NF4_BLOCK], torch.float32)
        return found

    with mock.patch.object(initial_model, "load_buffers"), mock.patch.object(WeightFiles, "_tensors", tensors):
        yield

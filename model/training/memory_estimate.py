"""How much memory training needs on a machine, and how much is free for it.

This adds up the sizes of memory_formulas.py. memory_policy.py chooses settings that fit, and memory_messages.py tells the owner.
"""

import functools
import math
from dataclasses import dataclass, fields, replace
from typing import Any, Self

import torch

from model.architectures.activation_memory import TILE_TOKENS
from model.architectures.language_model import LanguageModel, ModelPart
from model.architectures.layers.precision import FP32, Precision
from model.architectures.streaming import gpu_bytes
from model.architectures.wrapped.tiling import tiled_values
from model.hardware.devices import free_on, has_own_memory, is_cpu
from model.training.initial_model import model_shapes
from model.training.memory_formulas import (
    MemoryFormulas,
    batch_bytes,
    count_trained,
    heldout_bytes,
    payload_bytes_per_weight,
    shard_list_bytes,
    stored_shapes,
)
from model.training.memory_optimizations import CHEAPEST_FIRST, NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.optimizer import MAX_PARALLEL_BATCHES
from protocol.run.manifest import Manifest, ModelSpec
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import largest_batch_size

MEMORY_MARGIN = 1.1
BUSY_GPU_TOKENS = 4096
"""With fewer tokens in a micro-batch, a GPU spends much of its time on reading the weights and on waiting for work."""
CHECKED_BATCH_TOKENS = 256
"""The bootstrap node measures a loss in batches of this size, or of one sequence. Its samples are shorter."""
GPU_CONTEXT_BYTES = 400 << 20
"""A guess for the VRAM that the driver and its libraries take in each process."""
PROGRAM_BYTES = 576 << 20
"""The memory of a node without its model: Python, torch and the network daemon. It includes torch's compiler, which activation
checkpointing loads. It is measured with torch's CUDA build, whose libraries take about 130 MiB even without a GPU."""
_TOKENIZER_BYTES_PER_TOKEN = 700
_BITSANDBYTES_BYTES = 150 << 20
_TRANSFORMERS_BYTES = 150 << 20
"""The RAM that these libraries need once they are loaded."""
_GPU_LIBRARIES_BYTES = 1 << 30
"""A guess for the driver, its libraries and the compiler. It has not been measured with a real GPU."""
_COPY_BYTES = 4
"""Bytes per parameter for a copy in RAM. A CPU makes one of all weights to check a quantized snapshot. With a GPU, the
model is built in RAM, and a loss check makes two copies of a slice."""
_SAVED_GRADIENT_BYTES = 2
"""While a GPU measures the loss of other weights, its gradient is in RAM (`DeviceBackend.using`)."""


@dataclass(frozen=True)
class MemoryEstimate:
    """The memory for training a full model on one machine.

    Args:
        free_bytes: RAM that training may use.
        has_fused_attention: see the function of this name.
        num_threads: the threads for training on a CPU.
        has_noise: whether noise protects the text, which needs a second gradient (model/training/privacy.py).
        usable_fraction: the fraction of the device's free memory with which steps are planned (node/peer/memory_budget.py).
        has_bootstrap_node: whether the same command also runs the bootstrap node.
        assumed_gpu_bytes: the free memory of a GPU that this machine need not have; 0 asks the device.
    """

    manifest: Manifest
    free_bytes: int = 0
    device: torch.device | str = "cpu"
    precision: Precision = FP32
    has_fused_attention: bool = True
    num_threads: int = 1
    has_noise: bool = False
    usable_fraction: float = 1.0
    has_bootstrap_node: bool = False
    assumed_gpu_bytes: int = 0

    @classmethod
    def on_any_cpu(cls, manifest: Manifest) -> list[Self]:
        """The estimates that must all fit on a CPU whose precision and cores are not known."""
        precisions = (FP32, Precision(torch.bfloat16))
        return [cls(manifest, precision=precision, num_threads=MAX_PARALLEL_BATCHES) for precision in precisions]

    @classmethod
    def like(cls, other: MemoryEstimate, **changes: Any) -> Self:
        """An estimate of this class for the machine of `other`."""
        return cls(**{field.name: getattr(other, field.name) for field in fields(other)} | changes)

    def within(self, limit_bytes: int) -> Self:
        """A copy that obeys `--memory` (0 for no limit). Its `free_bytes` are negative if the program alone needs more."""
        return replace(self, free_bytes=min(self.free_bytes, limit_bytes - self.program_bytes)) if limit_bytes else self

    @functools.cached_property
    def _model(self) -> LanguageModel:
        return model_shapes(self.manifest, None)

    @property
    def has_vram(self) -> bool:
        return has_own_memory(self.device)

    def formulas(self, optimizations: MemoryOptimizations, part: ModelPart | None = None) -> MemoryFormulas:
        """The formulas for this machine, by default with the full model."""
        return MemoryFormulas(
            manifest=self.manifest,
            part=self._model if part is None else part,
            length=self.manifest.sequence_tokens,
            device=self.device,
            precision=self.precision,
            optimizations=optimizations,
            has_fused_attention=self.has_fused_attention,
            num_threads=self.num_threads if is_cpu(self.device) else 1,
            has_noise=self.has_noise,
        )

    def possible_optimizations(self) -> list[MemoryOptimizations]:
        """All combinations, the cheapest first. Those with streaming stream all layers."""
        return [*self._without_offloading(), *[self._offloading_optimizations] * self.chooses_offloading]

    def _without_offloading(self) -> list[MemoryOptimizations]:
        """The combinations other than offloading. Only a GPU that computes in bf16 can have bf16 weights. On a CPU they
        would save nothing, because averaging needs 32 bits."""
        has_adapters = self.manifest.inner.lora_rank > 0
        is_bf16_gpu = self.has_vram and self.precision.dtype == torch.bfloat16
        possible = [*CHEAPEST_FIRST]
        if self._can_tile:
            possible += [replace(choice, tiling=True) for choice in possible if choice.checkpointing]
        if not has_adapters and is_bf16_gpu:
            possible += [replace(choice, bf16_weights=True) for choice in possible if choice.checkpointing]
        if has_adapters:
            num_layers = len(self._model.layers)
            streaming = [replace(choice, num_streamed_layers=num_layers) for choice in possible]
            if is_cpu(self.device):  # streaming is cheaper than checkpointing, because the page cache keeps what fits
                possible = [choice for choice in possible if not choice.checkpointing] + streaming
            else:  # only a large micro-batch hides the copying
                possible += [choice for choice in streaming if choice.checkpointing and choice.tiling == self._can_tile]
        return possible

    @property
    def _can_tile(self) -> bool:
        """Shorter sequences need no tiles, because a smaller micro-batch saves as much."""
        if self.manifest.sequence_tokens <= TILE_TOKENS or is_cpu(self.device):
            return False
        return isinstance(self.manifest.model, ModelSpec) or all(map(tiled_values, self._model.layers))

    @property
    def _offloading_optimizations(self) -> MemoryOptimizations:
        return MemoryOptimizations(
            quantized_state=True,
            checkpointing=True,
            tiling=self._can_tile,
            bf16_weights=True,
            num_streamed_layers=len(self._model.layers),
        )

    @functools.cached_property
    def chooses_offloading(self) -> bool:
        """Whether this machine trains with offloading. It does so only if nothing else fits, and its RAM is enough."""
        return (
            self.free_bytes > 0
            and self.needs_offloading()
            and MEMORY_MARGIN * self.offloading_host_bytes() <= self.free_bytes
        )

    def needs_offloading(self) -> bool:
        """Whether the model does not fit into VRAM, and offloading would need less of it."""
        others = self._without_offloading()
        if not any(choice.bf16_weights for choice in others) or not self._model.reads_layers_once:
            return False
        free_bytes = self.usable_fraction * self.free_on_device() / MEMORY_MARGIN
        return max(self.offloading_device_bytes(), free_bytes) < min(map(self.needed_bytes, others))

    def offloading_device_bytes(self) -> float:
        """The least VRAM for offloading."""
        return self.needed_bytes(self._offloading_optimizations)

    def offloading_host_bytes(self) -> float:
        """The least RAM for offloading, with the averaging state on the disk and a micro-batch that hides the copies."""
        formulas = self.formulas(self._offloading_optimizations)
        inputs = self.num_busy_sequences * formulas.host_input_bytes()
        exchanges = count_trained(self._model) * exchange_bytes(self.manifest)
        return formulas.offloaded_model_bytes() + inputs + exchanges + self._data_bytes()

    @property
    def num_busy_sequences(self) -> int:
        """The smallest micro-batch size that keeps a GPU busy, or else the largest one of the run."""
        return min(math.ceil(BUSY_GPU_TOKENS / self.manifest.sequence_tokens), largest_batch_size(self.manifest))

    def possible_micro_batch_sizes(self) -> range:
        return range(1, largest_batch_size(self.manifest) + 1)

    def needed_bytes(
        self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS, *, micro_batch_size: int = 1
    ) -> float:
        """The estimated memory on the device."""
        formulas = self.formulas(optimizations)
        num_in_ram = 0 if self.has_vram else count_trained(self._model)
        averaging = num_in_ram * (self.manifest.sync.state_bytes + payload_bytes_per_weight(self.manifest))
        total = formulas.model_bytes() + averaging + self._library_bytes(optimizations)
        if self.has_vram:
            return total + self._gpu_batch_bytes() + formulas.working_gpu_bytes(micro_batch_size)
        step = formulas.step_bytes(micro_batch_size)
        copy = _COPY_BYTES * num_in_ram
        # The copy is one large array. It reuses the memory of a step only if a step needs at least twice as much.
        return total + self._data_bytes() + max(step, copy + min(step, copy))

    def min_bytes(self) -> float:
        """The lowest `needed_bytes` of all `possible_optimizations`."""
        return min(map(self.needed_bytes, self.possible_optimizations()))

    def _data_bytes(self) -> int:
        """The RAM for the largest batch, the held-out set, and the list of shards."""
        manifest = self.manifest
        return (
            batch_bytes(manifest, largest_batch_size(manifest)) + heldout_bytes(manifest) + shard_list_bytes(manifest)
        )

    def _gpu_batch_bytes(self) -> int:
        return torch.int64.itemsize * largest_batch_size(self.manifest) * (self.manifest.sequence_tokens + 1)

    def _library_bytes(self, optimizations: MemoryOptimizations) -> int:
        uses_library = optimizations.quantized_state or self.manifest.initial_state.stored_bits == 4
        return _BITSANDBYTES_BYTES if uses_library and not self.has_vram else 0

    def host_bytes(self) -> float:
        """The RAM that is needed if a GPU trains, and the averaging state is not on the disk."""
        num_trained = count_trained(self._model)
        if self.chooses_offloading:
            return self.offloading_host_bytes() + num_trained * self.manifest.sync.state_bytes
        return num_trained * (self.manifest.sync.state_bytes + _short_lived_bytes(self.manifest)) + self._data_bytes()

    def min_host_bytes(self) -> float:
        """Like `host_bytes`, but with the averaging state on the disk."""
        if self.chooses_offloading:
            return self.offloading_host_bytes()
        return count_trained(self._model) * max(_short_lived_bytes(self.manifest), _COPY_BYTES) + self._data_bytes()

    def missing_host_bytes(self) -> float:
        """How much more RAM a GPU needs to train the full model without its averaging state on the disk."""
        if not self.has_vram:
            return 0.0
        return max(0.0, MEMORY_MARGIN * self.host_bytes() - self.free_bytes)

    def ema_bytes(self) -> int:
        """The RAM that a peer uses for the EMA of the weights (see `Recipe`); 0 if it keeps none."""
        if self.manifest.sync.has_end:
            return 0
        needed = self.host_bytes() if self.has_vram else self.needed_bytes()
        own_bytes = 4 * count_trained(self._model)
        return own_bytes if needed * MEMORY_MARGIN + own_bytes <= self.free_bytes else 0

    @property
    def program_bytes(self) -> int:
        """The RAM that the command needs besides that for training. All figures that people see include it."""
        if not self.has_bootstrap_node:
            return self._node_bytes
        # The bootstrap node's weights stay in their files.
        on_cpu = replace(self.formulas(NO_OPTIMIZATIONS), device="cpu")
        return 2 * self._node_bytes + int(on_cpu.forward_bytes(_checked_tokens(self.manifest)))

    @property
    def _node_bytes(self) -> int:
        libraries = _TRANSFORMERS_BYTES * bool(self.manifest.transformers)
        libraries += 0 if is_cpu(self.device) else _GPU_LIBRARIES_BYTES
        return PROGRAM_BYTES + libraries + _TOKENIZER_BYTES_PER_TOKEN * self.manifest.model.vocab_size

    def inference_bytes(
        self, model: ModelPart, *, num_streamed: int, num_tokens: int, generates: bool = False
    ) -> float:
        """The VRAM for inference with a frozen model, with the margin. See `Inference` for the arguments."""
        forward_bytes = self.formulas(NO_OPTIMIZATIONS, model).forward_bytes(num_tokens, generates=generates)
        return MEMORY_MARGIN * (gpu_bytes(model, num_streamed) + forward_bytes)

    @functools.cached_property
    def bootstrap_gpu_bytes(self) -> int:
        """The VRAM that the peer leaves for the bootstrap node's loss checks, audits and samples, if they stream all
        layers. It is 0 if the peer could not train otherwise."""
        if not (self.has_bootstrap_node and self.has_vram):
            return 0
        model = stored_shapes(self.manifest)
        needed = functools.partial(self.inference_bytes, model, num_streamed=len(model.layers))
        total = GPU_CONTEXT_BYTES + max(
            needed(num_tokens=_checked_tokens(self.manifest)), needed(num_tokens=CHECKED_BATCH_TOKENS, generates=True)
        )
        for_training = MEMORY_MARGIN * self._indispensable_bytes()
        return int(total) if for_training <= self.usable_fraction * (self.free_on_device() - total) else 0

    def _indispensable_bytes(self) -> float:
        """The VRAM that training does not give up for the bootstrap node."""
        return self.min_bytes()

    def free_on_device(self, used_host_bytes: int = 0) -> int:
        return self.assumed_gpu_bytes or free_on(self.device, self.free_bytes - used_host_bytes)

    def bytes_for_steps(self) -> int:
        """The memory on the device that is left for training if the EMA is kept."""
        return int(self.usable_fraction * (self.free_on_device(self.ema_bytes()) - self.bootstrap_gpu_bytes))

    def fits(self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS, *, micro_batch_size: int = 1) -> bool:
        """Whether the device has enough memory for these settings."""
        needed = self.needed_bytes(optimizations, micro_batch_size=micro_batch_size)
        return MEMORY_MARGIN * needed <= self.bytes_for_steps()


def _short_lived_bytes(manifest: Manifest) -> float:
    """Bytes of host memory per trained parameter that are needed beside a GPU, without the averaging state."""
    return exchange_bytes(manifest) + _SAVED_GRADIENT_BYTES


def exchange_bytes(manifest: Manifest) -> float:
    """Bytes per trained parameter for the payloads, and for the copies of a slice."""
    return payload_bytes_per_weight(manifest) + 2 * _COPY_BYTES / exchange_plan(manifest).num_slices


def _checked_tokens(manifest: Manifest) -> int:
    return manifest.sequence_tokens * max(1, CHECKED_BATCH_TOKENS // manifest.sequence_tokens)

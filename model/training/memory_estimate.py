"""How much memory training needs on this machine, and which settings fit into the memory that is free."""

import bisect
import functools
import math
from collections.abc import Iterable
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple, Self

import torch

from model.architectures.activation_memory import (
    attention_bytes,
    chunk_positions,
    layer_activation_bytes,
    mask_bytes,
    repeated_key_bytes,
)
from model.architectures.language_model import LanguageModel, ModelPart
from model.architectures.layers import frozen_matrix
from model.architectures.layers.linear import Linear
from model.architectures.layers.precision import FP32, Precision
from model.architectures.lora import adapters_of
from model.architectures.streaming import buffer_groups, frozen_matrices, gpu_bytes, streamed_tensors
from model.architectures.transformer import trained_parameters
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.hardware.devices import has_own_memory, is_cpu
from model.hardware.memory import free_on
from model.hardware.wsl import ram_remedy
from model.training.batch_size import largest_batch_size
from model.training.initial_model import model_shapes
from model.training.memory_optimizations import CHEAPEST_FIRST, NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.moments import CHUNK_VALUES
from model.training.muon import in_batches
from model.training.optimizer import MAX_PARALLEL_BATCHES, parameter_groups, state_bytes
from model.training.optimizer_table import MatrixRule
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

MEMORY_MARGIN = 1.1
MICRO_BATCH_TOKENS = 1024
"""On a CPU, a micro-batch has about this many tokens per thread. More need more memory and are
slower, because they do not fit into the CPU's cache."""
GPU_MICRO_BATCH_TOKENS = 32_768
"""A GPU is not expected to be faster with more, so its memory is left to the owner."""
BUSY_GPU_TOKENS = 4096
"""With fewer tokens in a micro-batch, a GPU spends much of its time on reading the weights and on waiting for work."""
CHECKED_BATCH_TOKENS = 256
"""The bootstrap node measures a loss in batches of this size, or of one sequence. Its samples are shorter."""
GPU_CONTEXT_BYTES = 400 << 20
"""A guess for the GPU memory that the driver and its libraries take in each process."""
PROGRAM_BYTES = 360 << 20
"""The memory of a node without its model: Python, torch and the network daemon."""
_TOKENIZER_BYTES_PER_TOKEN = 700
_BITSANDBYTES_BYTES = 150 << 20
_TRANSFORMERS_BYTES = 150 << 20
"""The main memory that these libraries need once they are loaded."""
_GPU_LIBRARIES_BYTES = 1 << 30
"""A guess for the driver, its libraries and the compiler. It has not been measured with a real GPU."""
_OPTIMIZER_BYTES = 20
"""Bytes per value of the batch or chunk that the optimizer is working on."""
_COPY_BYTES = 4
"""Bytes per parameter for a copy in main memory. A CPU makes one of all weights to check a quantized snapshot. With a GPU, the
model is built in main memory, and a loss check makes two copies of a slice."""
_SAVED_GRADIENT_BYTES = 2
"""While a GPU measures the loss of other weights, its gradient is in main memory (`DeviceBackend.using`)."""
_LOGIT_BYTES = {4: 4, 2: 6}
"""Bytes per logit of a chunk, in 32 and in 16 bits. The softmax always needs 32."""
_FRACTION_IN_16_BITS = 0.75
"""A wrapped model is measured in fp32. In 16 bits, its norms still keep their inputs in fp32."""
_WITH_PADDING = 4 / 3
"""See `one_per_row` in model/data/batch_format.py."""
CPU_PEAK, _CPU_PEAK_WITH_CHECKPOINTING = 1.25, 1.75
"""In main memory, free chunks that are too small to be used add this much to a training step."""
_MAX_HEAP_ARRAY_BYTES = 128 << 20
"""Temporary attention weights up to this size fragment the heap (`reuse_freed_memory`), so they count twice."""


class Shortage(NamedTuple):
    """A kind of memory of which this machine has too little."""

    needed_bytes: float
    free_bytes: int
    kind: str


@dataclass(frozen=True)
class MemoryEstimate:
    """The memory for training a full model on one machine.

    Args:
        free_bytes: main memory that training may use.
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

    @property
    def program_bytes(self) -> int:
        """The main memory that the command needs besides that for training. All figures that people see include it."""
        if not self.has_bootstrap_node:
            return self._node_bytes
        # The bootstrap node's weights stay in their files.
        return 2 * self._node_bytes + int(replace(self, device="cpu")._forward_bytes(self._model, self._checked_tokens))

    @property
    def _node_bytes(self) -> int:
        libraries = _TRANSFORMERS_BYTES * bool(self.manifest.transformers)
        libraries += 0 if is_cpu(self.device) else _GPU_LIBRARIES_BYTES
        return PROGRAM_BYTES + libraries + _TOKENIZER_BYTES_PER_TOKEN * self.manifest.model.vocab_size

    @property
    def _checked_tokens(self) -> int:
        length = self.manifest.inner.sequence_tokens
        return length * max(1, CHECKED_BATCH_TOKENS // length)

    def inference_bytes(
        self, model: ModelPart, *, num_streamed: int, num_tokens: int, generates: bool = False
    ) -> float:
        """The GPU memory for inference with a frozen model, with the margin. See `Inference` for the arguments."""
        return MEMORY_MARGIN * (
            gpu_bytes(model, num_streamed) + self._forward_bytes(model, num_tokens, generates=generates)
        )

    def _forward_bytes(self, model: ModelPart, num_tokens: int, *, generates: bool = False) -> float:
        """A pass without gradients needs the activations of one layer, and then the logits. It may run in fp32."""
        config = self.manifest.model
        inner = self.manifest.inner.model_copy(update={"sequence_tokens": num_tokens})
        one_sequence = replace(self, manifest=self.manifest.model_copy(update={"inner": inner}), precision=FP32)
        layer = one_sequence._saved_bytes(model)[0] + one_sequence._temporary_attention_bytes(model)
        positions = min(num_tokens, chunk_positions(config.vocab_size, is_cpu=is_cpu(self.device), is_training=False))
        num_copies = 3 if isinstance(model, WrappedModel) and model.findings.logit_cap else 2
        logits = num_copies * 4 * config.vocab_size * positions
        if is_cpu(self.device):
            return layer + logits
        linears = (each for each in model.modules() if isinstance(each, Linear))
        layer += 4 * max((each.in_features * each.out_features for each in linears), default=0)  # a converted matrix
        key_width = (
            config.hidden_size if isinstance(model, WrappedModel) else model.config.num_kv_heads * model.config.head_dim
        )
        return layer + 2 * 4 * len(model.layers) * key_width * num_tokens if generates else max(layer, logits)

    @functools.cached_property
    def bootstrap_gpu_bytes(self) -> int:
        """The GPU memory that the peer leaves for the bootstrap node's loss checks, audits and samples, which stream all
        layers. It is 0 if the peer could not train otherwise."""
        if not (self.has_bootstrap_node and has_own_memory(self.device)):
            return 0
        model = model_shapes(self.manifest, None)
        quantized = self._quantized_weights(model)
        for matrix in frozen_matrices(model):  # give each the size that it has in its file
            row_bytes = math.ceil(matrix.shape[-1] * (frozen_matrix.NF4_BYTES if matrix in quantized else 2))
            matrix.data = matrix.new_empty((*matrix.shape[:-1], row_bytes), dtype=torch.uint8)
        needed = functools.partial(
            self.inference_bytes, model.requires_grad_(requires_grad=False), num_streamed=len(model.layers)
        )
        total = GPU_CONTEXT_BYTES + max(
            needed(num_tokens=self._checked_tokens), needed(num_tokens=CHECKED_BATCH_TOKENS, generates=True)
        )
        for_training = MEMORY_MARGIN * self._indispensable_bytes()
        return int(total) if for_training <= self.usable_fraction * (self._free_on_device(0) - total) else 0

    def _indispensable_bytes(self) -> float:
        """The GPU memory that training does not give up for the bootstrap node."""
        return self.min_bytes()

    @classmethod
    def on_any_cpu(cls, manifest: Manifest) -> list[Self]:
        """The estimates that must all fit on a CPU whose precision and cores are not known."""
        precisions = (FP32, Precision(torch.bfloat16))
        return [cls(manifest, precision=each, num_threads=MAX_PARALLEL_BATCHES) for each in precisions]

    @classmethod
    def like(cls, other: "MemoryEstimate", **changes: Any) -> Self:
        """An estimate of this class for the machine of `other`."""
        return cls(**{each.name: getattr(other, each.name) for each in fields(other)} | changes)

    def within(self, limit_bytes: int) -> Self:
        """A copy that obeys `--memory` (0 for no limit). Its `free_bytes` are negative if the program alone needs more."""
        return replace(self, free_bytes=min(self.free_bytes, limit_bytes - self.program_bytes)) if limit_bytes else self

    @functools.cached_property
    def _model(self) -> LanguageModel:
        return model_shapes(self.manifest, None)

    def needed_bytes(
        self, *, micro_batch_size: int = 1, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS
    ) -> float:
        """The estimated memory on the device."""
        model = self._model
        total = (
            self._model_bytes(model, optimizations) + self._averaging_bytes(model) + self._library_bytes(optimizations)
        )
        step = self._step_bytes(model, micro_batch_size, optimizations)
        copy = 0 if has_own_memory(self.device) else _COPY_BYTES * count_trained(model)
        # The copy is one large array. It reuses the memory of a step only if a step needs at least twice as much.
        return total + max(step, copy + min(step, copy))

    def _averaging_bytes(self, part: ModelPart) -> float:
        """The state and the payloads of averaging, if they are in the device's memory."""
        if has_own_memory(self.device):
            return 0.0
        return count_trained(part) * (self.manifest.sync.state_bytes + self._payload_bytes)

    def _library_bytes(self, optimizations: MemoryOptimizations) -> int:
        uses_library = optimizations.quantized_state or self.manifest.initial_state.stored_bits == 4
        return _BITSANDBYTES_BYTES if uses_library and not has_own_memory(self.device) else 0

    def _model_bytes(self, part: ModelPart, optimizations: MemoryOptimizations) -> float:
        """The weights, their gradient and the optimizer's state."""
        inner = self.manifest.inner
        weight_bytes = 2 if optimizations.bf16_weights else 4
        total: float = count_trained(part) * (2 * weight_bytes + 4 * self.has_noise)
        total += state_bytes(part, inner.optimizer, bits=optimizations.state_bits)
        on_device = set[torch.Tensor](part.parameters()) - streamed_tensors(part, optimizations.num_streamed_layers)
        if not is_cpu(self.device):
            quantized = self._quantized_weights(part)
            for group in buffer_groups(part, optimizations.num_streamed_layers):  # each format has its own buffer
                on_device.update({each in quantized: each for each in group}.values())
        return total + self._frozen_bytes(part, on_device)

    def _quantized_weights(self, part: ModelPart) -> set[torch.Tensor]:
        adapted = adapters_of(part) if self.manifest.initial_state.stored_bits == 4 else {}
        return {adapted[name].weight for name in adapted.keys() - self.manifest.initial_state.unquantized_layers}

    @property
    def _quantized_weight_bytes(self) -> float:
        return frozen_matrix.NF4_BYTES

    def _frozen_bytes(self, part: ModelPart, tensors: Iterable[torch.Tensor]) -> float:
        """The size of those of these tensors that are not trained."""
        value_bytes = dict.fromkeys(frozen_matrices(part), 2.0)
        value_bytes |= dict.fromkeys(self._quantized_weights(part), self._quantized_weight_bytes)
        return sum(value_bytes.get(each, 4.0) * each.numel() for each in tensors if not each.requires_grad)

    def streamed_bytes(self, optimizations: MemoryOptimizations) -> float:
        """The size of the weights that a forward pass streams. The backward pass reads them again."""
        model = self._model
        return self._frozen_bytes(model, streamed_tensors(model, optimizations.num_streamed_layers))

    def offloaded_bytes(self, optimizations: MemoryOptimizations, *, micro_batch_size: int = 1) -> int:
        """The size of the streamed layers' inputs, which a GPU keeps in main memory."""
        num_values = micro_batch_size * self.manifest.inner.sequence_tokens * self.manifest.model.hidden_size
        return 4 * num_values * optimizations.num_streamed_layers * has_own_memory(self.device)

    def _step_bytes(self, part: ModelPart, micro_batch_size: int, optimizations: MemoryOptimizations) -> float:
        """The memory that a step needs for a short time, first for the gradient and then for the optimizer."""
        num_parts = min(micro_batch_size, self._num_threads)
        layers = self._activation_bytes(part, micro_batch_size, optimizations) + num_parts * self._copy_bytes(
            part, optimizations
        )
        head = self._head_bytes(micro_batch_size * self.manifest.inner.sequence_tokens // num_parts, optimizations)
        return max(layers + num_parts * head, self._optimizer_bytes(part, optimizations))

    def _activation_bytes(self, part: ModelPart, micro_batch_size: int, optimizations: MemoryOptimizations) -> float:
        """What the layers keep for the backward pass, and the gradients of one layer's activations."""
        on_cpu = is_cpu(self.device)
        layer, all_layers = self._saved_bytes(part)
        hidden = 4 * self.manifest.inner.sequence_tokens * self.manifest.model.hidden_size
        kept = 3 * hidden + (layer + len(part.layers) * hidden if optimizations.checkpointing else all_layers)
        kept += self._temporary_attention_bytes(part) - self.offloaded_bytes(optimizations)
        if on_cpu:
            kept += min(self._temporary_attention_bytes(part), _MAX_HEAP_ARRAY_BYTES)
            return micro_batch_size * kept * (_CPU_PEAK_WITH_CHECKPOINTING if optimizations.checkpointing else CPU_PEAK)
        return micro_batch_size * (kept + (layer / 2 if self.has_fused_attention else layer))

    def _temporary_attention_bytes(self, part: ModelPart) -> float:
        """Eager attention has several copies of one sequence's attention weights at a time, besides the saved ones."""
        if not isinstance(part, WrappedModel):
            return 0.0
        per_pair = part.findings.peak_pair_bytes - part.findings.largest_layer.per_pair_bytes
        return max(0.0, per_pair) * self.manifest.inner.sequence_tokens**2

    def _saved_bytes(self, part: ModelPart) -> tuple[float, float]:
        """What the largest layer keeps of one sequence for the backward pass, and what all layers keep."""
        length = self.manifest.inner.sequence_tokens
        value_bytes = self.precision.dtype.itemsize
        has_adapters = self.manifest.inner.lora_rank > 0
        scaled_inputs = (
            2 * 4 * length * self.manifest.model.hidden_size
        )  # a layer's two norms keep them only if trained
        if isinstance(part, WrappedModel):
            fraction = 1.0 if value_bytes == 4 else _FRACTION_IN_16_BITS
            fraction *= 1.0 if part.findings.keeps_apart else _WITH_PADDING
            all_layers = fraction * part.findings.all_layers.of_sequence(length)
            if has_adapters and value_bytes == 2:  # LayerNorm never keeps them, which only `fraction` leaves room for
                all_layers -= len(part.layers) * scaled_inputs
            return fraction * part.findings.largest_layer.of_sequence(length), all_layers
        on_cpu = is_cpu(self.device)
        # In main memory, the short-lived arrays of int8 take as much as its smaller activations save. Adapters
        # keep their inputs in `dtype`.
        int8 = self.precision.int8 and not on_cpu and not has_adapters
        layer = length * layer_activation_bytes(part.config, value_bytes=value_bytes, int8=int8, is_cpu=on_cpu)
        layer += attention_bytes(
            part.config, length, is_cpu=on_cpu, is_fused=self.has_fused_attention, value_bytes=value_bytes
        )
        has_mask = self.manifest.may_have_conversations or 0 < part.config.sliding_window < length
        if not on_cpu and (has_mask or self.precision.dtype != torch.bfloat16):
            layer += length * repeated_key_bytes(part.config, value_bytes=value_bytes)
        mask = mask_bytes(length, value_bytes=value_bytes) if has_mask else 0  # all layers share it
        kept = layer
        if on_cpu and has_adapters:  # see `_AdaptedSwiGLU`
            kept -= scaled_inputs + 2 * value_bytes * length * part.config.intermediate_size
        return layer + mask, layer + (len(part.layers) - 1) * kept + mask

    def _copy_bytes(self, part: ModelPart, optimizations: MemoryOptimizations) -> float:
        """Each thread has its own gradient of the matrix that it has reached, and perhaps 16-bit copies of the weights."""
        num_in_layers = sum(map(count_trained, part.layers))
        largest = max(parameter.numel() for layer in part.layers for parameter in layer.parameters())
        converted = 0
        if self.manifest.inner.lora_rank:  # a frozen matrix is converted for its product
            largest = max((each.weight.numel() for each in adapters_of(part).values()), default=0)
            if self.precision.int8:  # a GPU rounds the whole matrix at once, with three arrays in fp32
                converted = largest * (1 if is_cpu(self.device) else 12)
            largest = min(largest, 2 * frozen_matrix.CHUNK_VALUES) if is_cpu(self.device) else largest
            converted = max(converted, self.precision.dtype.itemsize * largest)
        if optimizations.checkpointing:  # the gradient of a whole layer is computed before it is added
            return converted + (4 + 2 * self._converts_weights(optimizations)) * num_in_layers / len(part.layers)
        return max(converted, 4 * largest) + self._kept_weight_bytes(part, optimizations)

    def _kept_weight_bytes(self, part: ModelPart, optimizations: MemoryOptimizations) -> float:
        """The converted weights that one thread's forward pass keeps for the backward pass, without checkpointing."""
        if not self.precision.int8:
            return 2 * self._converts_weights(optimizations) * sum(map(count_trained, part.layers))
        num_rounded = sum(each.weight.numel() for each in adapters_of(part).values())
        num_rounded += sum(map(count_trained, part.layers))
        return 0 if is_cpu(self.device) else num_rounded  # compiled layers keep their rounded weights

    def _head_bytes(self, num_tokens: int, optimizations: MemoryOptimizations) -> float:
        config = self.manifest.model
        value_bytes = self.precision.dtype.itemsize
        positions = min(num_tokens, chunk_positions(config.vocab_size, is_cpu=is_cpu(self.device)))
        per_weight = 0
        if not self.manifest.inner.lora_rank:  # a copy in 16 bits, the gradient, and on a GPU that of a chunk
            per_weight = (
                2 * self._converts_weights(optimizations)
                + 4
                + (2 if value_bytes == 2 and not is_cpu(self.device) else 0)
            )
        per_logit = _LOGIT_BYTES[value_bytes]
        if self.manifest.inner.lora_rank and value_bytes == 4 and not is_cpu(self.device):
            per_logit *= 2  # a frozen head is converted in chunks, whose logits are then joined
        return config.vocab_size * (per_logit * positions + per_weight * config.hidden_size)

    def _converts_weights(self, optimizations: MemoryOptimizations) -> bool:
        """Whether the trained weights are copied to 16 bits for the matrix products."""
        return self.precision.dtype != torch.float32 and not optimizations.bf16_weights

    def _optimizer_bytes(self, part: ModelPart, optimizations: MemoryOptimizations) -> float:
        largest = 0
        for group in parameter_groups(part, self.manifest.inner.optimizer, weight_decay=0.0):
            if isinstance(group["rule"], MatrixRule):
                batches = in_batches(group["params"], is_cpu=is_cpu(self.device))
                num_threads = min(self._num_threads, MAX_PARALLEL_BATCHES)
                largest = max(largest, *(num_threads * len(batch) * batch[0].numel() for batch in batches))
            elif optimizations.quantized_state or optimizations.bf16_weights:
                largest = max([largest, *(min(each.numel(), CHUNK_VALUES) for each in group["params"])])
        return _OPTIMIZER_BYTES * largest

    @property
    def _num_threads(self) -> int:
        """How many parts of a step are computed in parallel."""
        return self.num_threads if is_cpu(self.device) else 1

    @property
    def _payload_bytes(self) -> float:
        """Bytes of main memory per trained parameter."""
        manifest = self.manifest
        return (
            exchange_plan(manifest).exchange_rounds
            / exchange_plan(manifest).num_slices
            * manifest.sync.bytes_per_weight
            * (1 + exchange_plan(manifest).num_partners)
        )

    def host_bytes(self) -> float:
        """The main memory that is needed if a GPU trains, and the averaging state is not on the disk."""
        return count_trained(self._model) * (self.manifest.sync.state_bytes + self._short_lived_bytes)

    def min_host_bytes(self) -> float:
        """Like `host_bytes`, but with the averaging state on the disk."""
        return count_trained(self._model) * max(self._short_lived_bytes, _COPY_BYTES)

    @property
    def _short_lived_bytes(self) -> float:
        """Bytes of main memory per trained parameter that are needed beside a GPU, without the averaging state."""
        return self._payload_bytes + 2 * _COPY_BYTES / exchange_plan(self.manifest).num_slices + _SAVED_GRADIENT_BYTES

    def missing_host_bytes(self) -> float:
        """How much more main memory a GPU needs to train the full model without its averaging state on the disk."""
        if not has_own_memory(self.device):
            return 0.0
        return max(0.0, MEMORY_MARGIN * self.host_bytes() - self.free_bytes)

    def possible_optimizations(self) -> list[MemoryOptimizations]:
        """All combinations, the cheapest first. Those with streaming stream all layers.

        Only a GPU that computes in bf16 can have bf16 weights. In main memory that would save nothing, because
        averaging needs 32 bits.
        """
        has_adapters = self.manifest.inner.lora_rank > 0
        is_bf16_gpu = has_own_memory(self.device) and self.precision.dtype == torch.bfloat16
        possible = [*CHEAPEST_FIRST]
        if not has_adapters and is_bf16_gpu:
            possible += [replace(each, bf16_weights=True) for each in CHEAPEST_FIRST if each.checkpointing]
        if has_adapters:
            num_layers = len(self._model.layers)
            streaming = [replace(each, num_streamed_layers=num_layers) for each in possible]
            if is_cpu(self.device):  # streaming is cheaper than checkpointing, because the page cache keeps what fits
                possible = [each for each in possible if not each.checkpointing] + streaming
            else:  # only a large micro-batch hides the copying
                possible += [each for each in streaming if each.checkpointing]
        return possible

    def all_optimizations(self) -> MemoryOptimizations:
        """The combination that needs the least memory."""
        return min(
            self.possible_optimizations(), key=lambda optimizations: self.needed_bytes(optimizations=optimizations)
        )

    def min_bytes(self) -> float:
        """The lowest `needed_bytes` of all `possible_optimizations`."""
        return min(self.needed_bytes(optimizations=optimizations) for optimizations in self.possible_optimizations())

    def cheapest_optimizations(self) -> MemoryOptimizations:
        """The cheapest combination that fits, or else the one that needs the least memory.

        A smaller micro-batch is cheaper than all of them, except on a GPU that it would leave idle.
        """
        fitting = (
            optimizations for optimizations in self.possible_optimizations() if self.fits(optimizations=optimizations)
        )
        optimizations = next(fitting, None) or self.all_optimizations()
        if not is_cpu(self.device):
            size = self.micro_batch_size(optimizations)
            smaller = replace(optimizations, quantized_state=True)
            if size * self.manifest.inner.sequence_tokens < BUSY_GPU_TOKENS and self.micro_batch_size(smaller) > size:
                optimizations = smaller
        # A CPU streams all layers or none, because the page cache keeps as many as fit.
        return (
            self._with_resident_layers(optimizations)
            if optimizations.num_streamed_layers and not is_cpu(self.device)
            else optimizations
        )

    def _with_resident_layers(self, optimizations: MemoryOptimizations) -> MemoryOptimizations:
        """Stream only the layers that do not fit beside a micro-batch that keeps the GPU busy. The head leaves the GPU with
        the last layer, and half of that micro-batch is given up to avoid this."""
        size = min(
            self.micro_batch_size(optimizations), math.ceil(BUSY_GPU_TOKENS / self.manifest.inner.sequence_tokens)
        )
        choices = [
            replace(optimizations, num_streamed_layers=number)
            for number in range(1, optimizations.num_streamed_layers + 1)
        ]
        if len(choices) > 1 and size / 2 <= (beside_head := self.micro_batch_size(choices[-2])) < size:
            size = beside_head
        first = bisect.bisect(choices, False, key=lambda each: self.fits(micro_batch_size=size, optimizations=each))
        return choices[min(first, len(choices) - 1)]

    @property
    def memory_name(self) -> str:
        """What messages call the memory of the device."""
        return "memory on the GPU" if has_own_memory(self.device) else "memory"

    def shortage(self) -> Shortage | None:
        """What prevents this machine from training; None if it can."""
        least = MEMORY_MARGIN * self.min_bytes()
        kinds = [Shortage(self.program_bytes + least, self.program_bytes + self.free_bytes, self.memory_name)]
        if has_own_memory(self.device):
            on_host = self.min_host_bytes()
            if self.manifest.inner.lora_rank:
                on_host += self.offloaded_bytes(self.cheapest_optimizations())
            kinds = [
                Shortage(least, self._free_on_device(self.free_bytes), self.memory_name),
                Shortage(
                    self.program_bytes + MEMORY_MARGIN * on_host, self.program_bytes + self.free_bytes, "main memory"
                ),
            ]
        return next((each for each in kinds if each.needed_bytes > each.free_bytes), None)

    def problem(self) -> UserError | None:
        """The error for the owner, if this machine cannot train."""
        if (shortage := self.shortage()) is None:
            return None
        needed_bytes, free_bytes, kind = shortage
        needed = math.ceil(100 * needed_bytes / 2**30) / 100  # so that --memory accepts it
        remedy = "use a machine with more memory" if kind == "memory on the GPU" else ram_remedy()
        return UserError(
            f"training {self._subject} needs about {needed:.2f} GiB of "
            f"{kind} and {free_bytes / 2**30:.2f} GiB are free; close other programs, raise the memory limit, or {remedy}"
        )

    @property
    def _subject(self) -> str:
        return self.manifest.name

    def ema_bytes(self) -> int:
        """The main memory that a peer uses for the EMA of the weights (see `Recipe`); 0 if it keeps none."""
        if self.manifest.sync.has_end:
            return 0
        needed = self.host_bytes() if has_own_memory(self.device) else self.needed_bytes()
        own_bytes = 4 * count_trained(self._model)
        return own_bytes if needed * MEMORY_MARGIN + own_bytes <= self.free_bytes else 0

    def _free_on_device(self, main_bytes: int) -> int:
        return self.assumed_gpu_bytes or free_on(self.device, main_bytes)

    def announced_bytes(self, needed_bytes: float) -> float:
        """What people are told for a result of `needed_bytes`. In main memory, it is a figure for `--memory`."""
        return MEMORY_MARGIN * needed_bytes + (0 if has_own_memory(self.device) else self.program_bytes)

    def bytes_for_steps(self) -> int:
        """The memory on the device that is left for training if the EMA is kept."""
        return int(
            self.usable_fraction * (self._free_on_device(self.free_bytes - self.ema_bytes()) - self.bootstrap_gpu_bytes)
        )

    def fits(self, *, micro_batch_size: int = 1, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS) -> bool:
        """Whether the device has enough memory for these settings."""
        needed = self.needed_bytes(micro_batch_size=micro_batch_size, optimizations=optimizations)
        return MEMORY_MARGIN * needed <= self.bytes_for_steps()

    def micro_batch_size(self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS) -> int:
        """The number of sequences per micro-batch, at least one. In main memory, further sequences may use at most
        half of what the first one leaves free."""

        def needed(number: int) -> float:
            return MEMORY_MARGIN * self.needed_bytes(micro_batch_size=number, optimizations=optimizations)

        inner = self.manifest.inner
        most = min(
            largest_batch_size(self.manifest),
            max(inner.step_sequences, GPU_MICRO_BATCH_TOKENS // inner.sequence_tokens),
        )
        free_bytes = float(self.bytes_for_steps())
        if is_cpu(self.device):
            most = min(most, max(1, MICRO_BATCH_TOKENS // inner.sequence_tokens) * self._num_threads)
        if not has_own_memory(self.device):
            free_bytes = (free_bytes + needed(1)) / 2
        if offloaded := self.offloaded_bytes(optimizations):
            most = min(
                most,
                int((self.free_bytes / MEMORY_MARGIN - self.host_bytes() - self.ema_bytes()) / offloaded),
            )
        return max(1, bisect.bisect(range(1, most + 1), free_bytes, key=needed))

    def spare_tokens(self, optimizations: MemoryOptimizations, *, micro_batch_size: int) -> int:
        """See `Recipe`. A GPU has none, because it gains more from a larger micro-batch, and would compile its layers twice."""
        if not (optimizations.checkpointing and is_cpu(self.device)):
            return 0
        model = self._model
        needed = self.needed_bytes(micro_batch_size=micro_batch_size, optimizations=optimizations)
        needed += min(micro_batch_size, self._num_threads) * self._kept_weight_bytes(model, optimizations)
        token_bytes = CPU_PEAK * self._saved_bytes(model)[1] / len(model.layers) / self.manifest.inner.sequence_tokens
        return max(0, int((self.bytes_for_steps() / MEMORY_MARGIN - needed) / token_bytes))


def min_bytes_on_any_cpu(manifest: Manifest) -> float:
    """The lowest `--memory` with which every CPU can train the full model."""
    return max(each.announced_bytes(each.min_bytes()) for each in MemoryEstimate.on_any_cpu(manifest))


def count_trained(module: torch.nn.Module) -> int:
    """The number of weights that are trained."""
    return sum(parameter.numel() for parameter in trained_parameters(module).values())

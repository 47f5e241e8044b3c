"""The size of each thing that training keeps in memory. memory_estimate.py adds them up for a machine."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import torch

from kernels import frozen_matrix
from kernels.graphs import MAX_GRAPHS
from kernels.grouped_matmul import GPU_CHUNK_VALUES
from model.architectures.activation_memory import (
    ATTENTION_BLOCK,
    MAX_BLOCKED_TOKENS,
    TILE_TOKENS,
    attention_bytes,
    chunk_positions,
    layer_activation_bytes,
    mask_bytes,
    repeated_key_bytes,
    tree_layer_bytes,
)
from model.architectures.language_model import LanguageModel, ModelPart
from model.architectures.layers.linear import Linear
from model.architectures.layers.precision import FP32, Precision
from model.architectures.lora import adapters_of, quantizable_weights
from model.architectures.streaming import buffer_groups, frozen_matrices, streamed_tensors
from model.architectures.transformer import trained_parameters
from model.architectures.wrapped.experts import expert_weights
from model.architectures.wrapped.tiling import tiled_values
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.hardware.devices import has_own_memory, is_cpu
from model.training.initial_model import model_shapes
from model.training.memory_optimizations import MemoryOptimizations
from model.training.moments import CHUNK_VALUES
from model.training.muon import in_batches
from model.training.optimizer import MAX_PARALLEL_BATCHES, parameter_groups, state_bytes
from model.training.optimizer_table import MatrixRule
from protocol.run.data_plan import announced_shards
from protocol.run.manifest import Manifest, ModelSpec
from protocol.run.sizes import exchange_plan

_OPTIMIZER_BYTES = 20
"""Bytes per value of the batch or chunk that the optimizer is working on."""
_LOGIT_BYTES = {4: 4, 2: 6}
"""Bytes per logit of a chunk, in 32 and in 16 bits. The softmax always needs 32."""
_FRACTION_IN_16_BITS = 0.75
"""A wrapped model is measured in fp32. In 16 bits, its norms still keep their inputs in fp32."""
_WITH_PADDING = 4 / 3
"""See `one_per_row` in model/data/batch_format.py."""
CPU_PEAK, _CPU_PEAK_WITH_CHECKPOINTING = 1.25, 1.75
"""In RAM, free chunks that are too small to be used add this much to a training step."""
_MAX_HEAP_ARRAY_BYTES = 128 << 20
"""Temporary attention weights up to this size fragment the heap (`reuse_freed_memory`), so they count twice."""
_BATCH_TOKEN_BYTES = 20
"""While a batch is put together, a token has two copies in int64 and one as it is stored."""
_TENSOR_BYTES = 1024
"""The objects of a tensor. A batch may be split into one for each sequence."""
_LISTED_SHARD_BYTES = 512
"""A shard's entries in the tables of the downloads, and in an audit's copy of the list."""
_GRAPH_BYTES = 96 << 10
"""The objects that autograd keeps for one layer, however small that is."""
_PLANNED_TOKEN_BYTES = 4 * 4
"""A token of a `Batch` has an id, a position, a target and the target's place, each in int32."""


def staged_chunk_values(slice_values: int) -> int:
    """The result of an exchange is added to a GPU's weights in chunks of this size (node/computing/staging.py)."""
    return min(slice_values // 16 + 1, 1 << 20)


@dataclass(frozen=True, kw_only=True)
class MemoryFormulas:
    """The bytes for a model or a stage on one device.

    Args:
        length: the tokens per sequence.
        num_threads: how many parts of a step are computed in parallel; 1 on a GPU.
        is_sharded: see `Recipe`.
    """

    manifest: Manifest
    part: ModelPart
    length: int
    device: torch.device | str
    precision: Precision
    optimizations: MemoryOptimizations
    has_fused_attention: bool
    num_threads: int
    has_noise: bool
    is_sharded: bool = False

    def model_bytes(self) -> float:
        """The weights, their gradient and the optimizer's state, as far as they are on the device."""
        part = self.part
        num_streamed = self.optimizations.num_streamed_layers
        if self.optimizations.offloading:
            resident = set[torch.Tensor](part.parameters()) - streamed_tensors(part, num_streamed)
            num_in_buffers = sum(group[0].numel() for group in buffer_groups(part, num_streamed))
            return 2 * num_in_buffers + (2 + 2) * sum(tensor.numel() for tensor in resident)
        weight_bytes = 2 if self.optimizations.bf16_weights else 4
        total: float = count_trained(part) * (2 * weight_bytes + 4 * self.has_noise)
        total += state_bytes(part, self.manifest.inner.optimizer, bits=self.optimizations.state_bits)
        on_device = set[torch.Tensor](part.parameters()) - streamed_tensors(part, num_streamed)
        if not is_cpu(self.device):
            quantized = _quantized_weights(self.manifest, part)
            for group in buffer_groups(part, num_streamed):  # each format has its own buffer
                on_device.update({tensor in quantized: tensor for tensor in group}.values())
        return total + self.frozen_bytes(on_device)

    def offloaded_model_bytes(self) -> float:
        """What offloading keeps in RAM of the weights, their gradient and the optimizer's state."""
        resident = replace(self.optimizations, num_streamed_layers=0)
        return replace(self, optimizations=resident).model_bytes() if self.optimizations.offloading else 0.0

    def frozen_bytes(self, tensors: Iterable[torch.Tensor], *, nf4_bytes: float = frozen_matrix.NF4_BYTES) -> float:
        """The size of those of these tensors that are not trained. A weight that is stored in NF4 takes `nf4_bytes`."""
        value_bytes = dict.fromkeys(frozen_matrices(self.part), 2.0)
        value_bytes |= dict.fromkeys(_quantized_weights(self.manifest, self.part), nf4_bytes)
        return sum(value_bytes.get(tensor, 4.0) * tensor.numel() for tensor in tensors if not tensor.requires_grad)

    def streamed_bytes(self) -> float:
        """The size of the weights that a forward pass streams. The backward pass reads them again."""
        streamed = streamed_tensors(self.part, self.optimizations.num_streamed_layers)
        return self.frozen_bytes(streamed) + 2 * sum(tensor.numel() for tensor in streamed if tensor.requires_grad)

    def hidden_bytes(self) -> int:
        """A layer's input for one sequence, in fp32."""
        return 4 * self.length * self.manifest.model.hidden_size

    def host_input_bytes(self) -> int:
        """The streamed layers' inputs for one sequence, which a GPU keeps in host memory."""
        return self.hidden_bytes() * self.optimizations.num_streamed_layers * has_own_memory(self.device)

    def working_gpu_bytes(self, micro_batch_size: int) -> float:
        """The VRAM besides `model_bytes`, for steps and for adding the result of an exchange between them.

        Graphs keep the memory of a step between steps, and each keeps its batch. An evaluation that does not fit beside
        them releases them. Streamed layers have no graphs.
        """
        step = self.step_bytes(micro_batch_size)
        slice_values = count_trained(self.part) / exchange_plan(self.manifest).num_slices
        # Stochastic rounding makes two more arrays.
        staging = (12 if self.optimizations.bf16_weights else 4) * staged_chunk_values(int(slice_values))
        if self.optimizations.num_streamed_layers:
            return max(step, staging)
        num_graphs = MAX_GRAPHS if self.manifest.may_have_conversations else 2  # text has a full and a last micro-batch
        return step + staging + num_graphs * _PLANNED_TOKEN_BYTES * micro_batch_size * self.length

    def step_bytes(self, micro_batch_size: int) -> float:
        """The memory that a step needs for a short time, first for the gradient and then for the optimizer."""
        num_parts = min(micro_batch_size, self.num_threads)
        layers = self.activation_bytes(micro_batch_size) + num_parts * self.copy_bytes()
        layers += num_parts * self.graph_bytes() * is_cpu(self.device)
        head = self.head_bytes(micro_batch_size * self.length // num_parts)
        if self.optimizations.offloading:  # no layer keeps anything while the head computes
            return max(layers, head + 3 * micro_batch_size * self.hidden_bytes(), self.optimizer_bytes())
        if self.optimizations.tiling:  # the layers keep only their inputs while the head computes
            inputs = micro_batch_size * ((4 + len(self.part.layers)) * self.hidden_bytes() - self.host_input_bytes())
            masks = micro_batch_size * mask_bytes(self.length, value_bytes=self.precision.dtype.itemsize)
            # A tied head's gradient waits for that of the embedding.
            return max(layers + self.head_bytes(0), head + inputs + masks, self.optimizer_bytes())
        return max(layers + num_parts * head, self.optimizer_bytes())

    def graph_bytes(self) -> int:
        """The host memory of one forward pass besides its activations."""
        return _GRAPH_BYTES * len(self.part.layers)

    def activation_bytes(self, micro_batch_size: int) -> float:
        """What the layers keep for the backward pass, and the gradients of one layer's activations."""
        checkpointing = self.optimizations.checkpointing
        layer, all_layers = self.saved_bytes()
        hidden = self.hidden_bytes()
        kept = 3 * hidden + (layer + len(self.part.layers) * hidden if checkpointing else all_layers)
        kept += self._temporary_attention_bytes() - self.host_input_bytes()
        if is_cpu(self.device):
            kept += min(self._temporary_attention_bytes(), _MAX_HEAP_ARRAY_BYTES)
            return micro_batch_size * kept * (_CPU_PEAK_WITH_CHECKPOINTING if checkpointing else CPU_PEAK)
        gradients = 0.5 if self.has_fused_attention else 1.0
        total = micro_batch_size * (kept + gradients * layer)
        if self.optimizations.tiling:
            total -= (1 + gradients) * self._other_tiles_bytes(micro_batch_size * self.length)
        return total

    def _other_tiles_bytes(self, num_tokens: int) -> int:
        """The part of `saved_bytes` that tiling saves: arrays as wide as the feed-forward layer, in all tiles but one."""
        config = self.manifest.model
        if is_cpu(self.device):
            return 0
        if isinstance(config, ModelSpec):
            token_bytes = (4 * self.precision.dtype.itemsize - self.precision.int8) * config.intermediate_size
        else:
            token_bytes = self.precision.dtype.itemsize * min(map(tiled_values, self.part.layers))
        return token_bytes * max(0, num_tokens - TILE_TOKENS)

    def _temporary_attention_bytes(self) -> float:
        """Eager and blocked attention have several copies of one sequence's attention weights at a time, besides the saved ones."""
        if not isinstance(self.part, WrappedModel):
            is_blocked = is_cpu(self.device) and (
                self.length <= MAX_BLOCKED_TOKENS or self.manifest.may_have_conversations
            )
            block = (
                self.part.config.num_heads * min(self.length, ATTENTION_BLOCK) * min(self.length, MAX_BLOCKED_TOKENS)
            )
            return 2 * self.precision.dtype.itemsize * block if is_blocked else 0.0
        findings = self.part.findings
        return max(0.0, findings.peak_pair_bytes - findings.largest_layer.per_pair_bytes) * self.length**2

    def saved_bytes(self) -> tuple[float, float]:
        """What the largest layer keeps of one sequence for the backward pass, and what all layers keep."""
        part = self.part
        length = self.length
        value_bytes = self.precision.dtype.itemsize
        has_adapters = self.manifest.inner.lora_rank > 0
        scaled_inputs = 2 * self.hidden_bytes()  # a layer's two norms keep them only if trained
        if isinstance(part, WrappedModel):
            fraction = 1.0 if value_bytes == 4 else _FRACTION_IN_16_BITS
            fraction *= 1.0 if part.findings.keeps_apart else _WITH_PADDING
            all_layers = fraction * part.findings.all_layers.of_sequence(length)
            if has_adapters and value_bytes == 2:  # LayerNorm never keeps them, which only `fraction` leaves room for
                all_layers -= len(part.layers) * scaled_inputs
            largest = fraction * part.findings.largest_layer.of_sequence(length)
            if has_adapters and not is_cpu(self.device):  # the trial has trained experts; frozen ones keep no inputs
                inputs = value_bytes * length * self._expert_input_values()
                largest, all_layers = largest - inputs / len(part.layers), all_layers - inputs
            if not self.has_fused_attention:
                largest += part.findings.largest_layer.unfused_bytes(length)
                all_layers += part.findings.all_layers.unfused_bytes(length)
            return largest, all_layers
        on_cpu = is_cpu(self.device)
        # In RAM, the short-lived arrays of int8 take as much as its smaller activations save. Adapters
        # keep their inputs in `dtype`.
        int8 = self.precision.int8 and not on_cpu and not has_adapters
        layer = length * layer_activation_bytes(part.config, value_bytes=value_bytes, int8=int8, is_cpu=on_cpu)
        layer += attention_bytes(
            part.config, length, is_cpu=on_cpu, is_fused=self.has_fused_attention, value_bytes=value_bytes
        )
        if on_cpu and self.manifest.may_have_conversations:
            layer = max(layer, tree_layer_bytes(part.config, length, value_bytes=value_bytes))
        has_mask = self.manifest.may_have_conversations or 0 < part.config.sliding_window < length
        if not on_cpu and (has_mask or self.precision.dtype != torch.bfloat16):
            layer += length * repeated_key_bytes(part.config, value_bytes=value_bytes)
        # All layers share the mask. A CPU measures losses in fp32.
        mask = mask_bytes(length, value_bytes=4 if on_cpu else value_bytes) if has_mask else 0
        # The backward pass computes SwiGLU's activation again, and with adapters also its product.
        gated = value_bytes * length * part.config.intermediate_size
        kept = layer - has_adapters * (gated + on_cpu * scaled_inputs)
        layer += gated
        return layer + mask, layer + (len(part.layers) - 1) * kept + mask

    def _expert_input_values(self) -> float:
        """A lower bound for the inputs of all experts that one token uses. A matrix may be stored transposed."""
        config = self.manifest.model
        weights = expert_weights(self.part).values()
        num_unused = config.num_parameters - config.num_active_parameters
        used_fraction = 1 - num_unused / max(1, sum(weight.numel() for weight in weights))
        return used_fraction * sum(len(weight) * min(weight.shape[1:]) for weight in weights)

    def copy_bytes(self) -> float:
        """Each thread has its own gradient of the matrix that it has reached, and perhaps 16-bit copies of the weights."""
        layers = self.part.layers
        largest = max(parameter.numel() for layer in layers for parameter in layer.parameters())
        converted = 0
        if self.manifest.inner.lora_rank:  # a frozen matrix is converted for its matmul
            largest = max((linear.weight.numel() for linear in adapters_of(self.part).values()), default=0)
            if self.precision.int8:  # a GPU quantizes the whole matrix at once, with three arrays in fp32
                converted = largest * (1 if is_cpu(self.device) else 12)
            largest = min(largest, 2 * frozen_matrix.CHUNK_VALUES) if is_cpu(self.device) else largest
            converted = max(converted, self.precision.dtype.itemsize * max(largest, self._converted_expert_values()))
        if self.optimizations.checkpointing:  # the gradient of a whole layer is computed before it is added
            per_weight = 4 + 2 * self._converts_weights() + 4 * self.optimizations.tiling  # a tile's, and their sum
            return converted + per_weight * sum(map(count_trained, layers)) / len(layers)
        return max(converted, 4 * largest) + self.kept_weight_bytes()

    def _converted_expert_values(self) -> int:
        """The most values of frozen experts that a GPU has converted at one time. A CPU converts them in chunks."""
        weights = () if is_cpu(self.device) else expert_weights(self.part).values()
        return max((min(weight.numel(), max(weight[0].numel(), GPU_CHUNK_VALUES)) for weight in weights), default=0)

    def kept_weight_bytes(self) -> float:
        """The converted weights that one thread's forward pass keeps for the backward pass, without checkpointing."""
        return 0 if self.precision.int8 else 2 * self._converts_weights() * sum(map(count_trained, self.part.layers))

    def head_bytes(self, num_tokens: int) -> float:
        """The logits of a chunk, and the head's temporary copies."""
        config = self.manifest.model
        on_cpu = is_cpu(self.device)
        value_bytes = self.precision.dtype.itemsize
        positions = min(num_tokens, chunk_positions(config.vocab_size, is_cpu=on_cpu))
        per_logit = _LOGIT_BYTES[value_bytes]
        per_weight = 0
        if not self.manifest.inner.lora_rank:  # a copy in 16 bits, the gradient, and on a GPU that of a chunk
            per_weight = 2 * self._converts_weights() + 4 + (2 if value_bytes == 2 and not on_cpu else 0)
        elif value_bytes == 4 and not on_cpu:
            per_logit *= 2  # a frozen head is converted in chunks, whose logits are then joined
        return config.vocab_size * (per_logit * positions + per_weight * config.hidden_size)

    def _converts_weights(self) -> bool:
        """Whether the trained weights are copied to 16 bits for the matmuls. FSDP2 gathers them in the right dtype."""
        return self.precision.dtype != torch.float32 and not (self.optimizations.bf16_weights or self.is_sharded)

    def optimizer_bytes(self) -> float:
        """The temporary arrays of the optimizer's step."""
        largest = 0
        for group in parameter_groups(self.part, self.manifest.inner.optimizer, weight_decay=0.0):
            if isinstance(group["rule"], MatrixRule):
                batches = in_batches(group["params"], is_cpu=is_cpu(self.device))
                num_threads = min(self.num_threads, MAX_PARALLEL_BATCHES)
                largest = max(largest, *(num_threads * len(batch) * batch[0].numel() for batch in batches))
            elif self.optimizations.quantized_state or self.optimizations.bf16_weights:
                largest = max([largest, *(min(parameter.numel(), CHUNK_VALUES) for parameter in group["params"])])
        return _OPTIMIZER_BYTES * largest

    def forward_bytes(self, num_tokens: int, *, generates: bool = False) -> float:
        """A pass without gradients needs the activations of one layer, and then the logits. It may run in fp32."""
        part = self.part
        config = self.manifest.model
        one_sequence = replace(self, length=num_tokens, precision=FP32)
        layer = one_sequence.saved_bytes()[0] + one_sequence._temporary_attention_bytes()
        layer -= one_sequence._other_tiles_bytes(num_tokens)
        positions = min(num_tokens, chunk_positions(config.vocab_size, is_cpu=is_cpu(self.device), is_training=False))
        num_copies = 3 if isinstance(part, WrappedModel) and part.findings.logit_cap else 2
        logits = num_copies * 4 * config.vocab_size * positions
        if is_cpu(self.device):
            return layer + logits
        sizes = (module.in_features * module.out_features for module in part.modules() if isinstance(module, Linear))
        layer += 4 * max([*sizes, self._converted_expert_values()])  # a converted matrix
        key_width = config.num_kv_heads * config.head_dim if isinstance(config, ModelSpec) else config.hidden_size
        return layer + 2 * 4 * len(part.layers) * key_width * num_tokens if generates else max(layer, logits)


def batch_bytes(manifest: Manifest, num_sequences: int) -> int:
    """The host memory for the tokens of this many sequences."""
    return num_sequences * (_BATCH_TOKEN_BYTES * (manifest.sequence_tokens + 1) + _TENSOR_BYTES)


def shard_list_bytes(manifest: Manifest) -> int:
    """The host memory for the list of the data's shards."""
    return _LISTED_SHARD_BYTES * announced_shards(manifest)


def heldout_bytes(manifest: Manifest) -> int:
    """The host memory for the held-out set, and for its batches."""
    return batch_bytes(manifest, manifest.data.heldout_tokens // manifest.sequence_tokens)


def payload_bytes_per_weight(manifest: Manifest) -> float:
    """The host memory for the payloads of all unfinished exchanges, per trained parameter."""
    plan = exchange_plan(manifest)
    return plan.exchange_rounds / plan.num_slices * manifest.sync.bytes_per_weight * (1 + plan.num_partners)


def stored_shapes(manifest: Manifest) -> LanguageModel:
    """Like `model_shapes`, for inference. Each frozen matrix has the size that it has in its file."""
    model = model_shapes(manifest, None)
    quantized = _quantized_weights(manifest, model)
    for matrix in frozen_matrices(model):
        row_bytes = math.ceil(matrix.shape[-1] * (frozen_matrix.NF4_BYTES if matrix in quantized else 2))
        matrix.data = matrix.new_empty((*matrix.shape[:-1], row_bytes), dtype=torch.uint8)
    return model.requires_grad_(requires_grad=False)


def _quantized_weights(manifest: Manifest, part: ModelPart) -> set[torch.Tensor]:
    state = manifest.initial_state
    weights = quantizable_weights(part) if state.stored_bits == 4 else {}
    unquantized = set(state.unquantized_layers)
    return {weight for name, weight in weights.items() if name.removesuffix(".weight") not in unquantized}


def count_trained(module: torch.nn.Module) -> int:
    """The number of weights that are trained."""
    return sum(parameter.numel() for parameter in trained_parameters(module).values())

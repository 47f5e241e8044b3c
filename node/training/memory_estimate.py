"""How much memory training needs on this machine, and which settings fit into the memory that is free."""

import bisect
from dataclasses import dataclass
from typing import NamedTuple

import torch

from model.lora import FROZEN_WEIGHT_BYTES, is_adapted
from model.memory import CHUNK_POSITIONS, activation_bytes, attention_bytes
from model.optim import state_bytes_per_parameter
from model.transformer import Stage, Transformer, trained_parameters
from node.machine.devices import has_own_memory
from node.machine.memory import free_on
from node.training.initial_model import model_shapes
from node.training.step_size import largest_step_sequences
from protocol.errors import UserError
from protocol.manifest import Manifest

MEMORY_MARGIN = 1.1
MICRO_BATCH_TOKENS = 1024
"""On devices that use main memory, a micro-batch has about this many tokens per thread. More need more memory and are
slower, because they do not fit into the CPU's cache."""
GPU_MICRO_BATCH_TOKENS = 32_768
"""A GPU is not expected to be faster with more, so its memory is left to the owner."""
_COMPRESSION_BYTES = 300 << 20
"""Memory that bitsandbytes itself uses when it compresses weights to 4 bits."""
_BASE_BYTES, _MOMENTUM_BYTES, _PAYLOAD_BYTES = 4, 2, 0.5
"""Bytes of main memory per parameter that averaging needs: for the weights after the last round, for the outer momentum,
and, for a slice that is being exchanged, for the payload of each peer that takes part, including our own."""
_COPY_BYTES = 4
"""While a snapshot is published or checked, there is a copy of the weights in main memory. If training uses a GPU,
there is also a copy of our own."""
_LOGIT_BYTES = {4: 8, 2: 10}
"""Bytes per logit of a chunk, in fp32 and in bfloat16. The previous chunk still exists, and bfloat16 needs copies in fp32."""
_PEAK, _PEAK_WITH_CHECKPOINTING = 1.25, 1.75
"""Peak memory of a training step, relative to what it keeps for the backward pass. The rest is for the gradients of one
layer's activations, and for free pieces of memory that are too small to be used."""


class Shortage(NamedTuple):
    """A kind of memory of which this machine has too little."""

    needed_bytes: float
    free_bytes: int
    kind: str


@dataclass(frozen=True)
class MemoryEstimate:
    """The memory for one run on one machine. In all methods, `stage` None means the whole model, and `saves_memory` is that of
    `initial_model`.

    Args:
        free_bytes: main memory that training may use.
        precision: the dtype of matrix products, fp32 or bf16.
        num_threads: the threads for training on a CPU.
        has_noise: whether noise protects the text, which needs a second gradient (node/training/privacy.py).
    """

    manifest: Manifest
    free_bytes: int = 0
    device: torch.device | str = "cpu"
    precision: str = "fp32"
    num_threads: int = 1
    has_noise: bool = False

    def needed_bytes(self, stage: int | None = None, *, micro_batch_size: int = 1, saves_memory: bool = False) -> float:
        """The estimated memory on the device. Stages ignore `micro_batch_size`, because the manifest sets theirs."""
        inner = self.manifest.inner
        spec = self.manifest.pipeline
        config = self.manifest.model
        part = model_shapes(self.manifest, stage)
        on_gpu = has_own_memory(self.device)
        num_trained = _num_trained(part)
        optimizer = "stateless" if saves_memory and not inner.lora_rank else inner.optimizer
        weight_bytes = 2 if on_gpu and stage is None and optimizer == "stateless" else 4  # the gradient has as many
        per_parameter = 2 * weight_bytes + state_bytes_per_parameter(part, optimizer) + (4 if self.has_noise else 0)
        total = num_trained * (per_parameter + (0 if on_gpu else self._averaging_bytes))
        if inner.lora_rank:
            total += _COMPRESSION_BYTES if saves_memory else 0
            for name, parameter in part.named_parameters():
                if not parameter.requires_grad:
                    total += parameter.numel() * FROZEN_WEIGHT_BYTES[4 if saves_memory and is_adapted(name) else 16]
        if stage is None:
            step = self._step_bytes(part, micro_batch_size, saves_memory=saves_memory)
            copy = 0 if on_gpu else _COPY_BYTES * num_trained
            # The copy is one large array. It reuses the memory of a step only if a step needs at least twice as much.
            return total + max(step, copy + min(step, copy))
        # A stage keeps the inputs and outputs of its micro-batches, and the gradient of the one that it computes. Stage 0
        # keeps the gradient of the head for each micro-batch, from its loss until its gradient has returned.
        total += 2 * 4 * spec.slots * spec.microbatch_sequences * inner.sequence_tokens * config.hidden_size
        if stage == 0 and not inner.lora_rank:
            total += 4 * config.vocab_size * config.hidden_size * spec.microbatches
        return total + 4 * num_trained + self._step_bytes(part, spec.microbatch_sequences, saves_memory=saves_memory)

    def _step_bytes(self, part: Stage, micro_batch_size: int, *, saves_memory: bool) -> float:
        """The memory that computing a gradient needs for a short time."""
        config = self.manifest.model
        inner = self.manifest.inner
        is_whole = isinstance(part, Transformer)
        value_bytes = 2 if self.precision == "bf16" else 4
        device_type = torch.device(self.device).type
        num_layers = len(part.model.layers)
        tokens = micro_batch_size * inner.sequence_tokens
        num_parts = min(micro_batch_size, self._num_threads) if is_whole or not saves_memory else 1
        num_kept = 1 if saves_memory else num_layers
        own = config.model_copy(update={"num_layers": num_layers})
        kept = activation_bytes(own, tokens, value_bytes=value_bytes, checkpointing=saves_memory)
        kept += (
            micro_batch_size
            * num_kept
            * attention_bytes(own, inner.sequence_tokens, device_type, value_bytes=value_bytes)
        )
        # Each thread has its own gradient of the matrix that it has reached. In bfloat16, it also converts the weights.
        converted_bytes = 2 if value_bytes == 2 else 0
        copies = converted_bytes * self._num_converted_layers(num_kept) * _num_trained(part.model.layers) // num_layers
        copies += 4 * config.hidden_size * config.intermediate_size
        layers = (_PEAK_WITH_CHECKPOINTING if saves_memory else _PEAK) * kept + num_parts * copies
        head = _PEAK * _LOGIT_BYTES[value_bytes] * min(tokens // num_parts, CHUNK_POSITIONS) * config.vocab_size
        head += (0 if inner.lora_rank else 4 + converted_bytes) * config.vocab_size * config.hidden_size
        if is_whole:
            return layers + num_parts * head
        return layers if part.number else max(layers, head)  # stage 0 computes the loss in a pass of its own

    def _num_converted_layers(self, num_kept: int) -> int:
        """How many layers keep a bf16 copy of their weights, if `num_kept` keep their activations."""
        return num_kept

    @property
    def _num_threads(self) -> int:
        """How many parts of a step are computed in parallel."""
        return self.num_threads if torch.device(self.device).type == "cpu" else 1

    @property
    def _averaging_bytes(self) -> float:
        """Bytes of main memory per trained parameter."""
        manifest = self.manifest
        exchanged_share = manifest.exchange_rounds / manifest.num_slices
        return _BASE_BYTES + _MOMENTUM_BYTES + exchanged_share * _PAYLOAD_BYTES * (1 + manifest.num_partners)

    def bytes_beside_gpu(self, stage: int | None) -> float:
        """The main memory that is needed if a GPU trains."""
        return _num_trained(model_shapes(self.manifest, stage)) * (self._averaging_bytes + 2 * _COPY_BYTES)

    def shortage(self, stage: int | None) -> Shortage | None:
        """What prevents this machine from training; None if it can."""
        least = MEMORY_MARGIN * min(self.needed_bytes(stage, saves_memory=saves) for saves in (False, True))
        kinds = [Shortage(least, self.free_bytes, "memory")]
        if has_own_memory(self.device):
            kinds = [
                Shortage(least, free_on(self.device, self.free_bytes), "memory on the GPU"),
                Shortage(MEMORY_MARGIN * self.bytes_beside_gpu(stage), self.free_bytes, "main memory"),
            ]
        return next((each for each in kinds if each.needed_bytes > each.free_bytes), None)

    def problem(self) -> UserError | None:
        """The error for the owner, if this machine can train neither the whole model nor any of its stages."""
        num_stages = self.manifest.pipeline.stages
        name = self.manifest.name
        found = [self.shortage(stage) for stage in (range(num_stages) if num_stages > 1 else [None])]
        if None in found:
            return None
        needed_bytes, free_bytes, kind = min(filter(None, found))
        return UserError(
            f"training {f'a stage of {name}' if num_stages > 1 else name} needs about {needed_bytes / 2**30:.2f} GiB of "
            f"{kind} and {free_bytes / 2**30:.2f} GiB are free; close other programs, raise the memory limit, or use a "
            "machine with more memory"
        )

    def ema_bytes(self) -> int:
        """The main memory that a peer uses for the EMA of the weights (see `Recipe`); 0 if it keeps none."""
        if self.manifest.has_end or self.manifest.pipeline.stages > 1:
            return 0
        needed = self.bytes_beside_gpu(None) if has_own_memory(self.device) else self.needed_bytes()
        own_bytes = 4 * _num_trained(model_shapes(self.manifest, None))
        return own_bytes if needed * MEMORY_MARGIN + own_bytes <= self.free_bytes else 0

    def bytes_for_steps(self) -> int:
        """The memory on the device that is left for training if the EMA is kept."""
        return free_on(self.device, self.free_bytes - self.ema_bytes())

    def fits(self, stage: int | None = None, *, micro_batch_size: int = 1, saves_memory: bool = False) -> bool:
        """Whether the device has enough memory for these settings."""
        needed = self.needed_bytes(stage, micro_batch_size=micro_batch_size, saves_memory=saves_memory)
        return MEMORY_MARGIN * needed <= self.bytes_for_steps()

    def micro_batch_size(self, *, saves_memory: bool = False) -> int:
        """The number of sequences per micro-batch, at least one. In main memory, further sequences may use at most
        half of what the first one leaves free."""

        def needed(number: int) -> float:
            return MEMORY_MARGIN * self.needed_bytes(micro_batch_size=number, saves_memory=saves_memory)

        inner = self.manifest.inner
        most = min(
            largest_step_sequences(self.manifest),
            max(inner.step_sequences, GPU_MICRO_BATCH_TOKENS // inner.sequence_tokens),
        )
        free_bytes = float(self.bytes_for_steps())
        if not has_own_memory(self.device):
            most = min(most, max(1, MICRO_BATCH_TOKENS // self.manifest.inner.sequence_tokens) * self._num_threads)
            free_bytes = (free_bytes + needed(1)) / 2
        return max(1, bisect.bisect(range(1, most + 1), free_bytes, key=needed))


def _num_trained(module: torch.nn.Module) -> int:
    return sum(parameter.numel() for parameter in trained_parameters(module).values())

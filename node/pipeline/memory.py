"""How much memory stages need on a machine, and the recipes with which it trains them.

Stages compute one at a time, so a machine needs the memory of one pass only once. Each stage adds what it keeps while
another one computes. The result is a `StageMemory`. Machines offer it to the swarm, and every figure that people are told
is calculated from it (node/swarm/missing_stages.py).
"""

import functools
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

import torch

from model.architectures.language_model import ModelPart
from model.architectures.layers.precision import Precision
from model.hardware.devices import is_cpu, num_cores
from model.training.choose_precision import checked_recipe
from model.training.initial_model import model_shapes
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_formulas import (
    CPU_PEAK,
    MemoryFormulas,
    batch_bytes,
    count_trained,
    heldout_bytes,
    payload_bytes_per_weight,
    shard_list_bytes,
)
from model.training.memory_messages import announced_bytes
from model.training.memory_optimizations import NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.recipe import Recipe
from model.training.speed_trial import measure_speed
from node.peer.choose_recipe import measure_precision, warn_of_optimizations, with_precision
from node.peer.options import PeerOptions
from node.pipeline.passes.microbatches import MAX_WAITING
from node.pipeline.steps import NUM_HELDOUT
from protocol.run.manifest import Manifest
from protocol.run.records import StageMemory
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import batch_sequences

_STAGE_PEER_BYTES = 4 << 20
"""A guess for the records, tasks and streams of one stage peer."""
_STORED_TOKEN_BYTES = 4
_BATCH_COPIES = 4
"""A checkpoint has the untrained micro-batches as JSON, which is made from lists of numbers."""
_SLICE_COPY_BYTES = 8
"""With a GPU, averaging makes two fp32 copies of a slice."""


def estimate_type(manifest: Manifest) -> type[MemoryEstimate]:
    """The class that estimates the memory of this run."""
    return StageEstimate if manifest.stages else MemoryEstimate


@dataclass(frozen=True)
class StageEstimate(MemoryEstimate):
    """The memory for stages. The inherited methods are about the smallest stage, which is all that a machine must hold."""

    def needed_bytes(
        self, optimizations: MemoryOptimizations = NO_OPTIMIZATIONS, *, micro_batch_size: int = 1
    ) -> float:
        """This ignores `micro_batch_size`, because the manifest sets it."""
        shared, own = self._costs(optimizations)
        return shared + min(own)

    def min_host_bytes(self) -> float:
        return min(map(self._host_bytes, set(self._parts)))

    def needs_offloading(self) -> bool:
        return False

    def possible_optimizations(self) -> list[MemoryOptimizations]:
        possible = (replace(choice, tiling=False, num_streamed_layers=0) for choice in super().possible_optimizations())
        return [*dict.fromkeys(possible)]

    def possible_micro_batch_sizes(self) -> range:
        size = self.manifest.pipeline.microbatch_sequences
        return range(size, size + 1)

    def ema_bytes(self) -> int:
        return 0

    @functools.cached_property
    def memories(self) -> dict[MemoryOptimizations, StageMemory]:
        """The `stage_memory` of all possible optimizations, the cheapest first."""
        return {optimizations: self.stage_memory(optimizations) for optimizations in self.possible_optimizations()}

    @functools.cached_property
    def offer(self) -> StageMemory:
        """The memory with the optimizations that fit the largest part of the model."""

        def rank(memory: StageMemory) -> tuple[bool, float, int]:
            total = sum(memory.stage_bytes)
            return (
                min(memory.stage_bytes) <= memory.room_bytes,
                memory.room_bytes / total,
                -memory.overhead_bytes - total,
            )

        return max(self.memories.values(), key=rank)

    def stage_memory(self, optimizations: MemoryOptimizations) -> StageMemory:
        """Which stages this machine can hold together. A saving may reduce `room_bytes`, because its library needs memory."""
        shared, own = self._costs(optimizations)
        sizes = [MEMORY_MARGIN * size for size in own]
        room = self.bytes_for_steps() - MEMORY_MARGIN * shared
        distinct_stages = {self._parts.index(part) for part in self._parts}
        if self.usable_fraction < 1 and optimizations in map(self._all_optimizations_for, distinct_stages):
            # Memory has run out before, and nothing more can be saved. The machine may still try again with one stage.
            room = max(room, min(max(sizes), self.free_on_device() - MEMORY_MARGIN * shared))
        if self.has_vram:
            # RAM must fit too. A stage that needs a tenth of it counts as at least a tenth of the GPU's room.
            fractions = [MEMORY_MARGIN * self._host_bytes(part) / max(self.free_bytes, 1) for part in self._parts]
            room = min(room, max(size / fraction for size, fraction in zip(sizes, fractions, strict=True)))
            sizes = [max(size, fraction * room) for size, fraction in zip(sizes, fractions, strict=True)]
        return StageMemory(
            stage_bytes=[*map(int, sizes)],
            room_bytes=max(0, int(room)),
            overhead_bytes=int(announced_bytes(replace(self, has_bootstrap_node=False), shared)) + 1,
            is_vram=self.has_vram,
        )

    def ram_bytes(self, vram_bytes: float) -> float:
        """The RAM with which `join` can fill this much of a GPU with stages; 0 without a GPU."""
        if not self.has_vram:
            return 0.0
        sizes = zip(self._parts, self.offer.stage_bytes, strict=True)
        ratio = max(MEMORY_MARGIN * self._host_bytes(part) / size for part, size in sizes)
        return self._node_bytes + ratio * (vram_bytes - self.offer.overhead_bytes)

    def _indispensable_bytes(self) -> float:
        """The memory for all stages if they fit, and otherwise for stage 0, because friends must then hold some anyway."""
        whole, first = (
            min(self._bytes_for(stages, choice) for choice in self.possible_optimizations())
            for stages in (self.manifest.stages, [0])
        )
        return whole if MEMORY_MARGIN * whole <= self.free_on_device() else first

    def _all_optimizations_for(self, stage: int) -> MemoryOptimizations:
        return min(self.possible_optimizations(), key=functools.partial(self._bytes_for, [stage]))

    def _bytes_for(self, stages: Iterable[int], optimizations: MemoryOptimizations) -> float:
        shared, own = self._costs(optimizations)
        return shared + sum(own[stage] for stage in stages)

    @functools.cached_property
    def _parts(self) -> list[ModelPart]:
        """The shapes of each stage. Later stages with equally many layers share one object, so at most three are built."""
        build = functools.cache(functools.partial(model_shapes, self.manifest))
        lengths = [*map(len, self.manifest.decoder.stage_layers(len(self.manifest.stages)))]
        return [build(0), *(build(lengths.index(length, 1)) for length in lengths[1:])]

    def _costs(self, optimizations: MemoryOptimizations) -> tuple[float, list[float]]:
        """The memory on the device that a machine needs once, and that each stage adds. Only stage 0 pays for the head."""
        formulas = {part: self.formulas(optimizations, part) for part in set(self._parts)}
        passes = {part: _pass_bytes(formulas[part], has_head=part is self._parts[0]) for part in formulas}
        shared = max(passes[part] for part in self._parts[1:])
        held = {part: _held_bytes(formulas[part]) + (0 if self.has_vram else self._host_bytes(part)) for part in passes}
        own = [held[part] + max(0.0, passes[part] - shared) for part in self._parts]
        return shared + self._library_bytes(optimizations), own

    def _host_bytes(self, part: ModelPart) -> float:
        """What a stage keeps in host memory on any device: its averaging, its data, and the inputs of waiting micro-batches.
        Snapshots need none, because they are mapped files."""
        manifest = self.manifest
        copies = _SLICE_COPY_BYTES / exchange_plan(manifest).num_slices * self.has_vram
        averaging = count_trained(part) * (manifest.sync.state_bytes + payload_bytes_per_weight(manifest) + copies)
        pipeline = manifest.pipeline
        formulas = self.formulas(NO_OPTIMIZATIONS, part)
        inputs = (pipeline.slots + MAX_WAITING) * pipeline.microbatch_sequences * formulas.hidden_bytes()
        graphs = pipeline.slots * _num_parts(formulas) * formulas.graph_bytes()
        data = _STORED_TOKEN_BYTES * manifest.data.heldout_tokens + shard_list_bytes(manifest)
        if part is self._parts[0]:
            data += heldout_bytes(manifest) + batch_bytes(manifest, NUM_HELDOUT * pipeline.microbatch_sequences)
            data += _BATCH_COPIES * batch_bytes(manifest, batch_sequences(manifest))
        return averaging + inputs + graphs + data + _STAGE_PEER_BYTES


def _pass_bytes(stage: MemoryFormulas, *, has_head: bool) -> float:
    """The most that the layers, the loss or the optimizer need for a short time."""
    size = stage.manifest.pipeline.microbatch_sequences
    layers = stage.activation_bytes(size) - _waiting_bytes(stage) + _num_parts(stage) * stage.copy_bytes()
    if stage.precision.dtype == torch.float16:  # see `StageWorker._accumulate`
        layers += 4 * sum(map(count_trained, stage.part.layers))
    return max(layers, stage.head_bytes(size * stage.length) if has_head else 0.0, stage.optimizer_bytes())


def _held_bytes(stage: MemoryFormulas) -> float:
    """What a stage may keep on the device while another stage computes."""
    pipeline = stage.manifest.pipeline
    slot = _waiting_bytes(stage) + pipeline.microbatch_sequences * stage.hidden_bytes()  # with its output
    if not stage.optimizations.checkpointing:
        slot += _num_parts(stage) * stage.kept_weight_bytes()
    return stage.model_bytes() + pipeline.slots * slot


def _waiting_bytes(stage: MemoryFormulas) -> float:
    """What the layers keep of a micro-batch until its gradient arrives."""
    inputs = len(stage.part.layers) * stage.hidden_bytes()
    kept = inputs if stage.optimizations.checkpointing else stage.saved_bytes()[1]
    return stage.manifest.pipeline.microbatch_sequences * kept * (CPU_PEAK if is_cpu(stage.device) else 1.0)


def _num_parts(stage: MemoryFormulas) -> int:
    """The number of parts of a micro-batch that threads compute in parallel (`StageWorker._parts`)."""
    size = stage.manifest.pipeline.microbatch_sequences
    return 1 if stage.optimizations.checkpointing else min(size, stage.num_threads)


class StageRecipes:
    """The recipes with which this machine can train stages. Create it on the compute thread, like `choose_recipe`."""

    def __init__(self, options: PeerOptions, estimate: MemoryEstimate) -> None:
        self._options = options
        self._estimate = StageEstimate.like(estimate)
        self._trial, fastest = measure_precision(options, estimate)
        size = estimate.manifest.pipeline.microbatch_sequences
        self._recipe = Recipe(device=self._trial.device, micro_batch_size=size)
        self._set_precision(fastest)

    def _set_precision(self, precision: Precision) -> None:
        estimate = StageEstimate.like(with_precision(self._estimate, precision))
        self.max_room = estimate.offer  # this measures the free memory, so it must not be left to the event loop
        self._estimate = estimate
        self._recipe = replace(self._recipe, precision=precision)

    def cheapest(self, stages: Collection[int]) -> Recipe:
        """The fastest recipe in which these stages fit, or else that of `max_room`."""
        estimate = self._estimate
        fitting = [optimizations for optimizations, memory in estimate.memories.items() if memory.fits(stages)]
        if not fitting or self._options.saves_memory:
            fitting = [optimizations for optimizations, memory in estimate.memories.items() if memory is estimate.offer]
        return replace(self._recipe, optimizations=fitting[0])

    def choose(self, stages: Collection[int]) -> Recipe:
        """Like `cheapest`, but this makes sure that the recipe works. Call it on the compute thread."""
        self._recipe = checked_recipe(self._trial, self._recipe.precision, functools.partial(self._plan, stages))
        warn_of_optimizations(self._options, self._recipe.optimizations)
        return self._recipe

    def _plan(self, stages: Collection[int], precision: Precision) -> Recipe:
        if precision != self._recipe.precision:
            self._set_precision(precision)
        return self.cheapest(stages)

    def measure_flops(self) -> float:
        """The operations per second in a short trial. Call this on the compute thread."""
        return trial_flops(self._estimate)


def trial_flops(estimate: MemoryEstimate) -> float:
    """The operations per second with the device and the threads of this estimate."""
    device = torch.device(estimate.device)
    flops = measure_speed(device, estimate.manifest).flops
    return flops * min(estimate.num_threads / num_cores(), 1.0) if is_cpu(device) else flops

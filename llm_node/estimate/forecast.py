"""What a run would need from each peer, and what it would achieve.

All peers are taken to be equal, trusted and always online. node/pipeline/forecast.py calculates runs with stages.

Suitable sizes and tokens follow Chinchilla's law, loss = E + A / parameters^α + B / tokens^β, with the corrected
constants of Besiroglu et al. 2024 (arXiv 2404.10102, equation 3).
"""

import math
import sys
from dataclasses import dataclass, replace

from averaging import scaling_law
from averaging.pace import initial_round_s
from bootstrap.creation.defaults import nearest_preset
from llm_node.estimate.peer_kinds import PEER_KINDS, PeerKind
from model.architectures.layers.precision import DTYPES, Precision
from model.hardware.devices import has_own_memory
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_messages import announced_bytes, min_bytes_on_any_cpu
from model.training.memory_optimizations import NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.memory_policy import all_optimizations, best_micro_batch_size, cheapest_optimizations
from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.data.traffic_estimate import daily_traffic
from node.limits.monitor import WIRE_OVERHEAD
from node.peer.pausing import run_needs
from node.pipeline.advice import estimate_for_any_cpu
from node.pipeline.forecast import PipelineForecast, flops_with_optimizations
from node.pipeline.memory import StageEstimate
from node.swarm.missing_stages import machine_bytes
from protocol.deadlines import DAY_S
from protocol.run.manifest import UPLINK_BYTES_PER_S, Manifest
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import StepConditions, batch_sequences, step_settings

_A, _ALPHA = 482.01, 0.3478
_B, _BETA = 2085.43, 0.3658
_BALANCE = _ALPHA * _A / (_BETA * _B)
_FITTED_PARAMETERS = (70e6, 16e9)
"""Chinchilla's law was fitted to models of these sizes, trained from scratch on web text."""

DISK_BYTES_PER_S = 3e9
"""Streamed layers are assumed to come from an NVMe disk."""
BUS_BYTES_PER_S = 10e9
"""Assumed for copies between RAM and a GPU: PCIe 4.0 ×16 without pinned memory, or half of those lanes with it."""

OFFLOADING_HOST_BYTES = 58 << 30
"""The free RAM that is assumed beside a GPU that needs offloading: that of a machine with 64 GiB."""

_FORWARD_FLOPS_PER_WEIGHT = 2
_FLOPS_PER_FROZEN_WEIGHT = 4
"""A frozen weight needs no gradient of its own."""
ADAPTERS_REMEDY = "adapters need less with a lower --lora or --set inner.sequence_tokens=N, and without --stages"


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """What the volunteers give."""

    num_peers: int = 8
    kind: PeerKind = PEER_KINDS["cpu"]
    uplink_bytes_per_s: float = UPLINK_BYTES_PER_S
    days: float = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizationCost:
    """What a peer with the full model gives up to save memory. Converting quantized weights is not counted.

    Attributes:
        read_bytes: the streamed weights of one micro-batch, forward and backward. Offloading also moves gradients.
        computing_s, reading_s: for one micro-batch. They overlap.
        step_copies_s: for each step with offloading, the copies that overlap with nothing.
        slowdown: the time for a token, relative to that without optimizations.
    """

    optimizations: MemoryOptimizations
    micro_batch_size: int
    read_bytes: float
    computing_s: float
    reading_s: float
    step_copies_s: float
    slowdown: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerNeeds:
    """What each peer needs. For a split model, the memory is that of the fullest peer.

    Figures for RAM are those of the whole `join` command, like `--memory`.

    Attributes:
        memory_bytes, saving_memory_bytes: free memory on the device, without and with `--save-memory`.
        host_bytes, min_host_bytes: beside a GPU, for full speed and at least; 0 if the CPU trains.
        bootstrap_memory_bytes: the further RAM of `train`.
        fits: whether the device has enough memory; True if that is not known.
        cost: of the optimizations that a peer chooses, or of `--save-memory` if its memory is not known; None for a split model.
        daily_traffic_bytes: in each direction.
        min_uplink_bytes_per_s: with less, not even one exchange ends in time.
    """

    memory_bytes: float
    saving_memory_bytes: float
    host_bytes: float
    min_host_bytes: float
    bootstrap_memory_bytes: float
    fits: bool
    cost: OptimizationCost | None
    download_bytes: float
    disk_bytes: float
    daily_traffic_bytes: float
    min_uplink_bytes_per_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """What the swarm achieves.

    Attributes:
        tokens: trained by all peers together.
        tokens_per_s: of one peer, or of one pipeline.
        computing_fraction: of a peer's time in a pipeline; None if the model is not split.
        num_replicas: the peers or pipelines.
        num_averages: of each weight; 0 if the peers do not average.
        speedup: how much faster the swarm is expected to reach a loss than one peer, or than one pipeline.
        suitable_tokens, best_num_parameters, best_preset: for training from scratch. A fine-tune has no best size.
    """

    tokens: float
    tokens_per_s: float
    computing_fraction: float | None
    num_replicas: int
    num_averages: float
    speedup: float
    suitable_tokens: float
    best_num_parameters: float | None
    best_preset: str | None
    is_best_size_extrapolated: bool


def expected_round_s(manifest: Manifest, budget: Budget) -> float:
    """The length of a round on these uplinks, if the peers' steps are quick enough."""
    if not manifest.sync.pace_adapts:
        return manifest.sync.starting_round_s
    return initial_round_s(manifest, uplink_bytes_per_s=budget.uplink_bytes_per_s, run_s=budget.days * DAY_S)


def peer_needs(manifest: Manifest, budget: Budget) -> PeerNeeds:
    """What each peer needs, by the formulas of `join`."""
    kind = budget.kind
    memory = _memory_of(manifest, kind)
    cost = None
    num_parts = 1
    if pipeline := _pipeline(manifest, budget):
        num_parts = len(pipeline.held[-1])
        traffic = pipeline.daily_bytes
        staged = stage_estimate(manifest, kind)
        usual = float(machine_bytes(staged.memories[NO_OPTIMIZATIONS], len(pipeline.held)))
        min_bytes = float(machine_bytes(staged.offer, len(pipeline.held)))
        main = min_host = staged.ram_bytes(min_bytes)
    else:
        is_known = kind.memory_bytes is not None
        cost = optimization_cost(
            memory, cheapest_optimizations(memory) if is_known else all_optimizations(memory), flops=kind.flops
        )
        speed = outlook(manifest, budget).tokens_per_s
        traffic = daily_traffic(manifest, tokens_per_s=speed, round_s=expected_round_s(manifest, budget)).total_bytes
        usual = announced_bytes(memory, memory.needed_bytes())
        min_bytes = announced_bytes(memory, memory.min_bytes()) if is_known else min_bytes_on_any_cpu(manifest)
        main, min_host = _host_bytes(memory, cost)
    available = math.inf if kind.memory_bytes is None else kind.memory_bytes + announced_bytes(memory, 0)
    return PeerNeeds(
        memory_bytes=max(usual, min_bytes),
        saving_memory_bytes=min_bytes,
        host_bytes=main,
        min_host_bytes=min_host,
        bootstrap_memory_bytes=replace(memory, has_bootstrap_node=True).program_bytes - memory.program_bytes,
        fits=min_bytes <= available,
        cost=cost,
        download_bytes=num_parts * first_download_bytes(manifest),
        disk_bytes=max_disk_bytes(manifest),
        daily_traffic_bytes=traffic,
        min_uplink_bytes_per_s=WIRE_OVERHEAD * run_needs(manifest).bytes_per_s,
    )


def stage_estimate(manifest: Manifest, kind: PeerKind) -> StageEstimate:
    """The memory for stages on a machine of this kind. A GPU has as much RAM beside it as it needs."""
    if kind.memory_bytes is None:
        return estimate_for_any_cpu(manifest)
    estimate = StageEstimate.like(_memory_of(manifest, kind))
    return replace(estimate, free_bytes=sys.maxsize) if has_own_memory(kind.device) else estimate


def _pipeline(manifest: Manifest, budget: Budget) -> PipelineForecast | None:
    if not manifest.stages:
        return None
    flops = budget.kind.flops * FLOPS_PER_WEIGHT * manifest.num_parameters / flops_per_token(manifest)
    if budget.kind.memory_bytes:
        flops = flops_with_optimizations(
            stage_estimate(manifest, budget.kind), flops=flops, num_machines=budget.num_peers
        )
    return PipelineForecast(manifest, budget.num_peers, flops, budget.uplink_bytes_per_s)


def _memory_of(manifest: Manifest, kind: PeerKind) -> MemoryEstimate:
    on_gpu = has_own_memory(kind.device)
    memory = MemoryEstimate(
        manifest,
        kind.host_bytes if on_gpu else kind.memory_bytes or 0,
        kind.device,
        precision=Precision(DTYPES[kind.dtype]),
        num_threads=kind.num_threads,
        assumed_gpu_bytes=(kind.memory_bytes or 0) * on_gpu,
    )
    if kind.name != "this" and not manifest.stages and memory.needs_offloading():
        return replace(memory, free_bytes=OFFLOADING_HOST_BYTES)
    return memory


def _host_bytes(memory: MemoryEstimate, cost: OptimizationCost) -> tuple[float, float]:
    """See `PeerNeeds`. Both figures leave room for streaming all layers, since other programs may use part of the GPU."""
    if not has_own_memory(memory.device):
        return 0.0, 0.0
    # With offloading, `min_host_bytes` already includes the layers' inputs.
    choices = [NO_OPTIMIZATIONS] if memory.chooses_offloading else memory.possible_optimizations()
    offloaded = max(memory.formulas(choice).host_input_bytes() for choice in choices)
    min_bytes = memory.min_host_bytes() + offloaded
    offloaded = max(offloaded, cost.micro_batch_size * memory.formulas(cost.optimizations).host_input_bytes())
    usual = memory.host_bytes() + offloaded
    return memory.program_bytes + MEMORY_MARGIN * usual, memory.program_bytes + MEMORY_MARGIN * min_bytes


def expected_speed(memory: MemoryEstimate, *, flops: float) -> float:
    """The tokens per second of a peer with the full model and this memory."""
    slowdown = optimization_cost(memory, cheapest_optimizations(memory), flops=flops).slowdown
    return flops / flops_per_token(memory.manifest) / slowdown


def optimization_cost(memory: MemoryEstimate, optimizations: MemoryOptimizations, *, flops: float) -> OptimizationCost:
    """What these optimizations cost a peer with the full model."""
    manifest = memory.manifest
    size = min(best_micro_batch_size(memory, optimizations), batch_sequences(manifest))
    repeated = _FORWARD_FLOPS_PER_WEIGHT * manifest.model.num_active_parameters * optimizations.checkpointing
    usual_s = size * manifest.inner.sequence_tokens * flops_per_token(manifest) / flops
    computing_s = usual_s * (1 + repeated / flops_per_token(manifest))
    formulas = memory.formulas(optimizations)
    read_bytes = (4 if optimizations.offloading else 2) * formulas.streamed_bytes()
    reading_s = read_bytes / (BUS_BYTES_PER_S if optimizations.offloading else DISK_BYTES_PER_S)
    # The optimizer reads and writes all that is in RAM but the gradient. Clearing, scaling and clipping that take about as
    # long as reading it twice more.
    step_copies_s = (2 * formulas.offloaded_model_bytes() + 2 * manifest.num_trained) / BUS_BYTES_PER_S
    step_copies_s *= optimizations.offloading
    num_micro_batches = _usual_batch_size(manifest, tokens_per_s=flops / flops_per_token(manifest)) / size
    return OptimizationCost(
        optimizations=optimizations,
        micro_batch_size=size,
        read_bytes=read_bytes,
        computing_s=computing_s,
        reading_s=reading_s,
        step_copies_s=step_copies_s,
        slowdown=(max(computing_s, reading_s) + step_copies_s / num_micro_batches) / usual_s,
    )


def _usual_batch_size(manifest: Manifest, *, tokens_per_s: float) -> int:
    """The batch size of a peer with this speed, in a swarm of the default size."""
    num_peers = Budget().num_peers
    run_tokens = manifest.sync.total_tokens / num_peers or manifest.sync.total_s * tokens_per_s or math.inf
    conditions = StepConditions(tokens_per_s=tokens_per_s, speed_fraction=1 / num_peers, run_tokens=run_tokens)
    return step_settings(manifest, conditions).batch_sequences


def outlook(manifest: Manifest, budget: Budget) -> Outlook:
    """What the swarm achieves."""
    num_replicas = budget.num_peers
    flops = budget.kind.flops
    tokens_per_s = flops / flops_per_token(manifest)
    if pipeline := _pipeline(manifest, budget):
        num_replicas = pipeline.num_pipelines
        tokens_per_s = pipeline.tokens_per_s
        flops = tokens_per_s * flops_per_token(manifest)
    elif budget.kind.memory_bytes:
        tokens_per_s = expected_speed(_memory_of(manifest, budget.kind), flops=flops)
    plan = exchange_plan(manifest)
    period_s = plan.num_slices * expected_round_s(manifest, budget)
    num_averages = 0.0
    if num_replicas > 1:
        fraction = scaling_law.average_fraction(plan.num_partners, num_peers=num_replicas)
        num_averages = fraction * budget.days * DAY_S / period_s
    speedup = num_replicas * scaling_law.efficiency(num_replicas, num_averages=num_averages)
    best = best_num_parameters(speedup * flops * budget.days * DAY_S)
    return Outlook(
        tokens=num_replicas * tokens_per_s * budget.days * DAY_S,
        tokens_per_s=tokens_per_s,
        computing_fraction=pipeline.computing_fraction if pipeline else None,
        num_replicas=num_replicas,
        num_averages=num_averages,
        speedup=speedup,
        suitable_tokens=suitable_tokens(manifest.model.num_parameters),
        best_num_parameters=None if manifest.is_fine_tuning else best,
        best_preset=None if manifest.is_fine_tuning else nearest_preset(best),
        is_best_size_extrapolated=not _FITTED_PARAMETERS[0] <= best <= _FITTED_PARAMETERS[1],
    )


def best_num_parameters(flops: float) -> float:
    """The size of the model that reaches the lowest loss with this many operations (Hoffmann et al. 2022, equation 4)."""
    return math.pow(_BALANCE * math.pow(flops / FLOPS_PER_WEIGHT, _BETA), 1 / (_ALPHA + _BETA))


def suitable_tokens(num_parameters: float) -> float:
    """The number of tokens for which this is the best size."""
    return math.pow(math.pow(num_parameters, _ALPHA) / _BALANCE, 1 / _BETA)


def flops_per_token(manifest: Manifest) -> float:
    """The operations for training on one token."""
    num_active = manifest.model.num_active_parameters
    if not manifest.inner.lora_rank:
        return FLOPS_PER_WEIGHT * num_active
    return FLOPS_PER_WEIGHT * manifest.num_trained + _FLOPS_PER_FROZEN_WEIGHT * num_active

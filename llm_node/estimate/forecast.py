"""What a run would need from each peer, and what it would achieve.

All peers are taken to be equal, trusted and always online. A split model counts as pipelines with one peer per stage that never
wait, except for the uplink. So its figures are upper bounds.
"""

import math
from dataclasses import dataclass

from averaging.config import DEFAULT_CONFIG
from averaging.pace import planned_round_s
from bootstrap.creation.defaults import nearest_preset
from llm_node.estimate.peer_kinds import PEER_KINDS, PeerKind
from llm_node.estimate.scaling import (
    FITTED_PARAMETERS,
    best_num_parameters,
    suitable_tokens,
)
from llm_node.estimate.speedup import measured_speedup
from llm_node.estimate.stage_time import StageTime, stage_time
from model.architectures.layers.precision import DTYPES, Precision
from model.hardware.devices import has_own_memory
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.data.traffic_estimate import daily_traffic
from node.learners.pipeline.codec import ActivationCodec
from node.learners.pipeline.planning.simulate import has_simulator
from node.limits.monitor import WIRE_OVERHEAD
from node.peer.pausing import run_needs
from protocol.errors import UserError
from protocol.run.manifest import UPLINK_BYTES_PER_S, Manifest

_DAY_S = 86_400
_FLOPS_PER_FROZEN_WEIGHT = 4
"""A frozen weight needs no gradient of its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Budget:
    """What the volunteers give."""

    num_peers: int = 8
    kind: PeerKind = PEER_KINDS["cpu"]
    uplink_bytes_per_s: float = UPLINK_BYTES_PER_S
    days: float = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerNeeds:
    """What each peer needs. For a split model, the memory is that of the largest stage.

    Attributes:
        memory_bytes, saving_memory_bytes: free memory on the device, without and with `--save-memory`.
        main_memory_bytes, least_main_memory_bytes: beside a GPU, with the averaging state in memory and on the disk;
            0 if the CPU trains.
        daily_traffic_bytes: in each direction.
        least_uplink_bytes_per_s: with less, not even one exchange ends in time.
    """

    memory_bytes: float
    saving_memory_bytes: float
    main_memory_bytes: float
    least_main_memory_bytes: float
    download_bytes: float
    disk_bytes: float
    daily_traffic_bytes: float
    least_uplink_bytes_per_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """What the swarm achieves.

    Attributes:
        tokens: trained by all peers together.
        is_uplink_bound: whether the stages wait for their activations.
        stage_time: None if the model is not split, or if the pipeline planner is not compiled.
        speedup: how much sooner the swarm reaches a loss than one peer; None if that was not measured for such a run.
        speedup_basis: where that figure comes from, or what was not measured.
        suitable_tokens, best_num_parameters, best_preset: for training from scratch (llm_node/estimate/scaling.py). Without a
            measured speed-up, they count only one peer or pipeline.
    """

    tokens: float
    is_uplink_bound: bool
    stage_time: StageTime | None
    speedup: float | None
    speedup_basis: str
    suitable_tokens: float
    best_num_parameters: float
    best_preset: str
    is_best_size_extrapolated: bool


def expected_round_s(manifest: Manifest, budget: Budget) -> float:
    """The length of a round on these uplinks, if the peers' steps are quick enough."""
    if not manifest.sync.pace_adapts:
        return manifest.sync.starting_round_s
    return planned_round_s(manifest, uplink_bytes_per_s=budget.uplink_bytes_per_s, run_s=budget.days * _DAY_S)


def peer_needs(manifest: Manifest, budget: Budget) -> PeerNeeds:
    """What each peer needs, by the formulas of `join`."""
    kind = budget.kind
    precision = Precision(DTYPES[kind.dtype])
    memory = MemoryEstimate(manifest, device=kind.device, precision=precision, num_threads=kind.num_threads)
    num_stages = manifest.pipeline.stages
    stages = [0, num_stages - 1] if num_stages > 1 else [None]  # the first has the head, the last the most layers
    activations = _DAY_S * _tokens_per_s(manifest, budget) * _activation_bytes_per_token(manifest)
    traffic = daily_traffic(
        manifest, tokens_per_s=_tokens_per_s(manifest, budget), round_s=expected_round_s(manifest, budget)
    )
    return PeerNeeds(
        memory_bytes=MEMORY_MARGIN * max(map(memory.needed_bytes, stages)),
        saving_memory_bytes=MEMORY_MARGIN * max(map(memory.least_bytes, stages)),
        main_memory_bytes=MEMORY_MARGIN * max(map(memory.bytes_beside_gpu, stages)) * has_own_memory(kind.device),
        least_main_memory_bytes=MEMORY_MARGIN
        * max(map(memory.least_bytes_beside_gpu, stages))
        * has_own_memory(kind.device),
        download_bytes=first_download_bytes(manifest),
        disk_bytes=max_disk_bytes(manifest),
        daily_traffic_bytes=traffic.total_bytes + activations,
        least_uplink_bytes_per_s=WIRE_OVERHEAD * run_needs(manifest).bytes_per_s,
    )


def outlook(manifest: Manifest, budget: Budget) -> Outlook:
    """What the swarm achieves.

    Raises:
        UserError: there are fewer peers than stages.
    """
    num_stages = manifest.pipeline.stages
    if budget.num_peers < num_stages:
        raise UserError(f"{num_stages} stages need at least {num_stages} peers; raise --peers or lower --stages")
    num_replicas = budget.num_peers // num_stages
    tokens_per_s = _tokens_per_s(manifest, budget)
    num_busy = tokens_per_s * _flops_per_token(manifest) / budget.kind.flops
    speedup = measured_speedup(
        manifest,
        num_peers=budget.num_peers,
        tokens_per_s=tokens_per_s,
        uplink_bytes_per_s=budget.uplink_bytes_per_s,
        duration_s=budget.days * _DAY_S,
    )
    best = best_num_parameters(num_busy * (speedup.factor or 1.0) * budget.kind.flops * budget.days * _DAY_S)
    return Outlook(
        tokens=num_replicas * tokens_per_s * budget.days * _DAY_S,
        is_uplink_bound=not math.isclose(num_busy, num_stages),
        stage_time=_stage_time(manifest, budget) if num_stages > 1 and has_simulator() else None,
        speedup=speedup.factor,
        speedup_basis=speedup.basis,
        suitable_tokens=suitable_tokens(manifest.model.num_parameters),
        best_num_parameters=best,
        best_preset=nearest_preset(best),
        is_best_size_extrapolated=not FITTED_PARAMETERS[0] <= best <= FITTED_PARAMETERS[1],
    )


def _tokens_per_s(manifest: Manifest, budget: Budget) -> float:
    """The speed of one peer, or of one pipeline."""
    computed = manifest.pipeline.stages * budget.kind.flops / _flops_per_token(manifest)
    if manifest.pipeline.stages == 1:
        return computed
    return min(computed, _activation_bytes_per_s(manifest, budget) / _activation_bytes_per_token(manifest))


def _activation_bytes_per_s(manifest: Manifest, budget: Budget) -> float:
    """Activations get at most what averaging leaves of the uplink."""
    uplink = budget.uplink_bytes_per_s / WIRE_OVERHEAD
    busy_share = DEFAULT_CONFIG.matchmaking.uplink.max_busy_share
    return max(uplink - daily_traffic(manifest, tokens_per_s=0.0).total_bytes / _DAY_S, (1 - busy_share) * uplink)


def _stage_time(manifest: Manifest, budget: Budget) -> StageTime:
    token_s = _flops_per_token(manifest) / budget.kind.flops
    return stage_time(manifest, token_s=token_s, uplink_bytes_per_s=_activation_bytes_per_s(manifest, budget))


def _flops_per_token(manifest: Manifest) -> float:
    frozen = manifest.model.num_parameters if manifest.inner.lora_rank else 0
    return FLOPS_PER_WEIGHT * manifest.num_trained + _FLOPS_PER_FROZEN_WEIGHT * frozen


def _activation_bytes_per_token(manifest: Manifest) -> float:
    """What a stage sends for one token: its activations, and later their gradient."""
    if manifest.pipeline.stages == 1:
        return 0.0
    num_tokens = manifest.pipeline.microbatch_sequences * manifest.inner.sequence_tokens
    return 2 * ActivationCodec.of_run(manifest).mean_bytes / num_tokens

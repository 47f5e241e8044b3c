"""What a run would need from each peer, and what it would achieve.

All peers are taken to be equal, trusted and always online. A split model counts as pipelines with one peer per stage that never
wait, except for the uplink. So its figures are upper bounds.

Suitable sizes and tokens follow Chinchilla's law, loss = E + A / parameters^α + B / tokens^β, with the corrected
constants of Besiroglu et al. 2024 (arXiv 2404.10102, equation 3).
"""

import math
from dataclasses import dataclass

import numpy as np

from averaging.config import DEFAULT_CONFIG
from averaging.pace import initial_round_s
from bootstrap.creation.defaults import nearest_preset
from llm_node.estimate.peer_kinds import PEER_KINDS, PeerKind
from model.architectures.layers.precision import DTYPES, Precision
from model.hardware.devices import has_own_memory
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.data.traffic_estimate import daily_traffic
from node.learners.pipeline.codec import ActivationCodec
from node.learners.pipeline.planning.live_problem import BACKWARD_MULTIPLIER
from node.learners.pipeline.planning.problem import Case
from node.learners.pipeline.planning.simulate import Simulator, has_simulator
from node.limits.monitor import WIRE_OVERHEAD
from node.peer.pausing import run_needs
from protocol.errors import UserError
from protocol.run.manifest import UPLINK_BYTES_PER_S, Manifest

MEASURED_PEERS = 8
MEASURED_SPEEDUP = 4.8
"""In tokens per peer, from the row `eight` of the benchmark `learning`. Two peers reached what this predicts."""
SPEEDUP_EXPONENT = math.log(MEASURED_SPEEDUP, MEASURED_PEERS)
"""The assumption for all runs: N peers reach a loss N^SPEEDUP_EXPONENT times sooner than one."""

_A, _ALPHA = 482.01, 0.3478
_B, _BETA = 2085.43, 0.3658
_BALANCE = _ALPHA * _A / (_BETA * _B)
_FITTED_PARAMETERS = (70e6, 16e9)
"""Chinchilla's law was fitted to models of these sizes, trained from scratch on web text."""

_DAY_S = 86_400
_FLOPS_PER_FROZEN_WEIGHT = 4
"""A frozen weight needs no gradient of its own."""
_FORWARD_SHARE = 1 / 3
"""Of the operations of a model that is not split. A stage computes its forward pass twice."""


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
class StageTime:
    """The times of a peer that holds one stage.

    Attributes:
        computing_s, sending_s: what one micro-batch takes a peer, forward and backward.
        sent_bytes: its activations and their gradient.
        computing_share: the share of the time in which a peer computes, as a mean over the stages.
    """

    computing_s: float
    sending_s: float
    sent_bytes: float
    computing_share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outlook:
    """What the swarm achieves.

    Attributes:
        tokens: trained by all peers together.
        is_uplink_bound: whether the stages wait for their activations.
        stage_time: None if the model is not split, or if the pipeline planner is not compiled.
        speedup: how much sooner the swarm is assumed to reach a loss than one peer, or than one pipeline.
        suitable_tokens, best_num_parameters, best_preset: for training from scratch.
    """

    tokens: float
    is_uplink_bound: bool
    stage_time: StageTime | None
    speedup: float
    suitable_tokens: float
    best_num_parameters: float
    best_preset: str
    is_best_size_extrapolated: bool


def expected_round_s(manifest: Manifest, budget: Budget) -> float:
    """The length of a round on these uplinks, if the peers' steps are quick enough."""
    if not manifest.sync.pace_adapts:
        return manifest.sync.starting_round_s
    return initial_round_s(manifest, uplink_bytes_per_s=budget.uplink_bytes_per_s, run_s=budget.days * _DAY_S)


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
    speedup = math.pow(num_replicas, SPEEDUP_EXPONENT) if manifest.num_partners else 1.0
    best = best_num_parameters(num_busy * speedup * budget.kind.flops * budget.days * _DAY_S)
    return Outlook(
        tokens=num_replicas * tokens_per_s * budget.days * _DAY_S,
        is_uplink_bound=not math.isclose(num_busy, num_stages),
        stage_time=_stage_time(manifest, budget) if num_stages > 1 and has_simulator() else None,
        speedup=speedup,
        suitable_tokens=suitable_tokens(manifest.model.num_parameters),
        best_num_parameters=best,
        best_preset=nearest_preset(best),
        is_best_size_extrapolated=not _FITTED_PARAMETERS[0] <= best <= _FITTED_PARAMETERS[1],
    )


def best_num_parameters(flops: float) -> float:
    """The size of the model that reaches the lowest loss with this many operations (Hoffmann et al. 2022, equation 4)."""
    return math.pow(_BALANCE * math.pow(flops / FLOPS_PER_WEIGHT, _BETA), 1 / (_ALPHA + _BETA))


def suitable_tokens(num_parameters: float) -> float:
    """The number of tokens for which this is the best size."""
    return math.pow(math.pow(num_parameters, _ALPHA) / _BALANCE, 1 / _BETA)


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
    """One iteration in the planner's simulation, with one peer per stage. Only uplinks delay the payloads."""
    token_s = _flops_per_token(manifest) / budget.kind.flops
    spec = manifest.pipeline
    num_tokens = spec.microbatch_sequences * manifest.inner.sequence_tokens
    payload_bytes = ActivationCodec.of_run(manifest).mean_bytes
    forward_s = _FORWARD_SHARE * num_tokens * token_s / spec.stages
    transmit_s = payload_bytes / _activation_bytes_per_s(manifest, budget)
    case = Case(
        num_nodes=spec.stages,
        stage_sizes=(1,) * spec.stages,
        path_length=spec.path_length,
        slots_per_node=(spec.slots,),
        forward_s=(forward_s,) * spec.stages,
        backward_multiplier=BACKWARD_MULTIPLIER,
        loss_multiplier=0.0,
        link_s=((transmit_s,) * spec.stages,) * spec.stages,
        uplink_s=(transmit_s,),
        downlink_s=(0.0,),
    )
    # The stages are equal, so it hardly matters which ones are skipped.
    paths = np.tile(np.arange(spec.path_length, dtype=np.int32), (spec.microbatches, 1))
    iteration_s = Simulator(case).run(paths, ends=np.empty(len(paths)))
    computing_s = (1.0 + BACKWARD_MULTIPLIER) * forward_s
    return StageTime(
        computing_s=computing_s,
        sending_s=2 * transmit_s,
        sent_bytes=2 * payload_bytes,
        computing_share=paths.size * computing_s / (spec.stages * iteration_s),
    )


def _flops_per_token(manifest: Manifest) -> float:
    frozen = manifest.model.num_parameters if manifest.inner.lora_rank else 0
    return FLOPS_PER_WEIGHT * manifest.num_trained + _FLOPS_PER_FROZEN_WEIGHT * frozen


def _activation_bytes_per_token(manifest: Manifest) -> float:
    """What a stage sends for one token: its activations, and later their gradient."""
    if manifest.pipeline.stages == 1:
        return 0.0
    num_tokens = manifest.pipeline.microbatch_sequences * manifest.inner.sequence_tokens
    return 2 * ActivationCodec.of_run(manifest).mean_bytes / num_tokens

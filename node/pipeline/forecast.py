"""The speed and the traffic that a run with stages will have on equal machines.

Each machine holds about equally many consecutive stages. Machines beyond one per stage form further pipelines, whose
replicas average. The time of an iteration comes from the planner's cost model. Failures and moves of stages are not counted.
"""

import functools
import itertools
import math
from dataclasses import dataclass
from statistics import fmean

from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.checkpoints.sharing import NUM_KEEPERS
from node.data.disk_estimate import first_data_bytes
from node.data.hub_files import hub_size_factor
from node.data.traffic_estimate import directory_bytes_per_s, text_bytes
from node.limits.monitor import WIRE_OVERHEAD
from node.pipeline.memory import StageEstimate
from node.pipeline.passes import links
from node.pipeline.passes.codec import ActivationCodec
from node.pipeline.planning.swarm_costs import PASSES, expected_iteration_s
from node.pipeline.steps import NUM_HELDOUT
from node.rounds.evaluation import EVALUATION_FRACTION
from node.swarm.time_left import NUM_CURVE_PARTS
from protocol.run.manifest import Manifest
from protocol.run.stages import have_room

LATENCY_S = 0.02
"""Assumed between two homes, in one direction."""
NUM_BACKUPS = 2
"""Another machine and the bootstrap node download each snapshot of a stage."""
_MESSAGE_BYTES = 1000
"""The messages that go with one payload."""


def flops_with_savings(estimate: StageEstimate, *, flops: float, num_machines: int) -> float:
    """The speed that remains if this many equal machines need activation checkpointing, which repeats each forward pass."""
    stages = estimate.manifest.stages
    plain = (memory for savings, memory in estimate.memories.items() if not savings.checkpointing)
    fits = any(have_room([memory] * min(num_machines, len(stages)), stages) for memory in plain)
    return flops if fits else flops * PASSES / (PASSES + 1)


@dataclass(frozen=True)
class PipelineForecast:
    """A run on `num_machines` machines. `flops` counts FLOPS_PER_WEIGHT operations per weight and token."""

    manifest: Manifest
    num_machines: int
    flops: float
    uplink_bytes_per_s: float

    @functools.cached_property
    def held(self) -> list[range]:
        """The stages of each machine of one pipeline."""
        num_stages = len(self.manifest.stages)
        number = min(self.num_machines, num_stages)
        return [*itertools.starmap(range, itertools.pairwise(num_stages * end // number for end in range(number + 1)))]

    @property
    def num_pipelines(self) -> int:
        """The number of replicas of each stage."""
        return self.num_machines // len(self.held)

    @functools.cached_property
    def tokens_per_s(self) -> float:
        """The speed of one pipeline. If other transfers would fill the uplink, activations still get half of it."""
        manifest = self.manifest
        uplink = self.uplink_bytes_per_s / WIRE_OVERHEAD
        largest = max(self.held, key=self.snapshot_bytes)
        others = self._steady_bytes_per_s(largest) + self.backup_bytes(largest) / manifest.sync.snapshot_interval_s
        iteration_s = expected_iteration_s(
            manifest, self.held, flops=self.flops, bytes_per_s=max(uplink - others, uplink / 2), latency_s=LATENCY_S
        )
        return manifest.batch_sequences * manifest.sequence_tokens / iteration_s

    @property
    def computing_fraction(self) -> float:
        """The fraction of the time in which an average machine computes."""
        model = self.manifest.decoder
        visited = sum(self.manifest.pipeline.visit_fraction(stage) * len(own) for stage, own in enumerate(self._layers))
        num_weights = visited * model.layer_parameters + model.vocab_size * model.hidden_size
        return self.tokens_per_s * FLOPS_PER_WEIGHT * num_weights / (len(self.held) * self.flops)

    @property
    def bytes_per_token(self) -> float:
        """A machine sends the activations of a token and later their gradient, however many consecutive stages it holds."""
        return 2 * (self._codec.mean_bytes + _MESSAGE_BYTES) / self._microbatch_tokens if len(self.held) > 1 else 0.0

    def snapshot_bytes(self, stages: range) -> float:
        """The size of the trained weights of these stages."""
        manifest = self.manifest
        outside = 0 if manifest.inner.lora_rank else manifest.decoder.parameters_outside_layers
        fraction = sum(len(self._layers[stage]) for stage in stages) / manifest.decoder.num_layers
        return 4 * (fraction * (manifest.num_trained - outside) + outside * (0 in stages))

    def backup_bytes(self, stages: range) -> float:
        """What a machine sends for each snapshot of these stages. Replicas keep copies too, and share this work."""
        num_copies = min(NUM_BACKUPS, self.num_machines) + min(NUM_KEEPERS, self.num_pipelines) - 1
        return self.snapshot_bytes(stages) * num_copies / self.num_pipelines

    def traffic(self, seconds: float, *, is_whole_run: bool) -> tuple[list[float], float]:
        """The bytes that each machine of `held` sends in this time, and the mean of those that they receive.

        Only the mean is known, because backups go to the machines that have room for a takeover.
        """
        manifest = self.manifest
        num_snapshots = seconds / manifest.sync.snapshot_interval_s
        if is_whole_run:
            num_snapshots = math.ceil(num_snapshots) - 1
        mutual = [self._mutual_bytes(own, seconds, is_whole_run=is_whole_run) for own in self.held]
        backups = [num_snapshots * self.backup_bytes(own) for own in self.held]
        final = [is_whole_run * self.snapshot_bytes(own) for own in self.held]
        to_bootstrap = num_snapshots * self.snapshot_bytes(manifest.stages) / self.num_pipelines
        downloads = sum(backups) - to_bootstrap + text_bytes(manifest, None, num_tokens=seconds * self.tokens_per_s)
        if is_whole_run:
            downloads += hub_size_factor(manifest) * manifest.initial_files_bytes
            downloads += len(self.held) * first_data_bytes(manifest)
        return [*map(math.fsum, zip(mutual, backups, final, strict=True))], fmean(mutual) + downloads / len(self.held)

    def _mutual_bytes(self, stages: range, seconds: float, *, is_whole_run: bool) -> float:
        """What a machine both sends and receives. In an evaluation, stage 0 sends the activations to each other stage."""
        manifest = self.manifest
        visits = min(1.0, sum(map(manifest.pipeline.visit_fraction, stages)))
        total = seconds * (visits * self.tokens_per_s * self.bytes_per_token + self._steady_bytes_per_s(stages))
        num_remote = len(manifest.stages) - len(self.held[0])
        stage_bytes = NUM_HELDOUT * self._codec.activations.num_bytes
        forward_s = self._microbatch_tokens * FLOPS_PER_WEIGHT / PASSES * manifest.num_parameters / self.flops
        evaluation_s = NUM_HELDOUT * forward_s + 2 * num_remote * stage_bytes / self.uplink_bytes_per_s
        num_evaluations = seconds / max(manifest.sync.planned_round_s, evaluation_s / EVALUATION_FRACTION)
        if is_whole_run:
            num_evaluations = 1 + max(num_evaluations, min(NUM_CURVE_PARTS, seconds / manifest.sync.planned_round_s))
            total += 2 * links.NUM_FIRST_PROBES * (len(self.held) - 1) * self._probe_bytes
        return total + num_evaluations * stage_bytes * (num_remote if 0 in stages else len(stages)) / self.num_pipelines

    def _steady_bytes_per_s(self, stages: range) -> float:
        """The directory, the probes of links, and averaging with replicas."""
        manifest = self.manifest
        num_partners = min(manifest.num_partners, self.num_pipelines - 1)
        averaging = num_partners * manifest.sync.bytes_per_weight * self.snapshot_bytes(stages) / 4
        directory = directory_bytes_per_s(1 + self.num_machines + self.num_pipelines * len(manifest.stages))
        return directory + self._probe_bytes / links.PAUSE_S + averaging / manifest.planned_period_s

    @property
    def _probe_bytes(self) -> float:
        limit = min(links.MAX_PROBE_BYTES, links.PROBE_S * self.uplink_bytes_per_s)
        return max(links.MIN_PROBE_BYTES, min(self._codec.mean_bytes, limit))

    @property
    def _codec(self) -> ActivationCodec:
        return ActivationCodec.of_run(self.manifest)

    @property
    def _microbatch_tokens(self) -> int:
        return self.manifest.pipeline.microbatch_sequences * self.manifest.sequence_tokens

    @functools.cached_property
    def _layers(self) -> tuple[range, ...]:
        return self.manifest.decoder.stage_layers(len(self.manifest.stages))

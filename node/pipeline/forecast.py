"""The speed and the traffic that a run with stages will have on equal machines.

Each machine holds about equally many consecutive stages. Machines beyond one per stage form further pipelines, whose
replicas average. The time of an iteration comes from the planner's cost model.

The traffic depends on a machine's stages and on the real speed, which are not known in advance. So it is given as rates.
Failures and moves of stages are not counted.
"""

import functools
import itertools
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.checkpoints.sharing import NUM_KEEPERS
from node.data.traffic_estimate import directory_bytes_per_s
from node.limits.monitor import WIRE_OVERHEAD
from node.pipeline.memory import StageEstimate
from node.pipeline.passes import links
from node.pipeline.passes.codec import ActivationCodec
from node.pipeline.planning.swarm_costs import PASSES, expected_iteration_s
from node.pipeline.steps import NUM_HELDOUT
from node.rounds.evaluation import EVALUATION_FRACTION
from node.swarm.time_left import NUM_CURVE_PARTS
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_LINKS
from protocol.run.sizes import exchange_plan
from protocol.run.stages import have_room, trained_per_stage
from protocol.run.step_rule import batch_sequences

LATENCY_S = 0.02
"""Assumed between two homes, in one direction."""
NUM_BACKUPS = 2
"""Another machine and the bootstrap node download each snapshot of a stage."""
_MESSAGE_BYTES = 1000
"""The messages that go with one payload."""


def flops_with_optimizations(estimate: StageEstimate, *, flops: float, num_machines: int) -> float:
    """The speed that remains if this many equal machines need activation checkpointing, which repeats each forward pass."""
    stages = estimate.manifest.stages
    plain = (memory for optimizations, memory in estimate.memories.items() if not optimizations.checkpointing)
    fits = any(have_room([memory] * min(num_machines, len(stages)), stages) for memory in plain)
    return flops if fits else flops * PASSES / (PASSES + 1)


class Upload(NamedTuple):
    """The bytes that a machine sends, with the headers of TCP and IP."""

    per_token: float
    """Activations and their gradients, for each token that the machine computes."""
    per_s: float
    """The directory, probes of links, evaluations, and averaging with replicas."""
    per_backup: float
    once: float
    """Mostly the final weights."""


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
        uplink = self.uplink_bytes_per_s
        other_bytes_per_s = max(self._sent_per_s(stages, tokens_per_s=0.0) for stages in self.held)
        free = max(uplink - other_bytes_per_s, uplink / 2) / WIRE_OVERHEAD
        iteration_s = expected_iteration_s(manifest, self.held, flops=self.flops, bytes_per_s=free, latency_s=LATENCY_S)
        return batch_sequences(manifest) * manifest.sequence_tokens / iteration_s

    @property
    def computing_fraction(self) -> float:
        """The fraction of the time in which an average machine computes."""
        model = self.manifest.decoder
        layers = model.stage_layers(len(self.manifest.stages))
        visited = sum(self.manifest.pipeline.visit_fraction(stage) * len(own) for stage, own in enumerate(layers))
        num_weights = visited * model.layer_parameters + model.vocab_size * model.hidden_size
        return self.tokens_per_s * FLOPS_PER_WEIGHT * num_weights / (len(self.held) * self.flops)

    @property
    def daily_bytes(self) -> float:
        """What the busiest machine sends in a day."""
        return 86_400 * max(self._sent_per_s(stages, tokens_per_s=self.tokens_per_s) for stages in self.held)

    def upload(self, stages: Collection[int], *, num_replicas: int = 1) -> Upload:
        """The upload of a machine with these stages. Replicas take turns to send snapshots, so their figure for
        backups is a mean."""
        manifest = self.manifest
        num_stages = len(manifest.stages)
        num_weights = sum(map(trained_per_stage(manifest).__getitem__, stages))
        # Wherever a micro-batch leaves the machine, its gradient later leaves in the other direction.
        num_exits = sum((stage + 1) % num_stages not in stages for stage in stages)
        per_token = 2 * num_exits * (self._codec.mean_bytes + _MESSAGE_BYTES) / self._microbatch_tokens
        # In an evaluation, stage 0 sends activations to each other stage, and gets them back.
        num_hops = num_stages - len(stages) if 0 in stages else len(stages)
        evaluation = num_hops * self._heldout_bytes / num_replicas
        plan = exchange_plan(manifest)
        averaging = min(plan.num_partners, num_replicas - 1) * manifest.sync.bytes_per_weight * num_weights
        per_s = (
            directory_bytes_per_s(1 + self.num_machines + max(num_stages, self.num_machines))
            + self._probe_bytes / links.PAUSE_S
            + evaluation / self._evaluation_interval_s
            + averaging / plan.planned_period_s
        )
        num_copies = min(NUM_BACKUPS, self.num_machines) + min(NUM_KEEPERS, num_replicas) - 1
        per_backup = 4 * num_weights * num_copies / num_replicas
        first_probes = 2 * links.NUM_FIRST_PROBES * (min(self.num_machines, MAX_LINKS) - 1) * self._probe_bytes
        once = 4 * num_weights + first_probes + NUM_CURVE_PARTS * evaluation
        return Upload(*(WIRE_OVERHEAD * part for part in (per_token, per_s, per_backup, once)))

    def _sent_per_s(self, stages: range, *, tokens_per_s: float) -> float:
        upload = self.upload(stages, num_replicas=self.num_pipelines)
        visit_fraction = min(1.0, sum(map(self.manifest.pipeline.visit_fraction, stages)))
        backups = upload.per_backup / self.manifest.sync.snapshot_interval_s
        return visit_fraction * tokens_per_s * upload.per_token + upload.per_s + backups

    @property
    def _evaluation_interval_s(self) -> float:
        manifest = self.manifest
        forward_s = self._microbatch_tokens * FLOPS_PER_WEIGHT / PASSES * manifest.num_parameters / self.flops
        sending_s = 2 * (len(manifest.stages) - len(self.held[0])) * self._heldout_bytes / self.uplink_bytes_per_s
        return max(manifest.sync.planned_round_s, (NUM_HELDOUT * forward_s + sending_s) / EVALUATION_FRACTION)

    @property
    def _heldout_bytes(self) -> int:
        return NUM_HELDOUT * self._codec.activations.num_bytes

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

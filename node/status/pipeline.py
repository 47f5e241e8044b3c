"""The part of the status document about a model in stages: its machines, recent paths and the bottleneck.

Each machine has two resources, its device and its uplink. The bottleneck is the resource that needs the
most time for an average micro-batch of the pipeline. Latency and averaging are not counted.
"""

import itertools
import math
from collections import Counter
from collections.abc import Sequence

from node.status.document import Bottleneck, MachineStatus, PathStop, PipelineStatus, StageStatus, display_name
from node.status.machines import SeenMachine
from node.swarm.missing_stages import missing_stages_text
from node.units import rate
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_MACHINES, MAX_PATHS, PATH_ID_CHARS, PeerRecord, tail_of
from protocol.run.run_facts import RunFacts
from protocol.run.stages import MIN_PASS_S, holds_stage

_VALUE_BYTES = {"q4": 0.52, "bf16": 2.0}
"""The approximate size of one value in a payload. The codec has the exact size, but it needs torch."""


def stage_statuses(manifest: Manifest, records: Sequence[PeerRecord]) -> list[StageStatus]:
    """Each stage, according to these live peers."""
    statuses = []
    for stage, layers in enumerate(manifest.decoder.stage_layers(len(manifest.stages)) if manifest.stages else ()):
        forward_s = [record.forward_s for record in records if holds_stage(record) and record.stage == stage]
        status = StageStatus(
            stage=stage,
            first_layer=layers[0],
            last_layer=layers[-1],
            peers=len(forward_s),
            microbatches_per_s=math.fsum(1.0 / max(pass_s, MIN_PASS_S) for pass_s in forward_s if pass_s),
        )
        statuses.append(status)
    return statuses


def pipeline_status(
    facts: RunFacts, machines: Sequence[SeenMachine], records: Sequence[PeerRecord]
) -> PipelineStatus | None:
    """The pipeline of these live machines; None in a run without stages. `records` include their own, unfolded ones."""
    if not (stages := facts.manifest.stages):
        return None
    live = {record.peer for machine in machines for record in (machine.record, *machine.stage_peers.values())}
    missing = (
        ""
        if facts.has_ended or facts.awaits_peers
        else missing_stages_text((record for record in records if record.peer in live), stages)
    )
    return _PipelineBuilder(facts.manifest, machines).status(missing and f"{missing}.")


class _PipelineBuilder:
    def __init__(self, manifest: Manifest, machines: Sequence[SeenMachine]) -> None:
        self._manifest = manifest
        ordered = sorted(
            machines, key=lambda machine: (min(self._stages_of(machine), default=math.inf), machine.record.peer)
        )
        self._machines = ordered[:MAX_MACHINES]
        training = {
            PathStop(stage=stage, machine=place): record
            for place, machine in enumerate(self._machines)
            for stage, record in machine.stage_peers.items()
            if record.state == "training" and stage in manifest.stages
        }
        self._training = training if {stop.stage for stop in training} == set(manifest.stages) else {}
        """Empty while the pipeline waits, because the measurements are then out of date."""
        self._paths = self._recent_paths()
        self._uplinks = self._uplink_speeds()

    def status(self, why_waiting: str) -> PipelineStatus:
        uplink_s = self._uplink_s()
        machines = [self._machine(place, uplink_s.get(place, 0.0)) for place in range(len(self._machines))]
        is_measured = self._paths and all(record.forward_s for record in self._training.values())
        return PipelineStatus(
            machines=machines,
            paths=self._paths[:MAX_PATHS],
            bottleneck=self._bottleneck(machines) if is_measured else None,
            why_waiting=why_waiting,
        )

    def _stages_of(self, machine: SeenMachine) -> list[int]:
        """The stages that the machine holds, or has been told to load."""
        offer = machine.offer
        placed = [] if offer is None else offer.placement.stages.get(tail_of(machine.record.peer), [])
        return [stage for stage in self._manifest.stages if stage in machine.stage_peers or stage in placed]

    def _machine(self, place: int, uplink_s: float) -> MachineStatus:
        machine = self._machines[place]
        record = machine.record
        stages = self._stages_of(machine)
        held = [stage for stage in stages if stage in machine.stage_peers and holds_stage(machine.stage_peers[stage])]
        stage_bytes = [] if machine.offer is None else machine.offer.memory.stage_bytes
        compute_s = math.fsum(self._compute_s(stop) for stop in self._training if stop.machine == place)
        return MachineStatus(
            peer=record.peer,
            name=display_name(record.name, record.peer),
            stages=held,
            loading=[stage for stage in stages if stage not in held],
            used_bytes=sum(num_bytes for stage, num_bytes in enumerate(stage_bytes) if stage in stages),
            room_bytes=0 if machine.offer is None else machine.offer.memory.room_bytes,
            compute_s=compute_s,
            uplink_s=uplink_s,
        )

    def _recent_paths(self) -> list[list[PathStop]]:
        """The peers of stage 0 take turns. Paths through peers that no longer train are left out."""
        stops = {record.peer[-PATH_ID_CHARS:]: stop for stop, record in self._training.items()}
        published = [record.paths for stop, record in self._training.items() if stop.stage == 0]
        paths = filter(None, itertools.chain.from_iterable(itertools.zip_longest(*published)))
        return [[stops[peer] for peer in path] for path in paths if all(peer in stops for peer in path)]

    def _compute_s(self, stop: PathStop) -> float:
        """The tokens that a peer reports show which fraction of the micro-batches visits it."""
        record = self._training[stop]
        total = sum(record.tokens_per_s for record in self._training.values() if record.stage == 0)
        fraction = min(record.tokens_per_s / total, 1.0) if total else 1.0
        return fraction * (record.forward_s + record.backward_s + record.loss_s)

    def _uplink_speeds(self) -> dict[int, float]:
        """For each machine that has measured it, the most bytes per second that it has sent."""
        speeds = (max((note.bytes_per_s for note in machine.links), default=0.0) for machine in self._machines)
        return {place: speed for place, speed in enumerate(speeds) if speed >= 1.0}

    def _uplink_s(self) -> dict[int, float]:
        """Where a path changes machines, one machine sends the activations and the other their gradient."""
        spec = self._manifest.pipeline
        num_tokens = spec.microbatch_sequences * self._manifest.inner.sequence_tokens
        payload_bytes = num_tokens * self._manifest.decoder.hidden_size * _VALUE_BYTES[spec.codec]
        num_payloads: Counter[int] = Counter()
        for path in self._paths:
            for sender, receiver in itertools.pairwise([*path, path[0]]):
                if sender.machine != receiver.machine:
                    num_payloads.update((sender.machine, receiver.machine))
        return {
            place: number / len(self._paths) * payload_bytes / self._uplinks[place]
            for place, number in num_payloads.items()
            if place in self._uplinks
        }

    def _bottleneck(self, machines: list[MachineStatus]) -> Bottleneck:
        place, machine = max(enumerate(machines), key=lambda item: max(item[1].compute_s, item[1].uplink_s))
        if machine.uplink_s > machine.compute_s:
            text = (
                f"The bottleneck is the uplink of {machine.name}: at {rate(self._uplinks[place])}, it sends for "
                f"{_time_text(machine.uplink_s)} per micro-batch."
            )
            return Bottleneck(machine=place, resource="uplink", text=text)
        text = f"The bottleneck is the speed of {machine.name}: it computes for {_time_text(machine.compute_s)} per micro-batch."
        return Bottleneck(machine=place, resource="compute", text=text)


def _time_text(seconds: float) -> str:
    return f"{seconds:.{3 if seconds < 0.1 else 2}f} s"

"""What the peers' records say about each stage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from statistics import median

from protocol.discovery.directory import Directory, DirectoryView
from protocol.identity import PeerId
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord

Records = Mapping[PeerId, PeerRecord]


class StageView(DirectoryView):
    """The part of the directory that lists the peers of one stage.

    Averaging, snapshots and joining use this view, so they need no special code for models that are split into stages.

    Args:
        directory: the directory of all peers.
        stage: the stage whose peers to list.
    """

    def __init__(self, directory: Directory, stage: int) -> None:
        self._directory = directory
        self._stage = stage

    @property
    def peers(self) -> Records:
        """The other live peers of the stage."""
        records = self._directory.peers
        return {peer: record for peer, record in records.items() if record.stage == self._stage}

    async def refresh(self, *, extra: bytes | None = None) -> Records:
        """Read the directory again; returns the new `peers`."""
        await self._directory.refresh(extra=extra)
        return self.peers


BACKWARD_MULTIPLIER = 2.0
"""A backward pass has this many times the operations of a forward pass, without activation checkpointing."""
MAX_MACHINE_SPEEDUP = 4.0
"""A machine counts as at most this many times as fast as the median, so that a false claim has little effect."""


def machine_seconds(records: Records, manifest: Manifest) -> dict[PeerId, float]:
    """For each machine of these stage peers, the seconds in which it computes one micro-batch in all its stages.

    Passes that have not been measured are estimated from the forward pass.
    """
    model = manifest.decoder
    first_layers = model.stage_layers(manifest.pipeline.stages)[0]
    head_ratio = model.vocab_size * model.hidden_size / (len(first_layers) * model.layer_parameters)
    usual_s = median([record.forward_s for record in records.values() if record.forward_s > 0.0] or [1.0])
    seconds: dict[PeerId, float] = defaultdict(float)
    for record in records.values():
        forward_s = record.forward_s or usual_s
        seconds[record.machine] += forward_s + (record.backward_s or BACKWARD_MULTIPLIER * forward_s)
        if record.stage == 0:
            seconds[record.machine] += record.loss_s or (1.0 + BACKWARD_MULTIPLIER) * head_ratio * forward_s
    least_s = median([*seconds.values()] or [0.0]) / MAX_MACHINE_SPEEDUP
    return {machine: max(each, least_s) for machine, each in seconds.items()}


def has_shared_machine(records: Records) -> bool:
    """Whether some machine trains several stages."""
    machines = [record.machine for record in stage_peers(records).values()]
    return len(set(machines)) < len(machines)


def stage_peers(records: Records) -> dict[PeerId, PeerRecord]:
    """The records of the peers that are training a stage."""
    return {peer: r for peer, r in records.items() if r.state == "training" and r.stage is not None}

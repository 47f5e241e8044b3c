"""What the directory says about snapshots: which ones are offered, by which nodes, and how far the swarm is."""

import hashlib
import statistics
from collections.abc import Iterable, Mapping

from node.swarm.run_state import RunState
from protocol.discovery.directory import Directory
from protocol.identity import PeerId
from protocol.run.ledger import num_used
from protocol.run.loss_scale import guessing_loss, has_known_loss_scale
from protocol.run.records import LedgerState, SnapshotRef, TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.run_time import median_per_invitation

RESUME_LAG_FACTOR = 8
"""Weights of this age are always recent enough to continue from, if there are no newer ones.
In multiples of `sync.planned_round_s`."""


def max_lag(run: RunState) -> int:
    """A peer whose weights are more than this many rounds behind the swarm replaces them by a snapshot."""
    max_lag_s = max(RESUME_LAG_FACTOR * run.facts.times.planned_s, run.manifest.sync.snapshot_interval_s)
    return run.facts.times.num_rounds_in(max_lag_s)


class AvailableSnapshots:
    """The snapshots of one part of the model that may be adopted: those that the control record approves, and those that a
    trusted peer lists. Any peer can deliver them, because the blob's hash is checked."""

    def __init__(self, run: RunState) -> None:
        self.run = run

    @property
    def approved(self) -> SnapshotRef | None:
        """This part of the newest approved checkpoint."""
        approved = self.run.facts.control.approved
        return None if approved is None else self.run.own_part(approved)

    @property
    def snapshots(self) -> list[SnapshotRef]:
        """The snapshots that may be adopted and that some node offers now, the one with the most training first.

        An old approved one is left out while trusted peers train, because they soon publish a better one.
        """
        found = {*vouched_snapshots(self.run.trusted_replicas), *handed_over_snapshots(self.run.directory)}
        approved = self.approved
        if approved is not None and self.holders(approved):
            lag = (self.swarm_round or 0) - approved.round
            is_old = lag > max_lag(self.run) and self.is_reached(approved.ledger) and not self.run.facts.has_ended
            found = found if is_old else {approved, *found}
        return newest_first(found, self.run.facts)

    def is_reached(self, ledger: LedgerState) -> bool:
        """Whether a trusted trainer's weights have at least as many used work units as this ledger."""
        units = self.run.facts.ledger.units
        others = [record.ledger or LedgerState() for record in self.run.trusted_replicas.values()]
        return any(num_used(other, units) >= num_used(ledger, units) for other in others)

    @property
    def sources(self) -> dict[PeerId, TrainerRecord]:
        """The peers that serve the snapshots in their records."""
        return self.run.replicas | self.run.directory.handing_over

    @property
    def awaited(self) -> list[TrainerRecord]:
        """The peers that are about to hand over training which no trainer has, but do not offer it yet."""
        return [
            record
            for record in self.run.directory.handing_over.values()
            if record.ledger is not None and not _newest_weights(record) and not self.run.is_in_training(record.ledger)
        ]

    def holders(self, ref: SnapshotRef) -> list[PeerId]:
        """The nodes that offer this snapshot, trusted ones first. Each peer has its own order, which spreads the load."""
        is_trusted = {peer: record.is_trusted for peer, record in self.sources.items() if lists(record, ref)}
        bootstrap = self.run.bootstrap_record
        if self.approved is not None and ref.root == self.approved.root and bootstrap and not bootstrap.wants_state:
            is_trusted[PeerId(bootstrap.peer)] = bootstrap.is_trusted
        order = {peer: hashlib.sha256(f"{self.run.peer}/{peer}".encode()).digest() for peer in is_trusted}
        return sorted(is_trusted, key=lambda peer: (not is_trusted[peer], order[peer]))

    def finishers(self, round: int) -> dict[PeerId, TrainerRecord]:
        """The trainers of this part, and those that have left it with a result or after this many rounds."""
        alike = self.run.with_own_part({**self.run.directory.departed, **self.run.directory.handing_over})
        return {peer: r for peer, r in alike.items() if r.result is not None or r.round >= round} | self.run.replicas

    @property
    def is_requested(self) -> bool:
        """Whether a node asks for a new snapshot: a peer of this part, or for a full model also the bootstrap node."""
        askers = self.run.with_own_part(self.run.directory.peers).values()
        bootstrap = self.run.bootstrap_record if self.run.stage is None else None
        return any(record is not None and record.wants_state for record in [*askers, bootstrap])

    @property
    def swarm_round(self) -> int | None:
        """See `RunState.round_of`."""
        return self.run.round_of(self.run.replicas.values())

    @property
    def reported_loss(self) -> float:
        """The median of the held-out losses that trusted trainers report, or the loss of random guessing if there is none.

        The scripts of a custom model may measure it on different data, so their reports set no limit.
        """
        manifest = self.run.manifest
        records = self.run.trusted_replicas.values()
        losses = [(record.invitation, record.heldout_loss) for record in records if record.heldout_loss is not None]
        return median_per_invitation(losses) if losses and has_known_loss_scale(manifest) else guessing_loss(manifest)


def newest_first(refs: Iterable[SnapshotRef], facts: RunFacts) -> list[SnapshotRef]:
    """The snapshots by their training. This is the order in which they are tried, and decides nothing."""
    return sorted(refs, key=lambda ref: (facts.training_in(ref.ledger), ref.round, ref.root), reverse=True)


def lists(record: TrainerRecord, ref: SnapshotRef) -> bool:
    """Whether a peer offers these weights, under whatever round."""
    return any(listed.root == ref.root for listed in record.snapshots)


def handed_over_snapshots(directory: Directory) -> dict[SnapshotRef, list[PeerId]]:
    """The weights with which trusted peers have stopped training, each with the peers that offer it."""
    holders: dict[SnapshotRef, list[PeerId]] = {}
    for peer, record in sorted(directory.handing_over.items()):
        if (ref := _newest_weights(record)) is not None:
            holders.setdefault(ref, []).append(peer)
    return holders


def _newest_weights(record: TrainerRecord) -> SnapshotRef | None:
    """While a peer saves its checkpoint, it still lists older snapshots."""
    if record.state != "paused" or record.ledger is None:
        return None
    newest = (ref for ref in reversed(record.snapshots) if ref.ledger.num_steps == record.ledger.num_steps)
    return record.result or next(newest, None)


def vouched_snapshots(trusted: Mapping[PeerId, TrainerRecord]) -> dict[SnapshotRef, list[PeerId]]:
    """The snapshots that these trusted trainers list, each with the peers that list it. Snapshots of rounds
    that most of them have not reached are left out, unless they are finished."""
    holders: dict[SnapshotRef, list[PeerId]] = {}
    for peer, record in sorted(trusted.items()):
        for ref in set(record.snapshots):
            holders.setdefault(ref, []).append(peer)
    newest = statistics.median_high([record.round for record in trusted.values()] or [0]) + 1
    return {ref: peers for ref, peers in holders.items() if ref.round <= newest or ref.end.is_finished}

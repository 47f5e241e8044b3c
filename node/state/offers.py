"""What the directory says about snapshots: which ones are offered, by which nodes, and how far the swarm is."""

import math
import statistics
from collections.abc import Mapping

from node.swarm.session import Session
from protocol.directory import SwarmView
from protocol.identity import PeerId
from protocol.records import PeerRecord, SnapshotRef


class Offers:
    """The snapshots that other nodes offer for one part of the model.

    Args:
        view: the peers that train this part.
    """

    def __init__(self, session: Session, view: SwarmView) -> None:
        self._session = session
        self.view = view

    @property
    def organiser(self) -> dict[PeerId, PeerRecord]:
        """The record of the organiser's bootstrap node, if it is online."""
        organiser = self._session.manifest.organiser
        records = self._session.service.directory.peers.items()
        return {peer: record for peer, record in records if peer == organiser and record.role == "bootstrap"}

    @property
    def donors(self) -> Mapping[PeerId, PeerRecord]:
        """The nodes whose snapshots may be used: the trainers, or the organiser's node if there are none."""
        return self.view.trainers or self.organiser

    @property
    def snapshots(self) -> set[SnapshotRef]:
        """All snapshots that the donors list."""
        return {ref for record in self.donors.values() for ref in record.snapshots}

    def holders(self, ref: SnapshotRef) -> list[PeerId]:
        """The nodes that list this snapshot."""
        records = self.view.trainers | self.organiser
        return [peer for peer, record in records.items() if ref in record.snapshots]

    @property
    def swarm_round(self) -> int | None:
        """The median round of the live trainers; None if there are none."""
        rounds = [record.round for record in self.view.trainers.values()]
        return statistics.median_low(rounds) if rounds else None

    @property
    def reported_loss(self) -> float:
        """The median of the held-out losses that the trainers report, or the loss of random guessing if there is none.
        False reports of a minority hardly change a median."""
        losses = [record.val_loss for record in self.view.trainers.values() if record.val_loss is not None]
        return statistics.median_low(losses) if losses else math.log(self._session.manifest.model.vocab_size)

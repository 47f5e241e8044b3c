"""The objects that all parts of a training peer use."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from averaging.clock import RoundClock
from node.events.log import EventLog
from node.runtime.compute import Compute
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from node.swarm.service import Resources, Service
from protocol.identity import Identity, PeerId
from protocol.run.control import Control
from protocol.run.invitations import member_of
from protocol.run.ledger import Ledger
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord, reads_data
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.slots import Member


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """One peer's participation in one run.

    Args:
        manifest: describes the run.
        service: the peer's network services, directory and blob store.
        compute: runs all work that uses torch.
        clock: gives the current round.
        progress: the peer's counters.
        announcement: what the peer tells the swarm about itself.
    """

    manifest: Manifest
    service: Service
    compute: Compute
    clock: RoundClock
    progress: Progress
    announcement: Announcement

    @classmethod
    def create(
        cls,
        signed: SignedManifest,
        resources: Resources,
        *,
        compute: Compute,
        name: str = "",
        service_type: Callable[..., Service] = Service,
    ) -> Session:
        """Create the service, the clock and the counters of a peer called `name`."""
        manifest, unix_time = signed.manifest, resources.unix_time
        progress = Progress(traffic=resources.transport.traffic)
        member = member_of(resources.identity.peer_id, resources.certificate)
        announcement = Announcement(
            run=manifest.run_id,
            peer=resources.identity.peer_id,
            name=name,
            progress=progress,
            certificate=resources.certificate,
            control_version=lambda: service.membership.control.version,
            ledger=lambda: service.membership.ledger.state if member.is_trusted else None,
            unix_time=unix_time,
        )
        service: Service = service_type(signed, resources, record=announcement.record)
        clock = RoundClock(
            round_s=manifest.sync.round_s,
            has_end=manifest.has_end,
            unix_time=unix_time,
            own=member,
            control=lambda: service.membership.control,
        )
        return cls(
            manifest=manifest,
            service=service,
            compute=compute,
            clock=clock,
            progress=progress,
            announcement=announcement,
        )

    @property
    def control(self) -> Control:
        """The newest control record."""
        return self.service.membership.control

    @property
    def ledger(self) -> Ledger:
        """The data that the trusted peers have used. A rollback replaces this object."""
        return self.service.membership.ledger

    @property
    def total_rounds(self) -> int:
        """The number of rounds after which the run ends; 0 if it has no end, or that is not known yet. It can change."""
        return self.service.membership.total_rounds

    @property
    def expected_rounds(self) -> float:
        """An estimate of the number of rounds of the whole run; infinite if it has no end, or no speed is known."""
        known = self.total_rounds or math.inf
        if not self.manifest.sync.total_tokens or self.ledger.last_round:
            return known
        round_tokens = self._trusted_tokens_per_s() * self.manifest.sync.round_s
        if not round_tokens:
            return known
        position = self.progress.round if self.clock.started_at_s is None else self.clock.position
        return min(known, position + self.ledger.tokens_left / round_tokens)

    @property
    def expected_tokens(self) -> float:
        """The tokens that this peer would train in the whole run; infinite if that has no end, or no speed is known."""
        sync = self.manifest.sync
        if not (tokens_per_s := self.progress.tokens_per_s):
            return math.inf
        share = tokens_per_s / (self._trusted_tokens_per_s() or tokens_per_s)
        run_s = (self.total_rounds or math.inf) * sync.round_s
        return min(share * (sync.total_tokens or math.inf), tokens_per_s * run_s)

    @property
    def is_end_agreed(self) -> bool:
        """Whether the data is used up, and all trusted trainers list the same last round, so that it cannot change any more.

        The remaining rounds then end at once. A peer of a large swarm sees only some trainers, so it follows the clock.
        """
        directory = self.service.directory
        if not self.ledger.last_round or directory.level:
            return False
        ledgers = [record.ledger for record in directory.trusted_trainers.values()]
        return all(each is not None and each.last_round == self.ledger.last_round for each in ledgers)

    def _trusted_tokens_per_s(self) -> float:
        directory = self.service.directory
        trainers = directory.trusted_trainers
        speeds = [
            r.tokens_per_s for peer, r in directory.neighbours.items() if peer in trainers and reads_data(r.stage)
        ]
        if self.member.is_trusted and reads_data(self.announcement.stage):
            speeds.append(self.progress.tokens_per_s)
        return sum(speeds) * (1 << directory.level)  # the neighbours are one bucket of the directory

    @property
    def has_ended(self) -> bool:
        """Whether the organiser's node has approved the weights of the last round."""
        return self.service.membership.has_ended

    @property
    def member(self) -> Member:
        """This peer's own invitation and trust."""
        return member_of(self.identity.peer_id, self.service.resources.certificate)

    @property
    def leader_record(self) -> dict[PeerId, PeerRecord]:
        """The record of the leader's bootstrap node by its peer id; empty if that node is offline."""
        leader = self.service.membership.leader
        record = self.service.directory.peers.get(leader)
        return {leader: record} if record is not None and record.role == "bootstrap" else {}

    @property
    def identity(self) -> Identity:
        """The key of this peer."""
        return self.service.resources.identity

    @property
    def events(self) -> EventLog:
        """The event log of this node."""
        return self.service.resources.events

    @property
    def folder(self) -> Path | None:
        """The folder of the run; None in simulations, which write nothing to disk."""
        return self.service.resources.folder

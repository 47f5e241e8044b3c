"""What a node tells the swarm about itself. Its record in the directory is made from this, its `Progress` and its `RunFacts`."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from node.swarm.progress import Progress
from protocol.helpers.safe_text import printable
from protocol.identity import PeerId, RunId
from protocol.run.invitations import Certificate, member_of
from protocol.run.records import (
    MAX_LINKS,
    MAX_LOSS,
    MAX_REJECTED,
    MAX_SECONDS,
    PATH_ID_CHARS,
    AuditVerdict,
    Commitment,
    LedgerState,
    LocalLosses,
    MachineNote,
    PauseReason,
    PeerRecord,
    SnapshotRef,
)
from protocol.run.run_facts import RunFacts
from protocol.version import VERSION

AnnouncedState = Literal["joining", "waiting", "training", "paused", "serving", "leaving"]

LINK_BYTES = 56
"""Size of a network link in a record."""
INVITATION_NOTE_BYTES = 66
"""Size of an `InvitationNote` with counts below 65,536."""
MAX_PATH_STOPS = 96
"""The paths in a record name at most this many peers, with 5 bytes each. They take the room of the verdicts and the
commitment, which a run with stages does not have."""
LISTS_BYTES = 2200
"""Size limit of the addresses, network links and invitation notes in a record. The rest of a record takes at most 5.3 KiB."""


@dataclass(kw_only=True)
class Announcement:
    """A node's role, state and offers. Other peers see a change after the next heartbeat.

    `PeerRecord` explains the fields. On a training peer, `Lifecycle` sets the state,
    `StageMachine` the offer, `Snapshots` the snapshots, and `Prover` the commitment.
    """

    run: RunId
    peer: PeerId
    name: str
    facts: RunFacts
    progress: Progress
    certificate: Certificate | None = None
    verdicts: Callable[[], list[AuditVerdict]] = list
    run_started_at_s: Callable[[], float | None] = lambda: None
    unix_time: Callable[[], float] = time.time
    role: Literal["trainer", "bootstrap", "machine"] = "trainer"
    state: AnnouncedState = "joining"
    pause_reason: PauseReason | None = None
    duty: int = 100
    is_throttled: bool = False
    is_relay: bool = False
    stage: int | None = None
    offer: MachineNote | None = None
    num_rollbacks: int = 0
    snapshots: Sequence[SnapshotRef] = ()
    local_losses: LocalLosses | None = None
    commitment: Commitment | None = None
    wants_state: bool = False
    batches_hash: int = 0
    is_done: bool = False
    result: SnapshotRef | None = None
    rejected: Sequence[str] = ()
    _sequence: int = 0

    def ledger(self) -> LedgerState | None:
        """The training in this node's weights. A public peer publishes none, and a machine has no weights."""
        has_ledger = self.role != "machine" and member_of(self.peer, self.certificate).is_trusted
        return self.facts.trained.state if has_ledger else None

    def record(self, addresses: Sequence[str]) -> PeerRecord:
        """Create this node's current record.

        The sequence number always increases: it follows the clock, so that it increases over restarts, and grows by one
        if the clock has been set back.
        """
        self._sequence = max(self._sequence + 1, int(1000 * self.unix_time()))
        progress = self.progress
        room_bytes = max(0, LISTS_BYTES - sum(map(len, addresses[:8])))
        links = list(progress.links)[: min(MAX_LINKS, room_bytes // LINK_BYTES)]
        room_bytes -= len(links) * LINK_BYTES
        is_trusted = member_of(self.peer, self.certificate).is_trusted
        return PeerRecord(
            run=self.run,
            peer=self.peer,
            sequence=self._sequence,
            role=self.role,
            state="serving" if (self.role, self.state) == ("machine", "training") else self.state,
            pause_reason=self.pause_reason,
            duty=self.duty,
            is_throttled=self.is_throttled,
            is_relay=self.is_relay,
            num_relayed=progress.traffic.num_relayed_peers,
            certificate=self.certificate,
            control_number=self.facts.control.number,
            num_rollbacks=self.num_rollbacks,
            name=printable(self.name)[:32],
            version=VERSION,
            addresses=list(addresses)[:8],
            sent_at_s=self.unix_time(),
            stage=self.stage,
            offer=self.offer,
            iteration=progress.iteration,
            forward_s=progress.forward_s,
            backward_s=progress.backward_s,
            loss_s=progress.loss_s,
            links=links,
            paths=_path_notes(progress.paths),
            round=progress.round,
            step=progress.step,
            run_started_at_s=self.run_started_at_s(),
            tokens=progress.tokens,
            tokens_per_s=round(progress.current_tokens_per_s, 1),
            payload_s=min(progress.payload_s, MAX_SECONDS),
            useful_round_s=min(progress.useful_round_s, MAX_SECONDS),
            evaluation_s=min(progress.evaluation_s, MAX_SECONDS),
            ledger=self.ledger(),
            is_cut_off=self.facts.cut_off.is_active,
            train_loss=_reportable(progress.train_loss),
            gradient_norm=progress.gradient_norm,
            heldout_loss=_reportable(progress.reported_loss),
            heldout_round=progress.heldout_round,
            has_diverged=progress.has_diverged,
            sent_bytes=progress.traffic.sent_bytes,
            received_bytes=progress.traffic.received_bytes,
            exchanges_ok=progress.exchanges_ok,
            exchanges_failed=progress.exchanges_failed,
            recent=list(progress.recent),
            invitations=progress.partners.notes[: room_bytes // INVITATION_NOTE_BYTES] if is_trusted else [],
            commitment=self.commitment,
            verdicts=self.verdicts(),
            snapshots=list(self.snapshots[-2:]),
            local_losses=self.local_losses,
            wants_state=self.wants_state,
            batches_hash=self.batches_hash,
            is_done=self.is_done,
            result=self.result,
            rejected=list(self.rejected[-MAX_REJECTED:]),
        )


def _path_notes(paths: Sequence[Sequence[str]]) -> list[list[str]]:
    """The last paths that fit into a record."""
    num_fitting = MAX_PATH_STOPS // max(map(len, paths), default=1)
    return [[peer[-PATH_ID_CHARS:] for peer in path] for path in paths[-num_fitting:]]


def _reportable(loss: float | None) -> float | None:
    """The loss if a record may contain it, else None, as when training has diverged."""
    return loss if loss is not None and abs(loss) <= MAX_LOSS else None

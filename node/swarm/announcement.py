"""What a node tells the swarm about itself. Its record in the directory is made from this, its `Progress` and its `RunFacts`."""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from node.swarm.progress import Progress
from node.swarm.round_clock import RoundClock
from protocol.helpers.safe_text import printable
from protocol.identity import PeerId, RunId
from protocol.run.invitations import Certificate, member_of
from protocol.run.records import (
    MAX_LINKS,
    MAX_LOSS,
    MAX_REJECTED,
    NO_END,
    PATH_ID_CHARS,
    AuditorNote,
    AuditVerdict,
    BootstrapRecord,
    Commitment,
    Credit,
    EndingActivity,
    FullModelRecord,
    KnownSite,
    LedgerState,
    LocalLosses,
    MachineNote,
    MachineRecord,
    PauseReason,
    PeerRecord,
    SiteNote,
    SnapshotRef,
    StageRecord,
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

    protocol/run/records.py explains the fields. On a training peer, `Lifecycle` sets the state,
    `StageMachine` the offer, `Snapshots` the snapshots, and `Prover` the commitment.
    """

    run: RunId
    peer: PeerId
    name: str
    facts: RunFacts
    progress: Progress
    certificate: Certificate | None = None
    clock: RoundClock | None = None
    unix_time: Callable[[], float] = time.time
    role: Literal["trainer", "bootstrap", "machine"] = "trainer"
    state: AnnouncedState = "joining"
    pause_reason: PauseReason | None = None
    may_hand_over: bool = False
    """From the start of training until the end of the hand-over. During that time, a peer that leaves is listed as paused."""
    is_about_to_pause: bool = False
    duty: int = 100
    is_throttled: bool = False
    is_relay: bool = False
    stage: int | None = None
    offer: MachineNote | None = None
    num_rollbacks: int = 0
    snapshots: Sequence[SnapshotRef] = ()
    local_losses: LocalLosses | None = None
    site_note: Callable[[], SiteNote | None] = lambda: None
    awaited_site: Callable[[], KnownSite | None] = lambda: None
    lagging_sites: Sequence[KnownSite] = ()
    commitment: Commitment | None = None
    auditor: AuditorNote | None = None
    wanted_units: int = 0
    wants_state: bool = False
    batches_hash: int = 0
    is_done: bool = False
    ending: EndingActivity | None = None
    result: SnapshotRef | None = None
    rejected: Sequence[str] = ()
    num_ready: int = 0
    earlier: Credit = field(default_factory=Credit)
    """The credit from this peer's earlier sessions in the run."""
    _sequence: int = 0
    _top_tokens_per_s: float = 1.0
    _joining_since_s: float | None = None
    _last_changes: dict[str, tuple[object, float]] = field(default_factory=dict)

    def continue_from(self, last: PeerRecord | None) -> None:
        """Keep the credit in this peer's last stored record, and its name unless the owner has given a new one.

        Credit from a revoked invitation does not return with a new one.
        """
        if last is not None:
            self.earlier = Credit() if self.facts.is_revoked(last) else last.credit
            self.name = self.name or last.name

    @property
    def credit(self) -> Credit:
        """What this peer has done in all its sessions. A checkpoint may know more tokens than the stored record."""
        progress, earlier = self.progress, self.earlier
        return Credit(
            tokens=max(progress.tokens, earlier.tokens + progress.session_tokens),
            exchanges_ok=earlier.exchanges_ok + progress.exchanges_ok,
            exchanges_failed=earlier.exchanges_failed + progress.exchanges_failed,
            sent_bytes=earlier.sent_bytes + progress.traffic.sent_bytes,
            received_bytes=earlier.received_bytes + progress.traffic.received_bytes,
        )

    def ledger(self) -> LedgerState | None:
        """The training in this node's weights. A public peer publishes none."""
        return self.facts.trained.state if member_of(self.peer, self.certificate).is_trusted else None

    def record(self, addresses: Sequence[str], verdicts: Sequence[AuditVerdict] = ()) -> PeerRecord:
        """Create this node's current record."""
        progress = self.progress
        room_bytes = max(0, LISTS_BYTES - sum(map(len, addresses[:8])))
        fields = self._common_fields(addresses)
        if self.role == "machine":
            fields["state"] = "serving" if self.state == "training" else fields["state"]
            links = list(progress.links)[: min(MAX_LINKS, room_bytes // LINK_BYTES)]
            return MachineRecord(**fields, offer=self.offer, links=links)
        fields |= {
            "round": progress.round,
            "ledger": (ledger := self.ledger()),
            "end": NO_END if ledger is None else self.facts.end_note,
            "auditor": self.auditor,
            "wants_state": self.wants_state,
            "evaluation_s": progress.evaluation_s,
            "verdicts": list(verdicts),
        }
        if self.role == "bootstrap":
            return BootstrapRecord(
                **fields,
                rejected=list(self.rejected[-MAX_REJECTED:]),
                num_ready=self.num_ready,
                lagging_sites=list(self.lagging_sites),
            )
        fields |= self._trainer_fields(room_bytes)
        if self.stage is None:
            return FullModelRecord(
                **fields,
                commitment=self.commitment,
                wanted_units=0 if self.is_done else self.wanted_units,
                local_losses=self.local_losses,
                site=self.site_note(),
                awaited_site=self.awaited_site(),
                batches_hash=self.batches_hash,
            )
        return StageRecord(
            **fields,
            iteration=progress.iteration,
            forward_s=progress.forward_s,
            backward_s=progress.backward_s,
            loss_s=progress.loss_s,
            paths=_path_notes(progress.paths),
        )

    def _common_fields(self, addresses: Sequence[str]) -> dict[str, Any]:
        """The sequence number follows the clock, so that it increases over restarts. It also grows if the clock is set back."""
        self._sequence = max(self._sequence + 1, int(1000 * self.unix_time()))
        self._top_tokens_per_s = max(self._top_tokens_per_s, self.progress.tokens_per_s)
        return {
            "run": self.run,
            "peer": self.peer,
            "sequence": self._sequence,
            "sent_at_s": self.unix_time(),
            "certificate": self.certificate,
            "state": "paused" if self.may_hand_over and self.state == "leaving" else self.state,
            "is_handing_over": self.may_hand_over and (self.is_about_to_pause or self.state in ("paused", "leaving")),
            "control_number": self.facts.control.number,
            "num_rollbacks": self.num_rollbacks,
            "name": printable(self.name)[:32],
            "version": VERSION,
            "addresses": list(addresses)[:8],
            "pause_reason": self.pause_reason,
            "duty": self.duty,
            "is_throttled": self.is_throttled,
            "speed_class": int(math.log(self._top_tokens_per_s, 4)),
            "is_relay": self.is_relay,
            "num_relayed": self.progress.traffic.num_relayed_peers,
            "sent_bytes": self.progress.traffic.sent_bytes,
            "received_bytes": self.progress.traffic.received_bytes,
            "carried": self._carried(),
        }

    def _carried(self) -> Credit | None:
        carried = self.earlier.model_copy(update={"tokens": self.credit.tokens - self.progress.tokens})
        return carried if any(value for _, value in carried) else None

    def _changed_at_s(self, name: str, value: object) -> float | None:
        """The time of the first record that had this value of a measurement; None if that is the present record."""
        if name in self._last_changes and self._last_changes[name][0] == value:
            return self._last_changes[name][1]
        self._last_changes[name] = value, self.unix_time()
        return None

    def _joining_s(self) -> float:
        now_s = self.unix_time()
        self._joining_since_s = (self._joining_since_s or now_s) if self.state == "joining" else None
        return now_s - (self._joining_since_s or now_s)

    def _trainer_fields(self, room_bytes: int) -> dict[str, Any]:
        progress = self.progress
        is_trusted = member_of(self.peer, self.certificate).is_trusted
        return {
            "stage": self.stage,
            "step": progress.step,
            "run_started_at_s": None if self.clock is None else self.clock.started_at_s,
            "tokens": progress.tokens,
            "tokens_per_s": 0.0 if self.is_done else round(progress.current_tokens_per_s, 1),
            "train_loss": None if progress.is_catching_up else _reportable(progress.train_loss),
            "gradient_norm": progress.gradient_norm,
            "heldout_loss": _reportable(progress.reported_loss),
            "heldout_accuracy": progress.heldout_accuracy,
            "heldout_round": progress.heldout_round,
            "trained_at_s": self._changed_at_s("training", progress.session_tokens),
            "measured_at_s": self._changed_at_s("held-out", (progress.heldout_round, progress.heldout_loss)),
            "has_diverged": progress.has_diverged,
            "payload_s": progress.payload_s,
            "round_trip_s": progress.round_trip_s,
            "useful_round_s": progress.useful_round_s,
            "average_fraction": progress.average_fraction,
            "data_wait_fraction": round(progress.data_wait.value, 2),
            "joining_s": self._joining_s(),
            "is_cut_off": self.facts.cut_off.is_active,
            "exchanges_ok": progress.exchanges_ok,
            "exchanges_failed": progress.exchanges_failed,
            "recent": list(progress.recent),
            "invitations": progress.partners.notes[: room_bytes // INVITATION_NOTE_BYTES] if is_trusted else [],
            "snapshots": list(self.snapshots[-2:]),
            "is_done": self.is_done,
            "ending": self.ending,
            "result": self.result,
        }


def _path_notes(paths: Sequence[Sequence[str]]) -> list[list[str]]:
    """The last paths that fit into a record."""
    num_fitting = MAX_PATH_STOPS // max(map(len, paths), default=1)
    return [[peer[-PATH_ID_CHARS:] for peer in path] for path in paths[-num_fitting:]]


def _reportable(loss: float | None) -> float | None:
    """The loss if a record may contain it, else None, as when training has diverged."""
    return loss if loss is not None and abs(loss) <= MAX_LOSS else None

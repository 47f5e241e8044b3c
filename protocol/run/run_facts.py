"""What every node knows about a run: its manifest, the newest control record, the ledgers, and its end.

They are one object, because a new control record can reset the ledgers or change their length, and the run's end depends on both.
This object owns the ledgers. Other code reads them, and reports what has happened to the weights through the methods here.
"""

from collections.abc import Iterable
from typing import Self

from protocol.helpers.changes import Changes
from protocol.identity import PeerId
from protocol.run.choice import Candidate, LossPolicy, Training, WeightsStatus
from protocol.run.control import Control, SignedRevocations, unpack_control
from protocol.run.cut_off import CutOff
from protocol.run.ledger import Ledger, num_used
from protocol.run.manifest import Manifest
from protocol.run.records import (
    NO_END,
    CensusRecord,
    EarlierWeights,
    EndNote,
    LedgerState,
    PeerRecord,
    SnapshotRef,
    TrainerRecord,
    WeightsRecord,
)
from protocol.run.rollbacks import same_history
from protocol.run.round_times import RoundTimes
from protocol.run.run_end import earliest_end, planned_rounds, total_rounds
from protocol.run.work_units import WorkUnits


class RunFacts:
    """One node's copy. It sends nothing, and reads no clock."""

    def __init__(self, manifest: Manifest) -> None:
        self.manifest = manifest
        self.run = manifest.run_id
        self.control = Control.initial(manifest)
        self.signed_control = b""
        """`control` as it was received; empty until then."""
        self.trained = Ledger(WorkUnits.of_run(manifest))
        """The training that this node's weights contain."""
        self.ledger = Ledger(self.trained.units)
        """The training of all trusted peers that train now; see `read_ledgers`."""
        self.data_end_round = 0
        self.has_finished_weights = False
        self.earlier_weights: EarlierWeights | None = None
        """`data_end_round`, `is_finished` and `earlier` of this node's `end_note`."""
        self.cut_off = CutOff()
        self.times = RoundTimes(manifest.sync)
        """Each control record replaces this object."""
        self.revoked: frozenset[str] = frozenset()
        """`control.revoked` as a set, and the keys from `add_revocations`. A revocation is never taken back."""
        self.signed_revocations: SignedRevocations | None = None
        """The last list from `add_revocations` that had new keys."""
        self.changes = Changes()
        """Notified after each read of the directory, so at least once per heartbeat, and after a new control record or
        proposed end. A task that changes other state of this node, for which some task waits, notifies it too."""

    @classmethod
    def of_stored(cls, manifest: Manifest, control: Control) -> Self:
        """The facts of a command that has only a home's control record."""
        facts = cls(manifest)
        facts._use(control)
        facts.ledger = ledger_under(manifest, facts.control)
        return facts

    @property
    def planned_rounds(self) -> int:
        """The number of rounds of a run whose length is a time; otherwise 0."""
        return planned_rounds(self.manifest, self.control)

    @property
    def total_rounds(self) -> int:
        """The number of rounds after which training stops; 0 if the run has no end, or that is not known yet."""
        return total_rounds(self.manifest, self.control, self.data_end_round)

    @property
    def awaits_peers(self) -> bool:
        """Whether the run still waits for `sync.min_peers`."""
        return self.control.awaits_peers(self.manifest)

    @property
    def has_ended(self) -> bool:
        """Whether the bootstrap node has signed a final model."""
        return self.control.has_ended

    @property
    def bootstrap_node(self) -> PeerId:
        """The id of the bootstrap node, which has the organiser's key."""
        return PeerId(self.manifest.organiser)

    def update(self, signed_control: bytes) -> bool:
        """Use a control record if it is newer than ours; returns whether it was.

        Raises:
            ProtocolError: the record is invalid.
        """
        control = unpack_control(signed_control, self.manifest)
        if control.number <= self.control.number:
            return False
        self.signed_control = signed_control
        self._use(control)
        self.changes.notify()
        return True

    def _use(self, control: Control) -> None:
        is_rollback = not same_history(control, self.control)
        if is_rollback or control.num_length_changes != self.control.num_length_changes:
            self.data_end_round = 0
            self.has_finished_weights = False
            self.earlier_weights = None
        for ledger in (self.trained, self.ledger):
            if is_rollback:
                ledger.replace(LedgerState())
            _follow(ledger, control, self.manifest)
        self.control = control
        self.times = RoundTimes(self.manifest.sync, control.pace_changes)
        self.revoked |= frozenset(control.revoked)

    def add_revocations(self, revocations: SignedRevocations | None) -> None:
        """Use the list that a node has sent in place of its control record, if the organiser has signed it."""
        if (
            revocations is not None
            and not self.revoked.issuperset(revocations.revoked)
            and revocations.is_of(self.manifest)
        ):
            self.signed_revocations = revocations
            self.revoked |= frozenset(revocations.revoked)

    def is_revoked(self, record: PeerRecord) -> bool:
        """Whether the organiser has revoked this record's invitation, or has excluded its peer or machine."""
        return not self.revoked.isdisjoint((record.peer, record.machine, record.invitation))

    # ---- the end

    @property
    def end_note(self) -> EndNote:
        """What this node says about the end and its own weights."""
        if not (self.data_end_round or self.has_finished_weights):
            return NO_END
        return EndNote(
            num_length_changes=self.control.num_length_changes,
            data_end_round=self.data_end_round,
            is_finished=self.has_finished_weights,
            earlier=self.earlier_weights if self.has_finished_weights else None,
        )

    @property
    def ends_with_base(self) -> bool:
        """Whether the final model, or else this node's finished weights, are those that the run began with."""
        if self.has_ended and self.control.approved is not None:
            return self.control.approved.round == 0 and self.control.approved.ledger == LedgerState()
        return self.end_note.earlier == EarlierWeights()

    def note_if_current(self, note: EndNote) -> EndNote:
        """The note if it is meant for the run's present length; otherwise an empty one."""
        return note if note.num_length_changes == self.control.num_length_changes else NO_END

    def propose_end(self, num_rounds: int) -> None:
        """Propose the number of rounds of a run whose data is used up. The smallest proposal counts."""
        self.data_end_round = earliest_end(self.data_end_round, num_rounds)
        self.changes.notify()

    def is_approved(self, ref: SnapshotRef) -> bool:
        """Whether these weights are the approved checkpoint, or one of its stages."""
        approved = self.control.approved
        return approved is not None and any(part.root == ref.root for part in approved.parts)

    def is_finished(self, ref: SnapshotRef) -> bool:
        """Whether the training of these weights has ended with the run, or they are its final model."""
        return self.note_if_current(ref.end).is_finished or (self.has_ended and self.is_approved(ref))

    # ---- the input of `choose`

    def policy(self, *, final_round: int = 0, num_tokens: int = 0) -> LossPolicy:
        """See `LossPolicy.of_run`."""
        return LossPolicy.of_run(self.manifest, self.control, final_round=final_round, num_tokens=num_tokens)

    def training_in(self, ledger: LedgerState) -> Training:
        """The amount of training, which can be compared."""
        return Training(ledger.num_microbatches, num_used(ledger, self.ledger.units), ledger.num_steps)

    def candidate(self, *parts: SnapshotRef, loss: float | None = None) -> Candidate:
        """A snapshot from this history as a candidate, or those of all stages with the training that they share."""
        control = self.control
        is_approved = all(map(self.is_approved, parts))
        return Candidate(
            root="".join(part.root for part in parts),
            num_rollbacks=control.num_rollbacks,
            training=Training(*map(min, zip(*(self.training_in(part.ledger) for part in parts), strict=True))),
            round=min(part.round for part in parts),
            status=WeightsStatus.APPROVED if is_approved else WeightsStatus.OFFERED,
            is_finished=all(map(self.is_finished, parts)),
            reached_units=control.final.num_units if control.final is not None and is_approved else 0,
            loss=loss,
        )

    def unpublished(
        self, ledger: LedgerState, end: EndNote, *, round: int, status: WeightsStatus = WeightsStatus.OFFERED
    ) -> Candidate:
        """The weights that a peer has loaded or saved in this history, as a candidate."""
        return Candidate(
            num_rollbacks=self.control.num_rollbacks,
            training=self.training_in(ledger),
            round=round,
            status=status,
            is_finished=self.note_if_current(end).is_finished,
        )

    def own_candidate(self, round: int, status: WeightsStatus = WeightsStatus.IN_TRAINING) -> Candidate:
        """This node's weights, which are of this round."""
        return self.unpublished(self.trained.state, self.end_note, round=round, status=status)

    # ---- the ledgers

    def load_weights(self, ledger: LedgerState, end: EndNote = NO_END) -> None:
        """This node's weights have been replaced."""
        self.trained.replace(ledger)
        self.data_end_round = self.note_if_current(end).data_end_round
        self.has_finished_weights = self.note_if_current(end).is_finished
        self.earlier_weights = self.note_if_current(end).earlier

    def begin_unit(self, number: int) -> None:
        """This node begins to read a work unit."""
        self.trained.make_room_for(number)
        self.trained.mark(number)
        self.ledger.mark(number)

    def add_training(self, state: LedgerState) -> None:
        """This node's weights have had this training: its own steps, or that of other stages, sites or public peers."""
        self.trained.merge(state)
        self.ledger.merge(state)

    def count_average(self, partner: LedgerState, *, slice_number: int, num_slices: int) -> None:
        """See `Ledger.count_average`."""
        self.trained.count_average(partner, slice_number=slice_number, num_slices=num_slices)

    def fall_behind(self, leader: LedgerState) -> None:
        """Averaging is about to replace this node's weights by those with this ledger."""
        self.trained.keep_shared_with(leader)

    def read_ledgers(self, records: Iterable[PeerRecord], *, own: PeerRecord | None) -> None:
        """Compute the swarm's ledger and its end anew, from `Directory.ledger_records` and this node's own last record.

        Only a trusted trainer counts the training in its own weights. All other nodes begin with the approved checkpoint.
        """
        control, ledger, trained = self.control, self.ledger, self.trained
        is_trusted_trainer = own is None or (isinstance(own, TrainerRecord) and own.is_trusted)
        if is_trusted_trainer:
            ledger.replace(trained.state)
        else:
            ledger.replace(LedgerState() if control.approved is None else control.approved.ledger)
        end = earliest_end(self.data_end_round, control.data_end_round)
        for record in records:
            is_current = record.is_trusted and same_history(record, control)
            is_cut_off = self.cut_off.is_active or (isinstance(record, TrainerRecord) and record.is_cut_off)
            counts = record.state in ("training", "serving") and not is_cut_off
            if isinstance(record, WeightsRecord | CensusRecord) and record.ledger is not None and is_current and counts:
                ledger.merge(record.ledger)
                end = earliest_end(end, self.note_if_current(record.end).data_end_round)
        ledger.public_tokens = max(ledger.public_tokens, trained.public_tokens)
        self.data_end_round = end if ledger.is_complete else 0
        if isinstance(own, TrainerRecord) and own.state == "training" and same_history(own, control):
            trained.public_tokens = ledger.public_tokens
            # A public peer cannot count its training itself. For stages, see node/pipeline/stage_timetable.py.
            if own.stage is None and not (is_trusted_trainer and self.manifest.sync.partners):
                trained.merge(ledger.state)


def ledger_under(manifest: Manifest, control: Control) -> Ledger:
    """The ledger of a node that knows only this control record."""
    ledger = Ledger(WorkUnits.of_run(manifest))
    _follow(ledger, control, manifest)
    if control.approved is not None:
        ledger.merge(control.approved.ledger)
    return ledger


def _follow(ledger: Ledger, control: Control, manifest: Manifest) -> None:
    if control.num_length_changes:
        length = control.length(manifest)
        ledger.change_length(length.total_tokens, total_epochs=length.total_epochs)
    ledger.epoch_units = control.data.epoch_units if control.data else ledger.units.num_per_epoch

"""What every node knows about a run: its manifest, the newest control record, and the ledgers.

They are one object, because a new control record can reset the ledgers or change their length, and the run's end depends on both.
"""

from collections.abc import Iterable

from protocol.helpers.changes import Changes
from protocol.identity import PeerId
from protocol.run.control import Control, SignedRevocations, unpack_control
from protocol.run.cut_off import CutOff
from protocol.run.ledger import Ledger, earliest_end
from protocol.run.manifest import Manifest
from protocol.run.model_version import ModelVersion, Versions, has_ended, is_final, planned_rounds, total_rounds
from protocol.run.records import CensusRecord, LedgerState, PeerRecord, SnapshotRef, TrainerRecord, WeightsRecord
from protocol.run.round_times import RoundTimes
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
        self.cut_off = CutOff()
        self.versions = Versions(manifest, self.control)
        self.times = RoundTimes(manifest.sync)
        """Each control record replaces these two objects."""
        self.revoked: frozenset[str] = frozenset()
        """`control.revoked` as a set, and the keys from `add_revocations`. A revocation is never taken back."""
        self.changes = Changes()
        """Notified after each read of the directory, so at least once per heartbeat, and after a new control record or
        proposed end. A task that changes other state of this node, for which some task waits, notifies it too."""

    @property
    def planned_rounds(self) -> int:
        """The number of rounds of a run whose length is a time; otherwise 0."""
        return planned_rounds(self.manifest, self.control)

    @property
    def total_rounds(self) -> int:
        """The number of rounds after which training stops; 0 if the run has no end, or that is not known yet."""
        return total_rounds(self.manifest, self.control, self.ledger.last_round)

    def version_of(self, ref: SnapshotRef) -> ModelVersion:
        return self.versions.of(ref.ledger, round=ref.round)

    def is_final(self, ref: SnapshotRef) -> bool:
        """Whether these are final weights of the run with its present length."""
        return is_final(ref.ledger, self.control)

    @property
    def awaits_peers(self) -> bool:
        """Whether the run still waits for `sync.min_peers`."""
        return self.control.awaits_peers(self.manifest)

    @property
    def has_ended(self) -> bool:
        """Whether the bootstrap node has approved a final model."""
        return has_ended(self.control)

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
        for ledger in (self.trained, self.ledger):
            if control.num_rollbacks != self.control.num_rollbacks:
                ledger.replace(LedgerState())
            _follow(ledger, control, self.manifest)
        self.control = control
        self.versions = Versions(self.manifest, control)
        self.times = RoundTimes(self.manifest.sync, control.pace_changes)
        self.signed_control = signed_control
        self.revoked |= frozenset(control.revoked)
        self.changes.notify()
        return True

    def add_revocations(self, revocations: SignedRevocations | None) -> None:
        """Use the list that a node has sent in place of its control record, if the organiser has signed it."""
        if revocations is not None and revocations.is_of(self.manifest):
            self.revoked |= frozenset(revocations.revoked)

    def read_ledgers(self, records: Iterable[PeerRecord], *, own: PeerRecord | None) -> None:
        """Compute the swarm's ledger anew, from `Directory.ledger_records` and this node's own last record.

        Only a trusted trainer counts the training in its own weights. All other nodes begin with the approved checkpoint.
        """
        control, ledger, trained = self.control, self.ledger, self.trained
        is_trusted_trainer = own is None or (isinstance(own, TrainerRecord) and own.is_trusted)
        if is_trusted_trainer:
            ledger.replace(trained.state)
        else:
            ledger.replace(LedgerState() if control.approved is None else control.approved.ledger)
        for record in records:
            is_current = record.is_trusted and record.num_rollbacks == control.num_rollbacks
            is_cut_off = self.cut_off.is_active or (isinstance(record, TrainerRecord) and record.is_cut_off)
            counts = record.state in ("training", "serving") and not is_cut_off
            if isinstance(record, WeightsRecord | CensusRecord) and record.ledger is not None and is_current and counts:
                ledger.merge(record.ledger)
        ledger.public_tokens = max(ledger.public_tokens, trained.public_tokens)
        end = earliest_end(ledger.last_round, trained.last_round, control.data_end_round)
        ledger.last_round = trained.last_round = end if ledger.is_complete else 0
        if isinstance(own, TrainerRecord) and own.state == "training" and own.num_rollbacks == control.num_rollbacks:
            trained.public_tokens = ledger.public_tokens
            # A public peer cannot count its training itself. For stages, see node/pipeline/stage_timetable.py.
            if own.stage is None and not (is_trusted_trainer and self.manifest.sync.partners):
                trained.merge(ledger.state)

    def propose_end(self, last_round: int) -> None:
        """Propose the number of rounds of a run whose data is used up. The smallest proposal counts."""
        self.ledger.last_round = self.trained.last_round = earliest_end(self.ledger.last_round, last_round)
        self.changes.notify()


def ledger_under(manifest: Manifest, control: Control) -> Ledger:
    """The ledger of a node that knows only this control record."""
    ledger = Ledger(WorkUnits.of_run(manifest))
    _follow(ledger, control, manifest)
    if control.approved is not None:
        ledger.merge(control.approved.ledger)
    return ledger


def _follow(ledger: Ledger, control: Control, manifest: Manifest) -> None:
    length = control.length(manifest)
    ledger.change_length(length.total_tokens, total_epochs=length.total_epochs, number=control.num_length_changes)
    ledger.epoch_units = control.data.epoch_units if control.data else ledger.units.num_per_epoch

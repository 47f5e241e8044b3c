"""What a peer knows at one moment of the ending (ending_machine.py), and which result it downloads next.

If no trusted peer trains, a verified one publishes. The others adopt its weights when the bootstrap node has approved them.
If that node is offline, they adopt only weights that are as near to their own as those of a usual partner.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from node.checkpoints.available_snapshots import lists
from protocol.identity import PeerId
from protocol.run.manifest import Manifest
from protocol.run.records import BootstrapRecord, SnapshotRef, TrainerRecord
from protocol.wire.slots import Member


@dataclass(frozen=True, slots=True, kw_only=True)
class EndingFacts:
    """The input of the state machine. An argument `deadline_s` is that of its state."""

    now_s: float
    progress_at_s: float  # when a transfer of a result last advanced (ending_progress.py)

    # the run
    manifest: Manifest
    round: int  # of the result
    is_over: bool  # no more rounds are due
    was_over: bool  # the same when the ending began; only then are the results finished
    has_finished_model: bool  # a trusted node has finished weights
    has_ended: bool  # the bootstrap node has signed a final model
    approved: SnapshotRef | None
    control_number: int

    # this peer
    peer: PeerId
    member: Member
    is_organisers_peer: bool  # it runs on the bootstrap node's machine
    is_finished: bool  # its weights are
    result: SnapshotRef | None
    reported_loss: float | None  # the held-out loss in its record
    num_slices: int
    rounds_done: int
    num_full_averages: int  # exchanges in a row, after the last round, in which no update was scaled down
    is_complete: bool  # its weights have enough of the swarm's training to be finished
    has_trained: bool
    has_diverged: bool
    has_whole_model: bool
    has_won: bool  # its weights have won against a result
    was_finished: bool  # they were finished when this peer started, and may be the approved ones

    # the other nodes
    bootstrap: BootstrapRecord | None  # None while that node is offline
    patience_s: float  # `Deadlines.evaluation_s` for the slowest of this peer and the trusted nodes; it never falls
    has_buckets: bool  # the directory has several, so this peer may see only some of the others
    trainers: Mapping[PeerId, TrainerRecord]
    finishers: Mapping[PeerId, TrainerRecord]  # the trainers, and those that have left after the last round
    verified: frozenset[PeerId]  # this peer may be among them
    results: Sequence[SnapshotRef]  # those that this peer may take before the run has ended, in the order to try them
    offered: frozenset[str]  # ids of the weights that some node offers
    beaten: frozenset[str]  # ids of weights against which this peer's have won
    refused: frozenset[str]  # ids of results that failed this peer's checks; they are checked again once the run ends

    # ---- the peers

    @property
    def run_has_averaging(self) -> bool:
        return bool(self.manifest.sync.partners)

    @property
    def trusted_trainers(self) -> list[TrainerRecord]:
        return [record for record in self.trainers.values() if record.is_trusted]

    @property
    def are_others_done(self) -> bool:
        """Whether all other trusted peers have stopped training."""
        return all(record.is_done for record in self.trusted_trainers)

    @property
    def partners(self) -> dict[PeerId, TrainerRecord]:
        """The partners for the averaging after the last round. Trusted and public peers do not mix, because without training
        nothing shows whether the update of a public peer is useful."""
        is_trusted = self.member.is_trusted
        return {peer: r for peer, r in self.trainers.items() if r.is_trusted == is_trusted and not has_averaged(r)}

    def candidates(self, round: int) -> dict[PeerId, TrainerRecord]:
        """The partners for one exchange of that averaging. Only the first waits for stragglers, unless all are late."""
        ready = {peer: record for peer, record in self.partners.items() if record.round >= self.round}
        return ready if ready and round > self.round else self.partners

    @property
    def may_publish(self) -> bool:
        return self.is_finished if self.was_over else self.member.is_trusted

    @property
    def is_judge(self) -> bool:
        """Whether this is the host's script, and has a loss (protocol/run/script_losses.py)."""
        return self.is_organisers_peer and self.manifest.kind == "custom" and self.manifest.has_loss

    def is_own_result(self, ref: SnapshotRef | None) -> bool:
        """Whether these weights are this peer's result."""
        return ref is not None and self.result is not None and ref.root == self.result.root

    # ---- the bootstrap node

    @property
    def is_approved(self) -> bool:
        """Whether the bootstrap node has approved this peer's result, and does not say that it has lost it."""
        is_lost = self.bootstrap is not None and self.bootstrap.wants_state
        return self.is_own_result(self.approved) and not is_lost and (self.has_ended or not self.was_over)

    def is_rejected(self, deadline_s: float) -> bool:
        """Whether the bootstrap node has checked this peer's result and has not approved it.

        After the run has ended, that node may never check a public peer's result. So this counts as rejected at once
        if the peer is unverified, and otherwise after the deadline.
        """
        if self.has_ended and not self.member.is_trusted and not self.is_own_result(self.approved):
            return self.peer not in self.verified or self.now_s >= deadline_s
        return self.result is not None and self.bootstrap is not None and self.result.root in self.bootstrap.rejected

    @property
    def expects_other_final_model(self) -> bool:
        """After a rejection of finished weights, the bootstrap node ends the run with other ones, if it has any.

        The rejection is in that node's peer record, and its choice is in the control record. Either may arrive first,
        so this peer waits until it has both.
        """
        if self.bootstrap is not None and self.bootstrap.control_number > self.control_number:
            return True
        if self.approved is None:
            return False
        return not self.has_ended or (self.member.is_trusted and self.approved.root not in self.refused)

    @property
    def may_get_approval(self) -> bool:
        """Whether the bootstrap node is online, and has an earlier checkpoint in case these weights have diverged."""
        is_hopeless = self.has_whole_model and self.has_diverged and self.approved is None
        return self.bootstrap is not None and not is_hopeless

    @property
    def expects_approved_result(self) -> bool:
        """Whether this is a public peer that may get another peer's result from the bootstrap node."""
        return not self.member.is_trusted and self.bootstrap is not None and (self.was_over or bool(self.results))

    # ---- the other results

    def next_result(self, deadline_s: float) -> SnapshotRef | None:
        """The next result to compare this peer's weights with. After the end of the run, only the final model counts.

        The host's script goes on to measure the other results, because the bootstrap node cannot.
        """
        if self._awaits_verdict(deadline_s):
            return None
        refs = self.results
        if self.has_ended and self.approved is not None:
            refs = [self.approved, *(self.results if self.is_judge else ())]
        beaten = () if self.has_ended and self.is_rejected(deadline_s) else self.beaten
        untried = (ref for ref in refs if ref.root not in self.refused and ref.root not in beaten)
        return next((ref for ref in untried if ref.root in self.offered and not self.is_own_result(ref)), None)

    def _awaits_verdict(self, deadline_s: float) -> bool:
        """A stage has no loss. So one that returns after the end keeps its result until the bootstrap node has measured it."""
        is_late_stage = self.has_ended and self.was_finished and not self.has_whole_model and self.result is not None
        is_open = self.bootstrap is not None and not self.is_rejected(deadline_s) and self.now_s < deadline_s
        return is_late_stage and is_open

    def vouchers(self, ref: SnapshotRef) -> list[TrainerRecord]:
        """The trusted peers that list these weights."""
        return [record for record in self.finishers.values() if record.is_trusted and lists(record, ref)]


def has_averaged(record: TrainerRecord) -> bool:
    """Whether a peer is done with the averaging after the last round."""
    return record.end.is_finished or record.ending in ("waiting", "downloading")

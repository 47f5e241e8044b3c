"""What a peer knows at one moment of the ending (ending_machine.py), and which result it prefers.

If no trusted peer trains, a verified one publishes. The others adopt its weights when the bootstrap node has approved them.
If that node is offline, they adopt only weights that are as near to their own as those of a usual partner.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from node.checkpoints.available_snapshots import lists
from protocol.identity import PeerId
from protocol.run.invitations import member_of
from protocol.run.loss_scale import loss_margin
from protocol.run.manifest import Manifest
from protocol.run.model_version import ModelVersion, Versions, has_final_model, wins
from protocol.run.records import BootstrapRecord, LedgerState, SnapshotRef, TrainerRecord
from protocol.wire.slots import Member

FINAL_MARGIN = 0.15
"""Scripts may measure their loss on different data. A script takes another result unless that raises its loss by this much."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndingFacts:
    """The input of the state machine. An argument `deadline_s` is that of its state."""

    now_s: float
    progress_at_s: float  # when a transfer of a result last advanced (ending_progress.py)

    # the run
    manifest: Manifest
    versions: Versions
    round: int  # of the result
    is_over: bool  # no more rounds are due
    was_over: bool  # the same when the ending began; only then are the results final
    has_final_model: bool  # a trusted node has final weights
    has_ended: bool  # the bootstrap node has approved final weights
    approved: SnapshotRef | None
    control_number: int

    # this peer
    peer: PeerId
    member: Member
    is_organisers_peer: bool  # it runs on the bootstrap node's machine
    ledger: LedgerState
    result: SnapshotRef | None
    loss: float | None  # the held-out loss, if it was measured during the ending
    reported_loss: float | None  # the one in its record
    num_slices: int
    rounds_done: int
    num_full_averages: int  # exchanges in a row, after the last round, in which no update was scaled down
    is_complete: bool  # its weights have enough of the swarm's training to become final
    has_trained: bool
    has_diverged: bool
    has_whole_model: bool
    has_own_heldout_data: bool
    has_won: bool  # its weights have won against a result
    was_final: bool  # they were final when this peer started, and may be the approved ones

    # the other nodes
    bootstrap: BootstrapRecord | None  # None while that node is offline
    patience_s: float  # `Deadlines.evaluation_s` for the slowest of this peer and the trusted nodes; it never falls
    has_buckets: bool  # the directory has several, so this peer may see only some of the others
    trainers: Mapping[PeerId, TrainerRecord]
    finishers: Mapping[PeerId, TrainerRecord]  # the trainers, and those that have left after the last round
    verified: frozenset[PeerId]  # this peer may be among them
    offered: frozenset[str]  # ids of the weights that some node offers
    refused: frozenset[str]  # ids of results that failed this peer's checks; they are checked again once the run ends
    beaten: frozenset[str]  # ids of weights against which this peer's have won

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
        return self.ledger.is_final if self.was_over else self.member.is_trusted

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
        """After a rejection of final weights, the bootstrap node ends the run with other ones, if it has any.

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
        return not self.member.is_trusted and self.bootstrap is not None and (self.was_over or bool(self._results()))

    # ---- the other results

    def next_result(self, deadline_s: float) -> SnapshotRef | None:
        """The next result to compare this peer's weights with: the approved one, or else the one that most invitations list."""
        approved = self.approved
        if approved is not None and self.has_ended:
            is_undecided = approved.root not in self.beaten or self.is_rejected(deadline_s)
            return approved if is_undecided and self._can_download(approved) else None
        results = self._results()
        if not self.was_over and approved is not None and wins(self._version(approved), self._own_version()):
            results.append((self.member, approved))
        untried = [
            ref
            for _, ref in results
            if self._version(ref).is_final == self.was_over and ref.root not in self.beaten and self._can_download(ref)
        ]
        return max(
            untried,
            key=lambda ref: (len({member for member, result in results if result == ref}), ref.root),
            default=None,
        )

    def vouchers(self, ref: SnapshotRef) -> list[TrainerRecord]:
        """The trusted peers that list these weights."""
        return [record for record in self.finishers.values() if record.is_trusted and lists(record, ref)]

    def max_loss(self, ref: SnapshotRef, deadline_s: float) -> float:
        """The held-out loss at which this peer refuses a result, although the bootstrap node has chosen it.

        Only a script has such a limit, because the bootstrap node cannot measure the loss of a custom model.
        """
        may_refuse = self.member.is_trusted and self.has_own_heldout_data
        if ref == self.approved and self.is_rejected(deadline_s) and self.loss is not None and may_refuse:
            return self.loss + loss_margin(self.manifest, nats=FINAL_MARGIN, at=self.loss)
        return math.inf

    def keeps_own(self, ref: SnapshotRef, *, loss: float | None, is_approved: bool, deadline_s: float) -> bool:
        """Whether this peer's weights win against a downloaded result with this held-out loss."""
        own = self._own_version()
        other = self._measured_version(self._version(ref), loss)
        is_overruled = is_approved and self.is_rejected(deadline_s)
        lacks_final_weights = self.was_over and not own.is_final
        if is_overruled or lacks_final_weights:
            return False
        wins_tie = self._wins_tie(ref, is_approved=is_approved)
        if self.was_over and (own.loss is None or other.loss is None):
            has_clearly_more_training = not has_final_model([other, replace(own, is_final=False)])
            return has_clearly_more_training or wins_tie
        is_tie = not wins(own, other) and not wins(other, own)
        return wins_tie if is_tie else wins(own, other)

    def _wins_tie(self, ref: SnapshotRef, *, is_approved: bool) -> bool:
        """Whether our result wins against an equally good one. All peers take the approved one, or else the one
        with the higher id."""
        return not is_approved and self.result is not None and self.result.root > ref.root

    def _can_download(self, ref: SnapshotRef) -> bool:
        return not self.is_own_result(ref) and ref.root not in self.refused and ref.root in self.offered

    def _results(self) -> list[tuple[Member, SnapshotRef]]:
        """The results of trusted peers. Those of public peers count only if no trusted node is there, not even this one."""
        records = self.finishers.values()
        results = [(member_of(r.peer, r.certificate), r.result) for r in records if r.result is not None]
        if self.member.is_trusted or self.bootstrap is not None or any(record.is_trusted for record in records):
            return [(member, ref) for member, ref in results if member.is_trusted]
        # Their ledgers may be false. Only weights near our own are adopted, so our own ledger describes them.
        own = self.ledger
        return [
            (member, ref.model_copy(update={"ledger": own.model_copy(update={"is_final": ref.ledger.is_final})}))
            for member, ref in results
        ]

    def _version(self, ref: SnapshotRef) -> ModelVersion:
        return self.versions.of(ref.ledger, round=ref.round)

    def _own_version(self) -> ModelVersion:
        own = self.versions.of(self.ledger, round=self.round) if self.result is None else self._version(self.result)
        return self._measured_version(own, self.loss)

    def _measured_version(self, version: ModelVersion, loss: float | None) -> ModelVersion:
        """If the peers measure the loss on different data, a small difference must not keep them from agreeing."""
        noise = loss_margin(self.manifest, nats=FINAL_MARGIN, at=loss or 0.0) if self.has_own_heldout_data else 0.0
        return version.with_loss(loss, noise=noise)


def claims_final(record: TrainerRecord) -> bool:
    """Whether a peer says that its weights are final."""
    return record.ledger is not None and record.ledger.is_final


def has_averaged(record: TrainerRecord) -> bool:
    """Whether a peer is done with the averaging after the last round."""
    return claims_final(record) or record.ending in ("waiting", "downloading")

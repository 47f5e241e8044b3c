"""The bootstrap node chooses which snapshots to check, and downloads them.

Snapshots of public peers are used only while no trusted peer trains, and approved only if the peer is verified.
Until one is, the others give this node the weights that it needs for its audits (auditing.py).
In a run without audits, the first checkpoint must be a trusted peer's.
A public peer can list old weights under a new round. So a checkpoint from a public peer is also replaced by a
snapshot of about the same round that has a lower loss.
"""

import asyncio
import functools
import math
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from bootstrap.checkpoints.machine_use import MachineUse
from node.checkpoints.approved import current, read_approved
from node.checkpoints.available_snapshots import handed_over_snapshots, lists, newest_first, vouched_snapshots
from node.pipeline.stage_backup import ask_for_copy
from node.status.status_node import StatusNode
from protocol.deadlines import HEARTBEAT_S
from protocol.errors import LlmNodeError, UserError
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import BlobId, PeerId
from protocol.run.choice import choose
from protocol.run.control import Approved
from protocol.run.membership import why_no_audits
from protocol.run.records import (
    MAX_REJECTED,
    MAX_ROUND,
    EndNote,
    PeerRecord,
    SnapshotRef,
    StageRecord,
    TrainerRecord,
)
from protocol.run.sizes import MAX_EXCHANGE_ROUNDS, deadlines_of, max_snapshot_bytes
from protocol.run.stages import holds_stage

_LAG_FACTOR = 2 + MAX_EXCHANGE_ROUNDS
"""A new snapshot of an honest peer is up to this far behind the newest round that a peer may claim.
In multiples of `sync.planned_round_s`."""


@dataclass(frozen=True, slots=True)
class OfferedSnapshot:
    """A snapshot, the nodes to download it from, and the record of one of them."""

    ref: SnapshotRef
    holders: list[PeerId]
    source: PeerRecord | None

    @property
    def is_awaited(self) -> bool:
        """Whether a trusted peer waits for the check, in order to leave (node/peer/hand_over.py)."""
        source = self.source
        return source is not None and source.is_trusted and source.is_handing_over and source.state == "paused"


class SnapshotDownloads:
    """The snapshots that wait for their check, and those that were not approved. `folder` is the run's folder."""

    def __init__(self, node: StatusNode, *, folder: Path, machine: MachineUse) -> None:
        self._node = node
        self._facts = node.facts
        self._manifest = node.facts.manifest
        self._folder = folder
        self._machine = machine
        self.unapproved: Approved | None = None
        """The newest good snapshot of an unverified peer."""
        self.pending: dict[int, OfferedSnapshot] = {}
        """By stage, the snapshots that are downloaded but not checked yet."""
        self.handed_over: list[tuple[int, OfferedSnapshot]] = []
        """What the peers that have stopped training offer, each with its stage."""
        self.downloaded_at_s = 0.0
        self.refused = BoundedTable[SnapshotRef, None]()
        self.rejected: list[str] = []
        """See `BootstrapRecord.rejected`."""
        self._next_try_s: dict[str, float] = {}
        """For each public invitation, the loop time before which none of its snapshots is downloaded."""

    def reset(self) -> None:
        """Forget all snapshots, after a rollback."""
        self.pending.clear()
        self.unapproved = None
        self.refused.clear()
        self.rejected.clear()

    def _as_counted(self, ref: SnapshotRef, *, held: SnapshotRef | None) -> SnapshotRef:
        """A public peer's snapshot, with the training and the end that this node has counted instead of the claimed ones.
        One that is no newer than the held checkpoint gets the ledger of that checkpoint."""
        facts = self._facts
        is_finished = 0 < facts.total_rounds <= ref.round
        end = EndNote(num_length_changes=facts.control.num_length_changes, is_finished=is_finished)
        ledger = held.ledger if held is not None and ref.round <= held.round else facts.ledger.state
        return ref.model_copy(update={"ledger": ledger, "end": end})

    async def download_newer(self, held: dict[int, SnapshotRef]) -> None:
        """Download at most one snapshot of each stage, also if it is offered only during the other downloads.

        All machines send at the same time, each one stage after the other. The data goes straight to the disk.
        """
        self.handed_over = await self._find_handed_over()
        untried = set(range(len(self._manifest.parts)))
        sending: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                for stage in sorted(untried):
                    holders = [r for r in self._node.directory.peers.values() if holds_stage(r) and r.stage == stage]
                    machine = holders[0].machine if holders else ""
                    if machine in sending or self._keeps_finished(stage, holders):
                        continue
                    newest = self.pending[stage].ref if stage in self.pending else held.get(stage)
                    if first := next(offers := self._offers(stage, held=newest), None):
                        untried.remove(stage)
                        sending[machine] = tasks.create_task(self._download_first(stage, chain([first], offers)))
                if not sending:
                    return
                await asyncio.wait(sending.values(), timeout=HEARTBEAT_S, return_when=asyncio.FIRST_COMPLETED)
                sending = {machine: task for machine, task in sending.items() if not task.done()}

    async def _find_handed_over(self) -> list[tuple[int, OfferedSnapshot]]:
        """The stages of a machine come here only if no other machine stays."""
        node = self._node
        snapshots = handed_over_snapshots(node.directory).items()
        found = [(0, OfferedSnapshot(ref, holders, node.directory.peers[holders[0]])) for ref, holders in snapshots]
        machines = node.directory.machines
        if all(record.state == "paused" for record in machines.values()):
            for peer, record in machines.items():
                for stage in (
                    record.offer.copies if record.offer and record.is_handing_over and record.is_trusted else ()
                ):
                    if (reply := await ask_for_copy(peer, stage, self._facts.run, node.transport)) is None:
                        break
                    if reply.kept is not None and not reply.kept.end.is_finished:
                        found.append((stage, OfferedSnapshot(reply.kept, [peer], record)))
        return found

    def _keeps_finished(self, stage: int, holders: list[StageRecord]) -> bool:
        """A finished stage waits here for the others. It is forgotten if its peers go back to training, or reduce its ledger."""
        if stage not in self.pending or not self._facts.is_finished(ref := self.pending[stage].ref):
            return False
        if holders and not any(r.result == ref and r.result.ledger == ref.ledger for r in holders):
            del self.pending[stage]
        return stage in self.pending

    async def _download_first(self, stage: int, offers: Iterable[OfferedSnapshot]) -> None:
        for offer in offers:
            is_overtaken = functools.partial(self._is_overtaken, offer.ref, stage, known=self._finished_results(stage))
            is_complete = await self._facts.changes.run_unless(self._download(offer), is_overtaken)
            if is_complete is None:
                return
            if is_complete:
                self.pending[stage] = offer
                self.downloaded_at_s = asyncio.get_running_loop().time()
                return

    def _is_overtaken(self, ref: SnapshotRef, stage: int, *, known: set[SnapshotRef]) -> bool:
        """All peers wait for the check of finished weights, so new ones interrupt the download of a regular snapshot."""
        return not self._facts.is_finished(ref) and bool(self._finished_results(stage) - known)

    def _finished_results(self, stage: int) -> set[SnapshotRef]:
        records = (r for r in self._node.directory.trusted_trainers.values() if (r.stage or 0) == stage)
        return {r.result for r in records if r.result and self._facts.is_finished(r.result) and not r.has_diverged}

    def _is_worth_download(
        self, ref: SnapshotRef, *, held: SnapshotRef | None, trusted: Iterable[TrainerRecord]
    ) -> bool:
        """Whether a trusted peer's snapshot may win against the one that this node holds of that stage."""
        facts = self._facts
        new = facts.candidate(ref)
        if held is not None and facts.is_finished(held):  # the peer waits until the two are compared
            return new.is_finished and held.root != ref.root
        if new.is_finished:
            # Ignore peers whose result is this snapshot. Their ledgers still grow when a public peer reports its last tokens.
            others = (r for r in trusted if r.result != ref)
            return new.is_complete(facts.unpublished(r.ledger, r.end, round=r.round) for r in others if r.ledger)
        if not ref.ledger.num_steps and self._machine.is_shared():  # the own peer has measured the initial weights
            return False
        return held is None or (ref != held and choose([new, facts.candidate(held)], facts.policy()).winner == new)

    def _offers(self, stage: int, *, held: SnapshotRef | None) -> Iterator[OfferedSnapshot]:
        """The snapshots of a stage to try, in order: those of trusted peers, the one in the control record, and, if no trusted
        peer has trained lately, those of public peers."""
        directory, control = self._node.directory, self._facts.control
        trainers = {peer: record for peer, record in directory.trainers.items() if (record.stage or 0) == stage}
        last_round = min(self._node.run_time().round + 1, self._facts.total_rounds or math.inf)
        if self._facts.data_end_round:  # the data is used up, so the last rounds may end early
            last_round = self._facts.total_rounds
        trusted = {peer: record for peer, record in trainers.items() if record.is_trusted}

        handed_over = {offer.ref: offer for number, offer in self.handed_over if number == stage}

        def is_candidate(ref: SnapshotRef) -> bool:
            # The run's clock may have stopped before a hand-over.
            is_due = ref.round <= last_round or ref in handed_over or self._facts.is_finished(ref)
            return (
                is_due and ref not in self.refused and self._is_worth_download(ref, held=held, trusted=trusted.values())
            )

        signed = None if control.approved is None else control.approved.parts[stage]
        if held is None and signed is not None and signed not in self.refused:
            # This home has lost it. It comes first, so that newer ones are compared with it.
            yield _offer_of(signed, trainers, source=None)
        offers = handed_over | {
            ref: OfferedSnapshot(ref, holders, trusted[holders[0]])
            for ref, holders in vouched_snapshots(trusted).items()
        }
        for ref in newest_first(offers, self._facts):
            if is_candidate(ref):
                yield offers[ref]
        if signed is not None and is_candidate(signed):
            yield _offer_of(signed, trainers, source=None)  # this home is older than the control record
        if self._manifest.kind == "custom":  # this node could not check those of public peers
            return
        if trusted or directory.handing_over or control.is_paused or self._node.has_lately_lost_trusted_trainer():
            return
        yield from self._public_offers(trainers, held=held, last_round=last_round)

    def _public_offers(
        self, trainers: dict[PeerId, TrainerRecord], *, held: SnapshotRef | None, last_round: float
    ) -> Iterator[OfferedSnapshot]:
        """A random snapshot from each public invitation. If there are verified peers, only theirs count."""
        if verified := {peer: record for peer, record in trainers.items() if self.may_approve(record)}:
            trainers = verified
        elif why_no_audits(self._manifest):
            return
        after_round = -1 if held is None else held.round
        if not verified and self.unapproved is not None:
            after_round = max(after_round, self.unapproved.round)
        if self._facts.has_ended:
            after_round = MAX_ROUND
        rivals = self._rivals(verified.values())
        offered = [
            (record, self._as_counted(ref, held=held))
            for record in trainers.values()
            for ref in record.snapshots
            if (after_round < ref.round <= last_round and ref not in self.refused) or ref in rivals
        ]
        if self.pending:  # it must be checked first, or an attacker could always replace it
            offered = [(record, ref) for record, ref in offered if self._facts.is_finished(ref)]
        secrets.SystemRandom().shuffle(offered)
        # The invitations are served round-robin, and only one snapshot of each is tried.
        offered.sort(
            key=lambda pair: (self._next_try_s.get(pair[0].invitation, -math.inf), not self._facts.is_finished(pair[1]))
        )
        for record, ref in offered:
            if (now_s := asyncio.get_running_loop().time()) >= self._next_try_s.get(record.invitation, -math.inf):
                self._next_try_s[record.invitation] = now_s + self._manifest.sync.planned_round_s / 4
                yield _offer_of(ref, trainers, source=record)

    def may_approve(self, source: PeerRecord | None) -> bool:
        standing = "trusted" if source is None else self._node.reputations.standing(source)
        # After the last round, a peer can no longer renew its pass.
        if standing == "pending" and source is not None and self._node.is_time_over():
            return self._node.reputations.was_verified_at_last_training(source.peer)
        has_first = self._facts.control.approved is not None
        return standing in ("trusted", "verified") or (standing == "unaudited" and has_first)

    def _rivals(self, trainers: Iterable[TrainerRecord]) -> set[SnapshotRef]:
        """Unchecked snapshots that are no newer than the current checkpoint, but may replace it, because it is from a public
        peer. Only finished weights can replace a final model."""
        kept = read_approved(self._folder)
        if (newest := current(kept)) is None or newest.is_from_trusted:
            return set()
        max_age_s = self._manifest.sync.snapshot_interval_s + _LAG_FACTOR * self._manifest.sync.planned_round_s
        first = last = self._facts.total_rounds
        if not self._facts.has_ended:
            last = newest.approved.round
            first = last - self._facts.times.num_rounds_in(max_age_s)
        checked = {*self.refused, *(old.approved.parts[0] for old in kept)}
        return {ref for record in trainers for ref in record.snapshots[-1:] if first <= ref.round <= last} - checked

    async def _download(self, offer: OfferedSnapshot) -> bool:
        node, blob, limit = self._node, offer.ref.root, max_snapshot_bytes(self._manifest)
        is_public = offer.source is not None and not offer.source.is_trusted
        try:
            async with asyncio.timeout(deadlines_of(self._manifest).public_download_s(limit) if is_public else None):
                await node.pins.fetch("approved", blob, donors=offer.holders, max_bytes=limit)
        except (LlmNodeError, TimeoutError) as error:
            if isinstance(error, UserError):
                node.events.note_disk(node.store.root, "there is no room for another checkpoint")
            if is_public and not node.store.has(BlobId(blob)):  # a complete one may be a kept checkpoint
                node.pins.release("approved", [blob])
            return False
        node.events.note_disk(node.store.root, None)
        return True

    def refuse(self, offers: Iterable[OfferedSnapshot]) -> None:
        for offer in offers:
            self.refused[offer.ref] = None
            self.rejected = [*self.rejected, offer.ref.root][-MAX_REJECTED:]
        self._facts.changes.notify()

    def keep_for_audits(self, checked: Approved) -> None:
        """Only a lower loss replaces the last one, so that an attacker cannot spoil the audits."""
        last = self.unapproved
        if last is None or (checked.loss or 0.0) < (last.loss or 0.0):
            self.unapproved = checked
        else:
            self.refused.update(dict.fromkeys(checked.parts))


def _offer_of(
    ref: SnapshotRef, trainers: dict[PeerId, TrainerRecord], *, source: TrainerRecord | None
) -> OfferedSnapshot:
    return OfferedSnapshot(ref, [peer for peer, record in trainers.items() if lists(record, ref)], source)

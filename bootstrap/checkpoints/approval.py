"""The bootstrap node downloads snapshots, checks them, and approves good ones in the control record.

downloads.py chooses the snapshots, and judge.py judges them. The stages of a split model are checked together,
and are finished only if none of them lacks the training of another (protocol/run/stages.py).

The first finished weights of a trusted peer end the run. Its final model is the winner among them and the kept checkpoints.
Finished weights that arrive later compete again. docs/contributors/choice.md explains all of this.
"""

import asyncio
import contextlib
import math
from collections.abc import Iterable
from pathlib import Path

from bootstrap.checkpoints.downloads import OfferedSnapshot, SnapshotDownloads
from bootstrap.checkpoints.judge import CheckpointJudge
from bootstrap.checkpoints.machine_use import MachineUse
from model.data.shards import Tokens
from model.formats.quantized_weights import encode_quantized
from model.formats.weights import decode_tensors
from node.checkpoints.approved import (
    KeptCheckpoint,
    current,
    read_approved,
    thin_out,
    with_current,
    write_approved,
)
from node.computing.compute import Compute
from node.peer.little_change import MEMORIZE_REMEDY, may_need_memorizing
from node.status.status_node import StatusNode
from node.swarm.control_file import ControlFile
from protocol.deadlines import URGENT_POLL_S
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.run.choice import Candidate
from protocol.run.control import Approved, Control
from protocol.run.invitations import is_organisers_peer
from protocol.run.records import (
    NO_END,
    FullModelRecord,
    LocalLosses,
    PeerRecord,
    SnapshotRef,
    TrainerRecord,
)
from protocol.run.rollbacks import RollbackWatch, same_history
from protocol.run.run_end import ended_with
from protocol.run.run_time import unpaused_s
from protocol.run.script_losses import listed_loss
from protocol.run.sizes import deadlines_of, may_quantize_snapshots
from protocol.run.stages import lacks_training, used_by_all

DEFAULT_BUDGET_BYTES = 20 * 10**9


class Approval:
    """The approval of one run's checkpoints.

    Args:
        folder: the run's folder.
        tokens: the private text, [T].
        budget_bytes: disk space for the kept checkpoints.
    """

    def __init__(
        self,
        node: StatusNode,
        *,
        folder: Path,
        compute: Compute,
        machine: MachineUse,
        tokens: Tokens,
        budget_bytes: int,
    ) -> None:
        self._node = node
        self._facts = node.facts
        self._manifest = node.facts.manifest
        self._deadlines = deadlines_of(self._manifest)
        self._folder = folder
        self._machine = machine
        self._budget_bytes = budget_bytes
        self.downloads = SnapshotDownloads(node, folder=folder, machine=machine)
        self._judge = CheckpointJudge(node, folder=folder, compute=compute, machine=machine, tokens=tokens)
        self._control_file = ControlFile(folder, self._manifest)
        self._pins = node.pins
        self._rollbacks = RollbackWatch(self._facts.control)
        self._site_downloaded_at_s = -math.inf

    @property
    def newest_checked(self) -> Approved | None:
        """The newest good weights, whether they are approved or not."""
        found = filter(None, (self._facts.control.approved, self.downloads.unapproved))
        return max(found, key=lambda checked: checked.round, default=None)

    async def poll(self) -> None:
        """Download newer snapshots, and check them once every stage has one."""
        await self._poll_once()
        while (
            not self._facts.has_ended and self._machine.has_lone_peer_at_end()
        ):  # a heartbeat would keep `train` waiting
            await asyncio.sleep(URGENT_POLL_S)
            await self._node.beat()
            await self._poll_once()

    async def _poll_once(self) -> None:
        control = self._facts.control
        if self._rollbacks.notices_rollback(control):
            self.downloads.reset()
        kept = current(read_approved(self._folder))
        if kept is None:  # the list may be lost, and then its checkpoints must not count as unused
            self._spare_unlisted()
        held = dict(enumerate([] if kept is None else kept.approved.parts))
        await self.downloads.download_newer(held)
        parts = {stage: part for stage, part in held.items() if self._facts.is_finished(part)}
        parts |= {stage: offer.ref for stage, offer in self.downloads.pending.items()}
        if self._is_check_due(parts):
            pending, self.downloads.pending = self.downloads.pending, {}
            await self._check([parts[stage] for stage in sorted(parts)], pending, seen=control)
        elif self._is_final_overdue(kept) and (winner := self._judge.judge(None).winner):
            last = self._facts.unpublished(self._facts.ledger.state, NO_END, round=self._facts.total_rounds)
            await self._end_with_earlier(
                winner, last, reason="no verified peer has offered good finished weights", seen=control
            )
        self._delete_unused()
        if self._facts.has_ended and self._facts.control.number != control.number:
            await self._node.control_gossip.poll()  # the peers are waiting, so this is not left to the next heartbeat
            await self._node.beat()  # they also wait until this node's record says that it has the model

    def _is_final_overdue(self, kept: KeptCheckpoint | None) -> bool:
        """Whether only bad or unverified finished weights have come from public peers, and good ones would be here by now.

        Honest peers wait for up to two turns for an attacker, before they publish (node/peer/ending_machine.py).
        """
        if self.downloads.pending or kept is None or self._facts.has_ended or not self._facts.total_rounds:
            return False
        due_s = self._facts.times.elapsed_s(self._facts.total_rounds) + 3 * self._deadlines.turn_s
        due_s += self._patience_s(filter(self.downloads.may_approve, self._node.directory.trainers.values()))
        is_late = unpaused_s(self._facts.control, now_s=self._node.resources.unix_time()) > due_s
        unapproved = self.downloads.unapproved.parts if self.downloads.unapproved else []
        return is_late and any(map(self._facts.is_finished, [*self.downloads.refused, *unapproved]))

    def _is_check_due(self, parts: dict[int, SnapshotRef]) -> bool:
        """Whether every stage has a new snapshot, or all stages have finished ones with about the same training."""
        if not self.downloads.pending or len(parts) < len(self._manifest.parts):
            return False
        if not any(map(self._facts.is_finished, parts.values())):
            is_awaited = any(offer.is_awaited for offer in self.downloads.pending.values())
            return is_awaited or not self._machine.is_pausing()
        if self._awaits_losses(parts[0]):
            return False
        ledgers = [part.ledger for part in parts.values()]
        is_uneven = any(lacks_training(ledger, ledgers, self._facts.ledger.units) for ledger in ledgers)
        # After the end, no stage repeats its missing training. So a late stage waits only for other late ones.
        waited_s = asyncio.get_running_loop().time() - self.downloads.downloaded_at_s
        may_get_more = not self._facts.has_ended or waited_s < self._deadlines.turn_s
        return all(map(self._facts.is_finished, parts.values())) and not (is_uneven and may_get_more)

    def _awaits_losses(self, finished: SnapshotRef) -> bool:
        """Whether a site or a script may still measure these weights. Peers wait longer than this for the approval."""
        missing = self._judge.awaited_peers(finished)
        now_s = asyncio.get_running_loop().time()
        if any(record.ending == "downloading" for record in missing):
            self._site_downloaded_at_s = now_s
        limit_s = self._deadlines.local_losses_s + self._patience_s(self._node.directory.trusted_trainers.values())
        return bool(missing) and now_s < max(self.downloads.downloaded_at_s, self._site_downloaded_at_s) + limit_s

    def _patience_s(self, peers: Iterable[TrainerRecord]) -> float:
        return self._deadlines.evaluation_s(max((record.evaluation_s for record in peers), default=0.0))

    async def _check(self, parts: list[SnapshotRef], offers: dict[int, OfferedSnapshot], *, seen: Control) -> None:
        """`seen` is the control record from before the download."""
        source = next(iter(offers.values())).source
        is_public = source is not None and not source.is_trusted
        if not self._facts.is_finished(parts[0]):
            ledger = used_by_all(part.ledger for part in parts)
            parts = [part.model_copy(update={"ledger": ledger.with_steps_of(part.ledger)}) for part in parts]
        loss, defect = await self._measure(parts, is_public=is_public)
        new = self._judge.candidate(parts, loss, is_public=is_public)
        reason, winner = self._judge.judge(new)
        if reason := defect or reason:
            if winner and new.is_finished and not (is_public or self._facts.has_ended):
                await self._end_with_earlier(winner, new, reason=reason, seen=seen)
            else:
                self._report_refusal(new, source=source, reason=reason, winner=winner)
            self.downloads.refuse(offers.values())
        elif not self.downloads.may_approve(source):
            self.downloads.keep_for_audits(Approved(parts=parts, loss=loss))
        else:
            earlier = parts[0].end.earlier
            has_all_steps = earlier is None and self._has_all_steps(parts, offers.values())
            if self._manifest.kind == "custom" and isinstance(source, FullModelRecord):
                loss = listed_loss(source, parts[0].root)  # by which other scripts see whether they have the same data
            parts = [await asyncio.to_thread(self._as_approved, part) for part in parts]
            checkpoint = KeptCheckpoint(
                approved=Approved(parts=parts, loss=loss, has_all_steps=has_all_steps),
                approved_at_s=self._node.resources.unix_time(),
                size_bytes=sum(self._node.store.path(BlobId(part.root)).stat().st_size for part in parts),
                source=_invitation_name(source),
                is_from_trusted=not is_public,
            )
            if await self._approve(checkpoint, last=new, is_final=new.is_finished, seen=seen):
                if earlier is not None and not (source and is_organisers_peer(source.certificate)):  # that one says it
                    self._report_earlier(checkpoint, reason="its held-out loss was higher", last_loss=None)
                self._report_approval(checkpoint.approved)

    async def _measure(self, parts: list[SnapshotRef], *, is_public: bool) -> tuple[float | None, str]:
        """The loss, and why it is infinite if the weights cannot be used at all."""
        try:
            with self._machine.computing():
                loss = await self._judge.measure(parts)
        except CheckpointError as error:
            return math.inf, str(error).removeprefix("weights: ").partition(";")[0]
        if loss is None and is_public:
            return math.inf, "it is from a public peer, and this node cannot measure its loss"
        return loss, ""

    def _report_refusal(
        self, new: Candidate, *, source: PeerRecord | None, reason: str, winner: KeptCheckpoint | None
    ) -> None:
        """Late results and the rivals of a public checkpoint (downloads.py) usually lose, so they cause no warning."""
        name = _invitation_name(source)
        text = f"Did not approve the model of round {new.round} from {name}: {reason}. The last good one is kept"
        is_rival = new.is_public and winner is not None and new.round <= winner.approved.round
        if is_rival or self._facts.has_ended:
            report = self._node.events.detail if new.is_public else self._node.events.info
            report("not_chosen", text, round=new.round, source=name, reason=reason)
        else:
            self._node.events.warn("not_approved", text, round=new.round, source=name, reason=reason)

    def _has_all_steps(self, parts: list[SnapshotRef], offers: Iterable[OfferedSnapshot]) -> bool:
        signed = self._facts.control.approved
        if signed is not None and signed.parts == parts:  # this home has lost its list, and checks them again
            return signed.has_all_steps
        return all(offer.is_awaited or offer.ref.end.is_finished for offer in offers)

    def _report_approval(self, approved: Approved) -> None:
        text = f"Approved the model of round {approved.round}"
        if approved.loss is not None:
            where = "in its script" if self._manifest.kind == "custom" else "on the organiser's text"
            text += f"; loss {approved.loss:.3f} {where}"
        self._node.events.info("approved", text, round=approved.round, loss=approved.loss)

    def _as_approved(self, ref: SnapshotRef) -> SnapshotRef:
        """The reference without what only its publisher has said. The quantized copy is made from the checked weights.
        The publisher's copy has the same id, unless it has other weights. Earlier weights get their own round and ledger."""
        if (earlier := ref.end.earlier) is not None:
            return SnapshotRef(round=earlier.round, root=ref.root, ledger=earlier.ledger)
        quantized = None
        if ref.quantized is not None and not self._facts.is_finished(ref) and may_quantize_snapshots(self._manifest):
            with contextlib.suppress(UserError):  # the disk is full, so new peers get the exact weights
                stored = decode_tensors(self._node.store.mapped(BlobId(ref.root)))
                quantized = self._pins.put("approved", encode_quantized(stored))
        return ref.model_copy(update={"quantized": quantized, "end": NO_END})

    async def _end_with_earlier(self, earlier: KeptCheckpoint, last: Candidate, *, reason: str, seen: Control) -> None:
        """End the run with a kept checkpoint, in place of its last weights."""
        if not await self._approve(earlier, last=last, is_final=True, seen=seen):
            return
        self._report_earlier(earlier, reason=reason, last_loss=last.loss if last.sites is None else last.sites.pooled)
        self._report_approval(earlier.approved)

    def _report_earlier(self, earlier: KeptCheckpoint, *, reason: str, last_loss: float | None) -> None:
        round = earlier.approved.round
        text = f"The run ends with the model of round {round}. The last model was not chosen, because {reason}"
        if last_loss is None or not math.isfinite(last_loss):
            last_loss = None
        elif may_need_memorizing(self._manifest):
            text += f". {MEMORIZE_REMEDY}"
        loss = earlier.loss(self._judge.local_losses())
        self._node.events.info("earlier_model", text, round=round, loss=loss, last_loss=last_loss, reason=reason)

    async def _approve(self, checkpoint: KeptCheckpoint, *, last: Candidate, is_final: bool, seen: Control) -> bool:
        """Make a checkpoint the current one, in the list and in the control record. Returns False if the organiser has
        meanwhile rolled back, or has changed the length that was to end.

        Args:
            last: the newest weights of the run.
        """
        local = self._judge.local_losses()

        def sign() -> bool:
            with self._control_file.locked() as control:
                has_new_length = control.num_length_changes != seen.num_length_changes
                if not same_history(control, seen) or (is_final and has_new_length):
                    return False
                if is_final or control.has_ended:
                    units = last.training.num_units
                    control = ended_with(control, checkpoint.approved, num_rounds=last.round, num_units=units)
                write_approved(self._folder, self._kept_with(checkpoint, control, local))
                self._control_file.sign(control.with_approved(checkpoint.approved), self._node.resources.identity)
            return True

        if is_signed := await asyncio.to_thread(sign):
            self._node.control_gossip.read_file()
        return is_signed

    def _kept_with(self, winner: KeptCheckpoint, control: Control, local: LocalLosses | None) -> list[KeptCheckpoint]:
        """Checkpoints with more training than the winner are discarded. Otherwise they could win against its successors."""
        training = self._facts.candidate(*winner.approved.parts).training
        kept = with_current(
            read_approved(self._folder),
            winner,
            control=control,
            is_ahead=lambda old: self._facts.candidate(*old.approved.parts).training > training,
        )
        every_s = self._manifest.sync.planned_round_s
        return thin_out(
            kept,
            budget_bytes=self._budget_bytes,
            local=local,
            time_of=lambda round: self._facts.times.num_intervals(round, every_s=every_s),
        )

    def _spare_unlisted(self) -> None:
        """Keep the complete weights that may be checkpoints of a lost list."""
        refs = [offer.ref for offer in self.downloads.pending.values()]
        refs += self.downloads.unapproved.parts if self.downloads.unapproved else []
        others = self._pins.pinned_by("approved") - {ref.root for ref in refs}
        self._pins.keep_forever([blob for blob in others if self._node.store.has(BlobId(blob))])

    def _delete_unused(self) -> None:
        """Delete thinned-out and refused snapshots, and partial downloads that no trusted peer offers any more."""
        refs = [part for kept in read_approved(self._folder) for part in kept.approved.parts]
        refs += [offer.ref for offer in self.downloads.pending.values()]
        for checked in filter(None, (self._facts.control.approved, self.newest_checked)):
            refs += checked.parts
        offered = [ref for record in self._node.directory.trusted_trainers.values() for ref in record.snapshots]
        offered += [offer.ref for _, offer in self.downloads.handed_over]
        partial = [ref for ref in offered if not self._node.store.has(BlobId(ref.root))]
        approved = self._facts.control.approved
        # Only the newest checkpoint keeps its quantized copy.
        newest = [blob for part in (approved.parts if approved else []) for blob in part.blobs]
        self._pins.replace("approved", [*newest, *(ref.root for ref in [*refs, *partial])])


def _invitation_name(record: PeerRecord | None) -> str:
    if record is None or record.certificate is None:
        return "the organiser"
    invitation = record.certificate.invitation
    return invitation.name or f"…{invitation.key[-8:]}"

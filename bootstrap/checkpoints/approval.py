"""The bootstrap node downloads snapshots, checks them, and approves good ones in the control record.

downloads.py chooses the snapshots, and judge.py judges them. The stages of a split model are checked together,
and are final only if none of them lacks the training of another (protocol/run/stages.py).

A run ends with its best model. If a kept checkpoint wins against a trusted peer's final weights, it is approved again as the
final model, and the peers adopt it. Final weights that arrive later replace the final model if they win against it.
In a run on local data, the peers' losses choose that model (protocol/run/local_losses.py).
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
from node.checkpoints.approved import KeptCheckpoint, best, current, read_approved, thin_out, write_approved
from node.peer.little_change import MEMORIZE_REMEDY, may_need_memorizing
from node.runtime.compute import Compute
from node.status.status_node import StatusNode
from node.swarm.control_file import ControlFile
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.run.control import Approved
from protocol.run.ledger import Ledger
from protocol.run.records import (
    FullModelRecord,
    LedgerState,
    LocalLosses,
    PeerRecord,
    SnapshotRef,
    TrainerRecord,
    of_role,
)
from protocol.run.run_time import unpaused_s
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
        self._num_rollbacks = 0
        self._site_downloaded_at_s = -math.inf

    @property
    def newest_checked(self) -> Approved | None:
        """The newest good weights, whether they are approved or not."""
        found = filter(None, (self._facts.control.approved, self.downloads.unapproved))
        return max(found, key=lambda checked: checked.round, default=None)

    async def poll(self) -> None:
        """Download newer snapshots, and check them once every stage has one."""
        control = self._facts.control
        if control.num_rollbacks != self._num_rollbacks:
            self._num_rollbacks = control.num_rollbacks
            self.downloads.reset()
        kept = current(read_approved(self._folder))
        if kept is None:  # the list may be lost, and then its checkpoints must not count as unused
            self._spare_unlisted()
        old = [] if kept is None else kept.approved.parts
        if control.approved is not None and old == control.approved.parts:
            old = control.approved.parts  # only the record says that an abandoned custom run has ended
        held = dict(enumerate(old))
        await self.downloads.download_newer(held)
        parts = {stage: part for stage, part in held.items() if self._facts.is_final(part)}
        parts |= {stage: offer.ref for stage, offer in self.downloads.pending.items()}
        if self._is_check_due(parts):
            pending, self.downloads.pending = self.downloads.pending, {}
            await self._check([parts[stage] for stage in sorted(parts)], pending)
        elif self._is_final_overdue(kept):
            final_round = self._facts.total_rounds
            await self._end_with_best(self.downloads.counted_ledger(final_round), final_round=final_round)
        self._delete_unused()
        if self._facts.has_ended and self._facts.control.number != control.number:
            await self._node.control_gossip.poll()  # the peers are waiting, so this is not left to the next heartbeat

    def _is_final_overdue(self, kept: KeptCheckpoint | None) -> bool:
        """Whether only bad final weights have come from public peers, and honest ones would have published theirs by now.

        They first wait for the attacker to publish, for two turns (node/peer/ending_machine.py).
        """
        if self.downloads.pending or kept is None or self._facts.has_ended or not self._facts.total_rounds:
            return False
        due_s = self._facts.times.elapsed_s(self._facts.total_rounds) + 3 * self._deadlines.turn_s
        due_s += self._patience_s(filter(self.downloads.may_approve, self._node.directory.trainers.values()))
        is_late = unpaused_s(self._facts.control, now_s=self._node.resources.unix_time()) > due_s
        return is_late and any(map(self._facts.is_final, self.downloads.refused))

    def _is_check_due(self, parts: dict[int, SnapshotRef]) -> bool:
        """Whether every stage has a new snapshot, or all stages have final ones with about the same training."""
        if not self.downloads.pending or len(parts) < len(self._manifest.parts):
            return False
        if not any(map(self._facts.is_final, parts.values())):
            is_awaited = any(offer.is_awaited for offer in self.downloads.pending.values())
            return is_awaited or not self._machine.is_pausing()
        if self._manifest.has_local_data and self._awaits_local_losses(parts[0]):
            return False
        ledgers = [part.ledger for part in parts.values()]
        is_uneven = any(lacks_training(ledger, ledgers, self._facts.ledger.units) for ledger in ledgers)
        # After the end, no stage repeats its missing training. So a late stage waits only for other late ones.
        waited_s = asyncio.get_running_loop().time() - self.downloads.downloaded_at_s
        may_get_more = not self._facts.has_ended or waited_s < self._deadlines.turn_s
        return all(map(self._facts.is_final, parts.values())) and not (is_uneven and may_get_more)

    def _awaits_local_losses(self, final: SnapshotRef) -> bool:
        """Whether a trusted peer may still measure these weights. Peers wait longer than this for the approval."""
        missing = [
            record
            for record in of_role(FullModelRecord, self._node.directory.trusted_trainers).values()
            if (record.local_losses.of(final.root) is None if record.local_losses else record.result is None)
        ]
        now_s = asyncio.get_running_loop().time()
        if any(record.ending == "downloading" for record in missing):
            self._site_downloaded_at_s = now_s
        limit_s = self._deadlines.local_losses_s + self._patience_s(self._node.directory.trusted_trainers.values())
        return bool(missing) and now_s < max(self.downloads.downloaded_at_s, self._site_downloaded_at_s) + limit_s

    def _patience_s(self, peers: Iterable[TrainerRecord]) -> float:
        return self._deadlines.evaluation_s(max((record.evaluation_s for record in peers), default=0.0))

    async def _check(self, parts: list[SnapshotRef], offers: dict[int, OfferedSnapshot]) -> None:
        node = self._node
        source = next(iter(offers.values())).source
        is_trusted = source is None or source.is_trusted
        if not self._facts.is_final(parts[0]):
            ledger = used_by_all(part.ledger for part in parts)
            parts = [part.model_copy(update={"ledger": ledger.with_steps_of(part.ledger)}) for part in parts]
        try:
            with self._machine.computing():
                loss = await self._judge.measure(parts)
            problem = self._judge.objection(parts, loss, source=source)
        except CheckpointError as error:
            loss, problem = None, str(error).removeprefix("weights: ").partition(";")[0]
        name = _invitation_name(source)
        round = min(part.round for part in parts)
        if problem and is_trusted and all(map(self._facts.is_final, parts)) and current(read_approved(self._folder)):
            if not self._facts.has_ended:
                local = self._judge.local_losses()
                last_loss = local.of(parts[0].root) if local else loss
                await self._end_with_best(parts[0].ledger, final_round=round, last_loss=last_loss)
            self.downloads.refuse(offers.values())
            return
        is_beaten = not is_trusted and self._judge.loses_to_current(round, loss)
        if problem or is_beaten:
            self.downloads.refuse(offers.values())
            if not is_beaten:
                text = f"Did not approve the model of round {round} from {name}: {problem}. The last good one is kept"
                node.events.warn("not_approved", text, round=round, source=name, reason=problem)
            return
        if not self.downloads.may_approve(source):
            self.downloads.keep_for_audits(Approved(parts=parts, loss=loss))
            return
        parts = [await asyncio.to_thread(self._with_own_quantized_copy, part) for part in parts]
        checkpoint = KeptCheckpoint(
            approved=Approved(parts=parts, loss=loss, has_all_steps=self._has_all_steps(parts, offers.values())),
            approved_at_s=node.resources.unix_time(),
            size_bytes=sum(node.store.path(BlobId(part.root)).stat().st_size for part in parts),
            source=name,
            is_from_trusted=is_trusted,
        )
        if await asyncio.to_thread(self._keep, checkpoint, self._judge.local_losses()):
            node.control_gossip.read_file()
            self._report_approval(checkpoint.approved.round, loss)

    def _has_all_steps(self, parts: list[SnapshotRef], offers: Iterable[OfferedSnapshot]) -> bool:
        signed = self._facts.control.approved
        if signed is not None and signed.parts == parts:  # this home has lost its list, and checks them again
            return signed.has_all_steps
        return all(offer.is_awaited for offer in offers)

    def _report_approval(self, round: int, loss: float | None) -> None:
        text = f"Approved the model of round {round}"
        if loss is not None:
            text += f"; loss {loss:.3f} on the organiser's text"
        self._node.events.info("approved", text, round=round, loss=loss)

    def _with_own_quantized_copy(self, ref: SnapshotRef) -> SnapshotRef:
        """Make the quantized copy from the checked weights. The publisher's copy has the same id, unless it has other weights."""
        quantized = None
        if ref.quantized is not None and not self._facts.is_final(ref) and may_quantize_snapshots(self._manifest):
            with contextlib.suppress(UserError):  # the disk is full, so new peers get the exact weights
                stored = decode_tensors(self._node.store.mapped(BlobId(ref.root)))
                quantized = self._pins.put("approved", encode_quantized(stored))
        return ref.model_copy(update={"quantized": quantized})

    async def _end_with_best(self, reached: LedgerState, *, final_round: int, last_loss: float | None = None) -> None:
        """Approve the best checkpoint again, in place of final weights that are worse.

        Args:
            reached: the ledger of those weights. Their data stays used, because more training on it has not helped.
        """
        kept = read_approved(self._folder)
        local = self._judge.local_losses()
        lowest = best(kept, local)
        if lowest is None or not self._judge.has_learnt_added_data(lowest, final_round=final_round):
            lowest = current(kept)
        if lowest is None:
            return
        node, earlier = self._node, lowest.approved
        ledger = Ledger(self._facts.ledger.units)
        ledger.merge(earlier.ledger)
        ledger.merge(reached)
        end = reached.model_dump(include={"is_final", "last_round", "num_length_changes"})
        ledger.num_steps = earlier.ledger.num_steps
        if self._manifest.stages:  # if the run is extended, no backup may have a newer version than this model
            ledger.num_microbatches = max(ledger.num_microbatches, self._facts.ledger.num_microbatches) + 1
        state = ledger.state.model_copy(update=end)
        round = self._facts.total_rounds or earlier.round
        parts = [SnapshotRef(round=round, root=part.root, ledger=state) for part in earlier.parts]
        changes = {
            "approved": earlier.model_copy(update={"parts": parts}),
            "approved_at_s": node.resources.unix_time(),
        }
        if await asyncio.to_thread(self._keep, lowest.model_copy(update=changes), local):
            node.control_gossip.read_file()
            last_loss = last_loss if last_loss is not None and math.isfinite(last_loss) else None
            last = "are unusable" if last_loss is None else f"have {last_loss:.3f}"
            if last_loss is not None and may_need_memorizing(self._manifest):
                last += f". {MEMORIZE_REMEDY}"
            loss = lowest.loss(local)
            measured = (
                "It passed the check" if loss is None else f"Its loss{' on local data' * bool(local)} is {loss:.3f}"
            )
            node.events.info(
                "earlier_model",
                f"The run ends with its best model, that of round {earlier.round}. {measured}; the last weights {last}",
                round=earlier.round,
                loss=loss,
                last_loss=last_loss,
            )
            self._report_approval(parts[0].round, earlier.loss)

    def _keep(self, checkpoint: KeptCheckpoint, local: LocalLosses | None) -> bool:
        """Add a checkpoint to the list and to the control record, unless the organiser has rolled back meanwhile."""
        identity = self._node.resources.identity
        with self._control_file.locked() as control:
            if control.num_rollbacks != self._num_rollbacks:
                return False
            kept = thin_out(
                [*read_approved(self._folder), checkpoint],
                budget_bytes=self._budget_bytes,
                local=local,
                time_of=lambda round: self._facts.times.num_intervals(
                    round, every_s=self._manifest.sync.planned_round_s
                ),
            )
            write_approved(self._folder, kept)
            self._control_file.sign(control.model_copy(update={"approved": checkpoint.approved}), identity)
        return True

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

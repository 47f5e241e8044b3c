"""The bootstrap node downloads snapshots, checks them, and approves good ones in the control record.

A checkpoint is approved if all its weights are finite, and it wins against the current and the best one so far, by their losses
on the organiser's private text (protocol/run/model_version.py). The stages of a split model are checked together,
and are final only if none of them lacks the training of another (protocol/run/stages.py).
Snapshots of public peers are used only
while no trusted peer trains, and approved only if the peer is verified. Until one is, the others give this node the weights
that it needs for its audits (auditing.py). In a run without audits, the first checkpoint must be a trusted peer's.
A public peer can list old weights under a new round. So a checkpoint from a public peer is also replaced by a
snapshot of about the same round that has a lower loss.

A run ends with its best model. If a kept checkpoint wins against a trusted peer's final weights, it is approved again as the
final model, and the peers adopt it. Final weights that arrive later replace the final model if they win against it.
In a run on local data, the peers' losses choose that model (protocol/run/local_losses.py).

The check finds damage, but not a backdoor that keeps the loss low (SECURITY.md).
"""

import asyncio
import contextlib
import math
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from averaging.defence.reputations import why_no_audits
from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.model_check import check_weights, full_model_loss, initial_loss, is_heldout_set
from model.data.shards import Tokens
from model.formats.quantized_weights import encode_quantized
from model.formats.weights import decode_tensors
from node.checkpoints.approved import KeptCheckpoint, best, current, read_approved, thin_out, write_approved
from node.checkpoints.available_snapshots import lists, vouched_snapshots
from node.peer.little_change import MEMORIZE_REMEDY, may_need_memorizing
from node.runtime.compute import Compute
from node.swarm.control_file import ControlFile
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import HEARTBEAT_S
from protocol.errors import CheckpointError, LlmNodeError, UserError
from protocol.identity import BlobId, PeerId
from protocol.run.control import Approved
from protocol.run.ledger import Ledger
from protocol.run.local_losses import pooled_losses, works_on_local_data
from protocol.run.loss_scale import guessing_loss
from protocol.run.manifest import MAX_TOTAL_TOKENS
from protocol.run.model_version import (
    MAX_RISE,
    ModelVersion,
    damage_margin,
    has_final_model,
    is_final,
    loss_noise,
    loss_tolerance,
    wins,
)
from protocol.run.records import (
    MAX_LOSS,
    MAX_REJECTED,
    MAX_ROUND,
    FullModelRecord,
    LedgerState,
    LocalLosses,
    SnapshotRef,
    StageRecord,
    TrainerRecord,
    of_role,
)
from protocol.run.run_time import unpaused_s
from protocol.run.sizes import MAX_EXCHANGE_ROUNDS, deadlines_of, max_snapshot_bytes, may_quantize_snapshots
from protocol.run.stages import holds_stage, lacks_training, used_by_all

DEFAULT_BUDGET_BYTES = 20 * 10**9
_LAG_FACTOR = 2 + MAX_EXCHANGE_ROUNDS
"""A new snapshot of an honest peer is up to this far behind the newest round that a peer may claim.
In multiples of `sync.planned_round_s`."""
_MAX_REFUSED = 4096


@dataclass(frozen=True, slots=True)
class _OfferedSnapshot:
    """A snapshot, the nodes to download it from, and the record of one of them."""

    ref: SnapshotRef
    holders: list[PeerId]
    source: TrainerRecord | None


class Approval:
    """The approval of one run's checkpoints.

    Args:
        folder: the run's folder.
        tokens: the private text, [T].
        budget_bytes: disk space for the kept checkpoints.
    """

    def __init__(
        self,
        node: SwarmNode,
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
        self._compute = compute
        self._machine = machine
        self._tokens = tokens
        self._noise_nats = loss_noise(int((tokens >= 0).sum()))
        self._budget_bytes = budget_bytes
        self._initial_loss = 0.0
        """The published model's loss, which can exceed that of random guessing. 0 until a snapshot's loss does so."""
        self._unapproved: Approved | None = None
        """The newest good snapshot of an unverified peer."""
        self._control_file = ControlFile(folder, self._manifest)
        self._pins = node.pins
        self._pending: dict[int, _OfferedSnapshot] = {}
        """By stage, the snapshots that are downloaded but not checked yet."""
        self._downloaded_at_s = 0.0
        self._num_rollbacks = 0
        self._refused: set[SnapshotRef] = set()
        self.rejected: list[str] = []
        """See `BootstrapRecord.rejected`."""
        self._next_try_s: dict[str, float] = {}
        """For each public invitation, the loop time before which none of its snapshots is downloaded."""

    @property
    def newest_checked(self) -> Approved | None:
        """The newest good weights, whether they are approved or not."""
        found = filter(None, (self._facts.control.approved, self._unapproved))
        return max(found, key=lambda each: each.round, default=None)

    async def poll(self) -> None:
        """Download newer snapshots, and check them once every stage has one."""
        control = self._facts.control
        if control.num_rollbacks != self._num_rollbacks:
            self._num_rollbacks = control.num_rollbacks
            self._pending.clear()
            self._unapproved = None
            self._refused.clear()
            self.rejected.clear()
        kept = current(read_approved(self._folder))
        if kept is None:  # the list may be lost, and then its checkpoints must not count as unused
            self._spare_unlisted()
        old = [] if kept is None else kept.approved.parts
        if control.approved is not None and old == control.approved.parts:
            old = control.approved.parts  # only the record says that an abandoned custom run has ended
        held = dict(enumerate(old))
        await self._download_newer(held)
        parts = {stage: part for stage, part in held.items() if self._is_final(part)}
        parts |= {stage: offer.ref for stage, offer in self._pending.items()}
        if self._is_check_due(parts):
            pending, self._pending = self._pending, {}
            await self._check([parts[stage] for stage in sorted(parts)], pending)
        elif self._is_final_overdue(kept):
            await self._end_with_best(self._counted_ledger(self._facts.total_rounds))
        self._delete_unused()
        if self._facts.has_ended and self._facts.control.number != control.number:
            await self._node.control_gossip.poll()  # the peers are waiting, so this is not left to the next heartbeat

    def _is_final(self, ref: SnapshotRef) -> bool:
        return is_final(ref.ledger, self._facts.control)

    def _version(self, ref: SnapshotRef) -> ModelVersion:
        return self._facts.versions.of(ref.ledger, round=ref.round)

    def _counted_ledger(self, round: int) -> LedgerState:
        """For a public peer's weights of this round, the training that this node has counted instead of the claimed one."""
        counted = self._facts.ledger.state.model_copy(update={"is_final": False})  # that mark is the approved model's
        return self._facts.versions.with_finality(counted, round=round)

    def _is_final_overdue(self, kept: KeptCheckpoint | None) -> bool:
        """Whether only bad final weights have come from public peers, and honest ones would have published theirs by now.

        They first wait for the attacker to publish, for two turns (node/peer/ending_machine.py).
        """
        if self._pending or kept is None or self._facts.has_ended or not self._facts.total_rounds:
            return False
        due_s = self._facts.times.elapsed_s(self._facts.total_rounds) + 3 * self._deadlines.turn_s
        due_s += self._patience_s(filter(self._may_approve, self._node.directory.trainers.values()))
        is_late = unpaused_s(self._facts.control, now_s=self._node.resources.unix_time()) > due_s
        return is_late and any(map(self._is_final, self._refused))

    async def _download_newer(self, held: dict[int, SnapshotRef]) -> None:
        """Download at most one snapshot of each stage, also if it is offered only during the other downloads.

        All machines send at the same time, each one stage after the other. The data goes straight to the disk.
        """
        untried = set(range(len(self._manifest.parts)))
        sending: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                for stage in sorted(untried):
                    holders = [r for r in self._node.directory.peers.values() if holds_stage(r) and r.stage == stage]
                    machine = holders[0].machine if holders else ""
                    if machine in sending or self._keeps_final(stage, holders):
                        continue
                    newest = self._pending[stage].ref if stage in self._pending else held.get(stage)
                    if first := next(offers := self._offers(stage, held=newest), None):
                        untried.remove(stage)
                        sending[machine] = tasks.create_task(self._download_first(stage, chain([first], offers)))
                if not sending:
                    return
                await asyncio.wait(sending.values(), timeout=HEARTBEAT_S, return_when=asyncio.FIRST_COMPLETED)
                sending = {machine: task for machine, task in sending.items() if not task.done()}

    def _keeps_final(self, stage: int, holders: list[StageRecord]) -> bool:
        """A final stage waits here for the others. It is forgotten if its peers go back to training, or reduce its ledger."""
        if stage not in self._pending or not self._is_final(ref := self._pending[stage].ref):
            return False
        if holders and not any(r.result == ref and r.result.ledger == ref.ledger for r in holders):
            del self._pending[stage]
        return stage in self._pending

    async def _download_first(self, stage: int, offers: Iterable[_OfferedSnapshot]) -> None:
        for offer in offers:
            if await self._download(offer):
                self._pending[stage] = offer
                self._downloaded_at_s = asyncio.get_running_loop().time()
                return

    def _offers(self, stage: int, *, held: SnapshotRef | None) -> Iterator[_OfferedSnapshot]:
        """The snapshots of a stage to try, in order: those of trusted peers, the one in the control record, and, if no trusted
        peer has trained lately, a random one from each public invitation. If there are verified peers, only theirs count."""
        directory, control = self._node.directory, self._facts.control
        trainers = {peer: record for peer, record in directory.trainers.items() if (record.stage or 0) == stage}
        last_round = min(self._node.run_time().round + 1, self._facts.total_rounds or math.inf)
        if self._facts.ledger.last_round:  # the data is used up, so the last rounds may end early
            last_round = self._facts.total_rounds

        def is_wanted(ref: SnapshotRef) -> bool:
            if ref in self._refused or (ref == held and not self._is_final(ref)):
                return False
            if self._is_final(ref):
                if held is not None and self._is_final(held):  # its peer waits until the two are compared
                    return held.root != ref.root
                others = [versions.of(r.ledger, round=r.round) for r in trusted.values() if r.ledger is not None]
                return has_final_model([self._version(ref), *(replace(v, is_final=False) for v in others)])
            if not ref.ledger.num_steps and self._machine.is_shared():  # the own peer has measured the initial weights
                return False
            is_newer = held is None or (not self._is_final(held) and wins(self._version(ref), self._version(held)))
            return is_newer and ref.round <= last_round

        def offer_of(ref: SnapshotRef, source: TrainerRecord | None) -> _OfferedSnapshot:
            return _OfferedSnapshot(ref, [peer for peer, record in trainers.items() if lists(record, ref)], source)

        versions = self._facts.versions
        trusted = {peer: record for peer, record in trainers.items() if record.is_trusted}
        signed = None if control.approved is None else control.approved.parts[stage]
        if held is None and signed is not None and signed not in self._refused:
            # This home has lost it. It comes first, so that newer ones are compared with it.
            yield offer_of(signed, None)
        for ref, holders in sorted(
            vouched_snapshots(trusted).items(), key=lambda item: self._version(item[0]).training
        )[::-1]:
            if is_wanted(ref):
                yield _OfferedSnapshot(ref, holders, trusted[holders[0]])
        if signed is not None and is_wanted(signed):
            yield offer_of(signed, None)  # this home is older than the control record
        if self._manifest.kind == "custom":  # this node could not check those of public peers
            return
        departed = of_role(TrainerRecord, directory.departed).values()
        if trusted or control.is_paused or any(r.is_trusted and r.tokens for r in departed):
            return
        if verified := {peer: record for peer, record in trainers.items() if self._may_approve(record)}:
            trainers = verified
        elif why_no_audits(self._manifest):
            return
        after_round = -1 if held is None else held.round
        if not verified and self._unapproved is not None:
            after_round = max(after_round, self._unapproved.round)
        if self._facts.has_ended:
            after_round = MAX_ROUND
        rivals = self._rivals(verified.values())
        offered = [
            (record, ref.model_copy(update={"ledger": self._counted_ledger(ref.round)}))
            for record in trainers.values()
            for ref in record.snapshots
            if (after_round < ref.round <= last_round and ref not in self._refused) or ref in rivals
        ]
        if self._pending:  # it must be checked first, or an attacker could always replace it
            offered = [(record, ref) for record, ref in offered if self._is_final(ref)]
        secrets.SystemRandom().shuffle(offered)
        # The invitations are served round-robin, and only one snapshot of each is tried.
        offered.sort(
            key=lambda each: (self._next_try_s.get(each[0].invitation, -math.inf), not self._is_final(each[1]))
        )
        for record, ref in offered:
            if (now_s := asyncio.get_running_loop().time()) >= self._next_try_s.get(record.invitation, -math.inf):
                self._next_try_s[record.invitation] = now_s + self._manifest.sync.planned_round_s / 4
                yield offer_of(ref, record)

    def _may_approve(self, source: TrainerRecord | None) -> bool:
        standing = "trusted" if source is None else self._node.reputations.standing(source)
        if standing == "pending" and source is not None and self._is_time_over():  # it can no longer renew its pass
            return self._node.reputations.was_verified(source.peer)
        has_first = self._facts.control.approved is not None
        return standing in ("trusted", "verified") or (standing == "unaudited" and has_first)

    def _is_time_over(self) -> bool:
        return 0 < self._facts.total_rounds <= self._node.run_time().round + 1

    def _rivals(self, trainers: Iterable[TrainerRecord]) -> set[SnapshotRef]:
        """Unchecked snapshots that are no newer than the current checkpoint, but may replace it, because it is from a public
        peer. Only a final model can replace a final model."""
        kept = read_approved(self._folder)
        if (newest := current(kept)) is None or newest.is_from_trusted:
            return set()
        last = newest.approved.round
        max_age_s = self._manifest.sync.snapshot_interval_s + _LAG_FACTOR * self._manifest.sync.planned_round_s
        first = last if self._is_final(newest.approved.parts[0]) else last - self._facts.times.num_rounds_in(max_age_s)
        checked = self._refused | {each.approved.parts[0] for each in kept}
        return {ref for record in trainers for ref in record.snapshots[-1:] if first <= ref.round <= last} - checked

    async def _download(self, offer: _OfferedSnapshot) -> bool:
        node, blob, limit = self._node, offer.ref.root, max_snapshot_bytes(self._manifest)
        is_public = offer.source is not None and not offer.source.is_trusted
        try:
            async with asyncio.timeout(self._deadlines.public_download_s(limit) if is_public else None):
                await self._pins.fetch("approved", blob, donors=offer.holders, max_bytes=limit)
        except (LlmNodeError, TimeoutError) as error:
            if isinstance(error, UserError):
                node.events.note_disk(node.store.root, "there is no room for another checkpoint")
            if is_public and not node.store.has(BlobId(blob)):  # a complete one may be a kept checkpoint
                self._pins.release("approved", [blob])
            return False
        node.events.note_disk(node.store.root, None)
        return True

    def _is_check_due(self, parts: dict[int, SnapshotRef]) -> bool:
        """Whether every stage has a new snapshot, or all stages have final ones with about the same training."""
        if not self._pending or len(parts) < len(self._manifest.parts):
            return False
        if not any(map(self._is_final, parts.values())):
            return not self._machine.is_pausing()
        if self._manifest.has_local_data and self._awaits_local_losses(parts[0]):
            return False
        ledgers = [part.ledger for part in parts.values()]
        is_uneven = any(lacks_training(each, ledgers, self._facts.ledger.units) for each in ledgers)
        return all(map(self._is_final, parts.values())) and not is_uneven

    def _awaits_local_losses(self, final: SnapshotRef) -> bool:
        """Whether a trusted peer may still measure these weights. Peers wait longer than this for the approval."""
        is_missing = any(
            record.local_losses.of(final.root) is None if record.local_losses else record.result is None
            for record in of_role(FullModelRecord, self._node.directory.trusted_trainers).values()
        )
        limit_s = self._deadlines.local_losses_s + self._patience_s(self._node.directory.trusted_trainers.values())
        return is_missing and asyncio.get_running_loop().time() < self._downloaded_at_s + limit_s

    def _patience_s(self, peers: Iterable[TrainerRecord]) -> float:
        return self._deadlines.evaluation_s(max((record.evaluation_s for record in peers), default=0.0))

    def _judges(self) -> list[FullModelRecord]:
        """The peers whose local losses count: those that train, and those that have left with a final model."""
        directory = self._node.directory
        departed = of_role(FullModelRecord, directory.departed).values()
        finished = [r for r in departed if r.result is not None and self._is_final(r.result)]
        return [*of_role(FullModelRecord, directory.trainers).values(), *finished]

    def _local_losses(self) -> LocalLosses | None:
        return pooled_losses(self._judges()) if self._manifest.has_local_data else None

    async def _check(self, parts: list[SnapshotRef], offers: dict[int, _OfferedSnapshot]) -> None:
        node = self._node
        source = next(iter(offers.values())).source
        is_trusted = source is None or source.is_trusted
        if not self._is_final(parts[0]):
            ledger = used_by_all(part.ledger for part in parts)
            parts = [part.model_copy(update={"ledger": ledger.with_steps(part.ledger.num_steps)}) for part in parts]
        try:
            with self._machine.computing():
                loss = await self._measure(parts)
            problem = self._objection(parts, loss, source=source)
        except CheckpointError as error:
            loss, problem = None, str(error).removeprefix("weights: ").partition(";")[0]
        name = _invitation_name(source)
        round = min(part.round for part in parts)
        if problem and is_trusted and all(map(self._is_final, parts)) and current(read_approved(self._folder)):
            if not self._facts.has_ended:
                local = self._local_losses()
                await self._end_with_best(parts[0].ledger, last_loss=local.of(parts[0].root) if local else loss)
            self._refuse(offers.values())
            return
        is_beaten = not is_trusted and self._loses_to_current(round, loss)
        if problem or is_beaten:
            self._refuse(offers.values())
            if not is_beaten:
                text = f"Did not approve the model of round {round} from {name}: {problem}. The last good one is kept"
                node.events.warn("not_approved", text, round=round, source=name, reason=problem)
            return
        if not self._may_approve(source):
            self._keep_for_audits(Approved(parts=parts, loss=loss))
            return
        parts = [await asyncio.to_thread(self._with_own_quantized_copy, part) for part in parts]
        checkpoint = KeptCheckpoint(
            approved=Approved(parts=parts, loss=loss),
            approved_at_s=node.resources.unix_time(),
            size_bytes=sum(node.store.path(BlobId(part.root)).stat().st_size for part in parts),
            source=name,
            is_from_trusted=is_trusted,
        )
        if await asyncio.to_thread(self._keep, checkpoint, self._local_losses()):
            node.control_gossip.read_file()
            self._report_approval(checkpoint.approved.round, loss)

    async def _measure(self, parts: list[SnapshotRef]) -> float | None:
        """Returns and raises like `full_model_loss`."""
        manifest = self._manifest
        store = self._node.store
        loss = self._machine.measured_loss(parts[0])
        if loss is not None and is_heldout_set(manifest, store, self._tokens):
            await self._compute.run(check_weights, manifest, store, parts)
        else:
            loss = await self._compute.run(
                full_model_loss, manifest, store, parts, self._tokens, self._machine.device()
            )
        is_worse_than_guessing = loss is not None and loss > guessing_loss(manifest)
        if is_worse_than_guessing and manifest.inner.lora_rank and not self._initial_loss:
            self._initial_loss = await self._compute.run(
                initial_loss, manifest, store, self._tokens, self._machine.device()
            )
        return loss

    def _refuse(self, offers: Iterable[_OfferedSnapshot]) -> None:
        if len(self._refused) > _MAX_REFUSED:
            self._refused.clear()
        for offer in offers:
            self._refused.add(offer.ref)
            self.rejected = [*self.rejected, offer.ref.root][-MAX_REJECTED:]
        self._facts.changes.notify()

    def _report_approval(self, round: int, loss: float | None) -> None:
        text = f"Approved the model of round {round}"
        if loss is not None:
            text += f"; loss {loss:.3f} on the organiser's text"
        self._node.events.info("approved", text, round=round, loss=loss)

    def _with_own_quantized_copy(self, ref: SnapshotRef) -> SnapshotRef:
        """Make the quantized copy from the checked weights. The publisher's copy has the same id, unless it has other weights."""
        quantized = None
        if ref.quantized is not None and not self._is_final(ref) and may_quantize_snapshots(self._manifest):
            with contextlib.suppress(UserError):  # the disk is full, so new peers get the exact weights
                stored = decode_tensors(self._node.store.mapped(BlobId(ref.root)))
                quantized = self._pins.put("approved", encode_quantized(stored))
        return ref.model_copy(update={"quantized": quantized})

    def _keep_for_audits(self, checked: Approved) -> None:
        """Only a lower loss replaces the last one, so that an attacker cannot spoil the audits."""
        last = self._unapproved
        if last is None or (checked.loss or 0.0) < (last.loss or 0.0):
            self._unapproved = checked
        else:
            self._refused |= set(checked.parts)

    async def _end_with_best(self, reached: LedgerState, *, last_loss: float | None = None) -> None:
        """Approve the best checkpoint again, in place of final weights that are worse.

        Args:
            reached: the ledger of those weights. Their data stays used, because more training on it has not helped.
        """
        kept, control = read_approved(self._folder), self._facts.control
        local = self._local_losses()
        if (lowest := current(kept) if control.data_notes else best(kept, local) or current(kept)) is None:
            return
        node, earlier = self._node, lowest.approved
        ledger = Ledger(self._facts.ledger.units)
        for each in (earlier.ledger, reached):
            ledger.merge(each)
        end = reached.model_dump(include={"is_final", "last_round", "num_length_changes"})
        # Machines choose a stage's weights by their steps. If the run is extended, no backup may win against this model.
        max_steps = max(ledger.num_steps, self._facts.ledger.num_steps)
        ledger.num_steps = max_steps + 1 if self._manifest.stages else earlier.ledger.num_steps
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

    def _loses_to_current(self, round: int, loss: float | None) -> bool:
        """Whether a snapshot is neither newer nor better than the current checkpoint. That is normal for `_rivals`."""
        kept = current(read_approved(self._folder))
        if kept is None or round > kept.approved.round:
            return False
        return loss is None or not loss < (kept.approved.loss or 0.0)

    def _objection(self, parts: list[SnapshotRef], loss: float | None, *, source: TrainerRecord | None) -> str:
        """Why weights with this loss are not approved; empty if they are."""
        is_trusted = source is None or source.is_trusted
        if loss is None and not is_trusted:
            return "it is from a public peer, and this node cannot measure its loss"
        kept = read_approved(self._folder)
        if self._manifest.has_local_data and is_trusted:
            return self._damage(parts[0], loss, kept) or self._local_objection(parts[0], kept)
        if loss is not None and best(kept) is None:
            limit = (1.0 + MAX_RISE) * self._untrained_loss + self._noise_nats * is_trusted
            if not loss <= limit:  # true for NaN
                return f"its loss is {loss:.3f}, but random guessing has {guessing_loss(self._manifest):.3f}"
        new = self._measured_version(parts, loss, noise=self._noise_nats * is_trusted)
        if not is_trusted:  # its round was checked before, and no amendment excuses a higher loss
            new = replace(new, num_units=MAX_TOTAL_TOKENS, is_final=False, amended_limit=-math.inf)
        for each in filter(None, (best(kept), current(kept))):
            held = self._measured_version(each.approved.parts, each.approved.loss, noise=self._noise_nats)
            if each is not current(kept):  # it may be the final model of a shorter run
                held = replace(held, is_final=False)
            if not wins(new, held):
                if loss is None or held.loss is None or loss <= held.loss:
                    return "an earlier one has more training"
                return f"its loss is {loss:.3f}, but an earlier one has {held.loss:.3f}"
        return ""

    @property
    def _untrained_loss(self) -> float:
        return max(guessing_loss(self._manifest), self._initial_loss)

    def _damage(self, ref: SnapshotRef, loss: float | None, kept: list[KeptCheckpoint]) -> str:
        """The only objection that public text can raise in a run on local data."""
        guessing = guessing_loss(self._manifest)
        earlier = best(kept)
        lowest = self._untrained_loss if earlier is None else earlier.approved.loss or 0.0
        is_intact = works_on_local_data(ref.root, self._judges(), guessing_loss=guessing)
        limit = MAX_LOSS if is_intact else lowest + damage_margin(lowest, guessing)
        if loss is None or loss < limit:  # false for NaN
            return ""
        return f"its loss on public text is {loss:.3f}, which is above the limit of {limit:.3f}"

    def _local_objection(self, ref: SnapshotRef, kept: list[KeptCheckpoint]) -> str:
        """Only final weights must be the best. Until then, peers with other data may join, and need the newest weights."""
        if (newest := current(kept)) is None:
            return ""
        # Undamaged weights count as equally good on public text.
        if not wins(self._version(ref).with_loss(0.0), self._version(newest.approved.parts[0]).with_loss(0.0)):
            return "an earlier one has more training"
        local = pooled_losses(self._judges())
        loss = local.of(ref.root)
        if loss is None or not self._is_final(ref) or (earlier := best(kept, local)) is None:
            return ""
        lowest = earlier.loss(local) or 0.0
        if loss <= lowest + loss_tolerance(lowest) + loss_noise(local.num_tokens):
            return ""
        return f"its loss on local data is {loss:.3f}, but an earlier one has {lowest:.3f}"

    def _measured_version(self, parts: list[SnapshotRef], loss: float | None, *, noise: float) -> ModelVersion:
        """The version of a whole model, which is that of its least trained part."""
        return min(map(self._version, parts), key=lambda version: version.training).with_loss(loss, noise=noise)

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
        refs = [offer.ref for offer in self._pending.values()] + (self._unapproved.parts if self._unapproved else [])
        others = self._pins.pinned_by("approved") - {ref.root for ref in refs}
        self._pins.keep_forever([blob for blob in others if self._node.store.has(BlobId(blob))])

    def _delete_unused(self) -> None:
        """Delete thinned-out and refused snapshots, and partial downloads that no trusted peer offers any more."""
        refs = [part for each in read_approved(self._folder) for part in each.approved.parts]
        refs += [offer.ref for offer in self._pending.values()]
        for checked in filter(None, (self._facts.control.approved, self.newest_checked)):
            refs += checked.parts
        offered = [ref for record in self._node.directory.trusted_trainers.values() for ref in record.snapshots]
        partial = [ref for ref in offered if not self._node.store.has(BlobId(ref.root))]
        approved = self._facts.control.approved
        # Only the newest checkpoint keeps its quantized copy.
        newest = [blob for part in (approved.parts if approved else []) for blob in part.blobs]
        self._pins.replace("approved", [*newest, *(ref.root for ref in [*refs, *partial])])


def _invitation_name(record: TrainerRecord | None) -> str:
    if record is None or record.certificate is None:
        return "the organiser"
    invitation = record.certificate.invitation
    return invitation.name or f"…{invitation.key[-8:]}"

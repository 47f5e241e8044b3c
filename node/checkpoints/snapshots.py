"""The snapshots that one peer holds, and the operations on them: publish, download, check and adopt.

A snapshot is a blob with the weights of one peer after a round (in runs without end, their EMA). It is listed in the
records of the peers that hold it. These files use this class:

    sharing.py                 publishes one every few rounds, and stores copies of other peers' snapshots
    joining.py                 gives a new peer the current weights
    catching_up.py             repairs a peer that has diverged or slept
    node/peer/hand_over.py     publishes the newest weights of a peer that stops or pauses
    node/peer/ending.py        gives all peers the same weights at the end of a run

A new peer's weights need not be more exact than its distance to its partners. So most snapshots also have a *quantized* copy
in 8 bits, and peers download only that. The exact weights go to the bootstrap node, to a peer that has no partners, and to
all peers at the end.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from torch import Tensor

from model.formats.quantized_weights import QuantizedWeights, encode_quantized, file_bytes
from model.formats.weights import decode_weights, encode_chunks
from node.checkpoints.available_snapshots import AvailableSnapshots, handed_over_snapshots
from node.events import EventLog
from node.rounds.learner import Learner
from node.swarm.announcement import Announcement
from node.swarm.swarm_node import SwarmNode
from node.units import loss_text, peers_text
from protocol.blobs.donors import BlobSources, Donors
from protocol.blobs.transfer import BlobUnavailableError
from protocol.errors import CheckpointError, LlmNodeError, UserError
from protocol.helpers.time_account import spending
from protocol.identity import BlobId
from protocol.run.choice import OWN_DATA_POLICY, Candidate, LossPolicy, WeightsStatus, choose
from protocol.run.local_losses import works_on_local_data
from protocol.run.loss_scale import damage_margin, guessing_loss
from protocol.run.records import FullModelRecord, SnapshotRef, of_role
from protocol.run.rollbacks import same_history
from protocol.run.sizes import exchange_plan, max_snapshot_bytes

NUM_KEPT = 2
"""Number of snapshots that a peer stores. The older one is kept, because others may still be downloading it."""
ADOPTION_MARGIN = 0.5
"""A snapshot is not adopted if its loss exceeds the one that the trainers report by this much, in nats per token."""
MAX_DISTANCE = 0.5
"""Largest relative distance between a snapshot of a pipeline stage and this peer's weights. A stage alone has no loss."""

OnFailure = Callable[[LlmNodeError], None]
"""Called with the error of a failed download. It may raise the error to stop further attempts."""


class _UnusableError(Exception):
    """Downloaded weights have failed their check."""


@dataclass(frozen=True, slots=True)
class Downloaded:
    """A snapshot that has passed the check. `loss` is its held-out loss; None for a pipeline stage."""

    ref: SnapshotRef
    weights: Mapping[str, Tensor]
    loss: float | None
    reason: str = ""
    """Why this peer's own weights have lost against it; empty if there were none to compare."""


class Snapshots:
    """The snapshots of the part of the model that `learner` trains.

    Args:
        offers: those of other nodes, for the same part.
    """

    def __init__(
        self, learner: Learner, *, offers: AvailableSnapshots, node: SwarmNode, announcement: Announcement
    ) -> None:
        self._node = node
        self._announcement = announcement
        self.learner = learner
        self.state = learner.state
        self.offers = offers
        self.held: list[SnapshotRef] = []
        """Snapshots that this peer stores and lists in its record, newest last."""
        self.refused: set[str] = set()
        """Ids of snapshots and quantized copies that were invalid or too bad."""
        self.beaten: set[str] = set()
        """Ids of snapshots that have lost against this peer's weights after a measurement."""
        self._pins = node.pins
        self._is_writing = False

    async def publish(self, round: int, *, may_quantize: bool = False) -> SnapshotRef | None:
        """Offer this peer's weights as the snapshot of `round`. Too little memory or disk space only causes a warning.

        Args:
            may_quantize: whether to add a quantized copy, if that is exact enough.
        """
        self._is_writing = True
        facts = self.offers.run.facts
        notes = {"ledger": facts.trained.state, "end": facts.end_note}
        try:
            ref, local_loss = await self.learner.compute.run_beside_steps(self._write, round, may_quantize=may_quantize)
        except UserError as error:
            text = f"Could not store the weights of round {round} for new peers: {error}. Training goes on"
            self._node.events.warn("snapshot_failed", text, round=round, reason=str(error))
            return None
        finally:
            self._is_writing = False
        self._announce_loss(ref, local_loss)
        self.hold(ref.model_copy(update=notes))
        text = f"Published the weights of round {round} for new peers"
        self._node.events.detail("snapshot_published", text, round=round, root=ref.root[:12])
        return self.held[-1]

    @spending("checkpoints")
    def _write(self, round: int, *, may_quantize: bool) -> tuple[SnapshotRef, float | None]:
        """Also returns the local loss. Steps do not change these weights, and averaging waits, so they need no copy."""
        weights = self.state.flat.views(self.state.result)
        root = self._pins.put("snapshots", encode_chunks(weights))
        quantized = None
        if may_quantize and self.state.tolerates_quantization():
            with contextlib.suppress(UserError):  # the disk has room only for the exact weights
                quantized = self._pins.put("snapshots", encode_quantized(weights))
        return SnapshotRef(round=round, root=root, quantized=quantized), self.learner.local_loss(weights)

    def _announce_loss(self, ref: SnapshotRef, local_loss: float | None) -> None:
        if self.learner.local_heldout is not None and local_loss is not None:
            self._announcement.local_losses = self.learner.local_heldout.add_loss(ref.root, local_loss)

    def _is_intact(self, ref: SnapshotRef) -> bool:
        """Whether a high loss on public text is known to come from training on local data."""
        manifest = self.offers.run.manifest
        records = of_role(FullModelRecord, self.offers.sources).values()
        return manifest.has_local_data and (
            ref == self.offers.approved or works_on_local_data(ref.root, records, guessing_loss=guessing_loss(manifest))
        )

    async def download(
        self,
        ref: SnapshotRef,
        donors: Donors,
        *,
        max_loss: Callable[[], float],
        may_quantize: bool = False,
        on_failure: OnFailure | None = None,
    ) -> Downloaded | None:
        """Download and check a snapshot; None if it is not available now, or is refused.

        Args:
            max_loss: gives the limit for the held-out loss. It is called after the download, which can take many rounds.
            may_quantize: whether to prefer its quantized copy.
        """
        # A publisher can craft weights that are good, but that quantization ruins. Then the exact ones are still used.
        has_copy = may_quantize and ref.quantized is not None and ref.quantized not in self.refused
        for blob in reversed(ref.blobs) if has_copy else [ref.root]:
            max_bytes = (
                max_snapshot_bytes(self.offers.run.manifest) if blob == ref.root else file_bytes(self.state.flat.shapes)
            )
            try:
                data = await self._pins.fetch("snapshots", blob, donors=donors, max_bytes=max_bytes)
            except LlmNodeError as error:
                is_missing = isinstance(error, BlobUnavailableError) and error.is_missing and not error.has_progress
                if blob != ref.root and is_missing:
                    continue  # the donors have only the exact weights
                if on_failure is not None:
                    on_failure(error)
                text = f"Could not download the weights of round {ref.round}: {error}"
                self._node.events.detail(
                    "snapshot_unavailable", text, round=ref.round, root=ref.root[:12], reason=str(error)
                )
                return None
            try:
                return await self._check(ref, data, is_exact=blob == ref.root, max_loss=max_loss())
            except _UnusableError as error:
                if blob == ref.root:
                    self.refuse(ref, str(error))
                else:
                    self.refused.add(blob)
                    self._delete([blob])
        return None

    async def _check(self, ref: SnapshotRef, data: memoryview, *, is_exact: bool, max_loss: float) -> Downloaded:
        """Raises _UnusableError if the weights are not valid, or too bad."""
        shapes = self.state.flat.shapes
        # A peer with 16-bit weights may have no room for a copy in fp32, and needs none.
        decode = functools.partial(decode_weights, upcasts=self.state.flat.theta.itemsize == 4)
        try:
            weights = await self.learner.compute.run(decode if is_exact else QuantizedWeights, data, shapes)
        except CheckpointError as error:
            raise _UnusableError(str(error)) from None
        if (manifest := self.offers.run.manifest).has_local_data:
            self._announce_loss(ref, await self.learner.measure_local_loss(weights))
            max_loss += math.inf if self._is_intact(ref) else damage_margin(max_loss, guessing_loss(manifest))
        limit = max_loss if is_exact else min(max_loss, self._approved_loss(ref) + ADOPTION_MARGIN)
        loss = await self.learner.compute.run(self.learner.evaluate, weights)
        if loss is None:
            await self._check_distance(ref, weights)
        elif not loss < limit:
            raise _UnusableError(f"their {self.offers.run.manifest.evaluation_set} loss of {loss:.2f} is too high")
        return Downloaded(ref, weights, loss)

    def _approved_loss(self, ref: SnapshotRef) -> float:
        """The loss that the bootstrap node has measured for these exact weights; infinite if it has not."""
        approved = self.offers.run.facts.control.approved
        return math.inf if approved is None or approved.loss is None or ref not in approved.parts else approved.loss

    async def _check_distance(self, ref: SnapshotRef, weights: Mapping[str, Tensor]) -> None:
        distance = await self.learner.compute.run(self.state.distance, weights)
        # The final model may be a much earlier checkpoint.
        is_final = self.offers.run.facts.has_ended and ref == self.offers.approved
        may_be_far = is_final or self.state.replica.has_diverged or self.offers.run.is_far_behind(ref.ledger)
        can_compare = self.state.is_shared and not may_be_far
        if can_compare and not distance <= MAX_DISTANCE:
            raise _UnusableError("they are too far from the weights of this peer")

    @property
    def _adoptable(self) -> list[SnapshotRef]:
        """The offered snapshots, and the approved one if only this peer has it."""
        approved = self.offers.approved
        if approved is None or self.offers.holders(approved) or not self._node.store.has(BlobId(approved.root)):
            return self.offers.snapshots
        return [*self.offers.snapshots, approved]

    async def download_best(
        self, *, against: Candidate | None = None, on_failure: OnFailure | None = None
    ) -> Downloaded | None:
        """Download the winner among the snapshots that may be adopted and pass the check; None if there is none.

        The directory is read again before each attempt, because the peers may have replaced their snapshots during a
        long download.

        Args:
            against: this peer's weights, without a loss. Only a snapshot that wins against it is returned.
        """
        run, tried = self.offers.run, self.refused | self.beaten
        while True:
            await self.offers.run.directory.refresh()
            untried = {run.facts.candidate(ref): ref for ref in self._adoptable if ref.root not in tried}
            if (
                not untried
                or (winner := choose([*untried, *filter(None, [against])], run.facts.policy()).winner) == against
            ):
                return None
            ref = untried[winner]
            self.delete_replaced()
            tried.add(ref.root)
            holders = functools.partial(self.offers.holders, ref)
            found = await self.download(
                ref,
                # A peer that hands over leaves as soon as another node has the weights. That node sends the rest.
                BlobSources(holders, is_patient=ref in handed_over_snapshots(run.directory)),
                max_loss=lambda: self.offers.reported_loss + ADOPTION_MARGIN,
                may_quantize=bool(self.offers.run.replicas),
                on_failure=on_failure,
            )
            if found is not None and against is not None:
                found = await self._measure_and_compare(found, against)
            if found is not None:
                return found

    async def _measure_and_compare(self, found: Downloaded, own: Candidate) -> Downloaded | None:
        """A peer's own weights usually fit its own data better than the swarm's do. So that data decides only if
        they have diverged, when their ledger means nothing."""
        policy = self.offers.run.facts.policy()
        loss = found.loss
        has_diverged = own.status is WeightsStatus.DIVERGED
        if has_diverged and (own_loss := await self.learner.measure_local_loss()) is not None:
            loss = await self.learner.measure_local_loss(found.weights)
            policy = OWN_DATA_POLICY
        else:
            own_loss = await self.learner.compute.run(self.state.result_loss)
            policy = OWN_DATA_POLICY if has_diverged and policy.has_scripts else policy
        return self.compare(found, self.candidate(found.ref, loss), own=replace(own, loss=own_loss), policy=policy)

    def candidate(self, ref: SnapshotRef, loss: float | None) -> Candidate:
        """A snapshot, with what this peer knows about its losses."""
        return replace(self.offers.run.facts.candidate(ref, loss=loss), is_intact=self._is_intact(ref))

    def compare(self, found: Downloaded, new: Candidate, *, own: Candidate, policy: LossPolicy) -> Downloaded | None:
        """The download with its `reason`, if it wins against this peer's weights. Otherwise the owner is told why not."""
        reasons = choose([new, own], policy).reasons
        if new not in reasons:
            return replace(found, reason=reasons.get(own, ""))
        self.beaten.add(new.root)
        text = (
            f"This peer keeps its own weights. It has not taken the model of round {new.round}, because {reasons[new]}"
        )
        self._node.events.info("not_chosen", text, round=new.round, reason=reasons[new])
        return None

    async def adopt(self, found: Downloaded, *, round: int) -> None:
        """Continue from a downloaded snapshot in `round`, and offer it to other peers."""
        await self.learner.compute.run(self.state.adopt, found.weights, round)
        self.state.is_shared = True
        self.state.loaded_round = min(found.ref.round + 1, round)  # a snapshot is written after its round
        self.offers.run.load_snapshot(found.ref)
        missed_s = self.offers.run.facts.times.between_s(found.ref.round, round)
        self.state.replica.fall_behind(
            missed_s, planned_period_s=exchange_plan(self.offers.run.manifest).planned_period_s
        )
        num_donors = len(self.offers.holders(found.ref))
        weights = f"the weights of round {found.ref.round}"
        text = f"Downloaded {weights} from {peers_text(num_donors)}" if num_donors else f"Loaded {weights}"
        if found.loss is not None:
            text += f"; {self.offers.run.manifest.evaluation_set} loss {loss_text(found.loss)}"
        if found.reason:
            text += f". This peer's own model was replaced, because {found.reason}"
        self._node.events.info(
            "snapshot_adopted", text, round=found.ref.round, loss=found.loss, donors=num_donors, reason=found.reason
        )
        self.withdraw(lambda held: held.round == found.ref.round)
        self.hold(found.ref)

    def hold(self, ref: SnapshotRef) -> None:
        """Offer a snapshot that is on this disk, and delete the oldest one if there are more than NUM_KEPT."""
        held = [*(other for other in self.held if other.root != ref.root), ref]
        kept = held[-NUM_KEPT:]
        approved = self.offers.approved
        if approved is not None and approved in held[:-NUM_KEPT] and not self.offers.run.member.is_trusted:
            kept[0] = approved  # no peer may adopt our own snapshots, so this one is worth more
        self._pins.release("snapshots", _blobs(held) - _blobs(kept))
        self._offer(kept)

    def withdraw(self, is_obsolete: Callable[[SnapshotRef], bool]) -> None:
        """Stop offering some snapshots. They stay on the disk until `delete_replaced` is called."""
        self._offer([ref for ref in self.held if not is_obsolete(ref)])

    def delete_replaced(self) -> None:
        """Delete snapshots, also partly downloaded ones, that this peer neither offers nor may still adopt."""
        if not self._is_writing:
            approved = self.offers.approved  # the ending may still adopt it, even if it has lost a comparison
            candidates = [ref for ref in self._adoptable if ref == approved or ref.root not in self.beaten]
            self._pins.replace("snapshots", _blobs([*self.held, *candidates]))

    def delete_unheld(self) -> None:
        """Delete all snapshots that this peer does not offer, such as those of an earlier session."""
        self._pins.replace("snapshots", _blobs(self.held))

    def release(self) -> None:
        """Delete the snapshots at the end of a training phase. This peer's last record still lists them, so that other
        peers know which copies to trust.

        Only the target of a rollback stays, because it may be the only copy besides the organiser's.
        """
        approved = self.offers.approved
        is_rolled_back = not same_history(self.offers.run.facts.control, self._announcement)
        self._pins.replace("snapshots", [approved.root] if approved is not None and is_rolled_back else [])

    def _offer(self, refs: list[SnapshotRef]) -> None:
        self.held = refs
        self._announcement.snapshots = tuple(refs)

    def refuse(self, ref: SnapshotRef, reason: str) -> None:
        """Delete a downloaded snapshot, and never try it again."""
        self.refused.add(ref.root)
        self._delete(ref.blobs)
        report_refused_snapshot(self._node.events, ref, reason)

    def _delete(self, blobs: list[str]) -> None:
        """Another peer has named these blobs, so they may be ones that this peer offers."""
        self._pins.release("snapshots", set(blobs) - _blobs(self.held))


def _blobs(refs: list[SnapshotRef]) -> set[str]:
    return {blob for ref in refs for blob in ref.blobs}


def report_refused_snapshot(events: EventLog, ref: SnapshotRef, reason: str) -> None:
    """Warn the owner that a downloaded snapshot is invalid or too bad."""
    text = f"Refused the downloaded weights of round {ref.round}: {reason}"
    events.warn("snapshot_refused", text, round=ref.round, root=ref.root[:12], reason=reason)

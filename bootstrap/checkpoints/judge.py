"""Measures the loss of a checkpoint, and decides whether it is good enough to be approved.

A checkpoint is approved if all its weights are finite, and it wins against the current and the best one so far, by their losses
on the organiser's private text (protocol/run/model_version.py).

The check finds damage, but not a backdoor that keeps the loss low (SECURITY.md).
"""

import math
from dataclasses import replace
from pathlib import Path

from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.model_check import check_weights, full_model_loss, initial_loss, is_heldout_set
from model.data.shards import Tokens
from node.checkpoints.approved import KeptCheckpoint, best, current, read_approved
from node.runtime.compute import Compute
from node.status.status_node import StatusNode
from protocol.run.local_losses import harms_no_site, pooled_losses, works_on_local_data
from protocol.run.loss_scale import guessing_loss
from protocol.run.manifest import MAX_TOTAL_TOKENS
from protocol.run.model_version import MAX_RISE, ModelVersion, damage_margin, loss_noise, loss_tolerance, wins
from protocol.run.records import MAX_LOSS, FullModelRecord, LocalLosses, PeerRecord, SnapshotRef, of_role


class CheckpointJudge:
    """Compares new weights with the kept checkpoints. See `Approval` for the arguments."""

    def __init__(
        self, node: StatusNode, *, folder: Path, compute: Compute, machine: MachineUse, tokens: Tokens
    ) -> None:
        self._node = node
        self._facts = node.facts
        self._manifest = node.facts.manifest
        self._folder = folder
        self._compute = compute
        self._machine = machine
        self._tokens = tokens
        self._noise_nats = loss_noise(int((tokens >= 0).sum()))
        self._initial_loss = 0.0
        """The pretrained model's loss, which can exceed that of random guessing. 0 until a snapshot's loss does so."""

    def _measuring_peers(self) -> list[FullModelRecord]:
        """The peers whose local losses count: those that train or hand over, and those that have left with a final model."""
        directory = self._node.directory
        departed = of_role(FullModelRecord, directory.departed).values()
        finished = [r for r in departed if r.result is not None and self._facts.is_final(r.result)]
        return [*of_role(FullModelRecord, directory.trainers | directory.handing_over).values(), *finished]

    def local_losses(self) -> LocalLosses | None:
        return pooled_losses(self._measuring_peers()) if self._manifest.has_local_data else None

    async def measure(self, parts: list[SnapshotRef]) -> float | None:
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

    def loses_to_current(self, round: int, loss: float | None) -> bool:
        """Whether a snapshot is neither newer nor better than the current one. Rivals often are (downloads.py)."""
        kept = current(read_approved(self._folder))
        if kept is None or round > kept.approved.round:
            return False
        return loss is None or not loss < (kept.approved.loss or 0.0)

    def objection(self, parts: list[SnapshotRef], loss: float | None, *, source: PeerRecord | None) -> str:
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
        for earlier in filter(None, (best(kept), current(kept))):
            held = self._measured_version(earlier.approved.parts, earlier.approved.loss, noise=self._noise_nats)
            if earlier is not current(kept):  # it may be the final model of a shorter run
                held = replace(held, is_final=False)
            is_excused = not (new.is_final and self.has_learnt_added_data(earlier, final_round=new.round))
            if not wins(new if is_excused else replace(new, amended_limit=-math.inf), held):
                if loss is None or held.loss is None or loss <= held.loss:
                    return "an earlier one has more training"
                return f"its loss is {loss:.3f}, but an earlier one has {held.loss:.3f}"
        return ""

    def has_learnt_added_data(self, checkpoint: KeptCheckpoint, *, final_round: int) -> bool:
        """Whether a checkpoint has had most of the training on added data; true if no data was added.

        Added data excuses a higher final loss, but not against such a checkpoint.
        """
        notes = self._facts.control.data_notes
        if not notes:
            return True
        added_round = max(note.from_round for note in notes)
        # It may be from before the amendment. A public peer can give such weights any round.
        if checkpoint.approved.round <= added_round or not checkpoint.is_from_trusted:
            return False
        # A snapshot includes the training of its round, but the round of final weights is the number of rounds.
        num_rounds = checkpoint.approved.round + 1
        times = self._facts.times
        return times.between_s(added_round, num_rounds) >= times.between_s(num_rounds, final_round)

    @property
    def _untrained_loss(self) -> float:
        return max(guessing_loss(self._manifest), self._initial_loss)

    def _damage(self, ref: SnapshotRef, loss: float | None, kept: list[KeptCheckpoint]) -> str:
        """The only objection that public text can raise in a run on local data."""
        guessing = guessing_loss(self._manifest)
        earlier = best(kept)
        lowest = self._untrained_loss if earlier is None else earlier.approved.loss or 0.0
        is_intact = works_on_local_data(ref.root, self._measuring_peers(), guessing_loss=guessing)
        limit = MAX_LOSS if is_intact else lowest + damage_margin(lowest, guessing)
        if loss is None or loss < limit:  # false for NaN
            return ""
        return f"its loss on public text is {loss:.3f}, which is above the limit of {limit:.3f}"

    def _local_objection(self, ref: SnapshotRef, kept: list[KeptCheckpoint]) -> str:
        """Only final weights must be the best. Until then, peers with other data may join, and need the newest weights."""
        if (newest := current(kept)) is None:
            return ""
        # Undamaged weights count as equally good on public text.
        if not wins(
            self._facts.version_of(ref).with_loss(0.0), self._facts.version_of(newest.approved.parts[0]).with_loss(0.0)
        ):
            return "an earlier one has more training"
        local = pooled_losses(self._measuring_peers())
        loss = local.of(ref.root)
        if loss is None or not self._facts.is_final(ref) or (earlier := best(kept, local)) is None:
            return ""
        lowest = earlier.loss(local) or 0.0
        if loss <= lowest + loss_tolerance(lowest) + loss_noise(local.num_tokens):
            return ""
        sites = [site.peer for site in self._node.known_sites() if site.note.trained_tokens]
        if not harms_no_site(
            earlier.approved.parts[0].root, instead_of=ref.root, sites=sites, records=self._measuring_peers()
        ):
            return ""
        return f"its loss on local data is {loss:.3f}, but an earlier one has {lowest:.3f}"

    def _measured_version(self, parts: list[SnapshotRef], loss: float | None, *, noise: float) -> ModelVersion:
        """The version of a whole model, which is that of its least trained part."""
        return min(map(self._facts.version_of, parts), key=lambda version: version.training).with_loss(
            loss, noise=noise
        )

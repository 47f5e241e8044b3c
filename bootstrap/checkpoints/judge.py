"""Measures the loss of a checkpoint on the organiser's private text, and lets it compete with the kept ones.

The one with the lowest loss is never thinned out, so the loss cannot rise in small steps. Before the first
approval, an untrained model competes in their place. protocol/run/choice.py has the rules.

The check finds damage, but not a backdoor that keeps the loss low (SECURITY.md).
"""

import math
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.model_check import check_weights, full_model_loss, initial_loss, is_heldout_set
from model.data.shards import Tokens
from node.checkpoints.approved import KeptCheckpoint, read_approved
from node.checkpoints.available_snapshots import lists
from node.computing.compute import Compute
from node.status.status_node import StatusNode
from protocol.run.choice import OWN_DATA_POLICY, Candidate, choose
from protocol.run.invitations import is_organisers_peer
from protocol.run.local_losses import pooled_losses, site_losses, works_on_local_data
from protocol.run.loss_scale import guessing_loss, has_known_loss_scale
from protocol.run.records import NO_END, FullModelRecord, LedgerState, LocalLosses, SnapshotRef, of_role
from protocol.run.script_losses import judged_losses, listed_loss


class Judgement(NamedTuple):
    """Why new weights have lost, and the kept checkpoint that has won. `reason` is empty if the new weights have won."""

    reason: str
    winner: KeptCheckpoint | None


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
        self._initial_loss = 0.0
        """The pretrained model's loss, which can exceed that of random guessing. 0 until a snapshot's loss does so."""

    def _measuring_peers(self) -> list[FullModelRecord]:
        """The peers whose local losses count: those that train or hand over, and those that have left with finished weights."""
        directory = self._node.directory
        departed = of_role(FullModelRecord, directory.departed).values()
        finished = [r for r in departed if r.result is not None and self._facts.is_finished(r.result)]
        return [*of_role(FullModelRecord, directory.trainers | directory.handing_over).values(), *finished]

    def local_losses(self) -> LocalLosses | None:
        return pooled_losses(self._measuring_peers()) if self._manifest.has_local_data else None

    async def measure(self, parts: list[SnapshotRef]) -> float | None:
        """Returns and raises like `full_model_loss`."""
        manifest = self._manifest
        store = self._node.store
        loss = self._machine.measured_loss(parts[0])
        if loss is not None and manifest.kind != "custom" and is_heldout_set(manifest, store, self._tokens):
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

    def candidate(self, parts: list[SnapshotRef], loss: float | None, *, is_public: bool) -> Candidate:
        """All that this node knows about these weights."""
        candidate = replace(self._facts.candidate(*parts, loss=loss), is_public=is_public)
        if self._manifest.kind == "custom":  # a stored loss is that of one script's data
            return replace(candidate, loss=None if loss is None or math.isfinite(loss) else loss)
        if not self._manifest.has_local_data:
            return candidate
        peers = self._measuring_peers()
        sites = [site.peer for site in self._node.known_sites() if site.note.trained_tokens]
        return replace(
            candidate,
            is_intact=works_on_local_data(candidate.root, peers, guessing_loss=guessing_loss(self._manifest)),
            sites=site_losses(candidate.root, peers, sites=sites),
        )

    def judge(self, new: Candidate | None) -> Judgement:
        """Choose among the kept checkpoints and new weights. The choice is that of the final model if those are finished,
        or if there are none."""
        kept = {
            self.candidate(old.approved.parts, old.approved.loss, is_public=not old.is_from_trusted): old
            for old in read_approved(self._folder)
            if old.is_usable
        }
        if new is not None and (judgement := self._scripts_judgement(new, kept)) is not None:
            return judgement
        final_round = 0
        if new is None or new.is_finished:
            final_round = max(self._facts.total_rounds, 1 if new is None else new.round, 1)
        policy = self._facts.policy(final_round=final_round, num_tokens=int((self._tokens >= 0).sum()))
        choice = choose([*(kept or [self._untrained()]), *filter(None, [new])], policy)
        return Judgement("" if new is None else choice.reasons.get(new, ""), kept.get(choice.winner))

    def _scripts_judgement(self, new: Candidate, kept: dict[Candidate, KeptCheckpoint]) -> Judgement | None:
        """The choice between finished weights and the final model by a script's losses; None if no script can judge."""
        final = next((old for old in kept if old.is_finished), None)
        if self._manifest.kind != "custom" or final is None or not new.is_finished:
            return None
        trusted = (record for record in self._measuring_peers() if record.is_trusted)
        losses = judged_losses(trusted, new_root=new.root, final_root=final.root, final_loss=kept[final].approved.loss)
        if losses is None:
            return None
        new = replace(new, loss=losses[0])
        reason = choose([new, replace(final, loss=losses[1])], OWN_DATA_POLICY).reasons.get(new, "")
        return Judgement(reason, kept[final] if reason else None)

    def awaited_peers(self, new: SnapshotRef) -> list[FullModelRecord]:
        """The peers whose losses are still missing for a choice about these finished weights.

        With local data, these are all sites. But if no peer offers the weights any more, a site with its own result has
        given up on them. With scripts, the host's and those that offer the weights measure the final model too.
        """
        trusted = of_role(FullModelRecord, self._node.directory.trusted_trainers).values()
        if self._manifest.has_local_data:
            is_offered = any(lists(record, new) for record in trusted)
            sites = (r for r in trusted if is_offered or r.result is None)
            return [r for r in sites if (r.local_losses.of(new.root) is None if r.local_losses else r.result is None)]
        final = self._facts.control.approved
        if self._manifest.kind != "custom" or not (self._manifest.has_loss and self._facts.has_ended and final):
            return []
        judges = (r for r in trusted if r.result == new or is_organisers_peer(r.certificate))
        return [r for r in judges if None in (listed_loss(r, new.root), listed_loss(r, final.parts[0].root))]

    def _untrained(self) -> Candidate:
        loss = max(guessing_loss(self._manifest), self._initial_loss)
        has_loss = has_known_loss_scale(self._manifest)
        untrained = self._facts.unpublished(LedgerState(), NO_END, round=0)
        return replace(untrained, loss=loss if has_loss else None)

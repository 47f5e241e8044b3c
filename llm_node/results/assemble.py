"""Finds the weights of the full model: in a checkpoint that the bootstrap node has approved, or in a peer's own."""

import contextlib
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from torch import Tensor

from model.formats.checkpoint import LoadedCheckpoint, load_newest
from model.training.flat_parameters import FlatParameters, FlatWeights
from model.training.initial_model import decode_stage, model_shapes
from node.checkpoints.approved import current, of_round, read_approved
from node.checkpoints.own_checkpoints import end_in, history_in, ledger_in
from node.learners.script.custom_weights import decode_snapshot, initial_weights
from node.rounds.divergence import LossHistory
from node.status.reports import diverged_majority, trusted_reports
from node.status.store import stored_records
from node.storage.home import blobs_of
from node.storage.layout import RunFile, peer_folder
from node.swarm.control_file import ControlFile
from protocol.blobs.store import BlobDamagedError, BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.run.choice import Candidate, WeightsStatus, choose
from protocol.run.control import Approved
from protocol.run.loss_scale import divergence_remedy
from protocol.run.manifest import Manifest
from protocol.run.round_times import RoundTimes
from protocol.run.run_facts import RunFacts

logger = logging.getLogger(__name__)

WhichWeights = int | Literal["last"] | None
"""The round of an approved checkpoint; this home's last weights, even if others are better; or the run's model."""


class TrainedWeights(NamedTuple):
    """The weights of the full model by name. See `TrainedModel` for the other fields."""

    weights: dict[str, Tensor]
    round: int
    has_diverged: bool
    candidate: Candidate
    own_tokens: int = 0
    choice_notes: Sequence[str] = ()


def load_weights(manifest: Manifest, folder: Path, *, round: WhichWeights) -> TrainedWeights:
    """The approved weights of `round`. Without a round, this home's own checkpoint is taken if it wins."""
    store = blobs_of(folder)
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    if round == "last":
        return own_weights(facts, store, _last_weights(facts, folder), notes=[])
    saved, notes = choose_checkpoint(manifest, folder) if round is None else (None, [])
    if saved is not None:
        return own_weights(facts, store, saved, notes=notes)
    weights, approved = assemble(manifest, folder, store, round=round)
    has_diverged = swarm_has_diverged(manifest, folder)
    return TrainedWeights(weights, approved.round, has_diverged, facts.candidate(*approved.parts), choice_notes=notes)


def peer_folders(folder: Path) -> list[Path]:
    """The run's folders of the peer inside `train`, and of this home's peer."""
    return [peer_folder(folder), folder]


def _last_weights(facts: RunFacts, folder: Path) -> LoadedCheckpoint:
    """The newest checkpoint of a peer that has not finished, or else the weights that the end of the run has replaced."""
    for run in peer_folders(folder):
        saved = None if facts.has_ended else load_newest(run / RunFile.CHECKPOINTS)
        if saved is None or _candidate(saved, facts).is_finished:
            saved = load_newest(run / RunFile.LAST_WEIGHTS)
        if saved is not None:
            return saved
    raise UserError(f"the end of run {facts.manifest.name} has replaced no weights of this home; leave out --last")


def own_weights(facts: RunFacts, store: BlobStore, saved: LoadedCheckpoint, *, notes: list[str]) -> TrainedWeights:
    """The weights in a file of this home's peer."""
    manifest = facts.manifest
    is_custom = manifest.kind == "custom"
    flat = initial_weights(manifest, store) if is_custom else FlatParameters(model_shapes(manifest, None))
    weights = weights_in_checkpoint(manifest, saved, flat)
    has_diverged = LossHistory.of_checkpoint(saved.meta).has_diverged
    earlier = end_in(saved).earlier
    round = int(saved.meta["round"]) if earlier is None else earlier.round
    return TrainedWeights(weights, round, has_diverged, _candidate(saved, facts), int(saved.meta["tokens"]), notes)


def choose_checkpoint(manifest: Manifest, folder: Path) -> tuple[LoadedCheckpoint | None, list[str]]:
    """The checkpoint of this home's peer, which may be the one inside `train`; None if the approved one wins or is final.
    The list has a sentence for each one that has lost.

    Raises:
        UserError: there is neither, because the run has diverged.
    """
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    saved = filter(None, (load_newest(run / RunFile.CHECKPOINTS) for run in peer_folders(folder)))
    own = {_candidate(checkpoint, facts): checkpoint for checkpoint in saved}
    if not own:
        if current(read_approved(folder)) is None and swarm_has_diverged(manifest, folder):
            remedy = divergence_remedy(manifest)
            raise UserError(f"run {manifest.name} diverged before any checkpoint was approved. {remedy}")
        return None, []
    store = blobs_of(folder)
    kept = current([checkpoint for checkpoint in read_approved(folder) if checkpoint.is_in(store)])
    approved = None if kept is None else facts.candidate(*kept.approved.parts)
    if approved is not None and approved.is_finished:
        return None, []
    choice = choose([*own, *filter(None, [approved])], facts.policy())
    notes = [
        f"The {'local' if loser in own else 'approved'} checkpoint of round {loser.round} was not used, because {reason}."
        for loser, reason in choice.reasons.items()
    ]
    return own.get(choice.winner), notes


def _candidate(saved: LoadedCheckpoint, facts: RunFacts) -> Candidate:
    has_diverged = LossHistory.of_checkpoint(saved.meta).has_diverged
    return Candidate(
        num_rollbacks=history_in(saved).num_rollbacks,
        training=facts.training_in(ledger_in(saved)),
        round=saved.meta["round"],
        status=WeightsStatus.DIVERGED if has_diverged else WeightsStatus.OFFERED,
        is_finished=facts.note_if_current(end_in(saved)).is_finished,
    )


def weights_in_checkpoint(manifest: Manifest, saved: LoadedCheckpoint, flat: FlatWeights) -> dict[str, Tensor]:
    """The weights that users get, laid out like `flat`, in 16 or 32 bits.

    Raises UserError if the checkpoint is of another model.
    """
    # θ also has the steps since the last average. In finished weights the base has them too, and is never rounded.
    names = ("ema", "replica.base", "theta") if end_in(saved).is_finished else ("ema", "theta", "replica.base")
    saved_weights = (saved.tensors[name] for name in names if name in saved.tensors)
    weights = next((weights for weights in saved_weights if weights.sum().isfinite()), None)
    if weights is not None:
        with contextlib.suppress(RuntimeError):
            return flat.saved_views(weights, saved.meta)
    raise UserError(
        f"this home's checkpoint does not fit run {manifest.name}; use the version of llm-node that has trained it"
    )


def swarm_has_diverged(manifest: Manifest, folder: Path) -> bool:
    """Whether the last reports of the trusted peers say so; False if this home has no readable history."""
    with contextlib.suppress(UserError):
        control = ControlFile(folder, manifest).read()
        times = RoundTimes(manifest.sync, control.pace_changes)
        return bool(diverged_majority(trusted_reports(stored_records(folder), control), times=times))
    return False


def assemble(
    manifest: Manifest, folder: Path, store: BlobStore, *, round: int | None = None
) -> tuple[dict[str, Tensor], Approved]:
    """Assemble the trained weights of the full model.

    Args:
        folder: the run's folder in the home of the bootstrap node.
        round: of the checkpoint; None for the newest intact one.

    Returns:
        The weights by name, which stay in their files and must not be changed, and the approval with their round and loss.

    Raises:
        UserError: there is no such checkpoint, or it is damaged.
    """
    while True:
        kept = read_approved(folder)
        intact = current([checkpoint for checkpoint in kept if checkpoint.is_in(store)])
        checkpoint = (intact or current(kept)) if round is None else of_round(kept, round)
        if checkpoint is None:
            raise UserError(
                f"this home has no checkpoint of the whole model of {manifest.name} yet; try again after more training, "
                "or use the home of the bootstrap node"
            )
        is_here = checkpoint.is_in(store)
        try:
            files = [store.mapped(BlobId(ref.root)) for ref in checkpoint.approved.parts]
        except BlobDamagedError:
            # The store no longer has a file that it found damaged, and a running bootstrap node replaces checkpoints.
            if is_here or read_approved(folder) != kept:
                continue
            raise UserError(
                f"the model of round {checkpoint.approved.round} is damaged or missing; `llm-node checkpoints` lists the others"
            ) from None
        if round is None and checkpoint is not current(kept):
            logger.warning("the newest model is damaged, so that of round %d is used", checkpoint.approved.round)
        return _decode(manifest, store, files), checkpoint.approved


def _decode(manifest: Manifest, store: BlobStore, files: list[memoryview]) -> dict[str, Tensor]:
    weights: dict[str, Tensor] = {}
    for stage, data in enumerate(files):
        try:
            weights |= (
                decode_snapshot(manifest, store, data)
                if manifest.kind == "custom"
                else decode_stage(manifest, stage, data)
            )
        except CheckpointError as error:
            raise UserError(f"stage {stage} of this model is damaged ({error}); choose another with --round") from None
    return weights

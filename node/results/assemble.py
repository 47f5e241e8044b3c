"""Finds the weights of the whole model: in a checkpoint that the organiser's node has approved, or in a peer's own."""

import contextlib
from pathlib import Path

from torch import Tensor

from averaging.flat_parameters import FlatWeights
from model.formats.checkpoint import LoadedCheckpoint, load_newest
from node.script.custom_weights import decode_snapshot
from node.state.approved import current, of_round, read_approved
from node.state.archive import decode_stage
from node.swarm.control_file import ControlFile
from protocol.blobs import BlobDamagedError, BlobStore
from protocol.control import Approved
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.manifest import Manifest


def newer_own_checkpoint(manifest: Manifest, folder: Path) -> LoadedCheckpoint | None:
    """This home's own newest checkpoint; None if an approved one is at least as new.

    Raises:
        UserError: there is neither.
    """
    loaded = load_newest(folder / "checkpoints")
    kept = current(read_approved(folder))
    if loaded is None:
        if kept is None:
            raise UserError(f"run {manifest.name} has no checkpoint yet; try again after a few rounds of training")
        return None
    is_discarded = loaded.meta.get("num_rollbacks", 0) < ControlFile(folder, manifest).read().num_rollbacks
    return None if kept is not None and (is_discarded or loaded.meta["round"] <= kept.approved.round) else loaded


def weights_in_checkpoint(manifest: Manifest, saved: LoadedCheckpoint, flat: FlatWeights) -> dict[str, Tensor]:
    """The weights that users get, laid out like `flat`. Raises UserError if the checkpoint is of another model."""
    weights = saved.tensors.get("mean", saved.tensors.get("replica.base"))
    if weights is None or weights.shape != flat.theta.shape:
        raise UserError(f"this home's checkpoint does not fit run {manifest.name}; move it away and join again")
    return flat.views(weights)


def assemble(
    manifest: Manifest, folder: Path, store: BlobStore, *, round: int | None = None
) -> tuple[dict[str, Tensor], Approved]:
    """Assemble the trained weights of the whole model.

    Args:
        folder: the run's folder in the home of the bootstrap node.
        round: of the checkpoint; None for the current one.

    Returns:
        The weights by name, and the approval with their round and loss.

    Raises:
        UserError: there is no such checkpoint, or it is damaged.
    """
    while True:
        kept = read_approved(folder)
        checkpoint = current(kept) if round is None else of_round(kept, round)
        if checkpoint is None:
            raise UserError(
                f"this home has no approved model of {manifest.name}; use the home of the bootstrap node, once every "
                "stage has published a snapshot"
            )
        with contextlib.ExitStack() as files:
            try:
                readers = [files.enter_context(store.opened(BlobId(ref.root))) for ref in checkpoint.approved.parts]
            except BlobDamagedError:
                if read_approved(folder) == kept:
                    raise
                continue  # a running bootstrap node has just replaced this checkpoint
            weights: dict[str, Tensor] = {}
            for stage, read in enumerate(readers):
                try:
                    data = read()
                    weights |= (
                        decode_snapshot(manifest, store, data)
                        if manifest.custom
                        else decode_stage(manifest, stage, data)
                    )
                except CheckpointError as error:
                    raise UserError(
                        f"stage {stage} of this model is damaged ({error}); choose another with --round"
                    ) from None
            return weights, checkpoint.approved

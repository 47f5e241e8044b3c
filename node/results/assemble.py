"""Assembles the weights of the whole model from the archive of a bootstrap node."""

import contextlib
from pathlib import Path

from torch import Tensor

from node.state.archive import ALL_FILE, decode_stage, read_copies
from protocol.blobs import BlobDamagedError, BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.manifest import Manifest


def assemble(manifest: Manifest, folder: Path, store: BlobStore) -> tuple[dict[str, Tensor], int]:
    """Assemble the trained weights of the whole model from the copies of a bootstrap node.

    Args:
        folder: the run's folder in the home of that node.

    Returns:
        The weights by name, and the oldest round among the stages.

    Raises:
        UserError: stages are missing or damaged.
    """
    while True:
        kept = read_copies(folder / ALL_FILE)
        missing = [str(stage) for stage in range(manifest.pipeline.stages) if stage not in kept]
        if missing:
            raise UserError(
                f"stage {', '.join(missing)} of {manifest.name} is not in this home; use the home of the bootstrap "
                "node, once every stage has published a state"
            )
        with contextlib.ExitStack() as files:
            try:
                readers = {stage: files.enter_context(store.opened(BlobId(ref.root))) for stage, ref in kept.items()}
            except BlobDamagedError:
                if read_copies(folder / ALL_FILE) == kept:
                    raise
                continue  # a running bootstrap node has just replaced a copy
            weights: dict[str, Tensor] = {}
            for stage, read in readers.items():
                try:
                    weights |= decode_stage(manifest, stage, read())
                except CheckpointError as error:
                    raise UserError(
                        f"the state of stage {stage} is damaged ({error}); let the bootstrap node fetch it again"
                    ) from None
            return weights, min(ref.round for ref in kept.values())

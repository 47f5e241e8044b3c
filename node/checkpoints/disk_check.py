"""Finds damaged files in a home when a node starts.

Small files are restored from their copies (protocol/helpers/state_files.py). Blobs and checkpoints are too large for a
second copy. A damaged blob is downloaded again, and a damaged checkpoint gives way to the one before it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable
from pathlib import Path

from model.formats.checkpoint import check_older
from node.limits.settings import repair_limits
from node.storage.home import Home
from node.storage.layout import HomeFile, RunFile, checkpoint_files
from node.storage.migrations import is_other_format
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.state_files import COPY_SUFFIX, repair_state
from protocol.identity import BlobId

logger = logging.getLogger(__name__)


def repair_small_files(home: Home) -> None:
    """Repair all files of the home that have a copy. Call this while holding the home's identity."""
    repair_limits(home.limits)
    runs = [folder for folder in home.runs() if not is_other_format(folder)]
    folders = [home.root, home.root / HomeFile.ORGANISER, *runs, *(run / RunFile.PRIVATE for run in runs)]
    copies = [copy for folder in folders for copy in folder.glob(f"*{COPY_SUFFIX}")]
    # The owner may replace the key and edit the limits, so their own modules decide which version counts.
    for path in sorted({copy.with_suffix("") for copy in copies} - {home.identity, home.limits}):
        try:
            repair_state(path)
        except OSError as error:
            logger.warning("could not repair %s: %s; check free space and permissions", path, error.strerror)


async def check_blobs(store: BlobStore, blobs: Iterable[str]) -> None:
    """Read those of these blobs that are here. The store reports damaged ones, and no longer has them afterwards."""
    for blob in map(BlobId, blobs):
        with contextlib.suppress(UserError):
            leaves = store.check(blob)
            while await asyncio.to_thread(next, leaves, False):  # in parts, so that this can be cancelled
                pass


async def check_large_files(store: BlobStore, folder: Path, *, checked: Iterable[str]) -> None:
    """Check the older checkpoints in a run's folder, and all blobs that are not `checked` yet. This can take minutes."""
    with contextlib.suppress(OSError):
        for checkpoints in {path.parent for path in checkpoint_files(folder)}:
            await asyncio.to_thread(check_older, checkpoints)
        await check_blobs(store, sorted(set(store.blobs()).difference(checked)))

"""Decides which runs may be deleted: old ones without training automatically, and others only on request."""

import contextlib
import logging

from node.events import EventLog
from node.peer.stored_runs import StoredRun, stored_run, stored_runs
from node.storage.home import Home
from node.storage.migrations import is_other_format, migrate_home
from node.units import size
from protocol.errors import UserError
from protocol.identity import Identity, PeerId, RunId, hold_identity

logger = logging.getLogger(__name__)

NUM_OTHER_RUNS = 2
"""Runs that are kept besides the current one."""


def remove_old_runs(home: Home, *, current: RunId, own: PeerId, events: EventLog) -> None:
    """Delete the runs without training, except the current one and the two others that were used last. Errors are only logged.

    Runs that `own` organises, or that have another format, are never deleted. Neither is a symbolic link, which shows
    that the user has moved the folder to keep it.

    Call this while holding the home's identity, and after `keep_manifest` for the current run.
    """
    try:
        old = [folder for folder in home.runs() if folder.name != current][:-NUM_OTHER_RUNS]
        for run in stored_runs(home):
            if run.folder not in old or run.folder.is_symlink() or is_other_format(run.folder):
                continue
            if not _what_would_be_lost(run, own):
                _remove(run, events)
    except (OSError, UserError) as error:
        logger.warning("could not remove old runs from %s: %s", home.root, error)


def remove_run(home: Home, query: str, *, force: bool, events: EventLog) -> None:
    """Delete the run that the owner has chosen. A node may be running in another run meanwhile.

    Args:
        query: its name, or the beginning of its id.
        force: also delete a trained model, or a run that this home serves as bootstrap node.

    Raises:
        UserError: not exactly one run fits, it is in use, or `force` is needed.
        OSError: the disk has failed.
    """
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(hold_identity(home.identity))  # so that no node starts meanwhile
            is_running = False
        except UserError:
            is_running = True
        run = stored_run(home, home.find_run(query))
        if is_running and run.folder == home.find_run(None):
            raise UserError(f"a node is using the run {run.folder.name[:12]}; stop it first")
        if run.folder.is_symlink():
            raise UserError(f"{run.folder} is a symbolic link to another folder; move that folder back first")
        if not force and (loss := _what_would_be_lost(run, own_id(home))):
            raise UserError(loss)
        _remove(run, events)
    migrate_home(home.root)  # a run that could not be migrated has files outside its folder


def _remove(run: StoredRun, events: EventLog) -> None:
    freed_bytes = run.remove()
    text = f"Removed the files of the old run {run.name} ({run.folder.name[:8]}…), which frees {size(freed_bytes)}"
    events.info("old_run_removed", text, run=run.folder.name, name=run.name, freed_bytes=freed_bytes)


def own_id(home: Home) -> PeerId | None:
    """The id of this home's node; None if it has no key."""
    return Identity.load(home.identity).peer_id if home.identity.exists() else None


def _what_would_be_lost(run: StoredRun, own: PeerId | None) -> str:
    """Why the run is deleted only with --force; empty if nothing would be lost."""
    short = run.folder.name[:12]
    if run.has_model():
        return (
            f"the run {short} has a trained model, perhaps its only copy; save it with "
            f"`llm-node export FOLDER --run {short}` if you want it, then add --force"
        )
    if run.has_privacy_account():
        return f"the run {short} has the privacy account of your data, which joining it again needs; add --force to remove it"
    if run.is_organised_by(own):
        return f"this home may organise the run {short}, whose revocations would be lost; add --force to remove it"
    return ""

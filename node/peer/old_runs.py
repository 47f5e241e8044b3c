"""Decides which runs may be deleted: old ones automatically, so that they cannot fill the disk, and others on request."""

import contextlib
import logging

from node.events import EventLog
from node.peer.stored_runs import StoredRun, stored_runs
from node.runtime.home import Home
from node.units import size
from protocol.errors import UserError
from protocol.identity import Identity, PeerId, RunId, hold_identity

logger = logging.getLogger(__name__)

NUM_OTHER_RUNS = 2
"""Runs that are kept besides the current one."""


def remove_old_runs(home: Home, *, current: RunId, own: PeerId, events: EventLog) -> None:
    """Delete all runs except the current one and the two others that were used last. Errors are only logged.

    Runs that `own` organises are never deleted. Neither is a symbolic link, which shows that the user
    has moved the folder to keep it.

    Call this while holding the home's identity, and after `keep_manifest` for the current run.
    """
    try:
        old = [folder for folder in home.runs() if folder.name != current][:-NUM_OTHER_RUNS]
        for run in stored_runs(home):
            if run.folder in old and not run.is_organised_by(own) and not run.folder.is_symlink():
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
        runs = stored_runs(home)
        run = _find(runs, query)
        if is_running and run is runs[-1]:
            raise UserError(f"a node is using the run {run.folder.name[:12]}; stop it first")
        if run.folder.is_symlink():
            raise UserError(f"{run.folder} is a symbolic link to another folder; move that folder back first")
        if not force:
            _check_nothing_is_lost(run, own_id(home))
        _remove(run, events)


def _remove(run: StoredRun, events: EventLog) -> None:
    freed_bytes = run.remove()
    text = f"Removed the files of the old run {run.name} ({run.folder.name[:8]}…), which frees {size(freed_bytes)}"
    events.info("old_run_removed", text, run=run.folder.name, name=run.name, freed_bytes=freed_bytes)


def own_id(home: Home) -> PeerId | None:
    """The id of this home's node; None if it has no key."""
    return Identity.load(home.identity).peer_id if home.identity.exists() else None


def _find(runs: list[StoredRun], query: str) -> StoredRun:
    fitting = [run for run in runs if query and (run.name == query or run.folder.name.startswith(query))]
    if len(fitting) != 1:
        problem = "several runs fit" if fitting else "no run fits"
        raise UserError(f"{problem} {query[:60]!a}; use an id from `llm-node runs`")
    return fitting[0]


def _check_nothing_is_lost(run: StoredRun, own: PeerId | None) -> None:
    short = run.folder.name[:12]
    if run.has_model():
        raise UserError(
            f"the run {short} has a trained model, perhaps its only copy; save it with "
            f"`llm-node export FOLDER --run {short}` if you want it, then add --force"
        )
    if run.is_organised_by(own):
        raise UserError(
            f"this home may organise the run {short}, whose revocations would be lost; add --force to remove it"
        )

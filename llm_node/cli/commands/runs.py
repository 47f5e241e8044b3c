"""`llm-node runs`: lists the runs of a home with their disk use, and removes them."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from llm_node.cli.options import HomeOption
from llm_node.cli.output import say
from node.units import duration, size
from protocol.errors import UserError

if TYPE_CHECKING:
    from node.runtime.home import Home


def runs(
    remove: Annotated[
        str | None, typer.Option("--remove", metavar="RUN", help="Delete the run with this name or id.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Delete it even if it has a trained model, or if you organise it.")
    ] = False,
    home: HomeOption = None,
) -> None:
    """List the runs on this machine with their disk use, or remove one."""
    from node.events import EventLog
    from node.peer.old_runs import remove_run
    from node.peer.stored_runs import unpublished_bytes
    from node.runtime.home import Home

    place = Home.at(home)
    try:
        if remove is None:
            _list_runs(place)
        else:
            events = EventLog()
            events.listen(lambda event: say(event.text))
            remove_run(place, remove, force=force, events=events)
        if num_bytes := unpublished_bytes(place):
            say(
                f"{size(num_bytes)} in {place.prepared} belong to runs that were prepared but never published. "
                "If you will not publish them, delete that folder."
            )
    except OSError as error:
        raise UserError(f"cannot use {error.filename or place.root}: {error.strerror}; check its permissions") from None


def _list_runs(home: Home) -> None:
    from node.peer.old_runs import own_id
    from node.peer.stored_runs import stored_runs
    from protocol.helpers.safe_text import printable

    stored = stored_runs(home)
    if not stored:
        say(f"There are no runs in {home.root}.")
        return
    own = own_id(home)
    table = Table(
        "id", "name", "last start", "size", "removing frees", "", box=None, pad_edge=False, header_style="dim"
    )
    table.columns[0].no_wrap = True
    for run in reversed(stored):
        age_s = time.time() - (run.folder / "manifest.bin").stat().st_mtime
        role = "damaged" if run.organiser is None else "yours" * run.is_organised_by(own)
        note = ", ".join(filter(None, [role, "model" * run.has_model()]))
        sizes = size(run.size_bytes()), size(run.freed_bytes())
        table.add_row(
            *map(Text, [run.folder.name[:12], printable(str(run.name)), f"{duration(age_s)} ago", *sizes, note])
        )
    Console().print(table)
    say("`llm-node runs --remove ID` deletes a run.")

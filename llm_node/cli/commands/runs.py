"""`llm-node runs`: lists the runs of a home with their settings, results and disk use, and removes them."""

from typing import TYPE_CHECKING, Annotated

import typer

from llm_node.cli.options import HomeOption
from llm_node.cli.output import say, say_json
from node.units import size
from protocol.errors import UserError

if TYPE_CHECKING:
    from node.storage.home import Home


def runs(
    remove: Annotated[
        str | None, typer.Option("--remove", metavar="RUN", help="Delete the run with this name or id.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Delete it even if it has a trained model, or if you organise it.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the list as JSON.")] = False,
    home: HomeOption = None,
) -> None:
    """List the runs on this machine with their settings, scores and disk use, or remove one."""
    if as_json and remove is not None:
        raise UserError("--json is only for the list of runs; leave it out with --remove")
    from node.events import EventLog
    from node.peer.old_runs import remove_run
    from node.peer.stored_runs import unpublished_bytes
    from node.storage.home import Home
    from node.storage.migrations import left_by_scripts

    place = Home.for_reading(home) if remove is None else Home.at(home)
    try:
        if as_json:
            _print_json(place)
            return
        if remove is None:
            _list_runs(place)
        else:
            events = EventLog()
            events.listen(lambda event: say(event.text))
            remove_run(place, remove, force=force, events=events)
        if num_bytes := unpublished_bytes(place):
            say(
                f"{size(num_bytes)} in {place.prepared} belong to runs that were prepared but never published, or to "
                "models that --model or --compare has downloaded. If you do not need them, delete that folder."
            )
        for folder in left_by_scripts(place.root):
            say(f"{folder} has what a script has trained in a removed run. If you do not need it, delete that folder.")
    except BrokenPipeError:
        raise  # as with `| head`; typer ends quietly
    except OSError as error:
        raise UserError(f"cannot use {error.filename or place.root}: {error.strerror}; check its permissions") from None


def _print_json(home: Home) -> None:
    from llm_node.cli.reports.stored_run_report import stored_run_entry
    from node.peer.old_runs import own_id
    from node.peer.stored_runs import stored_runs

    say_json({"runs": [stored_run_entry(run, own=own_id(home)) for run in reversed(stored_runs(home))]})


def _list_runs(home: Home) -> None:
    from llm_node.cli.reports.stored_run_report import stored_run_lines
    from node.peer.old_runs import own_id
    from node.peer.stored_runs import stored_runs

    stored = stored_runs(home)
    if not stored:
        say(f"There are no runs in {home.root}.")
        return
    for run in reversed(stored):
        say(*stored_run_lines(run, own=own_id(home)), "")
    say("`llm-node runs --remove ID` deletes a run.")

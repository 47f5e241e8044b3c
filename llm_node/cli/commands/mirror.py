"""`llm-node mirror`, and the options of `llm-node amend` that name mirrors."""

import asyncio
from pathlib import Path
from typing import Annotated

import typer

from llm_node.cli.commands.controls import controls_of, propagation_note
from llm_node.cli.options import HomeOption, RunOption
from llm_node.cli.output import say
from node.units import size

_PUBLIC = "A mirror makes the run's data and base model public: anyone can download them without an invitation."

MirrorOption = Annotated[
    list[str] | None,
    typer.Option(
        "--mirror",
        metavar="URL",
        help=f"Peers download the files of `llm-node mirror` from here, from now on. {_PUBLIC}",
    ),
]
RemoveMirrorOption = Annotated[
    list[str] | None, typer.Option("--remove-mirror", metavar="URL", help="Stop using this mirror.")
]


def mirror(
    folder: Annotated[Path, typer.Argument(help="Files that are there already are not written again.")],
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Write the run's data and base model into a folder for a web server, which makes them public."""
    from bootstrap.data.mirroring import write_mirror

    controls = controls_of(home, run)
    controls.file.read().check_may_publish(controls.manifest)
    summary = write_mirror(controls, folder)
    say(f"New files: {summary.num_new} ({size(summary.new_bytes)}). Already there: {summary.num_kept}.")
    if summary.num_missing:
        say(f"Missing or damaged in this home: {summary.num_missing}. Peers will ask each other for these.")
    say(_PUBLIC, "Put the folder on a static web server. Then name it with `llm-node amend --mirror URL`.")


def amend_mirrors(added: list[str], *, removed: list[str], run: str | None, home: Path | None) -> None:
    """Change the run's mirrors, and try the new ones."""
    from bootstrap.data.mirroring import changed_mirrors, mirror_problem

    controls = controls_of(home, run)
    urls = changed_mirrors(controls.file.read().mirrors, added=added, removed=removed)
    controls.set_mirrors(urls)
    say(f"Mirrors: {', '.join(urls) or 'none'}", propagation_note(home), *([_PUBLIC] if added else []))
    for url in added:
        if problem := asyncio.run(mirror_problem(url, controls.manifest)):
            say(f"{url} does not work yet ({problem}); check it, and upload the files of `llm-node mirror FOLDER`.")

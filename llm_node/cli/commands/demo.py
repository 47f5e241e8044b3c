"""`llm-node demo`: the options of the demo, which llm_node/cli/whole_run/demo.py runs."""

from pathlib import Path
from typing import Annotated

import typer

from llm_node.cli.output import say_json


def demo(
    tokens: Annotated[
        str | None,
        typer.Option(
            "--tokens",
            metavar="NUMBER",
            help="Tokens that the peers train together, such as 1M [default: 300k]",
        ),
    ] = None,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Seed of the initial weights.")] = 0,
    folder: Annotated[
        Path,
        typer.Option("--dir", metavar="FOLDER", help="Folder for the demo's files. An earlier demo in it is deleted."),
    ] = Path("demo-run"),
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as a line of JSON at the end.")] = False,
) -> None:
    """See how a run works: three peers on this machine teach one model three skills."""
    from bootstrap.creation.run_length import parse_tokens
    from llm_node.cli.whole_run.demo import run_demo

    result = run_demo(folder, tokens=None if tokens is None else parse_tokens(tokens), seed=seed)
    if as_json:
        say_json(result)

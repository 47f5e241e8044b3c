"""`llm-node simulate`: runs a scenario file in virtual time (llm_node/simulation/)."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from llm_node.cli.options import setting
from llm_node.cli.output import say_json


def simulate(
    scenario: Annotated[Path, typer.Argument(help="Scenario file; examples are in docs/scenarios.")],
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="SECTION.FIELD=VALUE",
            help="Change the scenario, such as swarm.peers=200; may be repeated.",
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", help="Folder for result.json, and for plots if matplotlib is installed.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one line of JSON instead.")] = False,
) -> None:
    """Simulate a run with up to thousands of peers: the real averaging code on a toy problem, in virtual time."""
    from llm_node.simulation.report import render_result, write_result
    from llm_node.simulation.scenario import load_scenario
    from llm_node.simulation.swarm import simulate

    result = simulate(load_scenario(scenario, dict(setting(text) for text in settings or [])), scenario.parent)
    if as_json:
        say_json(result)
    else:
        Console().print(render_result(result))
    if out is not None:
        write_result(result, out)

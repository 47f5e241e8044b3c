"""`llm-node plan`: plans a case file, or shows the plan of a live swarm."""

import json
import sys
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console

from llm_node.cli.options import CallsPublicRelaysOption, HomeOption, link_and_addresses
from llm_node.cli.reports.plan_gantt import draw_gantt
from llm_node.cli.reports.plan_tables import render_pipeline, render_solution
from protocol.errors import UserError
from protocol.helpers.install_hints import require_package


def plan(
    case: Annotated[
        Path | None, typer.Argument(help="Case file; docs/reference/plan-files.md has the format.", metavar="CASE.json")
    ] = None,
    peer: Annotated[
        str | None,
        typer.Option(
            "--peer",
            metavar="LINK",
            help="Show the plan of a live swarm: an invitation link, or in a member's home an address.",
        ),
    ] = None,
    seconds: Annotated[
        float, typer.Option("--seconds", min=0.1, max=86_400.0, help="Seconds to search; only for case files.")
    ] = 30.0,
    out: Annotated[Path | None, typer.Option("--out", metavar="PLAN.json", help="Write the plan here.")] = None,
    picture: Annotated[
        Path | None, typer.Option("--gantt", metavar="FILE", help="Draw every node's tasks over time: .svg or .png.")
    ] = None,
    full: Annotated[bool, typer.Option("--full", help="Plan a pipeline in which no stage is skipped.")] = False,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Seed of the search.")] = 0,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one line of JSON instead.")] = False,
    public_relays: CallsPublicRelaysOption = True,
    home: HomeOption = None,
) -> None:
    """Plan a pipeline: which node holds which stage, the path of every micro-batch, and how long an iteration takes.

    With a case file, this command searches for a plan. With --peer, it shows the placement and paths of a live swarm.
    """
    if (case is None) == (peer is None):
        raise UserError("give a case file to plan, or --peer LINK to see the plan of a live swarm")
    if case is None:
        assert peer is not None
        if out is not None or picture is not None or full:
            raise UserError("--out, --gantt and --full are for case files; leave them out with --peer")
        _show_live(peer, home=home, public_relays=public_relays, as_json=as_json)
        return
    from node.pipeline.planning.planner import solve  # scipy takes a moment to load
    from node.pipeline.planning.problem import load_case

    if picture is not None:
        if picture.suffix not in (".svg", ".png"):
            raise UserError(f"--gantt {picture} must end with .svg or .png; choose another name")
        require_package("matplotlib", extra="plots", purpose="--gantt")
    for file in (out, picture):
        if file is not None and not file.absolute().parent.is_dir():
            raise UserError(f"cannot write {file}: its folder does not exist; create it or choose another file")
    problem = load_case(case).full_pipeline() if full else load_case(case)
    solution = solve(problem, seconds=seconds, seed=seed)
    try:
        if out is not None:
            out.write_text(json.dumps(solution.plan.to_json()) + "\n", encoding="utf-8")
        if picture is not None:
            draw_gantt(problem, solution, picture)
    except OSError as error:
        raise UserError(f"cannot write {error.filename or 'the plan'}: {error.strerror}; choose another file") from None
    if as_json:
        facts = {"iteration_s": solution.iteration_s, "solver_s": solution.solver_s}
        sys.stdout.write(json.dumps({"case": problem.name, **facts, "plan": solution.plan.to_json()}) + "\n")
    else:
        Console().print(render_solution(problem, solution))


def _show_live(peer: str, *, home: Path | None, public_relays: bool, as_json: bool) -> None:

    from llm_node.status_client.fetch import fetch_status
    from llm_node.status_client.inquiry import inquiry_of
    from node.storage.home import Home

    inquiry = inquiry_of(*link_and_addresses([peer]), home=Home.named(home), run=None, public_relays=public_relays)
    if (pipeline := fetch_status(inquiry).pipeline) is None:
        raise UserError("this run has no pipeline: every peer trains the full model")
    if as_json:
        sys.stdout.write(pipeline.model_dump_json() + "\n")
    else:
        Console().print(render_pipeline(pipeline))

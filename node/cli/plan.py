"""`llm-node plan`: plan a case file, or show the plan of a live swarm. Only pictures need matplotlib."""

from __future__ import annotations

import importlib.util
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console, Group
from rich.table import Table
from rich.text import Text

from node.events.log import count
from protocol.errors import UserError

if TYPE_CHECKING:
    from node.pipeline.planning.live_planner import PlanDocument
    from node.pipeline.planning.planner import Solution
    from node.pipeline.planning.problem import Case

MAX_ROWS = 40


def plan(
    case: Annotated[
        Path | None, typer.Argument(help="Case file; docs/PIPELINE.md has the format.", metavar="CASE.json")
    ] = None,
    peer: Annotated[
        str | None, typer.Option("--peer", metavar="ADDRESS", help="Show the plan that this peer's swarm follows.")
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
) -> None:
    """Plan a pipeline: which node holds which stage, the path of every microbatch, and how long an iteration takes.

    With a case file, this command searches for a plan. With --peer, it shows the plan that a live swarm follows.
    """
    if (case is None) == (peer is None):
        raise UserError("give a case file to plan, or --peer ADDRESS to see the plan of a live swarm")
    if case is None:
        assert peer is not None
        if out is not None or picture is not None or full:
            raise UserError("--out, --gantt and --full are for case files; leave them out with --peer")
        _show_live(peer, as_json=as_json)
        return
    from node.pipeline.planning.planner import solve  # scipy takes a moment to load
    from node.pipeline.planning.problem import load_case

    if picture is not None:
        if picture.suffix not in (".svg", ".png"):
            raise UserError(f"--gantt {picture} must end with .svg or .png; choose another name")
        if importlib.util.find_spec("matplotlib") is None:
            raise UserError("--gantt needs the package matplotlib; install it with: python -m pip install matplotlib")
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
        facts = {"iteration_s": solution.iteration_s, "bound_s": solution.bound_s, "solver_s": solution.solver_s}
        sys.stdout.write(json.dumps({"case": problem.name, **facts, "plan": solution.plan.to_json()}) + "\n")
    else:
        Console().print(_render_solution(problem, solution))


def _show_live(address: str, *, as_json: bool) -> None:
    from node.pipeline.planning.live_planner import MAX_PLAN_BYTES, PLAN_PROTOCOL, PlanDocument
    from node.swarm.light_client import fetch_frame
    from protocol.manifest import MANIFEST_PROTOCOL, SignedManifest
    from protocol.wire import MAX_MESSAGE_BYTES

    signed = fetch_frame(address, MANIFEST_PROTOCOL, what="manifest", max_bytes=MAX_MESSAGE_BYTES)
    manifest = SignedManifest.unpack(signed).manifest
    if manifest.pipeline.stages == 1:
        raise UserError(f"{manifest.name} has no pipeline: every peer trains the whole model")
    data = fetch_frame(address, PLAN_PROTOCOL, what="plan", max_bytes=MAX_PLAN_BYTES)
    if not data:
        raise UserError(f"the peers of {manifest.name} have no plan yet; try again after some iterations")
    document = PlanDocument.read(data, run=manifest.run_id, spec=manifest.pipeline)
    if as_json:
        sys.stdout.write(json.dumps(document.model_dump()) + "\n")
    else:
        Console().print(_render_document(manifest.name, document))


# ---- tables


def _render_solution(case: Case, solution: Solution) -> Group:
    """The result of the search, and how busy each node is."""
    plan = solution.plan
    title = (
        f"{case.name}: {len(plan.paths)} microbatches over {case.path_length} of {case.num_stages} stages, "
        f"{case.num_nodes} nodes"
    )
    facts = {
        "iteration": f"{solution.iteration_s:.2f} s",
        "bound with this partition": f"{solution.bound_s:.2f} s",
        "gap": f"at most {100 * solution.gap:.1f} %",
        "search": f"{solution.solver_s:.1f} s, {count(solution.num_evaluations)} iterations simulated",
    }
    visits, busy_s = Counter(node for path in plan.paths for node in path), defaultdict[int, float](float)
    for task in solution.timeline:
        busy_s[task.node] += task.end_s - task.start_s
    length_s = max(task.end_s for task in solution.timeline)
    rows = [
        (stage, node, visits[node], f"{100 * busy_s[node] / length_s:.0f} %", _bar(busy_s[node] / length_s))
        for stage, holders in enumerate(plan.partition)
        for node in holders
    ]
    return _page(title, facts, ("stage", "node", "visits", "busy", ""), rows)


def _render_document(name: str, document: PlanDocument) -> Group:
    """A live swarm's plan: how long an iteration should take, and how often each peer is visited."""
    visits = Counter(place for path in document.paths for place in path)
    most = max(visits.values())
    title = f"{name}: {len(document.paths)} microbatches, {len(document.members)} peers"
    facts = {
        "plan": str(document.number),
        "made by": f"…{document.planner[-8:]}",
        "expected iteration": f"{document.iteration_s:.2f} s",
    }
    rows = [
        (stage, f"…{peer[-8:]}", visits[place], _bar(visits[place] / most))
        for place, (stage, peer) in enumerate(zip(document.stages, document.members, strict=True))
    ]
    rows.sort(key=itemgetter(0))
    return _page(title, facts, ("stage", "peer", "visits", ""), rows)


def _bar(share: float) -> str:
    return "█" * round(20 * share)


def _page(title: str, facts: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[object]]) -> Group:
    grid, table = Table.grid(padding=(0, 2)), Table(*columns)
    for label, value in facts.items():
        grid.add_row(Text(label, style="dim"), value)
    for row in rows[:MAX_ROWS]:
        table.add_row(*map(str, row))
    if len(rows) > MAX_ROWS:
        table.caption = f"and {len(rows) - MAX_ROWS} more"
    return Group(Text(title, style="bold"), grid, table)


# ---- the picture


def draw_gantt(case: Case, solution: Solution, path: Path) -> None:
    """Draw one row per node and one bar per task, with the microbatch's number in it."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    from node.pipeline.planning.simulate import LOSS

    kinds = (("forward", "#4c78a8"), ("loss", "#e0a030"), ("backward", "#72b79c"))
    rows = [(stage, node) for stage, nodes in enumerate(solution.plan.partition) for node in nodes]
    row_of = {node: row for row, (_, node) in enumerate(rows)}
    figure = Figure(figsize=(12.0, 1.2 + 0.26 * len(rows)), layout="constrained")
    axes = figure.subplots()
    for task in solution.timeline:
        row, width = row_of[task.node], task.end_s - task.start_s
        axes.barh(
            row, width, left=task.start_s, height=0.84, color=kinds[task.kind][1], edgecolor="white", linewidth=0.5
        )
        if task.kind != LOSS:
            middle_s = task.start_s + width / 2
            axes.text(middle_s, row, str(task.microbatch), ha="center", va="center", fontsize=6, color="white")
    axes.set_yticks(range(len(rows)), [f"stage {stage} · node {node}" for stage, node in rows], fontsize=7)
    for row in range(1, len(rows)):
        if rows[row][0] != rows[row - 1][0]:
            axes.axhline(row - 0.5, color="#999999", linewidth=0.8)
    axes.set_ylim(len(rows) - 0.5, -0.5)
    axes.margins(x=0.005)
    axes.set(title=f"{case.name}: {solution.iteration_s:.2f} s per iteration", xlabel="seconds")
    figure.legend(
        handles=[Patch(color=colour, label=name) for name, colour in kinds], loc="outside lower center", ncols=3
    )
    with rc_context({"svg.hashsalt": "llm-node"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else {})

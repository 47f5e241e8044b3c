"""Shows pipeline plans as tables in the terminal."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from rich.console import Group
from rich.table import Table
from rich.text import Text

from node.units import count

if TYPE_CHECKING:
    from node.pipeline.planning.plan_document import PlanDocument
    from node.pipeline.planning.planner import Solution
    from node.pipeline.planning.problem import Case


MAX_ROWS = 40


def render_solution(case: Case, solution: Solution) -> Group:
    """The result of the search, and how busy each node is."""
    plan = solution.plan
    title = (
        f"{case.name}: {len(plan.paths)} micro-batches over {case.path_length} of {case.num_stages} stages, "
        f"{case.num_nodes} nodes"
    )
    facts = {
        "iteration": f"{solution.iteration_s:.2f} s",
        "search": f"{solution.solver_s:.1f} s, {count(solution.num_evaluations)} iterations simulated",
    }
    visits = Counter(node for path in plan.paths for node in path)
    busy_s = defaultdict[int, float](float)
    for task in solution.timeline:
        busy_s[task.node] += task.end_s - task.start_s
    length_s = max(task.end_s for task in solution.timeline)
    rows = [
        (stage, node, visits[node], f"{100 * busy_s[node] / length_s:.0f} %", _bar(busy_s[node] / length_s))
        for stage, holders in enumerate(plan.partition)
        for node in holders
    ]
    return _page(title, facts, ("stage", "node", "visits", "busy", ""), rows)


def render_document(name: str, document: PlanDocument) -> Group:
    """A live swarm's plan: how long an iteration should take, and how often each peer is visited."""
    visits = Counter(place for path in document.paths for place in path)
    most = max(visits.values())
    title = f"{name}: {len(document.paths)} micro-batches, {len(document.members)} peers"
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


def _bar(fraction: float) -> str:
    return "█" * round(20 * fraction)


def _page(title: str, facts: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[object]]) -> Group:
    grid = Table.grid(padding=(0, 2))
    table = Table(*columns)
    for label, value in facts.items():
        grid.add_row(Text(label, style="dim"), value)
    for row in rows[:MAX_ROWS]:
        table.add_row(*map(str, row))
    if len(rows) > MAX_ROWS:
        table.caption = f"and {len(rows) - MAX_ROWS} more"
    return Group(Text(title, style="bold"), grid, table)

"""Shows pipeline plans as tables in the terminal."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from rich.console import Group
from rich.table import Table
from rich.text import Text

from node.units import count
from protocol.helpers.safe_text import printable

if TYPE_CHECKING:
    from node.pipeline.planning.planner import Solution
    from node.pipeline.planning.problem import Case
    from node.status.document import PipelineStatus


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


def render_pipeline(pipeline: PipelineStatus) -> Group:
    """How often the latest micro-batches of a live swarm have visited each stage and machine."""
    visits = Counter((stop.stage, stop.machine) for path in pipeline.paths for stop in path)
    names = {place: machine.name for place, machine in enumerate(pipeline.machines)}
    title = f"The paths of the last {len(pipeline.paths)} micro-batches"
    state = pipeline.bottleneck.text if pipeline.bottleneck else pipeline.why_waiting or "Not measured yet."
    rows = [
        (stage, names.get(machine), number, _bar(number / len(pipeline.paths)))
        for (stage, machine), number in sorted(visits.items())
    ]
    return _page(title, {"speed": state}, ("stage", "machine", "visits", ""), rows)


def _bar(fraction: float) -> str:
    return "█" * round(20 * fraction)


def _page(title: str, facts: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[object]]) -> Group:
    grid = Table.grid(padding=(0, 2))
    table = Table(*columns)
    for label, value in facts.items():
        grid.add_row(Text(label, style="dim"), Text(printable(value)))
    for row in rows[:MAX_ROWS]:
        table.add_row(*(Text(printable(str(cell))) for cell in row))
    if len(rows) > MAX_ROWS:
        table.caption = f"and {len(rows) - MAX_ROWS} more"
    return Group(Text(title, style="bold"), grid, table)

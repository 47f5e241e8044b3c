"""Draws a pipeline plan as a Gantt chart. This needs matplotlib."""

from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from node.pipeline.planning.planner import Solution
    from node.pipeline.planning.problem import Case


def draw_gantt(case: Case, solution: Solution, path: Path) -> None:
    """Draw one row per node and one bar per task, with the micro-batch's number in it."""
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
        row = row_of[task.node]
        width = task.end_s - task.start_s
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

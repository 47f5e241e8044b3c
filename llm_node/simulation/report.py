"""Presents the result of a simulation (llm_node/simulation/tally.py) as tables, as a JSON file or as plots."""

import json
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from node.units import count, duration, size
from protocol.errors import UserError

MAX_ROWS = 12
"""Largest number of rows in a table."""


def render_result(result: dict[str, Any]) -> RenderableType:
    """The result as tables."""
    title = f"{result['name']}: {result['peers']} peers, {result['rounds']} rounds, {duration(result['virtual_s'])}"
    each = result["per_peer_and_round"]
    times = result["exchange_s"]
    rows = [
        ("successful exchanges", f"{100 * result['success_share']:.1f} % ({_counts(result['exchanges'])})"),
        ("time of an exchange", f"{times['p50']:.2f} s, 95 % within {times['p95']:.2f} s" if times else "–"),
        ("sent per peer and round", f"{size(each['sent_bytes'])} in {each['messages']:.1f} messages"),
        ("directory requests per peer and round", f"{each['dht_gets']:.1f} reads, {each['dht_stores']:.1f} writes"),
        ("changes of the swarm", _counts(result["population"]) or "no peer joined, left or crashed"),
    ]
    parts: list[RenderableType] = []
    if pipeline := result.get("pipeline"):
        times = pipeline["iteration_s"]
        rows += [
            ("stages per micro-batch", f"{pipeline['path_length']} of {pipeline['stages']}"),
            ("micro-batches", _counts(pipeline["microbatches"])),
            ("iteration", f"{times['p50']:.1f} s, 95 % within {times['p95']:.1f} s" if times else "none was completed"),
            ("tokens per second", count(pipeline["tokens_per_s"])),
            ("micro-batches that a peer did not accept", str(pipeline["refused"])),
            ("iterations that reached the time limit", str(pipeline["overdue"])),
        ]
        parts = [_table(pipeline["by_stage"]), _table(pipeline["by_iteration"])]
    if not result["finished"]:
        rows.insert(0, ("not completed", "no peer reached the last round in time; a stage may have lost all its peers"))
    facts = Table.grid(padding=(0, 2))
    for label, value in rows:
        facts.add_row(Text(label, style="dim"), value)
    return Group(Text(title, style="bold"), facts, *parts, _table(result["by_round"]))


def write_result(result: dict[str, Any], folder: Path) -> None:
    """Write result.json and, if matplotlib is installed, plots of the values per round and per iteration.

    Raises:
        UserError: the folder cannot be written.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "result.json").write_text(json.dumps(result, indent=1) + "\n")
        _write_plots(result, folder)
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error.strerror}; choose another folder for --out") from None


def _write_plots(result: dict[str, Any], folder: Path) -> None:
    try:
        from matplotlib.figure import Figure
    except ImportError:
        return
    tables = {"rounds": result["by_round"], "iterations": result.get("pipeline", {}).get("by_iteration", {})}
    for name, columns in tables.items():
        if columns:
            (label, numbers), *others = columns.items()
            figure = Figure(figsize=(7.0, 2.0 * len(others)), layout="constrained")
            for axes, (title, values) in zip(figure.subplots(len(others), sharex=True), others, strict=True):
                axes.plot(numbers, values, marker=".")
                axes.set(ylabel=title.replace("_", " "))
                axes.grid(alpha=0.3)
            axes.set(xlabel=label)
            figure.savefig(folder / f"{name}.svg")


def _counts(numbers: dict[str, int]) -> str:
    return ", ".join(f"{number} {kind}" for kind, number in numbers.items() if number)


def _table(columns: dict[str, list[float]]) -> Table:
    """A table with a row for each round, iteration or stage. If there are more than MAX_ROWS, some are left out."""
    table = Table(*(name.replace("_", " ") for name in columns))
    rows = list(zip(*columns.values(), strict=True))
    shown = sorted({round(number) for number in np.linspace(0, len(rows) - 1, MAX_ROWS)}) if rows else []
    for number in shown:
        table.add_row(*(f"{value:.4g}" for value in rows[number]))
    return table

"""The command line of all benchmarks, and the storage of finished training runs.

Every benchmark is `python -m tests.benchmarks.<name> [--json]`. With `--json`, its last line is one JSON object. Training
runs take hours. So each finished run is written to a results file, and a benchmark that was stopped only runs the
missing ones.
"""

from __future__ import annotations

import argparse
import json
import math
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict
from multiprocessing import get_context
from pathlib import Path
from typing import Any, TypeVar

Line = dict[str, Any]
C = TypeVar("C")


def arguments_for(description: str | None, *, results: Path | None = None) -> argparse.ArgumentParser:
    """A parser with the option `--json`.

    Args:
        description: the benchmark's docstring; its first paragraph is shown.
        results: where a benchmark of training runs stores them by default. It also gets `--seeds`, `--jobs` and
            `--results`.
    """
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # as in llm-node; processes that a benchmark starts inherit it
    parser = argparse.ArgumentParser(description=(description or "").split("\n\n")[0])
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    parser.add_argument("--resume", action="store_true", help="skip the rows that are stored and not outdated")
    if results is not None:
        parser.add_argument("--seeds", type=int, default=3)
        parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
        parser.add_argument("--results", type=Path, default=results)
    return parser


def finish(result: Mapping[str, Any], arguments: argparse.Namespace) -> None:
    """Print the result as JSON if `--json` was given."""
    if arguments.json:
        print(json.dumps(result))


def cost_of_loss(loss: float, curve: Sequence[tuple[float, float]]) -> float:
    """The cost at which a curve reaches `loss`. It is linear in the logarithm of the cost, also beyond the curve's ends.

    Args:
        curve: at least two pairs of cost and loss, ordered by cost. The cost may be tokens or time.
    """
    first = min(sum(reached > loss for _, reached in curve[1:]), len(curve) - 2)
    (cost, before), (next_cost, after) = curve[first : first + 2]
    return cost * math.pow(next_cost / cost, (before - loss) / (before - after))


def stored(path: Path) -> dict[str, Line]:
    """The finished runs in a results file, by key."""
    lines = [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []
    return {line["key"]: line for line in lines}


def run_missing(
    cells: Mapping[str, C], path: Path, *, run: Callable[[C], Line], jobs: int, known: dict[str, Line]
) -> None:
    """Run all cells that are not in `known`, `jobs` at a time, and write each result to the results file at once.

    Args:
        cells: the runs by key, in the order in which to start them; dataclasses with a `method` and a `seed`.
        path: the results file; created if missing.
        run: executes one cell, in a new process; its result must have `loss` and `seconds`.
        known: finished runs by key. New results are added.
    """
    missing = {key: cell for key, cell in cells.items() if key not in known}
    path.parent.mkdir(parents=True, exist_ok=True)
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), max_tasks_per_child=1) as pool:
        running = {pool.submit(run, cell): key for key, cell in missing.items()}
        for done in as_completed(running):
            key = running[done]
            fields = asdict(missing[key])  # type: ignore[call-overload]
            known[key] = line = {"key": key, "cell": fields, **done.result()}
            with path.open("a") as file:
                file.write(json.dumps(line) + "\n")
            print(
                f"{fields['method']}, seed {fields['seed']}: {line['loss']:.4f}, {line['seconds']:.0f} s",
                flush=True,
            )

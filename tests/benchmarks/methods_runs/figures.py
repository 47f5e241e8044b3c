"""Measures a row, and reads speed-ups off the lone runs. tests/benchmarks/methods.py describes the fields."""

import contextlib
import itertools
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch

from node.computing.compute import reuse_freed_memory
from tests.benchmarks.harness import cost_of_loss
from tests.benchmarks.methods_runs.peers import RowSwarm, train_swarm
from tests.benchmarks.methods_runs.rows import BASELINES, NUM_PEERS, Row
from tests.benchmarks.methods_runs.setup import Setup
from tests.benchmarks.results import Figures


@contextlib.contextmanager
def on_one_core() -> Iterator[Path]:
    """Prepare the process of a row, and give it a temporary folder."""
    torch.set_num_threads(1)
    reuse_freed_memory()
    with tempfile.TemporaryDirectory(prefix="methods-") as folder:
        yield Path(folder)


def measure_row(row: Row, *, num_points: int = 1) -> Figures:
    """Train a row, with this many points in its `curve`."""
    with on_one_core() as folder:
        figures = train_swarm(RowSwarm(Setup(row, folder), num_points=num_points))
    return figures | {"cpu_s": round(time.process_time())}


def as_synchronous(lone: Figures) -> Figures:
    """The figures of NUM_PEERS peers that share each batch of a lone run, on links without a limit.

    If they average their gradients in every step, they compute the same model as the lone peer.
    """
    step_bytes = 2 * (1 - 1 / NUM_PEERS) * torch.bfloat16.itemsize * lone["parameters"]
    return {name: lone[name] for name in ("loss", "curve", "tokens", "parameters", "steps", "measure")} | {
        "peers": NUM_PEERS,
        "seconds": round(lone["seconds"] / NUM_PEERS, 1),
        "mb_per_peer": round(lone["steps"] * step_bytes / 1e6, 1),
    }


def speedups(run: Figures, results: Mapping[str, Figures], *, baseline: str) -> Figures:
    """The speed-ups over the lone runs of BASELINES. They are None unless all of those are stored, with falling losses."""
    lone = [results[name] for name in BASELINES[baseline] if name in results]
    if any(other["measure"] != run["measure"] for other in lone):
        raise SystemExit("the stored rows differ in tokenizer or held-out set; run all of them without --resume")
    is_falling = all(short["loss"] > long["loss"] for short, long in itertools.pairwise(lone))
    if len(lone) < len(BASELINES[baseline]) or not is_falling:
        return dict.fromkeys(("speedup", "speedup_in_tokens", "is_extrapolated"))

    def ratio(cost: str) -> float:
        return cost_of_loss(run["loss"], [(other[cost], other["loss"]) for other in lone]) / float(run[cost])

    return {
        "speedup": round(ratio("seconds"), 2),
        "speedup_in_tokens": round(ratio("tokens") * run["peers"], 2),
        "is_extrapolated": not lone[-1]["loss"] <= run["loss"] <= lone[0]["loss"],
    }

"""How much faster does a swarm reach a loss than its fastest peer alone? Real peers in virtual time, on home links.

    python -m tests.benchmarks.speedup [--json] [--full] [--rows NAME …] [--seeds 1] [--jobs 2]

A single peer trains 1, 2, 4 and 8 times as long as the swarms. A swarm's speed-up is the length at which that peer would
reach the swarm's loss. It is interpolated linearly in the logarithm of the length, and extrapolated beyond the ends.
tests/benchmarks/speedup_runs/rows.py describes the swarms. `fibre_crowd` alone takes 44 minutes of CPU time.
The benchmark `learning` measures the real commands with their defaults, but cannot limit links or have this many peers.

The last line is one JSON object. `rows[name]` has `loss` (held-out, nats per token), `speedup` (null without the rows of
the single peer), `pace` (the planned length of a round divided by the real one), `bytes_per_peer` and
`exchanges` (their number by outcome). With several seeds, these are means.
"""

import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, as_completed
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch

from tests.benchmarks.harness import arguments_for, cost_of_loss, finish
from tests.benchmarks.speedup_runs.peers import RowSwarm, train_peers, train_swarm
from tests.benchmarks.speedup_runs.rows import CURVES, DEFAULT, FULL, PRETRAINED, Row
from tests.benchmarks.speedup_runs.setup import Result, Setup

ALL_ROWS = {name: row for rows in (*CURVES.values(), FULL) for name, row in rows.items()}


def train(row: Row, pretrained: Path) -> Result:
    """Train one row on one core."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        return train_peers(Setup(row, Path(folder), pretrained=pretrained))


def pretrain(target: Path) -> None:
    """Write the model that some rows fine-tune into a new folder."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        setup = Setup(PRETRAINED, Path(folder))
        train_swarm(swarm := RowSwarm(setup))
        setup.export(swarm.weights(), target)


def train_all(names: Sequence[str], *, num_seeds: int, jobs: int) -> dict[str, list[Result]]:
    """The results of these rows, one per seed. The longest runs start first, so that all cores finish together."""
    results: dict[str, list[Result]] = {name: [] for name in names}
    started_s = time.perf_counter()
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), max_tasks_per_child=1) as pool,
    ):
        model = Path(folder) / "pretrained"
        pretraining = pool.submit(pretrain, model) if any(ALL_ROWS[name].is_fine_tuning for name in names) else None
        running: dict[Future[Result], str] = {}
        for name in sorted(names, key=lambda name: -ALL_ROWS[name].relative_work):
            if pretraining is not None and ALL_ROWS[name].is_fine_tuning:
                pretraining.result()
            running |= {
                pool.submit(train, replace(ALL_ROWS[name], seed=seed), model): name for seed in range(num_seeds)
            }
        for done in as_completed(running):
            results[running[done]].append(done.result())
            print(
                f"after {time.perf_counter() - started_s:4.0f} s: {running[done]} {done.result().loss:.4f}", flush=True
            )
    return results


def speedup(loss: float, single_losses: Sequence[float]) -> float:
    """How many times as long a single peer needs to reach `loss`, from its losses at 1, 2, 4, … times the length."""
    return cost_of_loss(loss, [(2**doubling, each) for doubling, each in enumerate(single_losses)])


def summary(results: Mapping[str, Sequence[Result]]) -> dict[str, dict[str, Any]]:
    """The fields of each row."""
    losses = {name: statistics.fmean(each.loss for each in seeds) for name, seeds in results.items()}
    rows = {}
    for name, seeds in results.items():
        curve = CURVES.get(ALL_ROWS[name].curve, {})
        single_losses = [losses[each] for each in curve if each in losses]
        is_comparable = len(single_losses) == len(curve) > 0
        exchanges = sum((Counter(each.exchanges) for each in seeds), Counter[str]())
        rows[name] = {
            "loss": round(losses[name], 4),
            "speedup": round(speedup(losses[name], single_losses), 2) if is_comparable else None,
            "bytes_per_peer": round(statistics.fmean(each.bytes_per_peer for each in seeds)),
            "pace": round(statistics.fmean(each.pace for each in seeds), 2),
            "exchanges": {outcome: round(number / len(seeds)) for outcome, number in sorted(exchanges.items())},
        }
    return rows


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--full", action="store_true", help="all rows; takes several hours")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each row")
    parser.add_argument("--rows", nargs="+", choices=list(ALL_ROWS), metavar="NAME", help=", ".join(ALL_ROWS))
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    arguments = parser.parse_args()
    swarms = FULL if arguments.full else DEFAULT
    singles = {name: None for row in swarms.values() for name in CURVES.get(row.curve, {})}
    names = arguments.rows or [*singles, *swarms]
    results = train_all(names, num_seeds=arguments.seeds, jobs=arguments.jobs)
    rows = summary(results)
    print(f"\n{'row':14}{'loss':>8}{'speed-up':>10}{'MB per peer':>13}  exchanges")
    for name, row in rows.items():
        exchanges = ", ".join(f"{number} {outcome}" for outcome, number in row["exchanges"].items())
        print(f"{name:14}{row['loss']:8.4f}{row['speedup'] or '':>10}{row['bytes_per_peer'] / 1e6:13.1f}  {exchanges}")
    finish({"rows": rows}, arguments)


if __name__ == "__main__":
    main()

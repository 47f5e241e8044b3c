"""Which outer optimizer learns most from equal tokens, and from equal traffic? Eight real peers train in virtual time.

    python -m tests.benchmarks.methods [--json] [--rows ours noloco diloco synchronous] [--plot docs/methods.png]

Each takes 224 steps with Muon. Our method's constants were chosen neither on this model nor on this text, which is C++ headers.
As in the papers, an exchange takes place between two steps. There is no weight decay, because the methods scale it differently.
An *interval* is the number of steps between two outer steps.

For our method, we tune only the inner learning rate.
A rival begins with its paper's values. We tune one hyperparameter at a time, at the interval that
sends as many bytes as ours. Then we tune the interval, and the momentum again. The best values also run with the exact codec.
`synchronous` is one peer with the speed of all eight, which equals averaging their gradients in every step.

The last line is one JSON object. Each row is the method's best run in 4 bits, and has

    loss            held-out, in nats per token
    mb_per_peer     the payloads that a peer has sent while training; for `synchronous`, calculated for a ring all-reduce in bf16
    settings        what differs from the defaults
    equal_traffic   the best run with at most the traffic of our default interval
    runs            all runs
"""

import copy
import math
import tempfile
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from model.training.batch_size import STEPS_PER_PERIOD
from protocol.run.manifest import SyncSpec
from protocol.run.sizes import exchange_plan
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER, OUTER_METHODS
from tests.benchmarks.harness import Line, arguments_for, finish
from tests.benchmarks.speedup_runs.peers import CheckedCompute, RowSwarm, train_swarm
from tests.benchmarks.speedup_runs.rows import TINY_MODEL, Row
from tests.benchmarks.speedup_runs.setup import ROUND_S, Setup
from tests.node.runs import changed

NUM_PEERS = 8
MODEL = TINY_MODEL | {"model.hidden_size": 32, "model.intermediate_size": 96, "inner.sequence_tokens": 32}
"""43,000 parameters, so that about 40 runs fit into half an hour."""
NUM_STEPS = 224
STEP_SEQUENCES = 8
OUR_PARTNERS = 2
"""As on a home connection."""
INTERVALS = 4, STEPS_PER_PERIOD, 28
"""With 1, 2 and 7 partners, these have the same traffic."""
FIRST_INNER_LR = 1.4e-2
GRIDS = {
    "momentum": (0.0, 0.3, 0.5, 0.7, 0.9),
    "inner_lr": (3.5e-3, 7e-3, 1.4e-2, 2.8e-2, 5.6e-2),
    "lr": (0.35, 0.5, 0.7, 1.0, 1.4),
    "interval": INTERVALS,
}


class PunctualSwarm(RowSwarm):
    """A simulated step changes the weights when it begins. Here rounds end in the middle of one, which leaves time to exchange."""

    def _compute(self, number: int) -> CheckedCompute:
        compute = super()._compute(number)
        compute._owed_s = 0.5 * self._setup.manifest.inner.step_sequences * ROUND_S / self._row.speeds[number]
        return compute


class Search:
    """The runs of one method, all on the same data and from the same weights."""

    def __init__(self, optimizer: str, folder: Path, *, num_peers: int = NUM_PEERS) -> None:
        self.runs: list[Line] = []
        self._optimizer = optimizer
        self._num_peers = num_peers
        self._setup = Setup(Row(speeds=(), text="c++", shape=MODEL), folder)
        partners = OUTER_METHODS[optimizer].partners
        self.num_partners = OUR_PARTNERS if partners == "auto" else NUM_PEERS - 1 if partners == "all" else partners

    def loss(self, settings: Line) -> float:
        """Train with these settings, unless that was done before."""
        if all(run["settings"] != settings for run in self.runs):
            self.runs.append(self._train(**settings) | {"settings": settings})
            print(self._optimizer if self._num_peers > 1 else "synchronous", self.runs[-1], flush=True)
        return float(next(run["loss"] for run in self.runs if run["settings"] == settings))

    def descend(self, settings: Line, name: str) -> Line:
        """Move one setting up its grid for as long as the loss falls, or else down."""
        values = sorted({*GRIDS[name], settings[name]})
        place = values.index(settings[name])
        for direction in (1, -1):
            while 0 <= place + direction < len(values):
                if not self.loss(settings) > self.loss(tried := settings | {name: values[place + direction]}):
                    break
                settings = tried
                place += direction
        return settings

    def _train(
        self, *, interval: int, inner_lr: float, codec: str = "4bit", batch: int = STEP_SEQUENCES, **outer: float
    ) -> Line:
        num_rounds = NUM_STEPS // interval
        sync = SyncSpec(
            outer_optimizer=self._optimizer,
            outer=outer,
            codec=codec,
            partners=self.num_partners,
            planned_round_s=ROUND_S,
            total_s=int(num_rounds * ROUND_S),
            uplink_mbit=1000.0,
        )
        inner: dict[str, Any] = {
            "inner__lr": inner_lr,
            "inner__step_sequences": batch,
            "inner__steps_grow": False,
            "inner__weight_decay": 0.0,
        }
        setup = copy.copy(self._setup)
        setup.signed, _ = changed(
            (setup.signed, setup.store), **inner, **{f"sync__{name}": each for name, each in sync}
        )
        setup.manifest = manifest = setup.signed.manifest
        speed = interval * STEP_SEQUENCES * NUM_PEERS / self._num_peers
        setup.row = replace(setup.row, speeds=(speed,) * self._num_peers, periods=num_rounds)
        with mock.patch.multiple("tests.benchmarks.speedup_runs.peers", LOSS_CHECK_STEPS=0.0, LATENCY_S=1e-4):
            result = train_swarm(PunctualSwarm(setup))
        planned_tokens = NUM_PEERS * NUM_STEPS * STEP_SEQUENCES * manifest.inner.sequence_tokens
        assert math.isclose(result.tokens, planned_tokens, rel_tol=0.01), "all runs must have equal tokens"
        num_sent = sum(result.exchanges.get(outcome, 0) for outcome in ("averaged", "clipped", "refused"))
        sent_bytes = num_sent * exchange_plan(manifest).payload_bytes / NUM_PEERS
        if self._num_peers == 1:
            num_steps = speed * num_rounds / batch
            sent_bytes = num_steps * 2 * (1 - 1 / NUM_PEERS) * torch.bfloat16.itemsize * manifest.num_trained
        figures = {"loss": round(result.loss, 4), "mb_per_peer": round(sent_bytes / 1e6, 2), "tokens": result.tokens}
        return figures | {"exchanges": result.exchanges}


def ours(folder: Path) -> Search:
    search = Search(DEFAULT_OUTER_OPTIMIZER, folder)
    best = search.descend({"interval": STEPS_PER_PERIOD, "inner_lr": FIRST_INNER_LR}, "inner_lr")
    for interval in INTERVALS:
        search.loss(best | {"interval": interval})
    search.loss(best | {"codec": "fp32"})
    return search


def rival(name: str, folder: Path) -> Search:
    search = Search(name, folder)
    interval = STEPS_PER_PERIOD * search.num_partners // OUR_PARTNERS
    best = {"interval": interval, "inner_lr": FIRST_INNER_LR, **OUTER_METHODS[name].defaults}
    for setting in (*GRIDS, "momentum"):
        if setting in best:
            best = search.descend(best, setting)
    search.loss(best | {"codec": "fp32"})
    return search


def synchronous(folder: Path) -> Search:
    search = Search(DEFAULT_OUTER_OPTIMIZER, folder, num_peers=1)
    start = {"interval": STEPS_PER_PERIOD, "inner_lr": 2 * FIRST_INNER_LR, "batch": NUM_PEERS * STEP_SEQUENCES}
    search.descend(start, "inner_lr")
    return search


def row_of(name: str) -> Line:
    """Run one method on one core."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        search = (
            ours(folder) if name == "ours" else synchronous(folder) if name == "synchronous" else rival(name, folder)
        )
    best_first = sorted((run for run in search.runs if "codec" not in run["settings"]), key=lambda run: run["loss"])
    interval = STEPS_PER_PERIOD * search.num_partners / OUR_PARTNERS
    thrifty = [run for run in best_first if run["settings"]["interval"] >= interval]
    return best_first[0] | {"equal_traffic": None if name == "synchronous" else thrifty[0], "runs": search.runs}


def plot(rows: Mapping[str, Line], path: Path) -> None:
    """Draw the loss over the traffic. A line joins a method's best runs in 4 bits, and a cross is its run in fp32."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.5, 3.6), layout="constrained")
    axes = figure.subplots()
    for (name, row), marker in zip(rows.items(), "osD^v<>", strict=False):
        worst_first = sorted(row["runs"], key=lambda run: -run["loss"])
        best = {run["settings"]["interval"]: run for run in worst_first if "codec" not in run["settings"]}
        points = sorted((run["mb_per_peer"], run["loss"]) for run in best.values())
        (line,) = axes.plot(*zip(*points, strict=True), marker=marker, label=name)
        for run in (each for each in worst_first if "codec" in each["settings"]):
            axes.plot(run["mb_per_peer"], run["loss"], "x", color=line.get_color())
    axes.plot([], [], "kx", label="in fp32")
    axes.set(xlabel="MB sent by each peer", ylabel="held-out loss", xscale="log")
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def main() -> None:
    """Run and print."""
    names = [*(name for name in OUTER_METHODS if name != DEFAULT_OUTER_OPTIMIZER), "ours", "synchronous"]
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=names, default=names)
    parser.add_argument("--plot", type=Path, help="write a picture to this file")
    arguments = parser.parse_args()
    with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
        rows = dict(zip(arguments.rows, pool.map(row_of, arguments.rows), strict=True))
    for name, row in rows.items():
        print(f"{name:12}{row['loss']:8.4f}{row['mb_per_peer']:8.1f} MB  {row['settings']}")
    if arguments.plot:
        plot(rows, arguments.plot)
    finish(rows, arguments)


if __name__ == "__main__":
    main()

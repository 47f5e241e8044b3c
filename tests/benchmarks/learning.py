"""How much faster do real peers reach a loss than one peer? Runs `llm-node train` and `join` with their defaults.

    python -m tests.benchmarks.learning [--json] [--data FOLDER] [--rows NAME …] [--keep FOLDER]

The peers are processes with one thread on the loopback interface. The options give only model, data and length. Friends start when
the link is printed. Lone peers train for several lengths, and a swarm's speed-up is read off their curve. The loss is the one
that `train` prints. The benchmark stops if the runs of a row differ in tokenizer, held-out set or sequence length.
The default rows `one` and `eight` should take at most 40 minutes on 2 cores. The benchmark `clock` has two peers.

The last line is one JSON object. `runs` has the figures of every run, and each of `rows` has

    loss                      held-out, in nats per token
    speedup                   the tokens that a lone peer needs for this loss, divided by those of a mean peer
    speedup_in_time           the same for `cpu_s`: the CPU time of the busiest peer from its first step to its last
    speedup_by_clock          the same for `clock_s`, from the first step to the last; only if each peer has a core
    speedup_of_command        the same for `command_s`, which includes preparing and exporting
    is_extrapolated           whether the loss is outside the lone peer's curve
    synchronous_same_batch    the speed-up if one peer trains all tokens, with the batches of all peers together
    synchronous               the better of that and of one peer that trains all tokens with its defaults
    peers, tokens             that have really trained, and were really trained
    steps, batch_tokens       of a mean peer
    rounds, steps_per_round   peers that share a core take fewer steps in a round, which helps them
    trained_alone             the fraction of the tokens that was trained before a second peer's first step
    exchanges                 their number by outcome; `failed_exchanges` were refused, lost or too late
    bytes_per_peer            sent by a mean peer

In the row `kinds`, three peers have local data of different kinds. For each kind, it has the loss of the `swarm`, that of a lone
peer `with_it`, and the best of the lone peers `without_it`. Each lone peer trains as many tokens as a peer of the swarm.
"""

import json
import os
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from model.hardware.devices import cpu_description
from tests.benchmarks.harness import Line, arguments_for, cost_of_loss, finish, stored
from tests.benchmarks.learning_runs.commands import Plan, train, train_on_local_data
from tests.benchmarks.learning_runs.texts import write_kinds, write_text
from tests.benchmarks.speedup_runs.setup import short_documents

NUM_CORES = os.cpu_count() or 1
SYNCHRONOUS_RATE_EXPONENT = 1 / 3
"""A fixed batch size does not raise the learning rate. So a synchronous run scales it with this power of the batch size."""
SAME_BATCH_FACTOR = 1.2
"""A synchronous run is skipped if its batch size is within this factor of the lone peer's default."""
_HIDDEN_FIELDS = ("key", "measure", "inner")


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """A run, and the lengths of the lone runs that it is compared with. The last length is that of the run itself."""

    plan: Plan
    lone_tokens: tuple[int, ...] = ()
    has_synchronous_run: bool = True

    @property
    def lone_plans(self) -> list[Plan]:
        """In a run with local data, there is one for each kind."""
        if kinds := self.plan.kinds:
            return [replace(self.plan, num_peers=1, tokens=self.plan.tokens // len(kinds), kinds=(k,)) for k in kinds]
        return [replace(self.plan, num_peers=1, tokens=tokens) for tokens in self.lone_tokens]

    def scaled(self, factor: float) -> "Comparison":
        """A copy whose runs are `factor` times as long."""
        plan = replace(self.plan, tokens=round(factor * self.plan.tokens))
        return replace(self, plan=plan, lone_tokens=tuple(round(factor * each) for each in self.lone_tokens))


ROWS = {
    "one": Comparison(plan=Plan(tokens=1_500_000)),
    "eight": Comparison(plan=Plan(tokens=3_000_000, num_peers=8), lone_tokens=(750_000, 1_500_000, 3_000_000)),
    "eight_long": Comparison(plan=Plan(tokens=12_000_000, num_peers=8), lone_tokens=(3_000_000, 6_000_000, 12_000_000)),
    "kinds": Comparison(
        plan=Plan(tokens=1_500_000, num_peers=3, kinds=("data", "c++", "logs")), has_synchronous_run=False
    ),
}
DEFAULT_ROWS = ["one", "eight"]


class Runs:
    """Trains the runs that are asked for, unless the file `results` already has them."""

    def __init__(self, *, data: Path, scratch: Path, results: Path) -> None:
        self._data = data
        self._scratch = scratch
        self._results = results
        self._known = stored(results)
        self._kinds = write_kinds(scratch / "kinds", data=data)
        self.used: dict[str, Line] = {}

    def __getitem__(self, plan: Plan) -> Line:
        return self.used[self._key(plan)]

    def train(self, plans: Iterable[Plan], *, jobs: int) -> None:
        """Train `jobs` runs at a time. The longest start first, so that all cores finish together."""
        with ThreadPoolExecutor(jobs) as pool:
            list(pool.map(self._train, sorted(dict.fromkeys(plans), key=lambda plan: -plan.tokens)))

    def _key(self, plan: Plan) -> str:
        return f"{self._data.name}: {plan}"

    def _train(self, plan: Plan) -> None:
        key = self._key(plan)
        if key in self.used:
            return
        if (line := self._known.get(key)) is None:
            with tempfile.TemporaryDirectory(dir=self._scratch) as name:
                if plan.kinds:
                    line = {"key": key, **train_on_local_data(plan, Path(name), kinds=self._kinds)}
                else:
                    line = {"key": key, **train(plan, Path(name), data=self._data)}
            with self._results.open("a") as file:
                file.write(json.dumps(line) + "\n")
        self.used[key] = line
        print(f"{key}{' (kept)' * (key in self._known)}: {_shown(line)}", flush=True)


def _shown(line: Line) -> Line:
    return {name: value for name, value in line.items() if name not in _HIDDEN_FIELDS}


def synchronous_plan(row: Comparison, runs: Runs) -> Plan:
    """One peer with the swarm's tokens and the swarm's batch. That is the default lone run if its batch is about the same."""
    swarm = runs[row.plan]
    default = row.lone_plans[-1]
    batch_tokens = row.plan.num_peers * swarm["batch_tokens"]
    if 1 / SAME_BATCH_FACTOR <= batch_tokens / runs[default]["batch_tokens"] <= SAME_BATCH_FACTOR:
        return default
    inner = swarm["inner"]
    sequences = round(batch_tokens / inner["sequence_tokens"])
    rate = inner["lr"] * (sequences / inner["step_sequences"]) ** SYNCHRONOUS_RATE_EXPONENT
    return replace(default, settings=(f"inner.step_sequences={sequences}", f"inner.lr={rate:.2g}"))


def train_all(rows: Sequence[Comparison], runs: Runs) -> None:
    """Each swarm has the machine to itself. Each lone run has a core."""
    plans = [plan for row in rows for plan in (row.plan, *row.lone_plans)]
    runs.train([plan for plan in plans if plan.num_peers > 1], jobs=1)
    runs.train([plan for plan in plans if plan.num_peers == 1], jobs=NUM_CORES)
    runs.train(
        [synchronous_plan(row, runs) for row in rows if row.lone_tokens and row.has_synchronous_run], jobs=NUM_CORES
    )


def summary(row: Comparison, runs: Runs) -> Line:
    """The fields of a row."""
    swarm = runs[row.plan]
    lone = [runs[plan] for plan in row.lone_plans]
    if any(each["measure"] != swarm["measure"] for each in lone):
        raise SystemExit(f"the lone runs for {row.plan} differ in tokenizer, held-out set or sequence length")
    if row.plan.kinds:
        return _shown(swarm) | {"losses": _losses_by_kind(swarm, dict(zip(row.plan.kinds, lone, strict=True)))}
    if not lone:
        return _shown(swarm) | {"speedup": 1.0, "speedup_in_time": 1.0, "synchronous": 1.0}

    def speedup(run: Line, cost: str, *, shared_by: int = 1) -> float:
        curve = [(each[cost], each["loss"]) for each in lone]
        return round(cost_of_loss(run["loss"], curve) * shared_by / float(run[cost]), 2)

    num_peers = row.plan.num_peers
    fields: Line = {
        "speedup": speedup(swarm, "tokens", shared_by=num_peers),
        "speedup_in_time": speedup(swarm, "cpu_s"),
        "is_extrapolated": not lone[-1]["loss"] <= swarm["loss"] <= lone[0]["loss"],
    }
    if num_peers <= NUM_CORES:
        fields |= {"speedup_by_clock": speedup(swarm, "clock_s"), "speedup_of_command": speedup(swarm, "command_s")}
    if row.has_synchronous_run:
        same_batch = speedup(runs[synchronous_plan(row, runs)], "tokens", shared_by=num_peers)
        fields |= {"synchronous": max(same_batch, float(num_peers)), "synchronous_same_batch": same_batch}
    return {"loss": swarm["loss"]} | fields | _shown(swarm)


def _losses_by_kind(swarm: Line, lone: Mapping[str, Line]) -> Line:
    losses = {}
    for kind, loss in swarm["losses"].items():
        without = min(run["losses"][kind] for own, run in lone.items() if own != kind)
        with_it = lone[kind]["losses"][kind]
        losses[kind] = {"swarm": loss, "with_it": with_it, "without_it": without, "is_learnt": loss < without}
    return losses


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument(
        "--data", type=Path, help="a folder with train/ and heldout/ (default: Python's standard library)"
    )
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=DEFAULT_ROWS)
    parser.add_argument(
        "--keep", type=Path, help="store finished runs here, and reuse them; new code needs a new folder"
    )
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the length of all runs")
    arguments = parser.parse_args()
    if arguments.data and not all((arguments.data / split).is_dir() for split in ("train", "heldout")):
        parser.error(f"{arguments.data} must contain the folders train and heldout")
    rows = {name: ROWS[name].scaled(arguments.scale) for name in arguments.rows}
    with tempfile.TemporaryDirectory(prefix="learning-") as name:
        scratch = Path(name)
        data = arguments.data.resolve() if arguments.data else write_text(scratch / "stdlib", short_documents("python"))
        (keep := arguments.keep or scratch).mkdir(parents=True, exist_ok=True)
        runs = Runs(data=data, scratch=scratch, results=keep / "runs.jsonl")
        train_all([*rows.values()], runs)
    results = {name: summary(row, runs) for name, row in rows.items()}
    print("", *(f"{name}: {fields}" for name, fields in results.items()), sep="\n")
    every = {key: _shown(line) for key, line in runs.used.items()}
    finish({"rows": results, "runs": every, "cpu": cpu_description(), "cores": NUM_CORES}, arguments)


if __name__ == "__main__":
    main()

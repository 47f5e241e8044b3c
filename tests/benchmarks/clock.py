"""How long does a user wait for the model, alone and with a friend? Times `llm-node train` with its defaults.

    python -m tests.benchmarks.clock [--json] [--data FOLDER] [--rows NAME …] [--keep FOLDER] [--baseline CHECKOUT]

The machine must be idle. Each peer has one core, and the bootstrap node shares the organiser's. The friend starts when the
link is printed, and has 20 Mbit/s each way and a round trip of 40 ms, which needs root. Both have the base model in their cache.
`scratch` trains `10m` on 300k tokens of `--data`. `adapters` teaches SmolLM2-135M-Instruct the task in clock_runs/packages.py.
`large_one` runs only on request. It trains adapters for SmolLM2-1.7B-Instruct for one epoch of a small table, and has no loss.

The last line is one JSON object. `runs` has the figures of every run, and each of `rows` has

    seconds, command_s        from the start until `train` says where the model is, and until it exits
    loss, right_answers       of the exported model: bits per byte of held-out text, or nats per answer to unseen requests
    first_step_s, ending_s    until each peer's first step is done; from the last step to the exported model
    time_s                    where each peer's time went, by its own account
    bootstrap_cpu_s           the CPU time of the bootstrap node, which makes the organiser's steps take longer
    training_fraction         the organiser's time for gradients and the optimizer, divided by `command_s`; the bootstrap
                              node's CPU time from the printed link to the last step is subtracted first
    peers, tokens, steps      that have really trained; of all peers; of a mean peer

Rows with two peers also have

    speedup                   a lone peer's `seconds` for the same loss, divided by the pair's
    estimate                  "interpolated" between two lone runs, "lower bound", "upper bound", or "unknown" if the
                              longer lone run has no lower loss; `speedup` is null in the last two cases
    speedup_at_most           the upper bound, if only that is known
    exchanges, refused        counted by both peers
    failed_fraction           of the exchanges that were begun: refused, lost or too late

`--baseline` adds the row `scratch_baseline`. Its `our_time_fraction` is our time for its loss, divided by its own time.
"""

import argparse
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from queue import SimpleQueue

from bootstrap.creation.run_length import FINE_TUNING_EPOCHS
from model.hardware.devices import cpu_description
from tests import ROOT
from tests.benchmarks.clock_runs.losses import judge_answers, judge_text, read_passages
from tests.benchmarks.clock_runs.machines import time_run
from tests.benchmarks.clock_runs.packages import examples, write_table
from tests.benchmarks.harness import Line, arguments_for, cost_of_loss, finish, stored
from tests.benchmarks.learning_runs.texts import write_text
from tests.benchmarks.speedup_runs.setup import short_documents
from tests.model.formats.real_models import download
from tests.net.namespaces import obstacle

MODELS = {
    "large": "HuggingFaceTB/SmolLM2-1.7B-Instruct",
    "scratch": "10m",
    "adapters": "HuggingFaceTB/SmolLM2-135M-Instruct",
}
"""By task. Lone runs of the same length start in this order, so that the baseline runs beside `scratch_one`."""
SCRATCH_TOKENS = 300_000
LONE_LENGTHS = (0.6, 1.0)
TABLE = Path(__file__).parent / "delivery_runs" / "requests.csv"
_LOSS_UNITS = {"scratch": "bits per byte", "adapters": "nats per answer"}


@dataclass(frozen=True)
class TimedRun:
    """One run. `length` is a fraction of the task's full length, and `baseline` is a folder with other code."""

    task: str
    num_peers: int = 1
    length: float = 1.0
    baseline: Path | None = None

    @property
    def lone_runs(self) -> list["TimedRun"]:
        """The runs that this one is compared with."""
        is_compared = self.num_peers > 1 or self.baseline is not None
        return [TimedRun(self.task, length=length) for length in LONE_LENGTHS] if is_compared else []


ROWS = {
    "scratch_one": TimedRun("scratch"),
    "scratch_two": TimedRun("scratch", num_peers=2),
    "adapters_one": TimedRun("adapters"),
    "adapters_two": TimedRun("adapters", num_peers=2),
    "large_one": TimedRun("large"),
}
DEFAULT_ROWS = ["scratch_one", "scratch_two", "adapters_one", "adapters_two"]


class TimedRuns:
    """Trains and judges runs, unless the folder `keep` already has their figures."""

    def __init__(self, *, data: Path, keep: Path, scale: float, cores: Sequence[int]) -> None:
        self._data = data
        self._keep = keep
        self._scale = scale
        self._num_cores = len(cores)
        self._free_cores = SimpleQueue[int]()
        for core in cores:
            self._free_cores.put(core)
        self._results = keep / "runs.jsonl"
        self._known = stored(self._results)
        trained, unseen = examples()
        self._packages = write_table(keep / "packages.csv", trained)
        self._judges: dict[str, Callable[[Path], Line]] = {
            "scratch": partial(judge_text, passages=read_passages(data / "heldout")),
            "adapters": partial(judge_answers, examples=unseen),
        }

    def __getitem__(self, run: TimedRun) -> Line:
        return {name: value for name, value in self._known[self.key(run)].items() if name != "key"}

    def key(self, run: TimedRun) -> str:
        """The name of the run's folder."""
        data = f"-{self._data.name}" if run.task == "scratch" else ""
        code = f"-{run.baseline.name}" if run.baseline else ""
        return f"{run.task}{data}-peers{run.num_peers}-length{run.length * self._scale:g}{code}"

    def measure(self, runs: Iterable[TimedRun]) -> None:
        """A pair has the machine to itself, and a lone run has a core. Models are judged while no run is timed."""
        ordered = sorted(dict.fromkeys(runs), key=lambda run: (-run.length, [*MODELS].index(run.task)))
        for task in {run.task for run in ordered if self.key(run) not in self._known} - {"scratch"}:
            download(MODELS[task])
        lone = [run for run in ordered if run.num_peers == 1]
        for group in (*([run] for run in ordered if run not in lone), lone):
            with ThreadPoolExecutor(self._num_cores) as pool:
                list(pool.map(self._train, [run for run in group if self.key(run) not in self._known]))
            for run in group:
                if run.task in self._judges and self[run]["loss"] is None:
                    self._store(run, self[run] | self._judges[run.task](self._keep / self.key(run) / "model"))
                print(f"{self.key(run)}: {self[run]}", flush=True)

    def _train(self, run: TimedRun) -> None:
        folder = self._keep / self.key(run)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        output = folder / "model" if run.task in self._judges else "model"
        options = [f"--model={MODELS[run.task]}", *self._task_options(run), f"--output={output}"]
        cores = [self._free_cores.get() for _ in range(run.num_peers)]
        print(f"{self.key(run)} starts", flush=True)
        try:
            figures = time_run(options, cores=cores, checkout=run.baseline or ROOT, logs=folder)
        finally:
            for core in cores:
                self._free_cores.put(core)
        self._store(run, {"loss": None, **figures})

    def _task_options(self, run: TimedRun) -> list[str]:
        length = run.length * self._scale
        if run.task == "scratch":
            tokens = round(length * SCRATCH_TOKENS)
            return [f"--data={self._data / 'train'}", f"--heldout={self._data / 'heldout'}", f"--tokens={tokens}"]
        options = ["--lora=16", "--prompt-column=request", "--answer-column=category"]
        if run.task == "large":
            return [*options, f"--data={TABLE}", f"--epochs={length:g}"]
        epochs = [] if length == 1 else [f"--epochs={length * FINE_TUNING_EPOCHS:g}"]
        return [*options, f"--data={self._packages}", *epochs]

    def _store(self, run: TimedRun, figures: Line) -> None:
        self._known[self.key(run)] = line = {"key": self.key(run), **figures}
        with self._results.open("a") as file:
            file.write(json.dumps(line) + "\n")


def seconds_for(loss: float, lone: Sequence[Line]) -> tuple[float | None, str]:
    """The time that a lone peer needs for this loss, and what kind of estimate that is."""
    shorter, longer = sorted(lone, key=lambda run: run["seconds"])
    if longer["loss"] >= shorter["loss"]:
        return None, "unknown"
    if loss >= shorter["loss"]:
        return shorter["seconds"], "upper bound"
    if loss < longer["loss"]:
        return longer["seconds"], "lower bound"
    return cost_of_loss(loss, [(run["seconds"], run["loss"]) for run in (shorter, longer)]), "interpolated"


def summary(row: TimedRun, runs: TimedRuns) -> Line:
    """The fields of a row."""
    figures = runs[row]
    if not row.lone_runs:
        return figures
    lone_s, estimate = seconds_for(figures["loss"], [runs[each] for each in row.lone_runs])
    ratio = None if lone_s is None else round(lone_s / figures["seconds"], 2)
    if row.baseline:
        return {"our_time_fraction": ratio, "estimate": estimate, **figures}
    if estimate == "upper bound":
        return {"speedup": None, "speedup_at_most": ratio, "estimate": estimate, **figures}
    return {"speedup": ratio, "speedup_at_most": None, "estimate": estimate, **figures}


def plot(pairs: Sequence[TimedRun], runs: TimedRuns, path: Path) -> None:
    """Draw the loss of each exported model over the minutes that it took, with a panel for each task."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3.5 * len(pairs), 3.0), layout="constrained")
    for axes, pair in zip(figure.subplots(ncols=len(pairs), squeeze=False)[0], pairs, strict=True):
        lone = [runs[each] for each in pair.lone_runs]
        minutes = [run["seconds"] / 60 for run in lone]
        axes.plot(minutes, [run["loss"] for run in lone], "o-", color="grey", label="1 peer")
        axes.plot(runs[pair]["seconds"] / 60, runs[pair]["loss"], "s", markersize=8, label="2 peers")
        model = MODELS[pair.task].rpartition("/")[2]
        axes.set_title(f"{model} from scratch" if pair.task == "scratch" else f"LoRA for {model}", fontsize="medium")
        axes.margins(0.15)
        axes.set(xlabel="minutes to the exported model", ylabel=f"loss ({_LOSS_UNITS[pair.task]})", xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.3)
        axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def _parse_arguments() -> argparse.Namespace:
    parser = arguments_for(__doc__)
    parser.add_argument(
        "--data", type=Path, help="a folder with train/ and heldout/ (default: Python's standard library)"
    )
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=DEFAULT_ROWS)
    parser.add_argument(
        "--keep", type=Path, help="store runs with their logs here, and reuse them; new code needs a new folder"
    )
    parser.add_argument("--plot", type=Path, help="draw the README's plot into this file")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the length of all runs")
    parser.add_argument("--baseline", type=Path, help="also run scratch_one with this checkout; build its C code first")
    arguments = parser.parse_args()
    has_pair = any(ROWS[name].num_peers > 1 for name in arguments.rows)
    if not shutil.which("taskset"):
        parser.error("this benchmark needs Linux and its command taskset")
    if has_pair and len(os.sched_getaffinity(0)) < 2:
        parser.error("two peers need two cores")
    if has_pair and (reason := obstacle(with_latency=True)):
        parser.error(reason)
    if arguments.plot and not has_pair:
        parser.error("--plot needs a row with two peers")
    if (data := arguments.data) and not ((data / "train").is_dir() and read_passages(data / "heldout")):
        parser.error(f"{data} must contain the folders train and heldout, with text in .txt or .jsonl files")
    if arguments.baseline and not (arguments.baseline / "llm_node" / "__main__.py").is_file():
        parser.error(f"{arguments.baseline} is not a checkout of llm-node")
    return arguments


def main() -> None:
    """Run and print."""
    arguments = _parse_arguments()
    rows = {name: ROWS[name] for name in arguments.rows}
    if arguments.baseline:
        rows["scratch_baseline"] = TimedRun("scratch", baseline=arguments.baseline.resolve())
    needed = [run for row in rows.values() for run in (row, *row.lone_runs)]
    with tempfile.TemporaryDirectory(prefix="clock-") as name:
        scratch = Path(name)
        data = arguments.data.resolve() if arguments.data else write_text(scratch / "stdlib", short_documents("python"))
        (keep := (arguments.keep or scratch).resolve()).mkdir(parents=True, exist_ok=True)
        runs = TimedRuns(data=data, keep=keep, scale=arguments.scale, cores=sorted(os.sched_getaffinity(0))[:2])
        runs.measure(needed)
    results = {name: summary(row, runs) for name, row in rows.items()}
    print("", *(f"{name}: {fields}" for name, fields in results.items()), sep="\n")
    if arguments.plot:
        plot([row for row in rows.values() if row.num_peers > 1], runs, arguments.plot)
    every = {runs.key(run): runs[run] for run in needed}
    finish({"rows": results, "runs": every, "cpu": cpu_description()}, arguments)


if __name__ == "__main__":
    main()

"""How long does a user wait for a new model, alone and with a friend? Times `llm-node train` with its defaults.

    python -m tests.benchmarks.clock [--json] [--data FOLDER] [--rows NAME …] [--baseline CHECKOUT]

The machine must be idle. Each peer has one core, and the bootstrap node shares the organiser's. The friend starts when the
link is printed, and has 20 Mbit/s each way and a round trip of 40 ms, which needs root.
The runs train `1m` on 4M tokens of `--data`. The row `friend` of the benchmark `finetune` does the same for adapters.

The rows `gpu_one`, `gpu_shorter` and `gpu_eight` need a real GPU, and run only if `--rows` names them. They train `10m` on 100M
tokens of the installed Python sources. All peers share `--device`, and each is paced to the speed of an RTX 4090
(clock_runs/paced.py). So that one GPU keeps up with eight, the GPUs and the links are `--slowdown` times slower, and
`seconds` counts the organiser's steps as that many times shorter. All else counts as measured. But work that runs beside
the steps has more time to hide, so only `--slowdown 1` is exact.

The logs stay in build/clock. The last line is one JSON object, in which each of `rows` has

    seconds, command_s        from the start until `train` says where the model is, and until it exits
    loss                      of the exported model, in bits per byte of held-out text
    first_step_s, ending_s    until each peer's first step is done; from the last step to the exported model
    time_s                    where each peer's time went, by its own account
    bootstrap_cpu_s           the CPU time of the bootstrap node, which makes the organiser's steps take longer
    training_fraction         the organiser's time for gradients and the optimizer, divided by `command_s`; the bootstrap
                              node's CPU time from the printed link to the last step is subtracted first
    peers, tokens, steps      that have really trained; of all peers; of a mean peer

The rows `gpu…` also have

    measured_s                `seconds` with the slowdown
    of_gpu_speed              the speed of the steps, as a fraction of the simulated one; below 0.9, raise `--slowdown`

Rows with several peers also have

    speedup                   a lone peer's `seconds` for the same loss, divided by the row's
    estimate                  "interpolated" between two lone runs, "lower bound", "upper bound", or "unknown" if the
                              longer lone run has no lower loss; `speedup` is null in the last two cases
    speedup_at_most           the upper bound, if only that is known
    exchanges, refused        counted by both partners
    failed_fraction           of the exchanges that were begun: refused, lost or too late

`--baseline` adds the row `scratch_baseline`. Its `our_time_fraction` is our time for its loss, divided by its own time.
"""

import argparse
import functools
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from model.hardware.devices import best_device, cpu_description
from tests import ROOT
from tests.benchmarks.clock_runs.losses import judge_text, read_passages
from tests.benchmarks.clock_runs.machines import Job, PacedGpus, missing_for, time_runs
from tests.benchmarks.clock_runs.speedup import seconds_for, speedup_at_same_loss
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.methods_runs.rows import GPU_TOKENS, RTX_4090_TOKENS_PER_S
from tests.benchmarks.methods_runs.texts import PACKAGES, short_documents, write_text
from tests.benchmarks.results import Figures, Results

FOLDER = ROOT / "build" / "clock"
SCRATCH_TOKENS = 4_000_000


@dataclass(frozen=True)
class TimedRun:
    """One row. `length` is a fraction of the full length, and `baseline` is a folder with other code."""

    num_peers: int = 1
    length: float = 1.0
    baseline: Path | None = None
    has_gpus: bool = False

    @property
    def lone_rows(self) -> list[str]:
        """The rows that this one is compared with."""
        is_compared = self.num_peers > 1 or self.baseline is not None
        kind = "gpu" if self.has_gpus else "scratch"
        return [f"{kind}_one", f"{kind}_shorter"] if is_compared else []


CPU_ROWS = {"scratch_one": TimedRun(), "scratch_shorter": TimedRun(length=0.6), "scratch_two": TimedRun(num_peers=2)}
ROWS = CPU_ROWS | {
    "gpu_one": TimedRun(has_gpus=True),
    "gpu_shorter": TimedRun(length=0.5, has_gpus=True),
    "gpu_eight": TimedRun(num_peers=8, has_gpus=True),
}


def measure(runs: dict[str, TimedRun], results: Results, *, arguments: argparse.Namespace) -> None:
    """Train with the real commands. Models are judged while no run is timed."""
    gpus = PacedGpus(device=arguments.device, tokens_per_s=RTX_4090_TOKENS_PER_S, slowdown=arguments.slowdown)

    @functools.cache
    def written(kind: str) -> Path:
        shutil.rmtree(FOLDER / kind, ignore_errors=True)
        return write_text(FOLDER / kind, short_documents(kind))

    def data_of(run: TimedRun) -> Path:
        return written(PACKAGES) if run.has_gpus else Path(arguments.data or written("python")).resolve()

    def job(run: TimedRun) -> Job:
        model, tokens = ("10m", GPU_TOKENS) if run.has_gpus else ("1m", SCRATCH_TOKENS)
        options = [f"--data={data_of(run) / 'train'}", f"--heldout={data_of(run) / 'heldout'}"]
        options += [f"--model={model}", f"--tokens={round(run.length * arguments.scale * tokens)}"]
        return Job(options, run.num_peers, checkout=run.baseline or ROOT, gpus=gpus if run.has_gpus else None)

    for name, figures in time_runs({name: job(run) for name, run in runs.items()}, FOLDER):
        passages = read_passages(data_of(runs[name]) / "heldout")
        results.store(name, figures | judge_text(FOLDER / name / "model", passages=passages))


def comparison(run: TimedRun, figures: Figures, *, lone: Sequence[Figures]) -> Figures:
    """The fields that compare a row with the lone runs."""
    if not run.baseline:
        return speedup_at_same_loss(figures, lone=lone)
    lone_s, estimate = seconds_for(figures["loss"], lone)
    return {"our_time_fraction": lone_s and round(lone_s / figures["seconds"], 2), "estimate": estimate}


def _parse_arguments(parser: argparse.ArgumentParser) -> argparse.Namespace:
    parser.add_argument(
        "--data", type=Path, help="a folder with train/ and heldout/ (default: Python's standard library)"
    )
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(CPU_ROWS))
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the length of all runs")
    parser.add_argument("--baseline", type=Path, help="also run scratch_one with this checkout; build its C code first")
    parser.add_argument("--device", default="cuda", help="computes for all simulated GPUs of the rows gpu…")
    parser.add_argument("--slowdown", type=float, default=4.0, help="of the GPUs and the links in the rows gpu…")
    arguments = parser.parse_args()
    for run in map(ROWS.__getitem__, arguments.rows):
        if reason := missing_for(run.num_peers):
            parser.error(reason)
        if run.has_gpus and best_device() == "cpu" != arguments.device:
            parser.error("the rows gpu… need a GPU, and torch finds none")
    if (data := arguments.data) and not ((data / "train").is_dir() and read_passages(data / "heldout")):
        parser.error(f"{data} must contain the folders train and heldout, with text in .txt or .jsonl files")
    if arguments.baseline and not (arguments.baseline / "llm_node" / "__main__.py").is_file():
        parser.error(f"{arguments.baseline} is not a checkout of llm-node")
    return arguments


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    arguments = _parse_arguments(parser)
    runs = {name: ROWS[name] for name in arguments.rows}
    if arguments.baseline:
        runs["scratch_baseline"] = TimedRun(baseline=arguments.baseline.resolve())
    runs |= {name: ROWS[name] for run in runs.values() for name in run.lone_rows}
    FOLDER.mkdir(parents=True, exist_ok=True)
    results = Results("clock", parser, arguments, published=["--data=novels"])
    measure({name: runs[name] for name in results.missing(runs)}, results, arguments=arguments)
    for name, run in runs.items():
        if run.lone_rows:
            compared = comparison(run, results[name], lone=[results[row] for row in run.lone_rows])
            results.derive(name, compared)
            print(f"{name}: {compared}")
    finish({"rows": {name: results[name] for name in runs}, "cpu": cpu_description()}, arguments)


if __name__ == "__main__":
    main()

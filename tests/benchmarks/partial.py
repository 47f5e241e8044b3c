"""Does skipping stages pay? A model with 6 stages trains on real text, with each of these rules for its paths.

    python -m tests.benchmarks.partial [--json] [--seeds 3] [--steps 2000] [--methods NAME …] [--jobs 2] [--results FILE]

    full          all stages
    shallow       the control: a model that has only the first four stages
    late          the first three stages and one of the last three, as with `pipeline.skipping = "always"`
    paper         SkipPipe's rule (arXiv 2502.19913): stage 0 and any three others; neighbours may be swapped
    growing       the first three stages for half of the run, and then four, five and six (RaPTr, arXiv 2402.05913)
    around_slow   the default if the last two stages have slow machines: only every third micro-batch visits them

All methods get the same batches. Gradients and inner steps are those of real peers. The network is left out, so times are
calculated, for a pipeline without bubbles. The last line is one JSON object, with these means over the seeds for each method:

    loss, loss_std       held-out loss of the whole model, and its standard deviation
    speedup              for each swarm in `step_times`: the time in which `full` reaches that loss, over the method's time
    half_over_whole      perplexity with only three stages, divided by that with all; the mean over all such choices
    best_half_over_whole the same for the best choice
"""

from __future__ import annotations

import itertools
import math
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from model.architectures.transformer import Stage
from model.data.batches import Windows, heldout_batches
from model.data.shards import Tokens
from model.training.lr_schedule import planned_decay_fraction, warmup_fraction
from node.pipeline.planning.problem import orders
from node.pipeline.stage_learner import StageLearner
from protocol.run.manifest import Manifest, ModelSpec, PipelineSpec
from tests.benchmarks.harness import Line, arguments_for, cost_of_loss, finish, run_missing, stored
from tests.benchmarks.stdlib_tokens import VOCABULARY, texts
from tests.model.shapes import run_path
from tests.node.learners.learners import stage_learner
from tests.protocol import samples

RESULTS = Path("docs/benchmarks/partial_runs.jsonl")
STEPS = 2000
SEQUENCE_TOKENS = 64
MICROBATCHES = 3
MICROBATCH_SEQUENCES = 8
EVALUATION_SEQUENCES = 16
NUM_STAGES = 6
SLOW_STAGES = (4, 5)
SLOWDOWN = 3.0
RULES: dict[str, Callable[[int, float], Iterable[int]]] = {
    "full": lambda number, done: range(6),
    "shallow": lambda number, done: range(4),
    "around_slow": lambda number, done: PipelineSpec(stages=6).patterns[1][number % 3],
    "growing": lambda number, done: range(max(3, 1 + int(6 * done))),
    "late": lambda number, done: PipelineSpec(stages=6, skipping="always").patterns[0][number % 3],
    "paper": lambda number, done: random.Random(number).choice(orders(6, 4)),
}
"""The stages that a micro-batch visits, from its number and the fraction of the run that is done."""
FIELDS: dict[str, Any] = {
    "model": {
        "vocab_size": VOCABULARY,
        "hidden_size": 32,
        "intermediate_size": 96,
        "num_layers": NUM_STAGES,
        "num_heads": 2,
        "num_kv_heads": 2,
        "max_sequence_tokens": SEQUENCE_TOKENS,
    },
    "inner": {
        "warmup_steps": 50,
        "sequence_tokens": SEQUENCE_TOKENS,
        "step_sequences": MICROBATCHES * MICROBATCH_SEQUENCES,
    },
}
"""A run has about 30 tokens per parameter. So the size of the model limits its loss, and depth helps."""
LEARNING_RATE = 1.2e-2
"""The best of 6e-3, 1.2e-2 and 2.4e-2 for `full`, with a similar model and seed 7, which is not reported."""


@dataclass(frozen=True, kw_only=True)
class PartialCell:
    """One training run. `steps` is the number of iterations, in each of which every stage takes one inner step."""

    method: str
    seed: int
    steps: int

    @property
    def key(self) -> str:
        """The run's name in the results file."""
        return f"{self.method}/{self.seed}/{self.steps}"

    def manifest(self) -> Manifest:
        """A manifest in which each iteration is a round of one second, since the learning rate depends on rounds."""
        fields = FIELDS | {
            "inner": FIELDS["inner"] | {"lr": LEARNING_RATE},
            "sync": {"partners": 0, "planned_round_s": 1.0, "total_s": self.steps},
            "kind": "stages",
            "pipeline": {
                "stages": NUM_STAGES,
                "microbatch_sequences": MICROBATCH_SEQUENCES,
                "microbatches": MICROBATCHES,
            },
            "initial_state": {"seed": self.seed, "sha256": "0" * 64},
        }
        return samples.manifest(**fields)


def step_times(paths: Sequence[Sequence[int]], model: ModelSpec) -> dict[str, float]:
    """The time of an iteration with these paths, as a fraction of that without skipping, in three swarms.

    `fast_links`: the machines share the computation evenly. `equal_links`: they wait for their uplinks, and every micro-batch
    visits the first machine. `slow_links`: the same, but each of the SLOW_STAGES has a link that is SLOWDOWN times slower.
    """
    head = model.vocab_size * model.hidden_size / model.layer_parameters
    slow_visits = max(statistics.fmean(stage in path for path in paths) for stage in SLOW_STAGES)
    return {
        "fast_links": (head + statistics.fmean(map(len, paths))) / (head + NUM_STAGES),
        "equal_links": 1.0,
        "slow_links": max(slow_visits, 1.0 / SLOWDOWN),
    }


def train(cell: PartialCell, tokens: Tokens) -> tuple[list[Stage], dict[str, float]]:
    """Returns the stages that were trained, and the sums of `step_times`."""
    manifest = cell.manifest()
    learners = [stage_learner(manifest, stage=stage) for stage in range(NUM_STAGES)]
    source = Windows(tokens, seed=1000 * cell.seed, sequence_tokens=SEQUENCE_TOKENS)
    times: dict[str, float] = {}
    trained: set[int] = set()
    for step in range(cell.steps):
        done = step / cell.steps
        paths = [tuple(RULES[cell.method](step * MICROBATCHES + place, done)) for place in range(MICROBATCHES)]
        for path, count in Counter(paths).items():  # together, because that is faster
            _visit([learners[stage] for stage in path], source.next(count * MICROBATCH_SEQUENCES))
        for learner in learners:
            warmup = warmup_fraction(done, num_steps=step, warmup_steps=manifest.inner.warmup_steps)
            learner.lr_scale = warmup * planned_decay_fraction(done)
            learner.end_iteration()
        times = {swarm: times.get(swarm, 0.0) + added for swarm, added in step_times(paths, manifest.decoder).items()}
        trained.update(*paths)
    return [learners[stage].trainer.worker.stage for stage in sorted(trained)], times


def _visit(path: Sequence[StageLearner], tokens: Tensor) -> None:
    """Compute the forward and backward passes of one micro-batch."""
    hidden = tokens
    visits = []
    for learner in path:
        visits.append(learner.trainer.worker.admit(hidden))
        hidden = learner.trainer.worker.forward(visits[-1])
    _, gradient = path[0].trainer.worker.loss(visits[0], hidden)
    for learner, visit in reversed([*zip(path, visits, strict=True)]):
        onward = learner.trainer.worker.backward(visit, gradient)
        gradient = gradient if onward is None else onward


@torch.no_grad()
def _heldout_loss(stages: Sequence[Stage], heldout: Tokens) -> float:
    """The held-out loss in nats per token."""
    batches = heldout_batches(heldout, sequence_tokens=SEQUENCE_TOKENS, num_sequences=EVALUATION_SEQUENCES)
    losses = [(float(run_path(stages, batch)), len(batch)) for batch in batches]
    return sum(loss * size for loss, size in losses) / sum(size for _, size in losses)


def run_cell(cell: PartialCell) -> Line:
    """Train, and compute the held-out losses."""
    torch.set_num_threads(1)  # several runs share the machine
    started_s = time.perf_counter()
    tokens, heldout = texts()
    equal_stages = tuple(range(stage, stage + 1) for stage in range(NUM_STAGES))
    with mock.patch.object(ModelSpec, "stage_layers", return_value=equal_stages):
        stages, times = train(cell, tokens)
    halves = [(stages[0], *later) for later in itertools.combinations(stages[1:], NUM_STAGES // 2 - 1)]
    return {
        "loss": _heldout_loss(stages, heldout),
        "halves": [round(_heldout_loss(half, heldout), 4) for half in halves],
        "times": times,
        "seconds": round(time.perf_counter() - started_s, 1),
    }


def summary(lines: Sequence[Line], full_curve: Sequence[tuple[float, float]]) -> Line:
    """The results of one method's runs. `full_curve` has the steps and final losses of runs without skipping."""

    def over_whole(pick: Callable[[Iterable[float]], float]) -> float:
        return round(math.exp(statistics.fmean(pick(line["halves"]) - line["loss"] for line in lines)), 3)

    losses = [line["loss"] for line in lines]
    full_steps = cost_of_loss(statistics.fmean(losses), full_curve)
    return {
        "loss": round(statistics.fmean(losses), 4),
        "loss_std": round(statistics.stdev(losses) if len(losses) > 1 else 0.0, 4),
        "speedup": {swarm: round(full_steps / total, 2) for swarm, total in lines[0]["times"].items()},
        "half_over_whole": over_whole(statistics.fmean),
        "best_half_over_whole": over_whole(min),
    }


def main() -> None:
    """Run what the results file lacks, and print."""
    parser = arguments_for(__doc__, results=RESULTS)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--methods", nargs="+", choices=RULES, default=list(RULES))
    arguments = parser.parse_args()
    lengths = (arguments.steps // 2, arguments.steps)
    runs = [*((method, arguments.steps) for method in arguments.methods), *(("full", steps) for steps in lengths)]
    seeds = range(arguments.seeds)
    cells = [PartialCell(method=method, seed=seed, steps=steps) for seed in seeds for method, steps in runs]
    known = stored(arguments.results)
    run_missing({cell.key: cell for cell in cells}, arguments.results, run=run_cell, jobs=arguments.jobs, known=known)

    def lines(method: str, steps: int) -> list[Line]:
        return [known[PartialCell(method=method, seed=seed, steps=steps).key] for seed in seeds]

    curve = [(steps, statistics.fmean(line["loss"] for line in lines("full", steps))) for steps in lengths]
    table = {method: summary(lines(method, arguments.steps), curve) for method in arguments.methods}
    for method, result in table.items():
        print(f"{method:12s} {result['loss']:.4f} ± {result['loss_std']:.4f}  speedup: {result['speedup']}")
    finish(table, arguments)


if __name__ == "__main__":
    main()

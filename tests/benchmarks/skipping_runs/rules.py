"""Does skipping stages pay? A model with 6 stages trains on real text, with each of these rules for its paths.

    full          all stages
    shallow       the control: a model that has only the first four stages
    late          the first three stages and one of the last three, as with `pipeline.skipping = "always"`
    paper         SkipPipe's rule (arXiv 2502.19913): stage 0 and any three others; neighbours may be swapped
    around_slow   the default if the last two stages have slow machines: only every third micro-batch visits them

All rules get the same batches. Gradients and inner steps are those of real peers. The network is left out, so times are
calculated, for a pipeline without bubbles. The figures are means over the seeds:

    loss, loss_std         held-out loss of the whole model, and its standard deviation
    half_over_whole        perplexity with only three stages, divided by that with all; the mean over all such choices
    best_half_over_whole   the same for the best choice
"""

import itertools
import math
import random
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from model.architectures.transformer import Stage
from model.data.batches import Windows, heldout_batches
from model.data.reading.sources import iter_stdlib
from model.data.shards import Tokens, decode_tokens
from model.data.tokenizer import Tokenizer, train_tokenizer
from model.training.lr_schedule import planned_decay_fraction, warmup_fraction
from node.pipeline.planning.problem import orders
from node.pipeline.stage_learner import StageLearner
from protocol.run.manifest import ModelSpec, PipelineSpec
from tests.benchmarks.harness import cost_of_loss
from tests.benchmarks.results import Figures
from tests.model.data.datasets import build_dataset
from tests.model.shapes import run_path
from tests.node.learners.learners import stage_learner
from tests.protocol import samples

NUM_STEPS = 2000
NUM_SEEDS = 2
VOCABULARY = 320
HELDOUT_TOKENS = 32_769
SEQUENCE_TOKENS = 64
MICROBATCHES = 3
MICROBATCH_SEQUENCES = 8
EVALUATION_SEQUENCES = 16
NUM_STAGES = 6
SLOW_STAGES = (4, 5)
SLOWDOWN = 3.0
RULES: dict[str, Callable[[int], Iterable[int]]] = {
    "full": lambda number: range(6),
    "shallow": lambda number: range(4),
    "around_slow": lambda number: PipelineSpec(stages=6).patterns[1][number % 3],
    "late": lambda number: PipelineSpec(stages=6, skipping="always").patterns[0][number % 3],
    "paper": lambda number: random.Random(number).choice(orders(6, 4)),
}
"""The stages that a micro-batch visits, from its number."""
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
        "lr": 1.2e-2,  # the best of 6e-3, 1.2e-2 and 2.4e-2 for `full`, with a similar model and another seed
        "warmup_steps": 50,
        "sequence_tokens": SEQUENCE_TOKENS,
        "step_sequences": MICROBATCHES * MICROBATCH_SEQUENCES,
    },
    "kind": "stages",
    "pipeline": {"stages": NUM_STAGES, "microbatch_sequences": MICROBATCH_SEQUENCES, "microbatches": MICROBATCHES},
}
"""A run has about 30 tokens per parameter. So the size of the model limits its loss, and depth helps."""


def _stdlib_tokens() -> tuple[Tokens, Tokens]:
    """Training and held-out tokens."""
    sources = list(iter_stdlib())
    tokenizer = Tokenizer(train_tokenizer(sources, VOCABULARY))
    dataset = build_dataset(sources, tokenizer, shard_tokens=1 << 31, heldout_tokens=HELDOUT_TOKENS)
    return decode_tokens(b"".join(dataset.shards), VOCABULARY), decode_tokens(dataset.heldout, VOCABULARY)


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


def train(rule: str, *, tokens: Tokens, seed: int, num_steps: int) -> tuple[list[Stage], dict[str, float]]:
    """Returns the stages that were trained, and the sums of `step_times`."""
    # Each iteration is a round of one second, since the learning rate depends on rounds.
    sync = {"partners": 0, "planned_round_s": 1.0, "total_s": num_steps}
    manifest = samples.manifest(**FIELDS, sync=sync, initial_state={"seed": seed, "sha256": "0" * 64})
    learners = [stage_learner(manifest, stage=stage) for stage in range(NUM_STAGES)]
    source = Windows(tokens, seed=1000 * seed, sequence_tokens=SEQUENCE_TOKENS)
    times: dict[str, float] = {}
    trained: set[int] = set()
    for step in range(num_steps):
        done = step / num_steps
        paths = [tuple(RULES[rule](step * MICROBATCHES + place)) for place in range(MICROBATCHES)]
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


def measure(rule: str, *, num_steps: int) -> Figures:
    torch.set_num_threads(1)  # several rows share the machine
    tokens, heldout = _stdlib_tokens()
    equal_stages = tuple(range(stage, stage + 1) for stage in range(NUM_STAGES))
    losses = []
    added_by_halves = []
    for seed in range(NUM_SEEDS):
        with mock.patch.object(ModelSpec, "stage_layers", return_value=equal_stages):
            stages, times = train(rule, tokens=tokens, seed=seed, num_steps=num_steps)
        losses.append(_heldout_loss(stages, heldout))
        halves = [(stages[0], *later) for later in itertools.combinations(stages[1:], NUM_STAGES // 2 - 1)]
        added_by_halves.append([_heldout_loss(half, heldout) - losses[-1] for half in halves])
    return {
        "loss": round(statistics.fmean(losses), 4),
        "loss_std": round(statistics.stdev(losses), 4),
        "half_over_whole": round(math.exp(statistics.fmean(map(statistics.fmean, added_by_halves))), 3),
        "best_half_over_whole": round(math.exp(statistics.fmean(map(min, added_by_halves))), 3),
        "steps": num_steps,
        "times": {swarm: round(total, 2) for swarm, total in times.items()},
    }


def compare(row: Figures, *, full: Figures, half: Figures) -> Figures:
    """`speedup` is the time in which `full` reaches the row's loss, over the row's time, for each swarm in `step_times`."""
    full_steps = cost_of_loss(row["loss"], [(run["steps"], run["loss"]) for run in (half, full)])
    return {
        "speedup": {swarm: round(full_steps / total, 2) for swarm, total in row["times"].items()},
        "is_extrapolated": not full["loss"] <= row["loss"] <= half["loss"],
        "steps_over_full": round(row["steps"] / full_steps, 2),
        "perplexity_over_full": round(math.exp(row["loss"] - full["loss"]), 3),
    }

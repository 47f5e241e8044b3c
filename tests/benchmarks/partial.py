"""How much does the loss rise if microbatches skip stages? A model with 6 stages of 2 layers, trained on real text.

    python -m tests.benchmarks.partial [--json] [--seeds 3] [--steps 650] [--methods NAME …] [--jobs 2] [--results FILE]
                                       [--stored]

    full     a microbatch visits all stages
    ours     it visits the first three and one of the last three, as in a live run
    paper    SkipPipe's rule (arXiv 2502.19913): stage 0 and any three others, of which two neighbours may be swapped

The paper's published plans and training script also have 4 of 6 equal stages, and a swap in about half of their paths.
All methods get the same batches. Gradients and inner steps are those of real peers, with activations in bf16. Only the
network is left out, and the microbatches of an iteration are computed one after another.

Finished runs are stored in the results file; `--stored` only reports them. The last line is one JSON object, with these
results per method, as means over the seeds:

    loss, loss_std       held-out loss of the full model, and its standard deviation
    perplexity_over_full perplexity divided by that of `full`
    compute_saved        fraction of the computation that training saved
    half_over_whole      perplexity with only half of the stages, divided by that with all; the mean over all such halves
    best_half_over_whole the same for the best half
"""

from __future__ import annotations

import itertools
import math
import random
import statistics
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from model.architectures.transformer import Stage
from model.data.batches import Windows, heldout_batches
from model.data.shards import Tokens
from model.training.lr_schedule import lr_scale
from node.pipeline.passes.codec import ActivationCodec
from node.pipeline.passes.routing import Holder, StageMap
from node.pipeline.planning.problem import orders
from node.pipeline.stage_learner import StageLearner
from protocol.identity import PeerId
from protocol.run.manifest import Manifest, ModelSpec
from tests.benchmarks.harness import Line, arguments_for, finish, run_missing, stored
from tests.benchmarks.stdlib_tokens import VOCABULARY, texts
from tests.model.shapes import run_path
from tests.node.learners.learners import stage_learner
from tests.protocol import samples

RESULTS = Path("docs/benchmarks/partial_runs.jsonl")
STEPS, SEQUENCE_TOKENS, HELDOUT_TOKENS, EVALUATION_SEQUENCES = 650, 64, 16_385, 16
NUM_STAGES = 6
EQUAL_STAGES = tuple(range(2 * stage, 2 * stage + 2) for stage in range(NUM_STAGES))
"""As in the paper. A live run gives stage 0 fewer layers, because it also has the embedding and the head."""
METHODS = {"full": 0.0, "ours": 0.33, "paper": 0.33}
"""Fraction of the stages that a microbatch skips."""
FIELDS: dict[str, Any] = {
    "model": {
        "vocab_size": VOCABULARY,
        "hidden_size": 48,
        "intermediate_size": 128,
        "num_layers": 12,
        "num_heads": 2,
        "num_kv_heads": 2,
        "max_sequence_tokens": SEQUENCE_TOKENS,
    },
    "inner": {"warmup_steps": 50, "sequence_tokens": SEQUENCE_TOKENS, "step_sequences": 12},
}
"""With this shape, a run takes a few minutes."""
LEARNING_RATE = 1.2e-2
"""The best of 6e-3, 1.2e-2 and 2.4e-2 for `full`, with seed 7, which is not reported."""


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
                "skip_ratio": METHODS[self.method],
                "microbatch_sequences": 2,
                "codec": "bf16",
            },
            "initial_state": {"seed": self.seed, "sha256": "0" * 64},
        }
        return samples.manifest(**fields)


def paths(manifest: Manifest) -> Iterator[list[list[int]]]:
    """For each iteration, the stages that its microbatches visit, drawn as in a live run without a plan."""
    spec, seed = manifest.pipeline, manifest.initial_state.seed
    peers = {PeerId(f"stage-{stage}"): stage for stage in range(spec.stages)}
    stages = StageMap(num_stages=spec.stages, path_length=spec.path_length, fixed_stages=spec.fixed_stages)
    stages.update({peer: Holder(stage=stage) for peer, stage in peers.items()})
    for iteration in itertools.count():
        stages.begin_iteration()
        drawn = [
            stages.path(PeerId("stage-0"), number=seed + iteration * spec.microbatches + n)
            for n in range(spec.microbatches)
        ]
        yield [[peers[peer] for peer in path] for path in drawn]


def paper_paths(manifest: Manifest) -> Iterator[list[list[int]]]:
    """Like `paths`, but each is drawn from all orders that SkipPipe allows."""
    spec = manifest.pipeline
    dice = random.Random(manifest.initial_state.seed)
    allowed = orders(spec.stages, spec.path_length)
    while True:
        yield [list(order) for order in dice.sample(allowed, spec.microbatches)]


def train(manifest: Manifest, tokens: Tokens, drawn: Iterator[list[list[int]]]) -> tuple[list[Stage], Line]:
    """Train on these tokens, with these paths. Returns the stages, and measurements of the run."""
    spec, seed = manifest.pipeline, manifest.initial_state.seed
    learners = [stage_learner(manifest, stage=stage) for stage in range(spec.stages)]
    codec = ActivationCodec.of_run(manifest)
    source = Windows(tokens, seed=1000 * seed, sequence_tokens=manifest.inner.sequence_tokens)
    visits, losses = [0] * spec.stages, []
    for iteration, iteration_paths in zip(range(manifest.sync.total_s), drawn, strict=False):
        iteration_losses = []
        for order in iteration_paths:
            visited = [learners[stage] for stage in order]
            iteration_losses.append(_visit(visited, source.next(spec.microbatch_sequences), codec))
            for stage in order:
                visits[stage] += 1
        losses.append(statistics.fmean(iteration_losses))
        done = iteration / manifest.sync.total_s
        fraction = lr_scale(done, num_steps=iteration, warmup_steps=manifest.inner.warmup_steps)
        for learner in learners:
            learner.lr_scale = fraction
            learner.end_iteration()
    num_tokens = source.cursor * manifest.inner.sequence_tokens
    known = {"tokens": num_tokens, "visits": visits, "train_losses": losses}
    return [learner.trainer.worker.stage for learner in learners], known


def _visit(path: Sequence[StageLearner], tokens: Tensor, codec: ActivationCodec) -> float:
    """Compute the forward and backward passes of one microbatch. Returns its loss."""
    hidden, visits = tokens, []
    for learner in path:
        visits.append(learner.trainer.worker.admit(hidden))
        hidden = codec.activations.decode(codec.activations.encode(learner.trainer.worker.forward(visits[-1])))
    loss, gradient = path[0].trainer.worker.loss(visits[0], hidden)
    for learner, visit in reversed([*zip(path, visits, strict=True)]):
        onward = learner.trainer.worker.backward(visit, codec.gradients.decode(codec.gradients.encode(gradient)))
        gradient = gradient if onward is None else onward
    return loss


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
    manifest = cell.manifest()
    with mock.patch.object(ModelSpec, "stage_layers", return_value=EQUAL_STAGES):
        stages, known = train(manifest, tokens, (paper_paths if cell.method == "paper" else paths)(manifest))
    heldout = heldout[:HELDOUT_TOKENS]
    halves = [(0, *later) for later in itertools.combinations(range(1, NUM_STAGES), NUM_STAGES // 2 - 1)]
    # Count the multiplications with matrices, including the head, which no microbatch skips.
    head = manifest.model.vocab_size * manifest.model.hidden_size
    layers = [sum(p.numel() for layer in stage.model.layers.values() for p in layer.parameters()) for stage in stages]
    visits, train_losses = known["visits"], known.pop("train_losses")
    done = sum(map(math.prod, zip(visits, layers, strict=True))) + visits[0] * head
    return known | {
        "loss": _heldout_loss(stages, heldout),
        "train_loss": statistics.fmean(train_losses[-max(1, len(train_losses) // 10) :]),
        "halves": {str(half): round(_heldout_loss([stages[each] for each in half], heldout), 4) for half in halves},
        "parameters": manifest.model.num_parameters,
        "stages": manifest.pipeline.stages,
        "path_length": manifest.pipeline.path_length,
        "compute_saved": 1.0 - done / (visits[0] * (sum(layers) + head)),
        "seconds": round(time.perf_counter() - started_s, 1),
    }


def summary(lines: Sequence[Line]) -> dict[str, Line]:
    """The results of each method over its finished seeds."""
    by_method: dict[str, dict[int, Line]] = {}
    for line in lines:
        by_method.setdefault(line["cell"]["method"], {})[line["cell"]["seed"]] = line
    full = by_method.get("full", {})
    return {method: _statistics(by_seed, full) for method, by_seed in by_method.items()}


def _statistics(by_seed: dict[int, Line], full: dict[int, Line]) -> Line:
    lines = list(by_seed.values())

    def mean(field: Callable[[Line], float]) -> float:
        return statistics.fmean(map(field, lines))

    def over_whole(pick: Callable[[Iterable[float]], float]) -> float:
        return round(math.exp(mean(lambda line: pick(line["halves"].values()) - line["loss"])), 3)

    above_full = [line["loss"] - full[seed]["loss"] for seed, line in by_seed.items() if seed in full]
    return {
        "loss": round(mean(lambda line: line["loss"]), 4),
        "loss_std": round(statistics.stdev(line["loss"] for line in lines) if len(lines) > 1 else 0.0, 4),
        "perplexity_over_full": round(math.exp(statistics.fmean(above_full)), 4) if above_full else None,
        "half_over_whole": over_whole(statistics.fmean),
        "best_half_over_whole": over_whole(min),
        "compute_saved": round(mean(lambda line: line["compute_saved"]), 4),
        "seconds": round(mean(lambda line: line["seconds"])),
        **{name: lines[0][name] for name in ("path_length", "stages", "parameters", "tokens")},
        "seeds": sorted(by_seed),
    }


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__, results=RESULTS)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--stored", action="store_true", help="only report finished runs")
    arguments = parser.parse_args()
    known = stored(arguments.results)
    if not arguments.stored:
        sweep = [
            PartialCell(method=method, seed=seed, steps=arguments.steps)
            for seed in range(arguments.seeds)  # all methods with one seed before the next seed, in case it is stopped
            for method in arguments.methods
        ]
        run_missing(
            {cell.key: cell for cell in sweep}, arguments.results, run=run_cell, jobs=arguments.jobs, known=known
        )
        known = {cell.key: known[cell.key] for cell in sweep}
    table = summary(list(known.values()))
    for method, result in table.items():
        print(f"{method:6s} {result['loss']:.4f} ± {result['loss_std']:.4f}  half: {result['half_over_whole']:.3f}")
    finish(table, arguments)


if __name__ == "__main__":
    main()

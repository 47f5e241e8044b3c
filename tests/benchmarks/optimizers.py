"""Which loss do optimizers reach that need less memory? One replica trains with each, on the same text.

    python -m tests.benchmarks.optimizers [--json] [--seeds 3] [--steps 1000] [--jobs 2] [--results FILE]

`stateless` is the optimizer of peers with little memory. On GPUs, such a peer also stores weights and gradients
in 16 bits. Here, only their storage has 16 bits, and the layers are computed in fp32. For AdamW, the better of two
learning rates counts. A run takes minutes, and its result is stored at once.

The last line is one JSON object. For every method it has `bytes_per_parameter` (weight, gradient and optimizer state) and
`loss`, the held-out loss in nats per token, mean over the seeds.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass
from pathlib import Path

import torch

from model.data.batches import RoundBatches
from model.initial_weights import initialise
from model.optim import CLIP_NORM, MUON_MOMENTUM, build_optimizer, set_learning_rate, state_bytes_per_parameter
from model.transformer import Transformer
from tests.benchmarks.harness import Line, arguments_for, finish, run_missing, stored
from tests.benchmarks.small_model import MODEL, SEQUENCE_TOKENS, SEQUENCES, benchmark_rate, heldout_loss, texts

RESULTS = Path("docs/benchmarks/optimizer_runs.jsonl")
WARMUP_STEPS = 50
PARTS = 4
"""A step adds up the gradients of this many parts, as it does on a peer that uses several micro-batches."""
METHODS = {
    "AdamW": ("adamw", torch.float32, (1.5e-3, 3e-3)),
    "Muon and AdamW": ("muon", torch.float32, (3e-3,)),
    "stateless": ("stateless", torch.float32, (3e-3,)),
    "stateless, 16 bits": ("stateless", torch.bfloat16, (3e-3,)),
}
"""Optimizer, type of weights and gradients, and learning rates."""


@dataclass(frozen=True, kw_only=True)
class OptimizerCell:
    """One training run."""

    method: str
    lr: float
    seed: int
    steps: int


def run_cell(cell: OptimizerCell) -> Line:
    """Train, and compute the held-out loss."""
    torch.set_num_threads(1)
    torch.manual_seed(cell.seed)
    started_s = time.perf_counter()
    kind, dtype, _ = METHODS[cell.method]
    batches = RoundBatches(texts()[0], seed=1000 * cell.seed, sequence_tokens=SEQUENCE_TOKENS)
    model, kept = Transformer(MODEL), Transformer(MODEL).to(dtype)
    initialise(model, cell.seed)
    kept.load_state_dict(model.state_dict())
    optimizer, momentum = build_optimizer(kept, kind, weight_decay=0.1), MUON_MOMENTUM if kind == "stateless" else 0.0
    gradients = [torch.zeros_like(weight) for weight in kept.parameters()]
    for weight, gradient in zip(kept.parameters(), gradients, strict=True):
        weight.grad = gradient
    for step in range(1, cell.steps + 1):
        for gradient in gradients:
            gradient.mul_(momentum)
        for part in torch.split(batches.next(SEQUENCES), SEQUENCES // PARTS):
            model.load_state_dict(kept.state_dict())
            model.zero_grad()
            (model.loss(part) / PARTS).backward()  # type: ignore[no-untyped-call]
            for gradient, weight in zip(gradients, model.parameters(), strict=True):
                gradient.add_(weight.grad)  # type: ignore[arg-type]
        torch.nn.utils.clip_grad_norm_(kept.parameters(), CLIP_NORM / (1.0 - momentum))
        set_learning_rate(optimizer, benchmark_rate(step, cell.lr, warmup=WARMUP_STEPS, total=cell.steps))
        optimizer.step()
    model.load_state_dict(kept.state_dict())
    bytes_per_parameter = 2 * dtype.itemsize + state_bytes_per_parameter(kept, kind)
    return {
        "loss": heldout_loss(model),
        "bytes_per_parameter": round(bytes_per_parameter, 2),
        "seconds": round(time.perf_counter() - started_s, 1),
    }


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__, results=RESULTS)
    parser.add_argument("--steps", type=int, default=1000)
    arguments = parser.parse_args()
    sweep = [
        OptimizerCell(method=method, lr=rate, seed=seed, steps=arguments.steps)
        for seed in range(arguments.seeds)
        for method, (_, _, rates) in METHODS.items()
        for rate in rates
    ]
    by_key = {f"{cell.method}-{cell.lr}-{cell.seed}-{cell.steps}": cell for cell in sweep}
    known = stored(arguments.results)
    run_missing(by_key, arguments.results, run=run_cell, jobs=arguments.jobs, known=known)
    result = {}
    for method, (_, _, rates) in METHODS.items():
        lines = [known[key] for key, cell in by_key.items() if cell.method == method]
        loss = min(statistics.mean(line["loss"] for line in lines if line["cell"]["lr"] == rate) for rate in rates)
        result[method] = {"bytes_per_parameter": lines[0]["bytes_per_parameter"], "loss": round(loss, 4)}
        print(f"{method:20s} {lines[0]['bytes_per_parameter']:5.1f} bytes per parameter, loss {loss:.4f}")
    finish(result, arguments)


if __name__ == "__main__":
    main()

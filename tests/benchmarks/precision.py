"""Do low precision and a small optimizer state cost quality? Real trainers take the same steps on the same text.

    python -m tests.benchmarks.precision [--json] [--seeds 2] [--only scratch_int8 ...]

`scratch` rows train the `1m` preset on Python's standard library. `lora` rows train adapters for SmolLM2-135M on it. The
held-out loss is measured in fp32, and for adapters with the original frozen weights, as in an export. Products in 16
bits are computed as a GPU's tensor cores do it, with rounded inputs and results and sums in fp32, because many CPUs are
ten times slower in them. All rows take about 25 minutes of CPU time.

The last line is one JSON object with `rows`. Each has `loss`, the mean over the seeds, and `loss_over_fp32`, which
compares it with the row in fp32 that has the same optimizer. `lora` rows have one seed, and `loss_before`.
"""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from model.architectures.layers.precision import Precision
from model.data.batches import Windows
from model.data.shards import ShardIndex, decode_tokens
from model.training.lr_schedule import lr_share
from model.training.recipe import Recipe
from model.training.savings import Savings
from node.runtime.compute import reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.benchmarks.harness import Line, arguments_for, finish, run_missing, stored
from tests.net.process import ROOT, command_line
from tests.node.learners.learners import device_learner

SCRATCH = "--model=1m", "--heldout-tokens=32768", "--set=inner.step_sequences=8"
LORA = "--model=HuggingFaceTB/SmolLM2-135M", "--lora=8", "--heldout-tokens=4096", "--set=inner.step_sequences=2"
RUNS = {
    "scratch": (400, SCRATCH),
    "adamw": (400, (*SCRATCH, "--set=inner.optimizer=adamw")),
    "lora": (32, (*LORA, "--max-chars=3000000")),
}
"""The number of steps, and the options of `init`."""
SMALL_STATE = Savings(quantized_state=True)
RECIPES = {
    "fp32": Recipe(),
    "int8": Recipe(precision=Precision(int8=True)),
    "fp16": Recipe(precision=Precision(torch.float16)),
    "state8": Recipe(savings=SMALL_STATE),
    "weights16": Recipe(precision=Precision(torch.bfloat16), savings=Savings(quantized_state=True, small_weights=True)),
}
ROWS = (
    *(f"scratch_{name}" for name in RECIPES),
    *(f"adamw_{name}" for name in ("fp32", "state8")),
    *(f"lora_{name}" for name in ("fp32", "int8", "fp16", "state8")),
)


class TensorCores(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Computes products of 16-bit matrices in fp32, and rounds their results."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_product = func._opname in ("mm", "addmm", "bmm", "baddbmm")
        if not is_product or (dtype := args[0].dtype) == torch.float32:
            return func(*args, **kwargs or {})
        return func(*tree_map_only(torch.Tensor, torch.Tensor.float, args), **kwargs or {}).to(dtype)


@dataclass(frozen=True)
class Cell:
    """One training. `folder` has the run."""

    method: str
    seed: int
    folder: str


def train(cell: Cell) -> Line:
    """Train with the default optimizer settings and schedule, and measure the loss."""
    started_s = time.process_time()
    torch.set_num_threads(1)
    reuse_freed_memory()
    run, _, name = cell.method.partition("_")
    manifest = Manifest.from_toml(Path(cell.folder, "run.toml").read_text())
    store = BlobStore(Path(cell.folder, "home", "prepared"))
    assert manifest.data.index is not None
    shards = b"".join(
        store.read(BlobId(shard)) for shard, _ in ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries
    )
    inner, vocab_size = manifest.inner, manifest.model.vocab_size
    batches = Windows(decode_tokens(shards, vocab_size), seed=cell.seed, sequence_tokens=inner.sequence_tokens)
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), vocab_size)
    learner = device_learner(manifest, heldout=heldout, store=store, recipe=RECIPES[name])
    num_steps = RUNS[run][0]
    tensor_cores = TensorCores()  # type: ignore[no-untyped-call]
    with contextlib.nullcontext() if RECIPES[name].precision.dtype == torch.float32 else tensor_cores:
        for step in range(num_steps):
            share = lr_share(step / num_steps, num_steps=step, warmup_steps=inner.warmup_steps)
            list(learner.train(batches.next(inner.step_sequences), lr_share=share))
    learner.state.end_training()
    exact = device_learner(manifest, heldout=heldout, store=store)
    before = {"loss_before": exact.evaluate()} if cell.method == "lora_fp32" else {}
    loss = exact.evaluate(learner.flat.views(learner.state.result))
    return {"loss": loss, "seconds": time.process_time() - started_s, **before}


def make_run(name: str, folder: Path) -> None:
    """Run `llm-node init`."""
    where = str(folder / "run.toml"), f"--home={folder / 'home'}"
    line = command_line("init", *where, "--data=stdlib", "--set=inner.sequence_tokens=128", *RUNS[name][1])
    folder.mkdir()
    subprocess.run(line, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__, results=Path(tempfile.gettempdir(), "llm-node-precision.jsonl"))
    parser.set_defaults(seeds=2)
    parser.add_argument("--only", nargs="+", default=ROWS, choices=ROWS, help="these rows, and theirs in fp32")
    arguments = parser.parse_args()
    runs = {name: name.partition("_")[0] for name in arguments.only}
    runs |= {f"{run}_fp32": run for run in runs.values()}
    known = stored(arguments.results)
    with tempfile.TemporaryDirectory(prefix="precision-") as place:
        cells = {
            f"{name} {seed}": Cell(name, seed, str(Path(place, run)))
            for name, run in runs.items()
            for seed in range(1 if run == "lora" else arguments.seeds)
        }
        for run in {runs[cell.method] for key, cell in cells.items() if key not in known}:
            make_run(run, Path(place, run))
        run_missing(cells, arguments.results, run=train, jobs=arguments.jobs, known=known)
    losses = {name: statistics.mean(known[key]["loss"] for key in cells if cells[key].method == name) for name in runs}
    rows = {}
    for name, run in runs.items():
        rows[name] = {"loss": round(losses[name], 4), "loss_over_fp32": round(losses[name] / losses[f"{run}_fp32"], 4)}
        if run == "lora":
            rows[name]["loss_before"] = round(known["lora_fp32 0"]["loss_before"], 4)
        print(f"{name}: {rows[name]['loss']}, {rows[name]['loss_over_fp32']} times that in fp32")
    finish({"rows": rows}, arguments)


if __name__ == "__main__":
    main()

"""Can people fine-tune a model that is larger than their memory?

    streaming   gradients of SmolLM2-1.7B, whose layers leave the page cache after each use; `ratio` is the speed over that
                with all weights in memory. Both use activation checkpointing, but only the first gives freed memory back.
    llama_8b    random 4-bit weights: `init`, two short steps of a friend with `--memory 3.9`, and that friend's two
                exports in bf16
    cuda_32b    streaming on the stub of CUDA, as is `cuda_70b`; both need `make .venv-cuda/installed` (size_runs/cuda_stub.py)
    cuda_experts               the same for the shape of Qwen3-30B-A3B
    cuda_full_8b, cuda_full_3b full training with offloading on that stub
    calculated  what `llm-node estimate` says for four sizes of model (size_runs/calculated.py)

The rows that train on the CPU have

    peak_gb        anonymous memory of all processes of one machine together, so without the page cache
    disk_gb        of the home
    seconds        of all commands, without downloading the model
    tokens_per_s   with padding; `llama_8b` times its second step

The row `1700m_little_memory` of finetune.py has a whole fine-tune with little memory.
"""

import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import torch

from model.architectures.streaming import _CpuLayerStream
from model.formats.hub_download import download_small_files
from model.training.device_backend import DeviceBackend
from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe import Recipe
from node.computing.compute import release_freed_memory, reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.run.manifest_file import manifest_from_toml
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK, Command
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.size_runs.meter import MachineMeter, tokens_per_s
from tests.model.formats.real_models import download

LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
TABLE = Path(__file__).parent / "size_runs" / "requests.csv"
_TASK = f"--data={TABLE}", "--prompt-column=request", "--answer-column=category", "--lora=16"
_NUM_GRADIENTS = 3


def run(meter: MachineMeter, home: Path, *arguments: str) -> Command:
    """Run a command to its end, and print its output."""
    with Command(home.name, arguments, folder=home.parent, one_thread=False) as command:
        meter.pids.append(command.process.pid)
        print(f"$ llm-node {' '.join(arguments)}\n{command.finish()}", flush=True)
    return command


def training_figures(peer: Command) -> Figures:
    settings = peer.events("training")[-1]
    time_s = peer.events("summary")[-1]["time_s"]
    return {
        "evaluation_fraction": round(time_s["evaluation"] / sum(time_s.values()), 3),
        "precision": settings["precision"],
        "optimizations": settings["optimizations"],
    }


def streaming(folder: Path) -> Figures:
    download(LARGE)
    home = run(MachineMeter(), folder / "organiser", "init", "run.toml", f"--model={LARGE}", *_TASK).home
    manifest, store = manifest_from_toml((folder / "run.toml").read_text()), BlobStore(home / "prepared")
    tokens = torch.randint(manifest.model.vocab_size, (1, 257), generator=torch.Generator().manual_seed(0))
    reuse_freed_memory()  # as in a peer

    def backend(num_streamed: int) -> DeviceBackend:
        optimizations = MemoryOptimizations(checkpointing=True, num_streamed_layers=num_streamed)
        return DeviceBackend(manifest, store=store, recipe=Recipe(optimizations=optimizations, micro_batch_size=1))

    def seconds(backend: DeviceBackend) -> float:
        empty_page_cache(store)
        started_s = time.perf_counter()
        backend.gradients.compute(tokens)
        return time.perf_counter() - started_s

    with mock.patch.object(
        _CpuLayerStream, "_move_on", partial(move_on_without_cache, store, _CpuLayerStream._move_on)
    ):
        with MachineMeter(os.getpid()) as meter:
            seconds(streamed := backend(manifest.model.num_layers))
        resident = backend(0)
        read_bytes = psutil.Process().io_counters().read_bytes
        untrimmed_seconds = mock.patch("model.architectures.layers.checkpointing.trim_heap", mock.Mock())(seconds)
        pairs = [(untrimmed_seconds(resident), seconds(streamed)) for _ in range(_NUM_GRADIENTS)]
    resident_s, streamed_s = map(statistics.median, zip(*pairs, strict=True))
    return meter.figures(home) | {
        "seconds": round(streamed_s, 1),
        "tokens_per_s": round(256 / streamed_s, 1),
        "ratio": round(resident_s / streamed_s, 3),
        "read_gb": round((psutil.Process().io_counters().read_bytes - read_bytes) / _NUM_GRADIENTS / 1e9, 1),
        "equal_gradients": torch.equal(resident.gradients.vector, streamed.gradients.vector),
    }


def move_on_without_cache(store: BlobStore, move_on: Callable[..., None], previous: object, following: object) -> None:
    move_on(previous, ())
    empty_page_cache(store)
    move_on((), following)


def empty_page_cache(store: BlobStore) -> None:
    """Only the pages that are in use stay."""
    for blob in store.blobs():
        with store.path(blob).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def llama_8b(folder: Path) -> Figures:
    from tests.benchmarks.size_runs.random_llama import write_random_llama  # slow

    model = write_random_llama(folder / "llama", tokenizer=download_small_files(LARGE))
    home = folder / "friend"
    short = "--tokens=128", "--heldout-tokens=65", "--set=inner.sequence_tokens=64", "--set=inner.step_sequences=1"
    with MachineMeter() as organisers, MachineMeter() as meter:
        run(organisers, folder / "organiser", "init", "run.toml", f"--model={model}", *_TASK, *short)
        with Command("organiser", ["bootstrap", "run.toml", "--share-secrets", *NETWORK], folder=folder) as bootstrap:
            organisers.pids.append(bootstrap.process.pid)
            friend = run(meter, home, "join", f"--peer={bootstrap.wait_for_link()}", "--memory=3.9", *NETWORK)
            print(bootstrap.output())
        for format in ("huggingface", "gguf"):
            run(meter, home, "export", "model", f"--format={format}", "--dtype=bfloat16")
            shutil.rmtree(folder / "model")
    speed = {"tokens_per_s": round(tokens_per_s(friend.events("step")), 1)}
    return meter.figures(home) | speed | training_figures(friend) | {"organiser": organisers.figures(bootstrap.home)}


def on_cuda_stub(folder: Path, *, model: str) -> Figures:
    command = [f"{ROOT}/.venv-cuda/bin/python", "-m", "tests.benchmarks.size_runs.cuda_stub", model, str(folder)]
    return dict(json.loads(subprocess.check_output(command, cwd=ROOT).splitlines()[-1]))


def calculated(folder: Path) -> Figures:
    from tests.benchmarks.size_runs.calculated import SHAPES, needs  # `streaming` would count the memory of its imports

    return {model: {f"bits_{bits}": needs(model, bits=bits, folder=folder) for bits in (4, 16)} for model in SHAPES}


ROWS: dict[str, Callable[[Path], Figures]] = {
    "streaming": streaming,  # first, because it measures the memory of this process
    "llama_8b": llama_8b,
    "cuda_32b": partial(on_cuda_stub, model="32b"),
    "cuda_70b": partial(on_cuda_stub, model="70b"),
    "cuda_experts": partial(on_cuda_stub, model="experts"),
    "cuda_full_8b": partial(on_cuda_stub, model="full_8b"),
    "cuda_full_3b": partial(on_cuda_stub, model="full_3b"),
    "calculated": calculated,
}


def measure(row: str) -> Figures:
    release_freed_memory()
    with tempfile.TemporaryDirectory(prefix="size-") as folder:
        return ROWS[row](Path(folder))


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("size", parser, arguments)
    results.measure({row: partial(measure, row) for row in ROWS if row in arguments.rows})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()

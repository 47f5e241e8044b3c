"""Can people fine-tune a model that is larger than their memory?

    python -m tests.benchmarks.size [--json] [--rows real unlimited streaming rival matmul llama_8b]

    real        `train` with SmolLM2-1.7B and `--memory 2` for one epoch of the `table` data, and then `chat`
    unlimited   the same without `--memory`
    rival       the same epoch with transformers, peft and bitsandbytes; `real_over_rival` compares their speeds
    matmul      GOPS of our int8 kernel for 84 tokens and that model's largest matrix, with one thread and with all
    streaming   gradients of that model, whose layers leave the page cache after each use; `ratio` is the speed over that
                with all weights in memory. Both use activation checkpointing, but only the first gives freed memory back.
    llama_8b    random 4-bit weights: `init`, two short steps of a friend with `--memory 3.7`, and that friend's two
                exports in bf16

The last line is one JSON object. The rows with a model have

    peak_gb        anonymous memory of all processes of one machine together, so without the page cache
    disk_gb        of the home; for `rival`, of the pretrained model
    seconds        of all commands, without downloading the model
    tokens_per_s   while training
    right          the fraction of new requests that the exported model classifies correctly in transformers
"""

import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
import torch

from kernels import int8
from model.architectures.streaming import _CpuLayerStream
from model.hardware.devices import cpu_description
from model.training.device_backend import DeviceBackend
from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe import Recipe
from node.runtime.compute import release_freed_memory, reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.run.manifest_file import manifest_from_toml
from tests import ROOT
from tests.benchmarks.delivery_runs.judges import TransformersJudge, accuracy
from tests.benchmarks.delivery_runs.tasks import TABLE_QUESTIONS
from tests.benchmarks.harness import Line, arguments_for, finish
from tests.benchmarks.learning_runs.commands import NETWORK, Command
from tests.benchmarks.size_runs.meter import MachineMeter
from tests.model.formats.real_models import download

LARGE, MEDIUM = "HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct"
TABLE = Path(__file__).parent / "delivery_runs" / "requests.csv"
_TASK = f"--data={TABLE}", "--prompt-column=request", "--answer-column=category", "--lora=16"
_TRAIN = "train", *_TASK, "--output=model", "--http=127.0.0.1:0", *NETWORK
_NUM_GRADIENTS = 3


def run(meter: MachineMeter, home: Path, *arguments: str) -> Command:
    """Run a command to its end, and print its output."""
    with Command(home.name, arguments, folder=home.parent, one_thread=False) as command:
        meter.pids.append(command.process.pid)
        print(f"$ llm-node {' '.join(arguments)}\n{command.finish()}", flush=True)
    return command


def training_figures(peer: Command) -> Line:
    first, *later = peer.events("step")
    settings = peer.events("training")[-1]
    tokens_per_s = sum(step["tokens"] for step in later) / (later[-1]["t"] - first["t"])
    return {
        "tokens_per_s": round(tokens_per_s, 1),
        "precision": settings["precision"],
        "optimizations": settings["optimizations"],
    }


def right_answers(folder: Path) -> Line:
    return {"right": round(accuracy(TransformersJudge(folder / "model"), TABLE_QUESTIONS), 3)}


def alone(folder: Path, *, memory_gib: float) -> Line:
    download(LARGE)
    home = folder / "organiser"
    with MachineMeter() as meter:
        peer = run(meter, home, *_TRAIN, f"--model={LARGE}", "--epochs=1", f"--memory={memory_gib}")
        run(meter, home, "chat", next(iter(TABLE_QUESTIONS)))
    return meter.figures(home) | training_figures(peer) | right_answers(folder)


def rival(folder: Path) -> Line:
    model = download(LARGE)
    command = [sys.executable, "-m", "tests.benchmarks.size_runs.rival", str(model), str(TABLE), str(folder / "model")]
    variables = os.environ | {"HF_HUB_DISABLE_TELEMETRY": "1"}
    with MachineMeter() as meter, subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE) as process:
        meter.pids.append(process.pid)
        tokens_per_s = float(process.communicate()[0].split()[-1])
    return meter.figures(model) | {"tokens_per_s": round(tokens_per_s, 1)}


def matmul(_: Path) -> Line:
    inputs, weight = (torch.randint(-127, 128, (rows, 2048), dtype=torch.int8) for rows in (84, 8192))
    num_threads = torch.get_num_threads()

    def gops(threads: int) -> float:
        torch.set_num_threads(threads)
        seconds = timeit.timeit(lambda: int8._native_matmul(inputs, weight.T), number=5) / 5
        return 2 * len(inputs) * weight.numel() / seconds / 1e9

    pairs = [(gops(1), gops(num_threads)) for _ in range(30)]
    one, every = map(statistics.median, zip(*pairs, strict=True))
    return {
        "one_thread": round(one),
        "all_threads": round(every),
        "threads": num_threads,
        "ratio": round(every / one, 2),
    }


def streaming(folder: Path) -> Line:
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


def llama_8b(folder: Path) -> Line:
    from tests.benchmarks.size_runs.random_llama import write_random_llama  # slow

    model = write_random_llama(folder / "llama", tokenizer=download(MEDIUM))
    home = folder / "friend"
    short = "--tokens=128", "--heldout-tokens=65", "--set=inner.sequence_tokens=64", "--set=inner.step_sequences=1"
    with MachineMeter() as organisers, MachineMeter() as meter:
        run(organisers, folder / "organiser", "init", "run.toml", f"--model={model}", *_TASK, *short)
        with Command("organiser", ["bootstrap", "run.toml", *NETWORK], folder=folder) as bootstrap:
            organisers.pids.append(bootstrap.process.pid)
            friend = run(meter, home, "join", f"--peer={bootstrap.wait_for_link()}", "--memory=3.7", *NETWORK)
            print(bootstrap.output())
        for format in ("huggingface", "gguf"):
            run(meter, home, "export", "model", f"--format={format}", "--dtype=bfloat16")
            shutil.rmtree(folder / "model")
    return meter.figures(home) | training_figures(friend) | {"organiser": organisers.figures(bootstrap.home)}


ROWS: dict[str, Callable[[Path], Line]] = {
    "streaming": streaming,  # first, because it measures the memory of this process
    "real": partial(alone, memory_gib=2),
    "unlimited": partial(alone, memory_gib=0),
    "rival": rival,
    "matmul": matmul,
    "llama_8b": llama_8b,
}


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument(
        "--rows", nargs="+", choices=ROWS, default=["streaming", "real", "unlimited", "rival", "matmul"]
    )
    arguments = parser.parse_args()
    rows = {}
    for row in arguments.rows:
        with tempfile.TemporaryDirectory(prefix="size-") as folder:
            rows[row] = ROWS[row](Path(folder))
        print(f"{row}: {rows[row]}", flush=True)
        release_freed_memory()
    line: Line = {**rows, "cpu": cpu_description()}
    if {"real", "rival"} <= rows.keys():
        line["real_over_rival"] = round(rows["real"]["tokens_per_s"] / rows["rival"]["tokens_per_s"], 2)
    finish(line, arguments)


if __name__ == "__main__":
    main()

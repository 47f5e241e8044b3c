"""Can people fine-tune a model that is larger than their memory?

    real        `train` with SmolLM2-1.7B and `--memory 2` for one epoch of the `table` data, and then `chat`
    unlimited   the same without `--memory`
    rival       the same epoch with transformers, peft and bitsandbytes; measure it together with `real`, for `real_over_rival`
    matmul      GOPS of our int8 kernel for 84 tokens and that model's largest matrix, with one thread and with all
    streaming   gradients of that model, whose layers leave the page cache after each use; `ratio` is the speed over that
                with all weights in memory. Both use activation checkpointing, but only the first gives freed memory back.
    llama_8b    random 4-bit weights: `init`, two short steps of a friend with `--memory 3.7`, and that friend's two
                exports in bf16
    cuda_32b    streaming on the stub of CUDA, as is `cuda_70b`; both need `make .venv-cuda/installed` (size_runs/cuda_stub.py)
    cuda_experts               the same for the shape of Qwen3-30B-A3B
    cuda_full_8b, cuda_full_3b full training with offloading on that stub
    real_experts               `train` with Granite's real mixture of experts in 4 bits, for one epoch of the `table` data;
                               `in_16_bits` and `rival` are the same epoch with `--base-bits 16`, and with peft
    calculated  what `llm-node estimate` says for four sizes of model (size_runs/calculated.py)

The rows that train on the CPU have

    peak_gb        anonymous memory of all processes of one machine together, so without the page cache
    disk_gb        of the home; for `rival`, of the pretrained model
    seconds        of all commands, without downloading the model
    tokens_per_s   of the epoch: its `tokens` without padding, from the start of training to the last step; `llama_8b` has
                   no whole epoch, and times its second step with padding
    right          the fraction of new requests that the exported model classifies correctly in transformers
"""

import json
import os
import re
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
from model.data.shards import ShardIndex, between_boundaries, decode_tokens
from model.formats.hub_download import download_small_files
from model.training.device_backend import DeviceBackend
from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe import Recipe
from node.runtime.compute import release_freed_memory, reuse_freed_memory
from node.runtime.home import blobs_of, kept_manifest
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest_file import manifest_from_toml
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK, Command
from tests.benchmarks.delivery_runs.judges import TransformersJudge, accuracy
from tests.benchmarks.delivery_runs.tasks import TABLE_QUESTIONS
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.size_runs.meter import MachineMeter, tokens_per_s
from tests.model.formats.real_models import download

LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
EXPERTS = "ibm-granite/granite-3.1-1b-a400m-instruct"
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


def training_figures(peer: Command) -> Figures:
    settings = peer.events("training")[-1]
    time_s = peer.events("summary")[-1]["time_s"]
    return {
        "evaluation_fraction": round(time_s["evaluation"] / sum(time_s.values()), 3),
        "precision": settings["precision"],
        "optimizations": settings["optimizations"],
    }


def epoch_speed(peer: Command) -> Figures:
    """Counted as in size_runs/rival.py. The events of the steps would include padding."""
    (folder,) = (path.parent for path in peer.home.glob("runs/*/manifest.bin"))
    manifest = kept_manifest(folder).manifest
    store = blobs_of(folder)
    assert manifest.shard_index is not None
    num_tokens = 0
    for shard, _ in ShardIndex.unpack(store.read(manifest.shard_index)).entries:
        tokens = decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)
        num_tokens += sum(map(len, between_boundaries(tokens)))
    seconds = peer.events("step")[-1]["t"] - peer.events("training")[0]["t"]
    return {"tokens": num_tokens, "tokens_per_s": round(num_tokens / seconds, 1)}


def model_figures(peer: Command) -> Figures:
    before, after = re.findall(r"loss: (\S+) before, (\S+) after", peer.output())[0]
    right = accuracy(TransformersJudge(peer.home.parent / "model"), TABLE_QUESTIONS)
    return {
        "start_loss": float(before),
        "loss": float(after),
        "right": round(right, 3),
        "questions": len(TABLE_QUESTIONS),
    }


def alone(folder: Path, *, memory_gib: float) -> Figures:
    download(LARGE)
    home = folder / "organiser"
    with MachineMeter() as meter:
        peer = run(meter, home, *_TRAIN, f"--model={LARGE}", "--epochs=1", f"--memory={memory_gib}")
        run(meter, home, "chat", next(iter(TABLE_QUESTIONS)))
    return meter.figures(home) | epoch_speed(peer) | training_figures(peer) | model_figures(peer)


def rival(folder: Path, *, model: str = LARGE, variant: str = "qlora") -> Figures:
    """See size_runs/rival.py for the variants."""
    base = download(model)
    command = [
        sys.executable,
        "-m",
        "tests.benchmarks.size_runs.rival",
        variant,
        str(base),
        str(TABLE),
        str(folder / "model"),
    ]
    variables = os.environ | {"HF_HUB_DISABLE_TELEMETRY": "1"}
    with MachineMeter() as meter, subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.PIPE) as process:
        meter.pids.append(process.pid)
        figures = json.loads(process.communicate()[0].splitlines()[-1])
    return meter.figures(base) | dict(figures)


def with_experts(folder: Path, *, bits: int) -> Figures:
    folder.mkdir()
    home = folder / "organiser"
    with MachineMeter() as meter:
        peer = run(meter, home, *_TRAIN, f"--model={EXPERTS}", "--epochs=1", f"--base-bits={bits}")
    (run_folder,) = (path.parent for path in home.glob("runs/*/manifest.bin"))
    base_gb = round(kept_manifest(run_folder).manifest.initial_state.stored_bytes / 1e9, 2)
    figures = meter.figures(home) | epoch_speed(peer) | training_figures(peer) | model_figures(peer)
    return {"base_gb": base_gb, "accuracy": figures.pop("right"), **figures}


def real_experts(folder: Path) -> Figures:
    download(EXPERTS)
    return with_experts(folder / "4", bits=4) | {
        "in_16_bits": with_experts(folder / "16", bits=16),
        "rival": rival(folder, model=EXPERTS, variant="experts"),
    }


def matmul(_: Path) -> Figures:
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
            friend = run(meter, home, "join", f"--peer={bootstrap.wait_for_link()}", "--memory=3.7", *NETWORK)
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
    "real": partial(alone, memory_gib=2),
    "rival": rival,
    "unlimited": partial(alone, memory_gib=0),
    "matmul": matmul,
    "llama_8b": llama_8b,
    "cuda_32b": partial(on_cuda_stub, model="32b"),
    "cuda_70b": partial(on_cuda_stub, model="70b"),
    "cuda_experts": partial(on_cuda_stub, model="experts"),
    "cuda_full_8b": partial(on_cuda_stub, model="full_8b"),
    "cuda_full_3b": partial(on_cuda_stub, model="full_3b"),
    "real_experts": real_experts,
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
    if {"real", "rival"} <= results.keys():
        ratio = results["real"]["tokens_per_s"] / results["rival"]["tokens_per_s"]
        results.derive("rival", {"real_over_rival": round(ratio, 2)})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()

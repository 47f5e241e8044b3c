"""Counts on the emulated GPU how often the process of `llm-node train` uploads a small base model with adapters.

    base_while_hashed   uploads of the base, beside its conversion and hashing
    base_for_merging    while the export is written. That reads the linear layers from their checked files on purpose
    base_otherwise      to train, to measure losses, and to write answers
    export              uploads of the written model, to check it

This needs Linux, and a process of its own, because the emulated GPU cannot be removed.
"""

import gc
import tempfile
import threading
import traceback
from collections import Counter
from pathlib import Path

from safetensors.torch import load_file

from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK
from tests.benchmarks.results import Figures
from tests.gpu.emulated.install import install
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.llm_node.cli.runner import done
from tests.model.architectures.wrapped.families import publish

_FIELDS = "base_while_hashed", "base_for_merging", "base_otherwise", "export"


def count_uploads() -> Figures:
    """The figures, as multiples of the model's matrices."""
    recorder = install(GpuSpec())
    uploaded = Counter[str]()

    def observe(activity: Activity) -> None:
        if activity.kind == "to_device" and (source := activity.arguments[0]).ndim == 2 and source.itemsize == 2:
            uploaded[_purpose(_file_at(source.data_ptr()))] += source.numel()

    with tempfile.TemporaryDirectory(prefix="gpu-") as place:
        folder = Path(place)
        base = publish(folder / "base", "qwen2", dtype="bfloat16", max_position_embeddings=512)
        num_values = sum(
            weight.numel() for weight in load_file(base / "model.safetensors").values() if weight.ndim == 2
        )
        recorder.observers.append(observe)
        options = f"--model={base}", "--lora=4", f"--data={ROOT / 'docs/examples/juniper.jsonl'}", "--tokens=8000"
        places = f"--home={folder / 'home'}", f"--output={folder / 'export'}", "--http=127.0.0.1:0"
        done("train", *options, *places, *NETWORK, "--no-public-relays", "--no-compile")
        gc.unfreeze()  # as the command does at its exit
    return {name: round(uploaded[name] / num_values, 1) for name in _FIELDS}


def _file_at(address: int) -> str:
    """The mapped file that has this address; empty for other memory."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, _, _, _, _, *path = line.split(maxsplit=5)
        start, end = (int(number, 16) for number in span.split("-"))
        if start <= address < end:
            return "".join(path)
    return ""


def _purpose(file: str) -> str:
    if "model.safetensors" in file:
        return "export"
    if "/home/" not in file.partition("/gpu-")[2]:
        return "other"
    if threading.current_thread().name.startswith("upload"):
        return "base_while_hashed"
    is_merging = any(frame.name == "_merge" for frame in traceback.extract_stack())
    return "base_for_merging" if is_merging else "base_otherwise"

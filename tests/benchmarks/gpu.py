"""How fast does `llm-node train` train on a real GPU, with its defaults, beside unsloth and peft?

Speeds count real tokens, and include the time between steps. Fine-tunes train LoRA of rank 16 on models of real shapes with random
weights (gpu_runs/inputs.py). The rivals get as many tokens per step as our default (gpu_runs/rival.py).

    ours, unsloth, peft     tokens_per_s, tokens_per_step, and vram_gib, the most that torch has reserved in the training process
    estimate_gib            in `ours`: the VRAM that the peer has planned with, including its margin
    over_rival              our speed, divided by that of the faster rival
    chat                    tokens/s of one answer of 1.7B with adapters, and the same in transformers (gpu_runs/chat.py)
    of_matmul_rate          pretraining: the model's operations per second, divided by the rate of one large bf16 matmul
    300m_with_friend        exchanges (gpu_runs/friend.py), checkpoints and evaluations, which `events` counts. If all occur,
                            `of_bare_step` is the speed divided by `bare_tokens_per_s`, that of steps with nothing between them
    1.7b_whole_run          300 conversations, three epochs: `total_s` from Enter to the export. `of_rival_time` compares that
    8b_4_bits_whole_run     the same for 8B in 4 bits, with `before_first_step_s` and `after_last_s` (gpu_runs/whole_run.py)
    curves                  the mean loss in each quarter of 200 steps: on the GPU, and on the CPU in fp32 with several seeds
    emulated_waits          what an exchange and a checkpoint cost the compute thread (gpu_runs/waits.py); this needs no GPU
    emulated_uploads        how often `train` uploads its base and its export (gpu_runs/uploads.py); this needs no GPU
"""

import argparse
import contextlib
import itertools
import math
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK
from tests.benchmarks.gpu_runs import rival
from tests.benchmarks.gpu_runs.inputs import write_chats
from tests.benchmarks.gpu_runs.turns import GO, Contender
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results

OUR_S, RIVAL_S = 6.0, 3.0
"""How long each is timed. Ours must include the end of a round, which comes every five seconds."""
STEP_TOKENS = 3050
"""The real tokens of our default batch for these conversations."""
RIVALS = "unsloth", "peft"
CURVE_STEPS, CURVE_PARTS, CURVE_SEEDS = 200, 4, (1, 2, 3)
_CURVE_TOKENS = CURVE_STEPS * 1024


@dataclass(frozen=True)
class FineTune:
    """A key of SHAPES, the bits of the frozen weights, and a key of CHATS. `vram_bytes` limits only ours."""

    shape: str
    bits: int = 16
    chats: str = "short"
    vram_bytes: int = 0


FINE_TUNES = {
    "135m": FineTune("135m"),
    "1.7b": FineTune("1.7b"),
    "1.7b_whole_run": FineTune("1.7b", chats="few"),
    "8b_4_bits_whole_run": FineTune("8b", bits=4, chats="few"),
    "8b": FineTune("8b"),
    "8b_4_bits": FineTune("8b", bits=4),
    "experts": FineTune("experts", bits=4),
    "qwen3.5": FineTune("qwen3.5"),
    "0.6b_long": FineTune("0.6b", chats="long"),
    "8b_in_8_gb": FineTune("8b", bits=4, chats="longest", vram_bytes=8 * 10**9),
}
CHAT_SHAPE = "1.7b"
CHAT_TOOLS = "ours", "transformers", "transformers_compiled"
PRETRAININGS = "100m", "300m", "1b"
WITH_FRIEND, WITH_FRIEND_S = "300m_with_friend", 75.0
ROWS = (*FINE_TUNES, *PRETRAININGS, WITH_FRIEND, "chat", "curves")


class Bench:
    """Starts the contenders of rows in a folder."""

    def __init__(self, folder: Path, arguments: argparse.Namespace) -> None:
        self._folder = folder
        self._arguments = arguments
        self._novels = arguments.novels.resolve() / "train"
        self.started: list[Contender] = []

    def write_inputs(self, rows: Sequence[str]) -> None:
        """Write the models and the conversations that these rows lack, and delete the other models."""
        tunes = [FINE_TUNES[row] for row in rows if row in FINE_TUNES]
        shapes = [tune.shape for tune in tunes] + [CHAT_SHAPE] * ("chat" in rows)
        models = {self._folder / "models" / shape for shape in shapes}
        for unused in set(self._folder.glob("models/*")) - models:
            shutil.rmtree(unused)
        program = sys.executable, "-m", "tests.benchmarks.gpu_runs.inputs"
        commands = [[*program, path.name, path, self._arguments.tokenizer] for path in models if not path.exists()]
        with ThreadPoolExecutor() as threads:
            written = threads.map(
                lambda command: subprocess.run(command, cwd=ROOT, check=True, capture_output=True), commands
            )
            for kind in {"short", *(tune.chats for tune in tunes)}:
                write_chats(kind, self._folder / f"{kind}.jsonl", novels=self._novels)
            list(written)

    def contenders(self, row: str) -> dict[str, Contender]:
        """Start ours, and the rivals if they can train this row."""
        if row in PRETRAININGS:
            return {"ours": self._ours(row, OUR_S, "--model", row, "--data", self._novels, "--tokens", "2B")}
        if row == WITH_FRIEND:
            options = "--model=300m", "--data", self._novels, "--tokens=40M", "--share-secrets"
            ours = self._ours(row, WITH_FRIEND_S, *options)
            friend = sys.executable, "-m", "tests.benchmarks.gpu_runs.friend", ours.folder / "log"
            return {"ours": ours, "friend": self._start(f"{row}-friend", friend, imports_project=True)}
        if row == "chat":
            command = sys.executable, "-m", "tests.benchmarks.gpu_runs.chat", self._folder / "models" / CHAT_SHAPE
            return {tool: self._start(f"chat-{tool}", [*command, tool], imports_project=True) for tool in CHAT_TOOLS}
        tune = FINE_TUNES[row]
        model, data = self._folder / "models" / tune.shape, self._folder / f"{tune.chats}.jsonl"
        own = "--model", model, "--lora", "16", "--base-bits", str(tune.bits), "--data", data
        found = {"ours": self._ours(row, OUR_S, *own, vram_bytes=tune.vram_bytes)}
        settings = f"--bits={tune.bits}", f"--step-tokens={STEP_TOKENS}", f"--seconds={RIVAL_S}"
        for name in self._arguments.rivals:
            python = self._arguments.unsloth_python if name == "unsloth" else sys.executable
            found[name] = self._start(
                f"{row}-{name}", [python, rival.__file__, name, model, data, *settings], imports_project=False
            )
        return found

    def whole_runs(self, row: str) -> dict[str, Contender]:
        """Like `contenders`, but each process starts only when it has its turn, and ends with its export."""
        tune = FINE_TUNES[row]
        model, data = self._folder / "models" / tune.shape, self._folder / f"{tune.chats}.jsonl"
        module = sys.executable, "-m", "tests.benchmarks.gpu_runs.whole_run"
        own = "--lora=16", f"--base-bits={tune.bits}", "--epochs=3", "--home=home", "--output=export", *NETWORK
        commands: dict[str, list[str | Path]] = {"ours": [*module, "train", "--model", model, "--data", data, *own]}
        for name in self._arguments.rivals:
            python = self._arguments.unsloth_python if name == "unsloth" else sys.executable
            options = f"--bits={tune.bits}", f"--step-tokens={STEP_TOKENS}", "--seconds=0", "--epochs=3"
            commands[name] = ["env", "PYTHONPATH=", python, rival.__file__, name, model, data, *options]
        return {
            name: self._start(f"{row}-{name}", [*module, "time", *command], imports_project=True)
            for name, command in commands.items()
        }

    def kill_all(self) -> None:
        for contender in self.started:
            contender.kill()

    def curves(self) -> Figures:
        """Pretrain, and then train adapters on one of those models. Nothing is timed, so the runs of each part overlap."""
        pretraining = self._losses("pretraining", ["--model", "1m", "--data", self._novels], {"gpu": []})
        base = self._folder / "runs" / f"pretraining-cpu_{CURVE_SEEDS[0]}" / "export"
        options: list[str | Path] = ["--model", base, "--lora", "16", "--data", self._folder / "short.jsonl"]
        return {
            "pretraining": pretraining,
            "lora": self._losses("lora", options, {"gpu": [], "gpu_int8": ["--precision", "int8"]}),
        }

    def _losses(self, name: str, options: Sequence[str | Path], on_gpu: dict[str, list[str]]) -> Figures:
        on_cpu = "--device", "cpu", "--precision", "fp32", "--threads", "2"
        variants = {f"cpu_{seed}": [*on_cpu, "--seed", str(seed)] for seed in CURVE_SEEDS}
        variants |= {variant: [*more, "--seed", str(CURVE_SEEDS[0])] for variant, more in on_gpu.items()}
        runs = {
            variant: self._ours(f"{name}-{variant}", 0, *options, "--tokens", str(_CURVE_TOKENS), *more)
            for variant, more in variants.items()
        }
        for run in runs.values():
            (run.folder / GO).touch()
        return {variant: _in_parts(run.take_turn()["losses"]) for variant, run in runs.items()}

    def _ours(self, name: str, seconds: float, *options: str | Path, vram_bytes: int = 0) -> Contender:
        probe = "env", f"VRAM_BYTES={vram_bytes}", sys.executable, "-m", "tests.benchmarks.gpu_runs.probe", str(seconds)
        return self._start(
            name, [*probe, "train", *options, "--home", "home", "--output", "export", *NETWORK], imports_project=True
        )

    def _start(self, name: str, command: Sequence[str | Path], *, imports_project: bool) -> Contender:
        self.started.append(Contender(command, self._folder / "runs" / name, imports_project=imports_project))
        return self.started[-1]


def _in_parts(losses: list[float]) -> list[float]:
    """A GPU reports each loss a step late, so its first one is missing. All curves leave out their last step."""
    own = losses[1:] if math.isnan(losses[0]) else losses[:-1]
    parts = itertools.batched(own, math.ceil(len(own) / CURVE_PARTS), strict=False)
    return [round(statistics.fmean(part), 4) for part in parts]


def matmul_tflops() -> float:
    """The rate of a large bf16 matmul on random values, in a short burst."""
    import torch

    matrix = torch.randn(8192, 8192, dtype=torch.bfloat16, device="cuda")
    events = [torch.cuda.Event(enable_timing=True) for _ in range(14)]  # type: ignore[no-untyped-call]
    for event in events:
        torch.mm(matrix, matrix.T)
        event.record()
    torch.cuda.synchronize()
    time_ms = statistics.median(first.elapsed_time(second) for first, second in itertools.pairwise(events))
    return float(2 * len(matrix) ** 3 / time_ms / 1e9)


def measure(bench: Bench, rows: Sequence[str]) -> Iterator[tuple[str, Figures]]:
    """Start the contenders of these rows together, and then time one after the other."""
    import torch

    bench.write_inputs(rows)
    contenders = {
        row: bench.whole_runs(row) if row.endswith("whole_run") else bench.contenders(row)
        for row in rows
        if row != "curves"
    }
    software = {"gpu": torch.cuda.get_device_name(), "python": sys.version.split()[0], "torch": version("torch")}
    if "curves" in rows:
        yield "curves", bench.curves() | software
    for contender in bench.started:
        contender.wait_until_ready()
    for row, own in contenders.items():
        figures: Figures = {"matmul_tflops": round(matmul_tflops())} if row in PRETRAININGS else {}
        if friend := own.pop("friend", None):
            (friend.folder / GO).touch()
        figures |= {name: contender.take_turn() for name, contender in own.items()}
        shutil.rmtree(own["ours"].folder / "home", ignore_errors=True)
        if row in PRETRAININGS:
            figures["of_matmul_rate"] = round(figures["ours"].get("tflops", 0) / figures["matmul_tflops"], 3)
        elif friend:
            friend.kill()
            ours = figures["ours"]
            if ours.get("events", {}).keys() >= {"averaged", "checkpoint_saved", "heldout_loss"}:
                figures["of_bare_step"] = round(ours["tokens_per_s"] / ours["bare_tokens_per_s"], 3)
        elif row.endswith("whole_run"):
            times_s = {name: figures[name]["total_s"] for name in own if "total_s" in figures[name]}
            if (our_s := times_s.pop("ours", None)) and times_s:
                figures["of_rival_time"] = round(our_s / min(times_s.values()), 2)
            for contender in own.values():
                shutil.rmtree(contender.folder / "export", ignore_errors=True)
        elif fastest := max((figures[name].get("tokens_per_s", 0) for name in own if name != "ours"), default=0):
            figures["over_rival"] = round(figures["ours"].get("tokens_per_s", 0) / fastest, 2)
        yield row, figures | software


def _count_waits() -> Figures:
    from tests.benchmarks.gpu_runs.waits import count_waits  # imports torch

    return count_waits()


def _count_uploads() -> Figures:
    from tests.benchmarks.gpu_runs.uploads import count_uploads  # imports torch

    return count_uploads()


EMULATED = {"emulated_waits": _count_waits, "emulated_uploads": _count_uploads}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=[*ROWS, *EMULATED], default=[*ROWS, *EMULATED])
    parser.add_argument("--novels", type=Path, default=ROOT / "build/novels", help="what `make build/novels` writes")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="its name, or a copy of it")
    parser.add_argument("--rivals", nargs="*", choices=RIVALS, default=list(RIVALS))
    parser.add_argument("--unsloth-python", default=sys.executable, help="that of an environment with unsloth")
    parser.add_argument("--jobs", type=int, default=1, help="rows that start together; they need the memory of all")
    parser.add_argument("--folder", type=Path, help="keeps the logs [default: a temporary one]")
    arguments = parser.parse_args()
    os.environ["UNSLOTH_DISABLE_STATISTICS"] = "1"  # it would report each run
    results = Results("gpu", parser, arguments)
    with contextlib.ExitStack() as stack:
        folder = arguments.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gpu-")))
        bench = Bench(folder.resolve(), arguments)
        stack.callback(bench.kill_all)
        on_gpu = [row for row in results.missing(arguments.rows) if row not in EMULATED]
        for rows in itertools.batched(on_gpu, arguments.jobs, strict=False):
            for row, figures in measure(bench, rows):
                results.store(row, figures)
    results.measure_in_processes({row: count for row, count in EMULATED.items() if row in arguments.rows}, jobs=1)
    finish({"rows": dict(results)}, arguments)


if __name__ == "__main__":
    main()

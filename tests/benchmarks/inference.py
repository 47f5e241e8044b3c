"""How fast are `evaluate` and `chat`, beside transformers? Times the real commands with their defaults.

    python -m tests.benchmarks.inference [--json] [--rows PATTERN …]

The machine must be idle, and needs `make build/tasks`. `small` is the preset `1m`, and `large` is
SmolLM2-135M-Instruct with adapters. Both are first trained for a few steps.

    seconds          from Enter to the exit; for `chat`, to the first token
    tokens_per_s     of `chat`, after the first token
    rival            the same figures for transformers (inference_runs/rival.py); for `chat`, the faster of fp32 and bf16
"""

import fnmatch
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tokenizers import Tokenizer

from llm_node.results.forgetting import GENERAL_QUESTIONS
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.model.formats.real_models import download
from tests.net.process import command_line

BASE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TASK = ROOT / "build" / "tasks" / "bank"
NUM_EXAMPLES = 32
CHAT_TOKENS = 96
COUNTING = "Count from 1 to 30."
_LOCAL = *NETWORK, "--no-public-relays"
_RIVAL = sys.executable, "-m", "tests.benchmarks.inference_runs.rival"


@dataclass(frozen=True)
class Timing:
    """The output of a command, and the seconds from its start to its first output, its last output and its exit."""

    output: str
    first_s: float
    last_s: float
    end_s: float


@dataclass
class Inference:
    """Times the commands with the inputs of one size. All files are in `folder`."""

    folder: Path
    is_large: bool

    def rows(self) -> dict[str, Callable[[], Figures]]:
        rows = {"evaluate": self._evaluate, "chat": self._chat}
        return {f"{name}_{'large' if self.is_large else 'small'}": measure for name, measure in rows.items()}

    @cached_property
    def _run_options(self) -> list[str]:
        """Writes the data. Some conversations teach counting, so that `chat` has a long answer to write."""
        lines = {name: (TASK / name).read_text().splitlines()[:NUM_EXAMPLES] for name in ("train.jsonl", "test.jsonl")}
        for first in range(1, 5 if self.is_large else 50):
            answer = {"role": "assistant", "content": ", ".join(map(str, range(first, first + 30)))}
            messages = [{"role": "user", "content": f"Count from {first} to {first + 29}."}, answer]
            lines["train.jsonl"].append(json.dumps({"messages": messages}))
        for name, conversations in lines.items():
            (self.folder / name).write_text("\n".join(conversations))
        if not self.is_large:
            return ["--model=1m", "--data=train.jsonl", "--epochs=6"]
        download(BASE_MODEL)
        return [f"--model={BASE_MODEL}", "--lora=16", "--data=train.jsonl", "--epochs=1"]

    @cached_property
    def _trained_home(self) -> str:
        """Trains the run and exports it to the folder `model`. Returns the option that names its home."""
        self._seconds("train", *self._run_options, "--output=model", "--home=trained", "--http=127.0.0.1:0", *_LOCAL)
        return "--home=trained"

    def _evaluate(self) -> Figures:
        figures = self._seconds("evaluate", "--data=test.jsonl", self._trained_home)
        rival = self._time(*_RIVAL, "evaluate", "model", ".", *(GENERAL_QUESTIONS if self.is_large else ()))
        return figures | {"rival": {"seconds": round(rival.end_s, 2)}}

    def _chat(self) -> Figures:
        def speed(timing: Timing) -> Figures:
            tokenizer = Tokenizer.from_file(str(self.folder / "model" / "tokenizer.json"))
            num_tokens = len(tokenizer.encode(timing.output.strip(), add_special_tokens=False).ids)
            rate = (num_tokens - 1) / (timing.last_s - timing.first_s)
            return {"seconds": round(timing.first_s, 2), "tokens": num_tokens, "tokens_per_s": round(rate, 1)}

        figures = speed(self._time(*command_line("chat", COUNTING, f"--max-tokens={CHAT_TOKENS}", self._trained_home)))
        rivals = [
            speed(self._time(*_RIVAL, "chat", "model", dtype, str(CHAT_TOKENS), COUNTING)) | {"dtype": dtype}
            for dtype in ("float32", "bfloat16")
        ]
        return figures | {"rival": max(rivals, key=lambda rival: rival["tokens_per_s"])}

    def _seconds(self, *arguments: str) -> Figures:
        return {"seconds": round(self._time(*command_line(*arguments)).end_s, 2)}

    def _time(self, *command: str) -> Timing:
        variables = {
            "PYTHONPATH": str(ROOT),
            "HF_HUB_OFFLINE": "1",
            "TORCHINDUCTOR_CACHE_DIR": str(self.folder),  # our cache, which has the trials of models
        }
        output = b""
        times_s = []
        started_s = time.perf_counter()
        with subprocess.Popen(
            command, cwd=self.folder, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            while chunk := os.read(process.stdout.fileno(), 1 << 16):
                output += chunk
                times_s.append(time.perf_counter() - started_s)
        if process.returncode:
            raise RuntimeError(f"{command} has failed:\n{output.decode()}")
        return Timing(output.decode(), first_s=times_s[0], last_s=times_s[-1], end_s=time.perf_counter() - started_s)


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", default=["*"], metavar="PATTERN", help="such as 'chat_*' or '*_small'")
    arguments = parser.parse_args()
    if not TASK.is_dir():
        parser.error("the task is missing; run `make build/tasks`")
    results = Results("inference", parser, arguments)
    with tempfile.TemporaryDirectory(prefix="small-") as small, tempfile.TemporaryDirectory(prefix="large-") as large:
        rows = {
            name: measure
            for folder in (small, large)
            for name, measure in Inference(Path(folder), folder == large).rows().items()
            if any(fnmatch.fnmatch(name, pattern) for pattern in arguments.rows)
        }
        results.measure(rows)
    finish({"rows": {name: results[name] for name in rows}}, arguments)


if __name__ == "__main__":
    main()

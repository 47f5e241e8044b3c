"""How long does each interface take? Times the real commands with their defaults, for a small and a large input.

    python -m tests.benchmarks.interfaces [--json] [--rows PATTERN …]

The machine must be idle, and needs Chromium and `make build/tasks`. `small` is the preset `1m`, and `large` is
SmolLM2-135M-Instruct with adapters. Both are first trained for a few steps. `estimate_large` reads the config.json of
Qwen3-30B-A3B with an empty cache. The API has 4 thousand or 17 million parameters, and the page 5 or 500 peers.

    seconds          from Enter to the exit; for `chat`, to the first token
                     `next_turn`, `api_step` and `page` are explained in their scripts in interfaces_runs/
    tokens_per_s     of `chat`, after the first token
    rival            the same figures for transformers (interfaces_runs/rival.py)

All rows take about 6 minutes.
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
from functools import cached_property, partial
from pathlib import Path

from tokenizers import Tokenizer

from llm_node.results.forgetting import GENERAL_QUESTIONS
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK, Command
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.model.formats.real_models import download
from tests.net.process import command_line

BASE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TASK = ROOT / "build" / "tasks" / "bank"
SCRIPTS = Path(__file__).with_name("interfaces_runs")
NUM_EXAMPLES = 32
CHAT_TOKENS = 96
COUNTING = "Count from 1 to 30."
QWEN3_30B = {
    "model_type": "qwen3_moe",
    "vocab_size": 151_936,
    "hidden_size": 2048,
    "num_hidden_layers": 48,
    "num_attention_heads": 32,
    "num_key_value_heads": 4,
    "head_dim": 128,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 768,
}
EXPORTS = {
    "huggingface": [],
    "gguf": ["--format=gguf"],
    "q8_0": ["--format=gguf", "--quantize=q8_0"],
    "q4_0": ["--format=gguf", "--quantize=q4_0"],
}
_LOCAL = *NETWORK, "--no-public-relays"
_RIVAL = sys.executable, "-m", "tests.benchmarks.interfaces_runs.rival"


@dataclass(frozen=True)
class Timing:
    """The output of a command, and the seconds from its start to its first output, its last output and its exit."""

    output: str
    first_s: float
    last_s: float
    end_s: float


@dataclass
class Interfaces:
    """Times the commands with the inputs of one size. All files are in `folder`."""

    folder: Path
    is_large: bool

    def rows(self) -> dict[str, Callable[[], Figures]]:
        exports = EXPORTS | ({"adapter": ["--adapter"]} if self.is_large else {})
        rows: dict[str, Callable[[], Figures]] = {
            "help": partial(self._seconds, *["train"] * self.is_large, "--help", repeats=3),
            "init": lambda: self._seconds("init", *self._run_options, "--home=new"),
            "estimate": self._estimate,
            "runs": lambda: self._seconds("runs", self._trained_home, repeats=3),
            "status": self._status,
            "evaluate": self._evaluate,
            **{f"export_{name}": partial(self._export, name, options) for name, options in exports.items()},
            "chat": self._chat,
            "next_turn": self._next_turn,
            "api_step": partial(self._script, "api_step.py", "4096" if self.is_large else "64", "api", *_LOCAL),
            "page": partial(self._script, "page.py", "500" if self.is_large else "5"),
        }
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

    def _estimate(self) -> Figures:
        (self.folder / "experts").mkdir(exist_ok=True)
        (self.folder / "experts" / "config.json").write_text(json.dumps(QWEN3_30B))
        return self._seconds("estimate", *["--model=experts", "--lora=16"] * self.is_large)

    def _status(self) -> Figures:
        """Asks the bootstrap node of a new run."""
        self._seconds("init", "waiting.toml", *self._run_options, "--home=waiting")
        arguments = ["bootstrap", "waiting.toml", "--http=127.0.0.1:0", *_LOCAL]
        with Command("waiting", arguments, folder=self.folder) as node:
            node.wait_for_link()
            return self._seconds("status", "--home=waiting", "--no-public-relays", repeats=3)

    def _export(self, name: str, options: list[str]) -> Figures:
        return self._seconds("export", name, *options, self._trained_home)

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

    def _next_turn(self) -> Figures:
        home = self._trained_home.removeprefix("--home=")
        return self._script("next_turn.py", home, COUNTING)

    def _script(self, name: str, *arguments: str) -> Figures:
        output = self._time(sys.executable, "-P", str(SCRIPTS / name), *arguments).output
        return {"seconds": round(float(output.splitlines()[-1]), 6)}

    def _seconds(self, *arguments: str, repeats: int = 1) -> Figures:
        return {"seconds": round(min(self._time(*command_line(*arguments)).end_s for _ in range(repeats)), 2)}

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
    results = Results("interfaces", parser, arguments)
    with tempfile.TemporaryDirectory(prefix="small-") as small, tempfile.TemporaryDirectory(prefix="large-") as large:
        rows = {
            name: measure
            for folder in (small, large)
            for name, measure in Interfaces(Path(folder), folder == large).rows().items()
            if any(fnmatch.fnmatch(name, pattern) for pattern in arguments.rows)
        }
        results.measure(rows)
    finish({"rows": {name: results[name] for name in rows}}, arguments)


if __name__ == "__main__":
    main()

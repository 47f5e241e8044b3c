"""Runs the real commands of a case, and keeps what they print.

A case uses `train`, unless it needs an option that only `join` has. Then it uses `init`, `bootstrap` and `join`.

The small model would be trained before a friend has joined or a round has ended. So its rounds are short, its peers
pause after each step, and they wait for each other to start.
"""

import contextlib
import functools
import json
import math
import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from llm_node.cli.main import main
from model.training.memory_estimate import MemoryEstimate
from model.training.recipe_trial import RecipeTrial
from node.learners.full_model_learner import FullModelLearner
from node.pipeline.steps import PipelineSteps
from tests import ROOT
from tests.delivery.cases import DeliveryCase
from tests.delivery.tasks import Task, pretraining_conversations, write_conversations
from tests.events import check_names
from tests.gpu.emulated.spec import KIND, GpuSpec
from tests.gpu.gpu import Gpu
from tests.net.process import PATIENCE_S, Event, Fork, main_with_pauses
from tests.waiting import eventually, eventually_blocking

RUN_TOKENS = 40_000
"""The length of a run with the small model."""
NETWORK = "--listen=/ip4/127.0.0.1/tcp/0", "--no-port-mapping"
NUM_LAST_LINES = 10
_FORMAT_OPTIONS = {"merged": [], "adapter": ["--adapter"], "gguf": ["--format=gguf"]}


class Commands(contextlib.ExitStack):
    """Named processes that run in `folder`. Leaving the `with` block kills them. One that fails raises AssertionError."""

    def __init__(self, folder: Path, *, patience_s: float = PATIENCE_S) -> None:
        super().__init__()
        self.folder = folder
        self._patience_s = patience_s
        self._temporary = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._processes: dict[str, Fork] = {}

    def join_arguments(self, peer: str, *, host: str) -> list[str]:
        """The command that joins with the link which `host` prints."""
        link = self.wait(lambda: re.search(r"(llmnode1\w+)\s", self.log(host)), host)[1]
        return ["join", f"--peer={link}", f"--home={peer}", "--threads=1", *NETWORK]

    def events_in(self, home: str, name: str) -> list[Event]:
        """The events with this name."""
        check_names(name)
        text = "".join(file.read_text() for file in self.folder.glob(f"{home}/runs/*/events.jsonl"))
        return [event for event in map(json.loads, text.split("\n")[:-1]) if event["event"] == name]

    def start(self, name: str, arguments: list[str], program: Callable[[], None] = main) -> None:
        log = self.folder / f"{name}.log"
        log.touch()
        program = functools.partial(_run_in_folder, program, self.folder)
        process = self._processes[name] = Fork(arguments, temporary=self._temporary, errors=log, program=program)
        process.stdout.close()
        self.callback(process.wait)
        self.callback(process.kill)

    def wait(self, condition: Callable[[], Any], name: str) -> Any:
        """The first true value of `condition`, which must come before the command `name` ends or another one fails.

        The error for a timeout has the last lines of all commands.
        """
        deadline_s = time.monotonic() + self._patience_s

        def poll() -> Any:
            codes = {command: process.returncode for command, process in self._processes.items()}
            if found := condition():
                return found
            for command, code in codes.items():
                assert code is None or (code == 0 and command != name), self._last_lines(command)
            if time.monotonic() >= deadline_s:
                heading = f"Timed out after waiting {self._patience_s:g} s for {name}"
                raise AssertionError("\n".join([heading, *map(self._last_lines, codes)]))
            return None

        return eventually_blocking(poll, timeout_s=math.inf, poll_s=0.2)

    def finish(self, name: str, exit_codes: tuple[int, ...] = (0,)) -> None:
        self.wait(lambda: self._processes[name].returncode in exit_codes, name)

    def _last_lines(self, name: str) -> str:
        code = self._processes[name].returncode
        state = "is still running" if code is None else f"has ended with exit code {code}"
        return "\n    ".join([f"{name} {state}:", *self.log(name).splitlines()[-NUM_LAST_LINES:]])

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")


class CaseRun(Commands):
    """The processes of one case.

    Args:
        model: the value of `--model`.
        folder: takes the data, the homes, the exports, and a log of each command.
    """

    def __init__(self, case: DeliveryCase, task: Task, *, model: str, folder: Path) -> None:
        super().__init__(folder)
        self.case = case
        self._model = model
        self._peers = ["first"] if case.peers == "one" else ["first", "friend"]
        write_conversations(folder / "shared.jsonl", task.conversations)
        for number, peer in enumerate(self._peers):
            write_conversations(folder / f"{peer}.jsonl", task.conversations[number :: len(self._peers)])

    @property
    def uses_train(self) -> bool:
        return self.case.machine != "little" and self.case.precision == "auto"

    @property
    def exporting_home(self) -> Path:
        """Only the owner of local data can measure an export on it."""
        return self.folder / ("first" if self.case.data == "local" and not self.uses_train else "organiser")

    def train(self) -> None:
        """Run the case until all peers have ended."""
        if self.uses_train:
            own_data = ["--own-data=first.jsonl"] * (self.case.data == "local")
            first = [
                "train",
                "--share-secrets",
                *self._run_options(),
                *own_data,
                "--output=merged",
                "--http=127.0.0.1:0",
                *NETWORK,
            ]
            first += ["--home=organiser", "--threads=1"]
        else:
            self.start("init", ["init", *self._run_options(), "--home=organiser"])
            self.finish("init")
            self.start("bootstrap", ["bootstrap", "run.toml", "--share-secrets", "--home=organiser", *NETWORK])
            first = [*self._join("first"), *self._machine_options()]
        self._start_peer("first", first)
        if "friend" in self._peers:
            self._start_peer("friend", self._join("friend"))
        if self.case.course == "resumed":
            self.wait(lambda: self.trained_tokens() > RUN_TOKENS / 4 and self.events("first", "step"), "first")
            (self.folder / "first.ready").unlink()  # otherwise the friend could finish the run alone
            self._processes["first"].send_signal(signal.SIGINT)
            self.finish("first", exit_codes=(0, 130))
            (self.folder / "first.log").rename(self.folder / "interrupted.log")
            self._start_peer("first", first)
        for peer in self._peers:
            self.finish(peer)

    def export(self, format: str) -> str:
        """Write the export into the folder with the format's name. Returns what the command has printed."""
        if format == "merged" and self.uses_train:
            return self.log("first")
        base = [f"--base={self._model}"] * (format == "adapter" and self.exporting_home.name != "organiser")
        self.start(format, ["export", format, *_FORMAT_OPTIONS[format], *base, f"--home={self.exporting_home}"])
        self.finish(format)
        return self.log(format)

    def events(self, node: str, name: str) -> list[Event]:
        """The events with this name, of "first", "friend", or the bootstrap node "organiser"."""
        return self.events_in("organiser/runs/*/peer" if node == "first" and self.uses_train else node, name)

    def trained_tokens(self) -> int:
        steps = [step for peer in self._peers for step in self.events(peer, "step")]
        return sum(step["tokens"] for step in steps if not step.get("stage"))

    def _run_options(self) -> list[str]:
        case = self.case
        options = {
            "scratch": ["--from-scratch"],
            "adapters": ["--lora=16"],
            "4bit": ["--base-bits=4"],
            "shared": ["--data=shared.jsonl"],
            "local": ["--data=local", f"--heldout={self._public_data()}"],
            "memorized": ["--data=shared.jsonl", "--memorize"],
            "stages": ["--stages=2"],
            case.outer: [f"--outer-optimizer={case.outer}"],
        }
        chosen = [option for level in case.levels for option in options.get(level, [])]
        return [f"--model={self._model}", f"--min-peers={len(self._peers)}", *chosen, *_schedule_options(case)]

    def _public_data(self) -> Path:
        """The organiser's public text. Its loss rises during fine-tuning, so it must not choose the final model."""
        if self.case.model == "real":
            return ROOT / "LICENSE"
        return write_conversations(self.folder / "public.jsonl", pretraining_conversations()[:60])

    def _machine_options(self) -> list[str]:
        """`--memory` cannot make the small model stream, because the program needs far more memory than the weights."""
        return [f"--precision={self.case.precision}", *["--save-memory"] * (self.case.machine == "little")]

    def _join(self, peer: str) -> list[str]:
        data = [f"--data={peer}.jsonl"] * (self.case.data == "local")
        return [*self.join_arguments(peer, host="first" if self.uses_train else "bootstrap"), *data]

    def _start_peer(self, peer: str, arguments: list[str]) -> None:
        program: Callable[[], None] = main if self.case.model == "real" else main_with_pauses
        # The emulated GPU is so slow that it might get no stage beside a CPU.
        if self.case.machine == "gpu" and (peer == "first" or self.case.peers == "stages"):
            program = Gpu(spec=GpuSpec(), kind=KIND, folder=self.folder / f"{peer}-gpu").program
        if self.case.machine == "offloading" and peer == "first":
            program = functools.partial(_offload, Gpu(spec=GpuSpec(), kind=KIND, folder=self.folder / "gpu").program)
        if self.case.course == "resumed":  # --min-peers holds only for the first start
            program = functools.partial(_step_together, program, peer=peer, peers=self._peers)
        self.start(peer, arguments, program)


def _schedule_options(case: DeliveryCase) -> list[str]:
    """The length, the rounds and the learning rate. All other settings keep their defaults."""
    if case.model == "real":
        # With the default interval, there would be no earlier model to choose.
        return {"shared": ["--epochs=1"], "local": ["--set=sync.snapshot_interval_s=40"]}.get(case.data, [])
    rounds = ["--set=sync.planned_round_s=2", "--set=sync.snapshot_interval_s=6"]
    if case.weights == "barely":
        return [*rounds, "--set=inner.lr=1e-6"]
    # The default rates for fine-tuning suit models that are hundreds of times as large.
    rates = {"all": ["--set=inner.lr=3e-4"], "adapters": ["--set=inner.lr=2.5e-3"] * (case.data == "memorized")}
    return [*rounds, f"--tokens={RUN_TOKENS}", *rates.get(case.weights, [])]


def _run_in_folder(program: Callable[[], None], folder: Path) -> None:
    os.chdir(folder)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    print("$", *sys.argv, flush=True)  # noqa: T201
    program()


def _offload(program: Callable[[], None]) -> None:
    """Run a peer that offloads. Any GPU that has room for the small model's activations would have room for its weights.
    Offloading needs bf16, which the noisy timings of the emulated GPU may not choose."""
    mock.patch.object(RecipeTrial, "matmul_s", return_value=1.0).start()
    possible = MemoryEstimate.possible_optimizations
    mock.patch.object(MemoryEstimate, "needs_offloading", lambda estimate: estimate.has_vram).start()
    mock.patch.object(MemoryEstimate, "possible_optimizations", lambda estimate: possible(estimate)[-1:]).start()
    program()


def _step_together(program: Callable[[], None], *, peer: str, peers: list[str]) -> None:
    """Run a peer that takes steps only while all other peers are ready to train."""

    def waiting(step: Callable[..., Any]) -> Callable[..., Any]:
        async def wait_and_step(*arguments: Any) -> Any:
            await eventually(are_all_ready)
            return await step(*arguments)

        return wait_and_step

    announce_once = functools.cache(Path(f"{peer}.ready").touch)

    def are_all_ready() -> bool:
        announce_once()
        return all(Path(f"{name}.ready").exists() for name in peers if name != peer)

    for kind in (FullModelLearner, PipelineSteps):
        mock.patch.object(kind, "step", waiting(kind.step)).start()
    program()

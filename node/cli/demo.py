"""Runs the demo: a whole run on this machine.

It starts the commands that users would type (`init`, `bootstrap`, `join` for every peer, `export`,
`generate`), each in its own process, and shows their progress.
"""

import contextlib
import json
import os
import queue
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn

import psutil
from rich.console import Console
from rich.live import Live
from rich.table import Table

from llm_node._command import command_line
from node.cli.pasting import pasteable
from node.cli.safe_stream import safe_stream
from protocol.errors import UserError

SETTINGS = {
    "inner.sequence_tokens": 128,
    "inner.step_sequences": 16,
    "sync.round_s": 6.0,
    "sync.snapshot_rounds": 2,
}
"""With these settings, a model of a million parameters learns visibly within two minutes on two cores."""
MAX_CHARS = 6_000_000
PROMPT = "import os\n\n\ndef read_"
START_TIMEOUT_S = 300.0
PATIENCE = 4.0
"""The demo fails when it takes this many times the planned time."""
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("LLM_NODE_")}
"""Without the user's options for `join`, which are meant for a real run."""
ENVIRONMENT |= {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}  # all processes share this machine's cores
MARKER = ".llm-node-demo"
"""This file marks the folder of a demo, which the next demo may delete."""


@dataclass
class Child:
    """One process of the swarm, and the latest event of each kind that it printed."""

    name: str
    process: subprocess.Popen[str]
    latest: dict[str, dict[str, Any]] = field(default_factory=dict)
    exchanges: int = 0


def run_demo(folder: Path, *, peers: int, rounds: int, seed: int) -> dict[str, Any]:
    """Train with `peers` peers for `rounds` rounds, with all files below `folder`; returns the results for `--json`.

    Raises:
        UserError: the folder cannot be used, or one of the commands failed; then the error includes its message.
    """
    folder = folder.absolute()
    try:
        if folder.exists() and not (folder / MARKER).exists() and any(folder.iterdir()):
            raise UserError(f"{folder} contains files that are not from a demo; name another folder with --dir")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        (folder / MARKER).touch()
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error.strerror}; name another folder with --dir") from None
    return _Demo(folder).run(peers=peers, rounds=rounds, seed=seed)


class _Demo:
    """The processes of one demo, with their files below `folder`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._console = Console(file=safe_stream(sys.stderr), highlight=False)
        self._events: queue.Queue[tuple[Child, dict[str, Any] | None]] = queue.Queue()
        self._children: list[Child] = []

    def run(self, *, peers: int, rounds: int, seed: int) -> dict[str, Any]:
        """Start all processes, show their progress until the run ends, and continue a text with the model."""
        started_s = time.monotonic()
        home = f"--home={self._folder / 'peer-1'}"
        with self._ending_all_children():
            settings = [f"--set={key}={json.dumps(value)}" for key, value in SETTINGS.items()]
            files = [str(self._folder / "run.toml"), f"--home={self._folder / 'bootstrap'}"]
            sizes = ["--model=1m", "--data=stdlib", f"--max-chars={MAX_CHARS}", f"--seed={seed}"]
            self._command("init", *files, "--name=demo", *sizes, *settings, f"--set=sync.total_rounds={rounds}")
            link = self._start_bootstrap()
            joined_s = time.monotonic()
            options = "--device=cpu", "--threads=1", "--no-compile", "--listen=/ip4/127.0.0.1/tcp/0"
            join = "join", "--peer", link, *options
            children = [self._start(f"peer-{number}", *join) for number in range(1, peers + 1)]
            self._watch(children, planned_s=rounds * float(SETTINGS["sync.round_s"]))
            result = _result(children) | {"seconds": round(time.monotonic() - joined_s, 1)}
            self._command("export", str(self._folder / "exported"), home)
            sample = self._command("generate", PROMPT, "--max-tokens=80", home)
        self._console.print("\n[bold]A text continued by the trained model[/bold]")
        self._console.print(sample.strip(), markup=False)
        result |= {
            "checkpoint": str(self._folder / "exported"),
            "total_seconds": round(time.monotonic() - started_s, 1),
        }
        self._console.print(f"\n{summary_sentence(result)}")
        self._console.print(pasteable(NEXT_STEP), markup=False, highlight=False, soft_wrap=True)
        return result

    # ---- processes

    def _command(self, *arguments: str) -> str:
        """Run one command to its end and return what it printed."""
        self._show_command(arguments)
        done = subprocess.run(command_line(*arguments), capture_output=True, text=True, env=ENVIRONMENT)
        if done.returncode:
            raise UserError(f"llm-node {arguments[0]} failed: {_last_line(done.stderr)}")
        return done.stdout

    def _start(self, name: str, *arguments: str) -> Child:
        """Start a command without waiting for its end, and read its events."""
        self._show_command(arguments)
        arguments = (*arguments, "--events", f"--name={name}", f"--home={self._folder / name}")
        with (self._folder / f"{name}.err").open("w") as errors:
            process = subprocess.Popen(
                command_line(*arguments), stdout=subprocess.PIPE, stderr=errors, text=True, env=ENVIRONMENT
            )
        child = Child(name, process)
        self._children.append(child)
        threading.Thread(target=self._read, args=(child,), daemon=True).start()
        return child

    def _show_command(self, arguments: tuple[str, ...]) -> None:
        shown = [each if len(each) < 60 else f"{each[:24]}…{each[-12:]}" for each in arguments[:3]]
        self._console.print(f"[dim]$ llm-node {' '.join(shown)} …[/dim]")

    def _read(self, child: Child) -> None:
        assert child.process.stdout is not None
        for line in child.process.stdout:
            with contextlib.suppress(ValueError):
                self._events.put((child, json.loads(line)))
        self._events.put((child, None))

    def _start_bootstrap(self) -> str:
        listen = ("--listen=/ip4/127.0.0.1/tcp/0", "--http=127.0.0.1:0")
        child = self._start("bootstrap", "bootstrap", str(self._folder / "run.toml"), *listen)
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while "serving" not in child.latest:
            self._take_event(deadline_s)
        page = child.latest.get("web_page", {}).get("url")
        self._console.print(f"Open [bold]{page}[/bold] in a browser to watch the swarm while the demo runs.")
        return str(child.latest["serving"]["link"])

    @contextlib.contextmanager
    def _ending_all_children(self) -> Iterator[None]:
        """At the end of the block, also after a signal, end every process of the demo."""
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) == signal.SIG_DFL:  # under `nohup`, SIGHUP stays ignored
                signal.signal(number, _interrupt)
        try:
            yield
        finally:
            processes = psutil.Process().children()  # also one that was just being started when a signal came
            for process in processes:
                process.terminate()
            _, left = psutil.wait_procs(processes, timeout=10)
            for process in left:
                process.kill()
            psutil.wait_procs(left)

    # ---- events

    def _watch(self, peers: list[Child], *, planned_s: float) -> None:
        deadline_s = time.monotonic() + START_TIMEOUT_S + PATIENCE * planned_s
        with Live(_table(peers), console=self._console, refresh_per_second=2) as live:
            while not all("summary" in peer.latest for peer in peers):
                self._take_event(deadline_s)
                live.update(_table(peers))

    def _take_event(self, deadline_s: float) -> None:
        try:
            child, event = self._events.get(timeout=max(0.0, deadline_s - time.monotonic()))
        except queue.Empty:
            raise UserError("the demo takes much longer than planned; close other programs and try again") from None
        if event is None:
            if "summary" not in child.latest:
                child.process.wait()
                reason = _last_line((self._folder / f"{child.name}.err").read_text())
                raise UserError(f"{child.name} ended before the run was complete: {reason}")
            return
        child.latest[event["event"]] = event
        if event["event"] == "exchange" and event["outcome"] in ("averaged", "clipped"):
            child.exchanges += 1


def _result(peers: list[Child]) -> dict[str, Any]:
    summaries = [peer.latest["summary"] for peer in peers]
    return {
        "peers": len(peers),
        "val_loss_start": round(sum(each["val_loss_start"] for each in summaries) / len(peers), 4),
        "val_loss_end": round(sum(each["val_loss_end"] for each in summaries) / len(peers), 4),
        "agreed": all(each["agreed"] for each in summaries),
        "rounds": min(each["rounds"] for each in summaries),
        "exchanges_ok": sum(each["exchanges_ok"] for each in summaries) // 2,  # both partners count it
        "exchanges_failed": sum(each["exchanges_failed"] for each in summaries),
        "bytes_sent": sum(each["sent_bytes"] for each in summaries),
        "tokens": sum(each["tokens"] for each in summaries),
        "time_to_first_step_s": round(max(each["time_to_first_step_s"] or 0.0 for each in summaries), 2),
    }


def summary_sentence(result: dict[str, Any]) -> str:
    """The results in words; `result` is what `run_demo` returns."""
    fall = 100 * (1 - result["val_loss_end"] / result["val_loss_start"])
    return (
        f"[bold]Held-out loss {result['val_loss_start']:.3f} → {result['val_loss_end']:.3f}[/bold] (−{fall:.0f} %) "
        f"with {result['peers']} peer{'s' * (result['peers'] > 1)}, {result['exchanges_ok']} exchanges, "
        f"{result['tokens']:,} tokens, {result['bytes_sent'] / 1e6:.0f} MB sent, {result['seconds']:.0f} s. The model is in "
        f"{result['checkpoint']}; Hugging Face transformers can load it."
    )


NEXT_STEP = (
    "Next, train on your data: `llm-node init run.toml --name mine --data FOLDER`\n"
    "Then `llm-node bootstrap run.toml` prints the command for your volunteers."
)


def _table(peers: list[Child]) -> Table:
    table = Table("peer", "round", "loss", "held-out loss", "averaged", "last exchange")
    for peer in peers:
        step = peer.latest.get("step", {})
        last = peer.latest.get("exchange", {})
        state = "done" if "summary" in peer.latest else str(step.get("round", "starting"))
        measured = peer.latest.get("finished") or peer.latest.get("validation")
        held_out = f"{measured['loss']:.3f}" if measured else "–"
        outcome = f"{last['outcome']} in {last['seconds']:.1f} s" if last else "–"
        if last and last["outcome"] == "alone":
            outcome = "no partner was free"
        table.add_row(peer.name, state, str(step.get("loss", "")), held_out, str(peer.exchanges), outcome)
    return table


def _interrupt(_number: int, _frame: object) -> NoReturn:
    """Do the same as Ctrl-C. Later signals are ignored, because a closing terminal sends SIGHUP twice."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _last_line(text: str) -> str:
    lines = [line for line in text.strip().splitlines() if line.strip()]
    return lines[-1].removeprefix("llm-node: ") if lines else "no error message"

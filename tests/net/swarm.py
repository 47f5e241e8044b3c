"""A swarm of real processes on this machine that trains a tiny model on real text.

The tests of a file share one swarm, because starting it takes a while, but they can run in any order: each test asks
for the nodes that it needs (`bootstrap`, `trainers`), and nodes that an earlier test has killed are started again.
"""

import itertools
import json
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from urllib.request import urlopen

from tests import ROOT
from tests.net.process import PATIENCE_S, Fork, NodeProcess, command_line, environment, main_with_pauses
from tests.node.runs import TINY, write_corpus
from tests.waiting import eventually_blocking

RUN_SETTINGS = TINY | {
    "inner.sequence_tokens": 64,
    "inner.step_sequences": 8,
    "sync.total_s": 0,
    "sync.planned_round_s": 2.0,
    "sync.snapshot_interval_s": 10.0,
}
"""Rounds are short. A snapshot is offered for several rounds, since it takes time until peers have copied it and have
announced their copies."""
LISTEN = "--listen=/ip4/127.0.0.1/tcp/0"


def init_arguments(folder: Path, settings: dict[str, Any], model: str = "1m") -> list[str]:
    """The arguments of `llm-node` that create the run in `folder`."""
    options = [f"--set={key}={json.dumps(value)}" for key, value in settings.items()]
    data = write_corpus(folder / "corpus")
    return ["init", str(folder / "run.toml"), f"--model={model}", f"--data={data}", "--heldout-tokens=512", *options]


class RealSwarm:
    """The processes of one run. Leaving the `with` block kills them, and adds their last events to an exception.

    Args:
        folder: takes the run, and the homes of all nodes.
        settings: fields of the manifest.
        model: a preset, or the folder of a pretrained model.
        is_open: whether strangers may join.
    """

    def __init__(
        self, folder: Path, settings: dict[str, Any] = RUN_SETTINGS, *, model: str = "1m", is_open: bool = False
    ) -> None:
        self.folder = folder
        self._settings, self._model = settings, model
        self._init_options = [f"--home={folder / 'bootstrap'}", *(["--open"] if is_open else [])]
        self._numbers = itertools.count(1)
        self._bootstrap: NodeProcess | None = None
        self._trainers: list[NodeProcess] = []
        self._all: list[NodeProcess] = []
        self._link = ""
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self.temporary = self.folder / "temporary"
        self.temporary.mkdir(parents=True, exist_ok=True)
        self._cleanup.callback(self._end)
        try:
            done = self.command(*init_arguments(self.folder, self._settings, self._model), *self._init_options)
            assert done.returncode == 0, done.stderr
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        if exc is not None:
            exc.add_note("\n\n".join(node.last_events() for node in self._all))
        self._cleanup.close()

    def _end(self) -> None:
        for node in self._all:
            node.kill()

    # ---- processes

    def command(
        self, *arguments: str, python: Sequence[str] = (), program: Callable[[], None] = main_with_pauses
    ) -> subprocess.CompletedProcess[str]:
        """Run one command to its end.

        Args:
            arguments: command and options. `status` and `plan` run in a new interpreter, since they must work
                without torch. The other commands are forks.
            python: options of the interpreter, for `status` and `plan`.
            program: see `Fork`.
        """
        if arguments[0] in ("status", "plan"):
            interpreter, *line = command_line(*arguments)
            variables = environment(self.temporary)
            return subprocess.run(
                [interpreter, *python, *line], cwd=ROOT, env=variables, capture_output=True, text=True
            )
        errors = self.folder / f"command-{next(self._numbers)}.err"
        process = Fork(arguments, temporary=self.temporary, errors=errors, program=program)
        with process.stdout:
            output = process.stdout.read()
        return subprocess.CompletedProcess(arguments, process.wait(), output, errors.read_text())

    @contextmanager
    def running(self, *arguments: str, program: Callable[[], None] = main_with_pauses) -> Iterator[Fork]:
        """Start a command, and kill it at the end of the block."""
        errors = self.folder / f"command-{next(self._numbers)}.err"
        process = Fork(arguments, temporary=self.temporary, errors=errors, program=program)
        with process.stdout:
            try:
                yield process
            finally:
                process.kill()

    def start(self, name: str, *arguments: str, **options: Any) -> NodeProcess:
        """Start a node, which is killed at the end of the swarm. `options` are those of `NodeProcess`."""
        node = NodeProcess(name, arguments, folder=self.folder, temporary=self.temporary, **options)
        self._all.append(node)
        return node

    def join(self, name: str, *arguments: str, program: Callable[[], None] = main_with_pauses) -> NodeProcess:
        """Start a trainer. With the name of an earlier one, it continues from that home. It counts for `trainers`."""
        options = LISTEN, "--threads=1", "--no-compile", "--http=127.0.0.1:0"
        node = self.start(name, "join", *options, *arguments, program=program)
        self._trainers.append(node)
        return node

    @property
    def live_trainers(self) -> list[NodeProcess]:
        """The running trainers, oldest first."""
        return [node for node in self._trainers if node.is_alive]

    def bootstrap(self) -> NodeProcess:
        """The bootstrap node, started if none is running."""
        if self._bootstrap is None or not self._bootstrap.is_alive:
            others = [f"--peer={node.address}" for node in self.live_trainers]
            manifest = str(self.folder / "run.toml")
            self._bootstrap = self.start("bootstrap", "bootstrap", manifest, LISTEN, "--http=127.0.0.1:0", *others)
        self._link = self._bootstrap.link
        return self._bootstrap

    def through(self, node: NodeProcess) -> tuple[str, str]:
        """The options with which a new peer joins through `node`. The bootstrap node in the link may be dead by now."""
        return f"--peer={self._link or self.bootstrap().link}", f"--peer={node.address}"

    def kill_bootstrap(self) -> None:
        """Kill the bootstrap node. The next call of `bootstrap` starts another."""
        if self._bootstrap is not None:
            self._bootstrap.kill()

    def trainers(self, num_trainers: int) -> list[NodeProcess]:
        """At least `num_trainers` running trainers, oldest first. Returns after each has finished an exchange.

        With three trainers, the same one can by chance stay without a partner for several rounds. Tests that wait for
        a trainer to average therefore use two.
        """
        missing = num_trainers - len(self.live_trainers)
        if missing > 0:
            via = self.live_trainers[0] if self.live_trainers else self.bootstrap()
            for _ in range(missing):
                self.join(f"peer-{next(self._numbers)}", *self.through(via))
        marks = [(node, node.mark()) for node in self.live_trainers]
        for node, mark in marks:
            node.wait_for("exchange", since=mark)
        return self.live_trainers

    def only(self, num_trainers: int) -> list[NodeProcess]:
        """Exactly `num_trainers` running trainers. The newest ones are stopped, or new ones are started."""
        for node in self.live_trainers[num_trainers:]:
            node.interrupt()
        return self.trainers(num_trainers)


def status_until(node: NodeProcess, condition: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
    """The first status document of the node's status page that satisfies `condition`.

    Raises:
        AssertionError: no such document came in time.
        OSError: the connection broke.
    """
    document: dict[str, Any] = {}

    def holds() -> bool:
        nonlocal document
        with urlopen(f"{node.page.rstrip('/')}/api/v1/status", timeout=PATIENCE_S) as answer:
            document = json.load(answer)
        return condition(document)

    eventually_blocking(holds, poll_s=0.2)
    return document


def peer_in(document: dict[str, Any], peer_id: str) -> dict[str, Any] | None:
    """The entry of a peer in a status document; None if it has none."""
    return next((peer for peer in document["peers"] if peer["peer"] == peer_id), None)

"""The folder of a long run. The report is made only from its files, so it can be made again at any time."""

import contextlib
import json
import os
import shlex
import subprocess
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from protocol.helpers.atomic_files import write_atomically
from tests.net.process import ROOT, command_line

COMMAND_S = 600.0
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("LLM_NODE_", "OMP_"))}
ENVIRONMENT |= {"PYTHONUNBUFFERED": "1", "PYTHONPATH": str(ROOT)}


class Folder:
    """Writes and reads the files, and runs short commands with a log."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def home(self, name: str) -> Path:
        return self.path / "homes" / name

    def log(self, name: str) -> Path:
        return self.path / "logs" / f"{name}.log"

    def write(self, name: str, document: object) -> None:
        write_atomically(self.path / name, [json.dumps(document, indent=1).encode()])

    def read(self, name: str) -> Any:
        return json.loads((self.path / name).read_text())

    def append(self, name: str, **fields: object) -> None:
        with (self.path / name).open("a") as file:
            file.write(json.dumps({"t": round(time.time(), 1), **fields}) + "\n")

    def lines(self, name: str | Path) -> list[dict[str, Any]]:
        """The complete lines of a JSONL file; none if it is missing."""
        path = self.path / name
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def note(self, text: str, *, is_problem: bool = False) -> None:
        """Add to the journal, and print. A closed terminal must not end the run."""
        self.append("journal.jsonl", text=text, is_problem=is_problem)
        with contextlib.suppress(OSError):
            print(time.strftime("%H:%M:%S"), "PROBLEM: " * is_problem + text, flush=True)

    @contextlib.contextmanager
    def attempt(self, what: str, problems: list[str] | None = None) -> Iterator[None]:
        """Note an error in the block and go on, because one failed step must not cost hours of training.

        Args:
            problems: gets the error, which then does not count as a problem of the run in the journal.
        """
        try:
            yield
        except Exception as error:
            with (self.path / "errors.txt").open("a") as file:
                traceback.print_exc(file=file)
            text = f"{what} failed: {type(error).__name__}: {error}"
            self.note(text, is_problem=problems is None)
            if problems is not None:
                problems.append(text)

    def llm_node(self, *arguments: str) -> str:
        return self.run(arguments[0], command_line(*arguments))

    def run(self, name: str, command: Sequence[str], *, timeout_s: float = COMMAND_S) -> str:
        """The standard output of a command. Both its outputs are added to the log of this name."""
        with self.log(name).open("a") as log:
            print("$", shlex.join(command), file=log, flush=True)
            done = subprocess.run(
                command,
                cwd=self.path,
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                timeout=timeout_s,
            )
            log.write(output := done.stdout.decode(errors="replace"))
        if done.returncode:
            raise RuntimeError(f"exit code {done.returncode}; see {self.log(name)}")
        return output

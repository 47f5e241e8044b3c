"""What a service consists of, and the steps that install or remove it.

A home can have only one node, so it has at most one service. The steps are data, so `--dry-run` shows the real ones.
"""

import contextlib
import hashlib
import os
import re
import shlex
import subprocess
import textwrap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import psutil

from protocol.errors import UserError

RESTART_S = 300
"""Pause after a failure. A revoked invitation link fails at every start, and each start takes several seconds of CPU time."""
STOP_S = 7200
"""Time that a node has before it is killed. It is enough to hand over a billion weights at 5 Mbit/s."""
_INHERITED = re.compile(
    r"(CUDA|HIP|HSA|ROCR|ROCM|ZE|ONEAPI|SYCL|NCCL|GLOO|PYTORCH|TORCHINDUCTOR|TRITON|HF|WANDB|LIBP2P|SSL_CERT)_\w+"
    r"|PATH|LD_LIBRARY_PATH|CC|CXX|OMP_NUM_THREADS|TMPDIR|XDG_CACHE_HOME"
)
"""The variables that begin with LLM_NODE_ are missing, because they become options."""
_PATH_ENDINGS = "_HOME", "_CACHE", "DIR", "_FILE"


@dataclass(frozen=True, kw_only=True)
class Job:
    """What a service runs."""

    arguments: list[str]
    """The program and its arguments. All users of the machine can see them with `ps`."""
    variables: dict[str, str] = field(default_factory=dict)
    """Its environment. Only the owner can read it, because it has the invitation link and may have tokens."""


def inherited_variables() -> dict[str, str]:
    """The variables of this process that change what a node does. A service inherits none, and starts in another folder."""
    return {
        name: os.path.abspath(os.path.expanduser(value)) if value and name.endswith(_PATH_ENDINGS) else value
        for name, value in sorted(os.environ.items())
        if _INHERITED.fullmatch(name)
    }


@dataclass(frozen=True)
class WriteFile:
    """Creates a file. A private one can be read only by its owner."""

    path: Path
    text: str
    is_private: bool = False

    def describe(self) -> str:
        lines = textwrap.indent(self.text.rstrip(), "    ")
        return f"write {self.path}{' (only you can read it)' * self.is_private}:\n{lines}"

    def apply(self) -> None:
        try:
            self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path.unlink(missing_ok=True)  # an existing file would keep its mode
            descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if self.is_private else 0o644)
            with open(descriptor, "w", encoding="utf-8") as file:
                file.write(self.text)
        except OSError as error:
            raise UserError(f"cannot write {self.path}: {error.strerror}; check its folder") from None


@dataclass(frozen=True)
class DeleteFile:
    """Deletes a file if it exists."""

    path: Path

    def describe(self) -> str:
        return f"delete {self.path}"

    def apply(self) -> None:
        try:
            self.path.unlink(missing_ok=True)
        except OSError as error:
            raise UserError(f"cannot delete {self.path}: {error.strerror}; check its folder") from None


@dataclass(frozen=True)
class RunProgram:
    """Runs a program. If it fails, the error ends with `remedy`."""

    arguments: list[str]
    remedy: str
    is_optional: bool = False
    """Whether the next steps are taken even if this one fails."""

    def describe(self) -> str:
        return f"run {shlex.join(self.arguments)}"

    def apply(self) -> str:
        """Returns what the program has printed."""
        try:
            done = subprocess.run(self.arguments, capture_output=True, text=True, errors="replace")
        except OSError as error:
            raise UserError(f"cannot run {self.arguments[0]}: {error.strerror}; {self.remedy}") from None
        if done.returncode:
            reason = " ".join(done.stderr.split())[:200] or f"exit code {done.returncode}"
            raise UserError(f"{shlex.join(self.arguments)} failed ({reason}); {self.remedy}")
        return done.stdout


@dataclass(frozen=True)
class StopNode:
    """Sends SIGTERM to the process whose `pid = N` a program prints, and waits until it has ended."""

    show: RunProgram

    def describe(self) -> str:
        return f"stop the node, and wait up to {STOP_S // 3600} hours while it hands over its training"

    def apply(self) -> None:
        with contextlib.suppress(UserError, psutil.Error):  # it is not running, or the next step kills it
            if found := re.search(r"^\s*pid = (\d+)$", self.show.apply(), re.MULTILINE):
                node = psutil.Process(int(found[1]))
                node.terminate()
                node.wait(STOP_S)


Step = WriteFile | DeleteFile | RunProgram | StopNode


class ServiceManager(Protocol):
    """The operating system's service manager, for the service of one home."""

    file: Path
    """Exists while the service is installed."""
    log_command: list[str]
    """Shows the node's output as it comes."""

    def install_steps(self, job: Job) -> list[Step]:
        """Start the job now, at every login, and after a failure."""

    def remove_steps(self) -> list[Step]:
        """Stop the job, and delete the files of `install_steps`."""

    def state(self) -> tuple[bool, str]:
        """Whether the node is running, and its state in words."""


def service_name(home: Path) -> str:
    """`llm-node` for the default home; for another one, with a hash of its path."""
    place = home.resolve()
    if place == Path(os.path.expanduser("~/.llm-node")).resolve():
        return "llm-node"
    return f"llm-node-{hashlib.sha256(os.fsencode(place)).hexdigest()[:8]}"


def apply_steps(steps: list[Step]) -> list[str]:
    """Take the steps, and return the errors of the optional ones.

    Raises:
        UserError: a step has failed. The files that earlier steps have written are deleted.
    """
    warnings = []
    for number, step in enumerate(steps):
        try:
            step.apply()
        except UserError as error:
            if isinstance(step, RunProgram) and step.is_optional:
                warnings.append(str(error))
                continue
            for earlier in steps[:number]:
                if isinstance(earlier, WriteFile):
                    DeleteFile(earlier.path).apply()
            raise
    return warnings

"""Contenders may start side by side, but each is timed while it has the GPU and the CPU to itself.

A contender writes READY into its folder when it has started, waits for GO, and ends by writing RESULT. Their processes are
other programs, so these files are all that they share with this module.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from tests import ROOT
from tests.benchmarks.results import Figures

READY, GO, RESULT = "ready", "go", "result.json"
_POLL_S = 0.1


class Contender:
    """A process that gets `folder` as its working directory, and writes its output into `log` there."""

    def __init__(self, command: Sequence[str | Path], folder: Path, *, imports_project: bool) -> None:
        folder.mkdir(parents=True)
        self.folder = folder
        environment = os.environ | {"PYTHONPATH": str(ROOT) if imports_project else ""}
        with (folder / "log").open("w") as log:
            self._process = subprocess.Popen(
                command,
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def wait_until_ready(self) -> None:
        self._wait_for(READY)

    def take_turn(self) -> Figures:
        """Let it train, and end it. If it fails, the figures have only its last line as `failure`."""
        (self.folder / GO).touch()
        has_result = self._wait_for(RESULT)
        self.kill()
        if has_result:
            return dict(json.loads((self.folder / RESULT).read_text()))
        log = (self.folder / "log").read_text(errors="replace").strip()
        sys.stderr.write(f"{log[-2000:]}\n")
        return {"failure": log.rpartition("\n")[2][:200]}

    def kill(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            for child in (
                psutil.Process(self._process.pid).children(recursive=True) if self._process.poll() is None else ()
            ):
                with contextlib.suppress(psutil.NoSuchProcess):
                    child.send_signal(signal.SIGKILL)
        self._process.kill()
        self._process.wait()

    def _wait_for(self, name: str) -> bool:
        while not (self.folder / name).exists() and self._process.poll() is None:
            time.sleep(_POLL_S)
        return (self.folder / name).exists()

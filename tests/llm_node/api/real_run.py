"""A real bootstrap node for a custom run, and real scripts that take part."""

import contextlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from tests import ROOT
from tests.llm_node.cli.runner import done
from tests.net.process import NodeProcess, environment
from tests.net.swarm import LISTEN

EXAMPLES = ROOT / "docs" / "examples"


_WITH_PAUSES = """
import json, os, runpy, sys, time, llm_node
step = llm_node.Swarm.step
llm_node.Swarm.step = lambda *args, **options: (time.sleep(0.05), step(*args, **options))
Host, changes = llm_node.Host, json.loads(sys.argv[1])
llm_node.Host.__init__.__kwdefaults__["options"] = ["--http=127.0.0.1:0", "--listen=" + os.environ["LLM_NODE_LISTEN"]]
llm_node.Host = lambda name, **run: Host(name, **run | changes)
del sys.argv[:2]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs a script with a pause after each step, so that it leaves the CPU to other tests, and with other arguments of `Host`."""


class RealRun:
    """The processes of the run in `folder/run.toml`. The organiser's home is `folder/bootstrap`."""

    def __init__(self, folder: Path, temporary: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self.home = folder / "bootstrap"
        self.temporary = temporary
        self._cleanup = cleanup

    def publish(self, **sync: Any) -> str:
        """Change these fields of the section `sync`, start the bootstrap node, and return its link."""
        path = self.folder / "run.toml"
        manifest = manifest_from_toml(path.read_text())
        path.write_text(manifest_to_toml(manifest.model_copy(update={"sync": manifest.sync.model_copy(update=sync)})))
        arguments = "bootstrap", str(path), LISTEN, "--http=127.0.0.1:0"
        self.bootstrap = NodeProcess("bootstrap", arguments, folder=self.folder, temporary=self.temporary)
        self._cleanup.callback(self.bootstrap.kill)
        return self.bootstrap.link

    def command(self, *arguments: object) -> str:
        """Run a command of the organiser, and return its output."""
        return done(*arguments, f"--home={self.home}")

    def example(self, path: Path, *arguments: object, **host: object) -> subprocess.Popen[str]:
        """Start a script of docs/examples. `host` replaces arguments of its `Host`."""
        return self.script("-c", _WITH_PAUSES, json.dumps(host), path, *arguments)

    def script(self, *arguments: object) -> subprocess.Popen[str]:
        """Start Python in the run's folder. Its standard error is part of its output.

        Like a user's script, it sees only `llm_node`. With the checkout on its path, it would get our `kernels`.
        """
        process = subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            cwd=self.folder,
            env=environment(self.temporary) | {"LLM_NODE_LISTEN": LISTEN.partition("=")[2]},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process


@contextlib.contextmanager
def real_run(folder: Path) -> Iterator[RealRun]:
    """Leaving the block kills all processes of the run."""
    with tempfile.TemporaryDirectory(prefix="net-") as temporary, contextlib.ExitStack() as cleanup:
        yield RealRun(folder, Path(temporary), cleanup)


def read_until(script: subprocess.Popen[str], text: str) -> str:
    """Wait for the next line of a script's output that contains `text`, and return it."""
    assert script.stdout is not None
    seen = []
    for line in script.stdout:
        if text in line:
            return line.strip()
        seen.append(line)
    raise AssertionError("".join(seen))


def output_of(script: subprocess.Popen[str]) -> str:
    """Wait for a script that must succeed."""
    assert script.stdout is not None
    output: str = script.stdout.read()
    assert script.wait() == 0, output
    return output

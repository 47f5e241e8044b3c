"""`Host`: lets the first script create the run and start its bootstrap node, as `llm-node train` does.

The organiser's key is in the script's home, so `llm-node finish` and `export` work with that home. bootstrap/saved_run.py
decides whether a start continues a run.
"""

import contextlib
import inspect
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

from torch import nn

from llm_node.api.command import BackgroundCommand
from llm_node.api.errors import SwarmError
from llm_node.api.peer_interface import private_folders
from llm_node.api.runs import create_run, run_init

_POLL_S = 0.1
_MAX_LEAVING_S = 10.0


class Host:
    """Give this to `Swarm` or a callback instead of an invitation link. The script then hosts the run, and prints its link.

    The first start creates the run from the model's weights. Later starts with the same name and home continue it until
    it has ended. The next start then begins a new run, and `llm-node runs` still lists the old one.

    Args:
        name: of the run: lower-case letters, digits, - and _.
        if_changed: if `run` differs from that of an unfinished run: "stop" with an error, "resume" it with the old
            arguments, or begin a "new" run. "resume" also gives the model the weights of a run that has ended.
            If the names or shapes of the model's tensors differ, a trained run cannot be resumed.
        options: further options of `llm-node bootstrap`, such as `["--announce=/ip4/203.0.113.7/tcp/4001"]`.
        run: `days`, `samples`, `min_peers`, `unit`, `has_loss`, `buffers`, `outer_optimizer` and `settings` of `create_run`.
            By default, `has_loss` says whether this script gives a `loss`.
    """

    def __init__(
        self,
        name: str = "my-run",
        *,
        if_changed: Literal["stop", "resume", "new"] = "stop",
        options: Sequence[str] = (),
        **run: Any,
    ) -> None:
        if if_changed not in ("stop", "resume", "new"):
            raise SwarmError(f'if_changed cannot be {if_changed!r}; choose "stop", "resume" or "new"')
        if not re.fullmatch(r"[a-z0-9_-]{1,64}", name):
            raise SwarmError(
                f"{name!r} cannot be the name of a run; use at most 64 lower-case letters, digits, - and _"
            )
        known = inspect.signature(create_run).parameters.keys() - {"model", "path", "name", "home"}
        if unknown := sorted(run.keys() - known):
            raise SwarmError(f"Host has no argument {unknown[0]}; choose from {', '.join(sorted(known))}")
        self.name = name
        self.if_changed = if_changed
        self.options = options
        self.run = run


class HostedRun(BackgroundCommand):
    """Creates the run if it is new, and starts its bootstrap node.

    Attributes:
        peer_options: the options of `llm-node join` for the script's own peer.
    """

    def __init__(self, host: Host, model: nn.Module, *, has_loss: bool, home: str | os.PathLike[str] | None) -> None:
        root = Path(home or os.environ.get("LLM_NODE_HOME") or "~/.llm-node").expanduser().absolute()
        try:
            private_folders.make_private(root)  # before the weights are copied, which can take long
        except OSError as error:
            raise SwarmError(f"cannot use {error.filename or root}: {error.strerror}; choose another home") from None
        arguments = {"name": host.name, "home": root, "has_loss": has_loss} | host.run
        given = json.dumps(host.run | {"if_changed": host.if_changed}, default=sorted)
        run = json.loads(run_init(model, arguments, f"--host={given}"))
        sys.stdout.writelines(f"{line}\n" for line in run["lines"])
        self.peer_options = [f"--home={run['peer_home']}", f"--limits-home={root}"]
        self._name = host.name
        self._lines: dict[str, str] = {}
        self._is_published = threading.Event()
        command = "bootstrap", run["manifest"], f"--home={root}", f"--script={os.getpid()}", *host.options
        super().__init__(command, variables={"LLM_NODE_PEER": ""})

    def _take_line(self, kind: str, text: str) -> None:
        if kind not in ("page", "published", "admission"):  # see llm_node/cli/running/terminal.py
            super()._take_line(kind, text)
            return
        self._lines[kind] = text
        if kind == "admission":  # the last of these lines
            self._is_published.set()

    def wait_until_published(self) -> list[str]:
        """Print the invitation link, and whom the run admits.

        Returns:
            The link, and then the link and the node's addresses for the script's own peer.

        Raises:
            SwarmError: the node has failed.
        """
        while not self._is_published.wait(_POLL_S):
            if not self.is_running:
                raise self._failure()
        link, *addresses = self._lines["published"].split()
        page = f"Status page: {self._lines['page']}\n" if "page" in self._lines else ""
        sys.stdout.write(f"{page}Other scripts join {self._name} with this private invitation link:\n  {link}\n")
        sys.stdout.write(f"{self._lines['admission']}\n")
        sys.stdout.flush()
        return [link, *addresses]

    def close(self) -> None:
        self.ask_to_leave()
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_MAX_LEAVING_S)
        finally:
            super().close()

"""`Host`: lets the first script create the run and start its bootstrap node, as `llm-node train` does.

The organiser's key is in the script's home, so `llm-node finish` and `export` work with that home. The run's manifest and
the files of the script's own peer, which needs another key, are in `<home>/hosted/<name>/`.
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
from typing import Any

from torch import nn

from llm_node.api.command import BackgroundCommand, logger
from llm_node.api.errors import SwarmError
from llm_node.api.peer_interface import private_folders
from llm_node.api.runs import create_run

_POLL_S = 0.1
_MAX_LEAVING_S = 10.0


class Host:
    """Give this to `Swarm` or a callback instead of an invitation link. The script then hosts the run, and prints its link.

    The first start creates the run from the model's weights. Later starts with the same name and home continue it.

    Args:
        name: of the run: lower-case letters, digits, - and _.
        options: further options of `llm-node bootstrap`, such as `["--announce=/ip4/203.0.113.7/tcp/4001"]`.
        run: `days`, `samples`, `min_peers`, `unit`, `has_loss`, `buffers`, `outer_optimizer` and `settings` of `create_run`.
            By default, `has_loss` says whether this script gives a `loss`.
    """

    def __init__(self, name: str = "my-run", *, options: Sequence[str] = (), **run: Any) -> None:
        if not re.fullmatch(r"[a-z0-9_-]{1,64}", name):
            raise SwarmError(
                f"{name!r} cannot be the name of a run; use at most 64 lower-case letters, digits, - and _"
            )
        known = inspect.signature(create_run).parameters.keys() - {"model", "path", "name", "home"}
        if unknown := sorted(run.keys() - known):
            raise SwarmError(f"Host has no argument {unknown[0]}; choose from {', '.join(sorted(known))}")
        self.name = name
        self.options = options
        self.run = run


class HostedRun(BackgroundCommand):
    """Creates the run if it is new, and starts its bootstrap node.

    Attributes:
        peer_options: the options of `llm-node join` for the script's own peer.
    """

    def __init__(self, host: Host, model: nn.Module, *, has_loss: bool, home: str | os.PathLike[str] | None) -> None:
        root = Path(home or os.environ.get("LLM_NODE_HOME") or "~/.llm-node").expanduser().absolute()
        folder = root / "hosted" / host.name
        manifest = _find_or_create(host, model, has_loss=has_loss, root=root, folder=folder)
        self.peer_options = [f"--home={folder / 'peer'}", f"--limits-home={root}"]
        self._name = host.name
        self._lines: dict[str, str] = {}
        self._is_published = threading.Event()
        arguments = "bootstrap", str(manifest), f"--home={root}", f"--script={os.getpid()}", *host.options
        super().__init__(arguments, variables={"LLM_NODE_PEER": ""})

    def _take_line(self, kind: str, text: str) -> None:
        if kind not in ("page", "published"):  # see llm_node/cli/running/terminal.py
            super()._take_line(kind, text)
            return
        self._lines[kind] = text
        if kind == "published":
            self._is_published.set()

    def wait_until_published(self) -> list[str]:
        """Print the invitation link. Returns it, and then the link and the node's addresses for the script's own peer.

        Raises:
            SwarmError: the node has failed.
        """
        while not self._is_published.wait(_POLL_S):
            if not self.is_running:
                raise self._failure()
        link, *addresses = self._lines["published"].split()
        page = f"Status page: {self._lines['page']}\n" if "page" in self._lines else ""
        sys.stdout.write(f"{page}Other scripts join {self._name} with this private invitation link:\n  {link}\n")
        sys.stdout.flush()
        return [link, *addresses]

    def close(self) -> None:
        self.ask_to_leave()
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_MAX_LEAVING_S)
        finally:
            super().close()


def _find_or_create(host: Host, model: nn.Module, *, has_loss: bool, root: Path, folder: Path) -> Path:
    manifest = folder / "run.toml"
    note = folder / "arguments.json"
    arguments = json.dumps(host.run, sort_keys=True, default=sorted)
    try:
        private_folders.make_private(root)
        if not manifest.exists():
            folder.mkdir(parents=True, exist_ok=True)
            note.write_text(arguments)
            create_run(model, manifest, name=host.name, home=root, **{"has_loss": has_loss} | host.run)
        elif note.exists() and note.read_text() != arguments:
            logger.warning(
                "the run %s exists, and continues without the changed arguments of Host; change it with `llm-node amend`, "
                "or choose another name for a new run",
                host.name,
            )
    except OSError as error:
        raise SwarmError(f"cannot use {error.filename or root}: {error.strerror}; choose another home") from None
    return manifest

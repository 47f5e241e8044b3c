"""`--wandb PROJECT`: sends the run's curves to Weights & Biases (W&B), with the round on the x-axis.

The library runs in a child process. So it cannot hold up or end the node, and it never sees the node's output, which has the
invitation link. W&B gets the curves and a few settings of the run, but nothing about the machine, and no text.

Each start of the node continues the same W&B run. W&B cannot delete values, so a rollback begins a new W&B run,
which first gets the kept rounds.
"""

import asyncio
import contextlib
import itertools
import os
import re
import shlex
import sys
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from bootstrap.status.curves import CurveNews, CurveValue
from node.events import EventLog
from protocol.deadlines import RETRY_RARELY_S
from protocol.errors import UserError
from protocol.helpers.child_main import receive, reply
from protocol.helpers.child_process import Child
from protocol.helpers.install_hints import require_package
from protocol.run.manifest import Manifest
from protocol.run.rollbacks import InHistory, RollbackWatch, RunHistory, same_history

MAX_UNSENT_VALUES = 60_000
"""While W&B fails, the newest values are kept in memory. This is enough for about 10,000 rounds."""
_REPLY_S = 120.0
"""The library itself gives up connecting after 90 s."""
_FINISH_S = 7.0
"""`llm-node train` kills its bootstrap node 10 s after it has asked it to end."""
_SENT_SECTIONS = {"optional_model", "inner", "sync"}
"""The other sections of the manifest have names of files, or texts such as the system prompt."""
_PROJECT = re.compile(r"(\w[\w.-]*/)?\w[\w. -]{0,127}")


def check_wandb(project: str) -> None:
    """Raise UserError if the name is invalid, or the package or a login is missing. No server is asked."""
    if not _PROJECT.fullmatch(project):
        raise UserError("--wandb needs the name of a project, such as my-project or my-team/my-project")
    require_package("wandb", extra="wandb", purpose="--wandb")
    try:
        with _start_child("_has_login") as child:
            has_login = _validate(child.call())
    except OSError as error:
        raise UserError(f"cannot use wandb ({error}); correct its settings, or leave out --wandb") from None
    if not has_login:
        command = shlex.join([sys.executable, "-m", "wandb", "login"])
        raise UserError(f"--wandb needs a login to Weights & Biases; set WANDB_API_KEY, or run: {command}")


class WandbLog:
    """The curves of one run in `project`, which may begin with a team and a slash. The library's files go into `folder`."""

    def __init__(self, project: str, manifest: Manifest, *, folder: Path, events: EventLog, history: InHistory) -> None:
        team, _, name = project.rpartition("/")
        self._arguments = {
            "entity": team or None,
            "project": name,
            "dir": os.environ.get("WANDB_DIR") or str(folder),
            "config": manifest.model_dump(mode="json", include=_SENT_SECTIONS, by_alias=True, exclude_none=True),
        }
        self._manifest = manifest
        self._events = events
        self._rollbacks = RollbackWatch(history)
        self._unsent: deque[CurveValue] = deque(maxlen=MAX_UNSENT_VALUES)
        self._child: Child | None = None
        self._has_failed = False
        self._wake = asyncio.Event()

    def write(self, news: CurveNews) -> None:
        """Queue these values. This never waits or fails."""
        if self._rollbacks.notices_rollback(news):
            self._unsent.clear()
        self._unsent += [*news.earlier, *news.values]
        self._wake.set()

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Send values until the block is left, and then the remaining ones for at most a few seconds."""
        is_ending = asyncio.Event()
        task = asyncio.create_task(self._send_until(is_ending))
        try:
            yield
        finally:
            is_ending.set()
            self._wake.set()
            try:
                await asyncio.wait([task], timeout=_FINISH_S)
            finally:
                task.cancel()
                self._close()

    async def _send_until(self, is_ending: asyncio.Event) -> None:
        while True:
            try:
                history = self._rollbacks.history
                await self._open(history)
                while self._is_current(history) and (self._unsent or not is_ending.is_set()):
                    await self._send_next(history)
                await self._call(None)
                if self._is_current(history):
                    return
                self._close()
            except OSError as error:
                self._close()
                if not self._has_failed:
                    text = f"Cannot send the curves to Weights & Biases ({error}). They are kept, and training goes on"
                    self._events.warn("wandb_failed", text, until=["wandb_started"])
                self._has_failed = True
                if is_ending.is_set():
                    return
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(is_ending.wait(), RETRY_RARELY_S)

    def _is_current(self, history: RunHistory) -> bool:
        return same_history(history, self._rollbacks.history)

    async def _open(self, history: RunHistory) -> None:
        names = {"id": self._manifest.run_id[:16], "name": self._manifest.name}
        if number := history.num_rollbacks:
            names = {"id": f"{names['id']}-{number}", "name": f"{names['name']} (rollback {number})"}
        self._child = _start_child("_serve")
        place = await self._call(self._arguments | names)
        self._has_failed = False
        self._events.info("wandb_started", f"Curves in Weights & Biases: {place}")

    async def _send_next(self, history: RunHistory) -> None:
        self._wake.clear()
        if not self._unsent:
            await self._wake.wait()
            return
        values = list(self._unsent)
        self._unsent.clear()
        try:
            await self._call(values)
        except OSError:
            if self._is_current(history):
                self._unsent = deque([*values, *self._unsent], maxlen=MAX_UNSENT_VALUES)
            raise

    async def _call(self, argument: object) -> Any:
        assert self._child is not None
        return _validate(await asyncio.to_thread(self._child.call, argument))

    def _close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None


def _start_child(function: str) -> Child:
    variables = {"WANDB_ERROR_REPORTING": "false"}  # otherwise the library sends reports of its own
    return Child(f"{__name__}:{function}", variables=variables, is_silent=True, timeout_s=_REPLY_S)


def _validate(answer: Any) -> Any:
    if isinstance(answer, dict):
        raise ChildProcessError(answer["error"])
    return answer


# ---- the child's side


def _has_login() -> object:
    try:
        import wandb

        settings = wandb.setup(wandb.Settings(silent=True)).settings  # a greeting would ask the server for a name
        return settings.mode in ("offline", "disabled") or wandb.login(prompt=False, verify=False)
    except Exception as error:  # a task root
        return {"error": str(error)[:300]}


def _serve(arguments: dict[str, Any]) -> object:
    """Open a run, and log each list of values that arrives, until None does."""
    try:
        import wandb

        settings = wandb.Settings(
            console="off",
            disable_git=True,
            save_code=False,
            symlink=False,
            host="llm-node",
            x_disable_meta=True,
            x_disable_stats=True,
            x_disable_machine_info=True,
            x_save_requirements=False,
        )
        run = wandb.init(**arguments, resume="allow", settings=settings)
        run.define_metric("round", hidden=True)
        run.define_metric("*", step_metric="round")
        reply(run.url or f"offline, in {Path(run.dir).parent}")
        while (values := receive()[0]) is not None:
            for round, row in itertools.groupby(values, key=lambda item: item[1]):
                run.log({"round": round} | {name: value for name, _, value in row})
            reply(None)
        run.finish()
        wandb.teardown()
    except Exception as error:  # a task root
        return {"error": str(error)[:300]}
    return None

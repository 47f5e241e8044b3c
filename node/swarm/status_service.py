"""The service of a node that also keeps the swarm's history and serves the status document and page."""

import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

from bootstrap.document import serve_status
from bootstrap.store import StatusStore
from bootstrap.summary import swarm_status
from bootstrap.web import serve_web
from node.events.disk import HistoryUnusable
from node.events.network import WebPageStarted
from node.swarm.service import Resources, Service
from protocol.errors import UserError
from protocol.records import PeerRecord
from protocol.signed_manifest import SignedManifest

STATUS_AGE_S = 1.0
"""Requests within this time get the same status document."""


class StatusService(Service):
    """A service that also stores the history of the swarm and serves a status document made from it.

    Args:
        signed, resources, record: see `Service`.
        http: address of the status page, or None for no page.
    """

    def __init__(
        self,
        signed: SignedManifest,
        resources: Resources,
        *,
        record: Callable[[Sequence[str]], PeerRecord],
        http: tuple[str, int] | None = None,
    ) -> None:
        super().__init__(signed, resources, record=record)
        self._http = http
        self._history = self._open_history()
        self._status: dict[str, Any] | None = None
        self._closed = False
        self._num_rollbacks = self.membership.control.num_rollbacks
        if http is not None or self.transport.peer_id == self.membership.leader:
            self.on_heartbeat(self._survey)

    def status(self) -> dict[str, Any]:
        """The status document, which the status page and `llm-node status` show."""
        now_s = time.time()
        fresh = self._status is not None and abs(now_s - self._status["generated_at_s"]) <= STATUS_AGE_S
        if self._status is None or not (fresh or self._closed):  # requests may arrive after closing
            self._status = swarm_status(
                self._history,
                self._signed.manifest,
                now_s=now_s,
                total_rounds=self.membership.total_rounds,
                revoked=self.membership.control.revoked,
            )
        return self._status

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        serve_status(self.transport, self.status)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._close_history)
            if self._http is not None:
                address = await stack.enter_async_context(serve_web(*self._http, self.status))
                self.events.emit(WebPageStarted(url=address))
            await stack.enter_async_context(super().running())
            yield

    async def _read_directory(self) -> None:
        await super()._read_directory()
        control = self.membership.control
        if control.num_rollbacks != self._num_rollbacks and control.approved is not None:
            self._history.forget_rounds_after(control.approved.round)
        self._num_rollbacks = control.num_rollbacks
        self._history.observe(self.directory.all_records.values(), now_s=time.time())
        if self._folder is not None:
            self.events.note_disk(self._folder / "status.db", self._history.problem)

    async def _survey(self) -> None:
        """Add the peers in other parts of the directory to the history."""
        self._history.observe(await self.directory.survey(), now_s=time.time())

    def _open_history(self) -> StatusStore:
        """The history on disk, or in memory if the disk is full or the file is damaged."""
        if self._folder is None:
            return StatusStore(":memory:")
        try:
            return StatusStore(self._folder / "status.db")
        except UserError as error:
            self.events.emit(HistoryUnusable(reason=str(error)))
            return StatusStore(":memory:")

    def _close_history(self) -> None:
        self.status()
        self._closed = True
        self._history.close()

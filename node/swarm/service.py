"""The services of every node, whether it trains or not. A node publishes its record in the directory, reads the records
of the others, and answers on these protocols:

    /llm-node/manifest/1   the signed manifest
    /llm-node/blob/1       tokenizer, shards, snapshots
    /llm-node/status/1     the status document, which `--http` shows as a web page

So other peers can join a run, download its data and read its status through any node, not only a bootstrap node.
"""

import asyncio
import contextlib
import hashlib
import json
import logging
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bootstrap.document import serve_status, swarm_status
from bootstrap.store import StatusStore
from bootstrap.web import serve_web
from node.events.log import EventLog
from protocol.blob_transfer import serve_blobs
from protocol.blobs import BlobStore
from protocol.directory import Directory, PeerRecord
from protocol.errors import LlmNodeError, UserError
from protocol.identity import Identity, PeerId
from protocol.manifest import SignedManifest, publish_manifest
from protocol.speed_groups import SpeedGroups
from protocol.transport import Transport

logger = logging.getLogger(__name__)

Watcher = Callable[[], Coroutine[Any, Any, None]]
"""A function that runs after every heartbeat."""

HEARTBEAT_S = 3.0
"""Seconds between two heartbeats. At each heartbeat a node publishes its record and reads the directory."""
NUM_CACHED_ADDRESSES = 64
STATUS_AGE_S = 1.0
"""Requests within this time get the same status document."""
PATIENCE_S = 20.0
"""Network problems that last less than this are not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resources:
    """What every node needs on its machine.

    Args:
        identity: the node's key.
        transport: the connection to other nodes.
        store: the node's blobs.
        events: the node's event log.
        folder: the run's folder for checkpoints, caches and the status history; None in simulations, which write no
            files.
        unix_time: returns the time of the machine's clock.
    """

    identity: Identity
    transport: Transport
    store: BlobStore
    events: EventLog
    folder: Path | None = None
    unix_time: Callable[[], float] = time.time


class Contact:
    """Reports problems with the network: `swarm_unreachable` and `swarm_reachable` if it fails, `alone` and
    `no_longer_alone` if it works but no other peer is left.

    The network often fails for a few seconds, which does no harm. So a problem is reported once, after PATIENCE_S. A
    peer that has never met another one does not report `alone`, because it may be the first of the run.
    """

    def __init__(self, events: EventLog, *, has_met: bool = False) -> None:
        self._events = events
        self._has_met = has_met
        self._network, self._peers = _Problem(), _Problem()

    def note(self, problem: str | None, *, num_peers: int, now_s: float) -> None:
        """Evaluate the result of one heartbeat.

        Args:
            problem: why the network failed, or None.
            num_peers: number of other live nodes in the directory.
            now_s: the event loop's time.
        """
        self._has_met |= num_peers > 0
        if self._network.changed(problem is not None, now_s):
            if problem is None:
                self._events.emit("swarm_reachable")
            else:
                self._events.emit("swarm_unreachable", seconds=round(self._network.lasted_s), reason=problem)
        # While the network fails, the directory is out of date, so neither event is reported.
        is_alone = self._has_met and not num_peers and (problem is None or self._peers.is_reported)
        if self._peers.changed(is_alone, now_s):
            self._events.emit("alone" if is_alone else "no_longer_alone")


class _Problem:
    """A problem that is reported after it has lasted PATIENCE_S."""

    def __init__(self) -> None:
        self.lasted_s = 0.0
        self._since_s: float | None = None
        self.is_reported = False

    def changed(self, holds: bool, now_s: float) -> bool:
        """Note whether the problem exists now; returns whether its beginning or its end has to be reported."""
        if holds and self._since_s is None:
            self._since_s = now_s
        elif not holds:
            self._since_s = None
        self.lasted_s = 0.0 if self._since_s is None else now_s - self._since_s
        was_reported, self.is_reported = self.is_reported, holds and self.lasted_s >= PATIENCE_S
        return was_reported != self.is_reported


class Service:
    """Heartbeat, directory, blobs and manifest of one node.

    Args:
        signed: the run's manifest.
        resources: what the node needs on its machine.
        record: creates this node's current record from the addresses at which it can be reached.
    """

    heartbeat_s = HEARTBEAT_S

    def __init__(
        self, signed: SignedManifest, resources: Resources, *, record: Callable[[Sequence[str]], PeerRecord]
    ) -> None:
        self.resources = resources
        self.transport, self.store, self.events = resources.transport, resources.store, resources.events
        self._signed, self._record, self._folder = signed, record, resources.folder
        self.directory = Directory(dht=self.transport.dht, identity=resources.identity, run=signed.manifest.run_id)
        self.speed_groups = SpeedGroups(self.directory, dht=self.transport.dht, identity=resources.identity)
        self._watchers: dict[Watcher, asyncio.Task[None] | None] = {self._update_speed_groups: None}
        self._cached: list[str] = []
        has_met = self._folder is not None and (self._folder / "peers.json").exists()  # in an earlier session
        self._contact = Contact(self.events, has_met=has_met)
        self._beating = asyncio.Lock()
        self._has_warned = False

    def on_heartbeat(self, watcher: Watcher) -> None:
        """Run `watcher` after every heartbeat, unless its last run is still in progress. A slow watcher does not delay
        the heartbeats."""
        self._watchers[watcher] = None

    @contextlib.contextmanager
    def watching(self, watchers: Iterable[Watcher]) -> Iterator[None]:
        """Run these watchers after every heartbeat until the block is left."""
        added = list(watchers)
        for watcher in added:
            self.on_heartbeat(watcher)
        try:
            yield
        finally:
            for watcher in added:
                task = self._watchers.pop(watcher)
                if task is not None:
                    task.cancel()

    def donors(self) -> list[PeerId]:
        """Peers to download blobs from. Bootstrap nodes come last, and each peer has its own order, so that the load is
        distributed. The organiser's node is always listed, because some blobs may only be there."""
        records, own = self.directory.peers, self.transport.peer_id
        organiser = PeerId(self._signed.manifest.organiser)
        order = {peer: hashlib.sha256(f"{own}/{peer}".encode()).digest() for peer in records}
        donors = sorted(records, key=lambda peer: (records[peer].role == "bootstrap", order[peer]))
        return donors if organiser in (own, *donors) else [*donors, organiser]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the services inside the block. On leaving, the record is published again, to announce that the node
        leaves."""
        publish_manifest(self.transport, self._signed)
        serve_blobs(self.transport, self.store)
        await self._read_directory()  # first, because the place of our record depends on the size of the swarm
        await self.beat()
        async with asyncio.TaskGroup() as tasks:
            heart = tasks.create_task(self._heartbeat(tasks))
            try:
                yield
            finally:
                for task in [heart, *self._watchers.values()]:
                    if task is not None:
                        task.cancel()
                with contextlib.suppress(LlmNodeError, TimeoutError):
                    async with asyncio.timeout(1.5):
                        await self.directory.publish(self._record(await self.transport.addresses()))

    async def beat(self) -> None:
        """Publish the record and read the directory once. Simultaneous calls run one after another."""
        async with self._beating:
            await self._beat()

    async def _beat(self) -> None:
        num_failed = self.directory.num_failed_reads
        try:
            stored = await self.directory.publish(self._record(await self.transport.addresses()))
            problem = None if stored else "no other node answers"
        except LlmNodeError as error:
            problem = str(error)
        await self._read_directory()
        if self.directory.num_failed_reads > num_failed:
            problem = "the directory cannot be read"
        if self.directory.is_shared_identity and not self._has_warned:
            self._has_warned = True
            self.events.emit("identity_shared", path=str(self.resources.identity.path))
        records = self.directory.peers
        self._contact.note(problem, num_peers=len(records), now_s=asyncio.get_running_loop().time())
        addresses: list[str] = []
        for peer, record in records.items():
            addresses += await self.transport.learn(peer, record.addresses)
        self._cache(addresses)

    async def _read_directory(self) -> None:
        await self.directory.refresh()

    async def _update_speed_groups(self) -> None:
        if await self.speed_groups.update():
            for peer, record in self.speed_groups.trainers.items():
                await self.transport.learn(peer, record.addresses)

    async def _heartbeat(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await asyncio.sleep(self.heartbeat_s)
            await self.beat()
            self._start_watchers(tasks)

    def _start_watchers(self, tasks: asyncio.TaskGroup) -> None:
        """Start all watchers that are not running. This is a separate method, because local variables of `_heartbeat`,
        which runs all the time, would keep removed watchers in memory."""
        for watcher, task in list(self._watchers.items()):
            if task is None or task.done():
                self._watchers[watcher] = tasks.create_task(self._watch(watcher))

    async def _watch(self, watcher: Watcher) -> None:
        """Run a watcher once. Errors are only reported, because an invalid record in the directory must not end this
        node."""
        try:
            await watcher()
        except Exception:  # a task root
            logger.exception("a background task failed and will run again:")

    def _cache(self, addresses: list[str]) -> None:
        """Store the addresses of other peers, so that this node can join again without the first address."""
        addresses = list(dict.fromkeys(addresses))[:NUM_CACHED_ADDRESSES]
        if self._folder is None or not addresses or addresses == self._cached:
            return
        path = self._folder / "peers.json"
        try:
            path.with_suffix(".tmp").write_text(json.dumps(addresses))
            path.with_suffix(".tmp").replace(path)
        except OSError as error:
            self.events.note_disk(path, error)
        else:
            self._cached = addresses
            self.events.note_disk(path, None)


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
        if http is not None or self.transport.peer_id == signed.manifest.organiser:
            self.on_heartbeat(self._survey)

    def status(self) -> dict[str, Any]:
        """The status document, which the status page and `llm-node status` show."""
        now_s = time.time()
        fresh = self._status is not None and abs(now_s - self._status["generated_at_s"]) <= STATUS_AGE_S
        if self._status is None or not (fresh or self._closed):  # requests may arrive after closing
            self._status = swarm_status(self._history, self._signed.manifest, now_s=now_s)
        return self._status

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        serve_status(self.transport, self.status)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._close_history)
            if self._http is not None:
                address = await stack.enter_async_context(serve_web(*self._http, self.status))
                self.events.emit("web_page", url=address)
            await stack.enter_async_context(super().running())
            yield

    async def _read_directory(self) -> None:
        await super()._read_directory()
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
            self.events.emit("history_unusable", reason=str(error))
            return StatusStore(":memory:")

    def _close_history(self) -> None:
        self.status()
        self._closed = True
        self._history.close()

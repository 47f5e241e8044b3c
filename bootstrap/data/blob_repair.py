"""What the bootstrap node does about damaged and missing blobs, of which it may have had the only copy.

    tokenizer, index, held-out text   every peer needs them and they are small, so the run's folder has spare copies
    shards, initial weights           they are downloaded from peers; repeating `llm-node init` also writes them again
    approved checkpoints              the newest intact one takes the place of a damaged one

`ShardRescue` collects the shards, and tells the peers which ones are lost.

Replacing a checkpoint is not a rollback. Peers with newer weights keep them, and their next snapshot is approved as usual.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Iterator
from pathlib import Path

from node.checkpoints.approved import current, read_approved, write_approved
from node.checkpoints.disk_check import check_blobs, check_large_files
from node.data.batches import MAX_SHARD_BYTES
from node.data.data_blobs import data_blobs, list_blobs
from node.data.lost_shards import pack_lost
from node.data.run_files import fetch_run_file
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from node.swarm.swarm_node import SwarmNode
from protocol.blobs.store import MAX_BLOB_BYTES, BlobStore
from protocol.blobs.transfer import fetch_blob
from protocol.deadlines import LONG_PATIENCE_S, PATIENCE_S, RETRY_RARELY_S
from protocol.errors import LlmNodeError, TransportError, UserError
from protocol.identity import BlobId

logger = logging.getLogger(__name__)

NUM_DOWNLOADS = 3
"""A donor serves four streams per peer. One is left for checkpoints."""
PAUSE_PER_SEARCH = 10.0
"""After a search that left shards missing, this node waits this many times as long as the search took."""
INIT_AGAIN = (
    "repeat the `llm-node init` of this run with the same options and home but another file name, and restart this node"
)
"""The advice for restoring blobs. Equal options give equal blobs. The manifest may have been edited since, so
it must not be replaced."""


class BlobRepair:
    """The blobs of one run.

    Args:
        folder: the run's folder.
    """

    def __init__(self, node: SwarmNode, folder: Path) -> None:
        self._node = node
        self._store = node.store
        self._manifest = node.facts.manifest
        self._folder = folder
        self._control_file = ControlFile(folder, self._manifest)
        self._rescue = ShardRescue(node, self._control_file)
        self._checked: list[str] = []
        self._is_all_checked = False
        self._has_advised = False

    async def start(self) -> None:
        """Check what a new peer needs first. This waits until the damaged blobs of the manifest are replaced."""
        approved = self._node.facts.control.approved
        self._checked = [*self._manifest.blobs, *(part.root for part in (approved.parts if approved else []))]
        await check_blobs(self._store, self._checked)
        await self._use_spares()
        await self.replace_checkpoints()
        while damaged := self._damaged(self._manifest.blobs):
            await self._download(damaged)
        await self._restore_small()

    @property
    def _small(self) -> list[str]:
        """The blobs that every peer needs. The lists of added data are known only once the data plan is here."""
        data = self._node.facts.control.data
        lists = list_blobs(self._manifest, None if data is None else data.plan, self._store)
        return sorted({*self._manifest.blobs, *lists} - {*self._manifest.initial_state.files})

    async def _restore_small(self) -> None:
        await self._use_spares()
        while missing := [blob for blob in map(BlobId, self._small) if not self._store.has(blob)]:
            await self._download(missing)

    async def check_others(self) -> None:
        """Check all other blobs once. Then try regularly to download missing shards."""
        if not self._is_all_checked:
            self._is_all_checked = True
            await check_large_files(self._store, self._folder, checked=self._checked)
        await self._restore_small()
        control = self._node.facts.control
        blobs = await asyncio.to_thread(data_blobs, self._manifest, control, self._store)
        self._node.pins.keep_forever(blobs)  # even a lost shard that returns because a peer names it as a snapshot
        await self._rescue.search(set[str](blobs).difference(self._small))
        await asyncio.sleep(RETRY_RARELY_S)

    async def replace_checkpoints(self) -> None:
        """Mark the checkpoints with a damaged part, and let the control record name the newest intact one."""
        parts = [part for entry in read_approved(self._folder) if not entry.is_damaged for part in entry.approved.parts]
        if not all(self._store.has(BlobId(part.root)) for part in parts):
            with contextlib.suppress(UserError):  # the disk is full; the next heartbeat tries again
                self._mark_damaged()
            self._node.control_gossip.read_file()

    async def report_lost_weights(self) -> None:
        """Warn if peers wait for approved weights that none of them offers.

        Only the organiser may give up these weights, because a peer that is paused or offline may have them.
        """
        changes = self._node.facts.changes
        if self._are_weights_lost() and not await changes.until(
            lambda: not self._are_weights_lost(), timeout_s=LONG_PATIENCE_S
        ):
            self._node.events.warn(
                "weights_lost",
                "Peers wait for the run's weights, but no node that is online offers them. Start or resume a peer that has "
                "trained since the last rollback. If there is none, use `llm-node rollback --to-start`",
                until=["approved"],
            )
            await changes.until(lambda: not self._are_weights_lost())

    def _are_weights_lost(self) -> bool:
        directory, control = self._node.directory, self._node.facts.control
        if control.approved is None or control.has_ended or all(r.state == "paused" for r in directory.peers.values()):
            return False
        offered = {record.stage or 0 for record in (directory.trainers | directory.handing_over).values()}
        parts = enumerate(control.approved.parts)
        return any(stage not in offered and not self._store.has(BlobId(part.root)) for stage, part in parts)

    def _mark_damaged(self) -> None:
        identity = self._node.resources.identity
        with self._control_file.locked() as control:
            before = read_approved(self._folder)
            kept = [
                entry if entry.is_in(self._store) else entry.model_copy(update={"is_damaged": True}) for entry in before
            ]
            if control.approved in [k.approved for k in kept if k.is_damaged]:
                newest = current(kept)
                self._control_file.sign(control.with_approved(newest.approved if newest else None), identity)
                weights = (
                    "the initial weights" if newest is None else f"the checkpoint of round {newest.approved.round}"
                )
                logger.warning("new peers start from %s, until a peer offers newer weights", weights)
            write_approved(self._folder, kept)

    async def _use_spares(self) -> None:
        """Restore small blobs from their spare copies, and make the copies that are missing."""
        with contextlib.suppress(UserError):  # on a full disk the node works without them
            spares = BlobStore(self._folder / RunFile.SPARES)
            await check_blobs(spares, self._small)
            for blob in map(BlobId, self._small):
                source, target = (self._store, spares) if self._store.has(blob) else (spares, self._store)
                if source.has(blob) and not target.has(blob):
                    target.remove(blob)  # the damaged file
                    await asyncio.to_thread(target.put, await asyncio.to_thread(source.read, blob))

    def _damaged(self, blobs: Iterable[str]) -> list[BlobId]:
        """The blobs of which only a part is here. A restored home has never had some of the others."""
        return sorted(blob for blob in self._store.files(set(blobs)) if not self._store.has(blob))

    async def _download(self, blobs: list[BlobId]) -> None:
        node = self._node
        for blob in blobs:
            try:
                await fetch_run_file(blob, node=node, max_bytes=MAX_BLOB_BYTES)
            except TransportError:
                if not self._has_advised and not self._store.has(blob):
                    self._has_advised = True
                    logger.warning(
                        "a file of this run is lost, and no peer has sent it; to get it back, %s", INIT_AGAIN
                    )


class ShardRescue:
    """Collects the shards that the bootstrap node lacks from its peers, and tells the peers which ones are lost.

    A work unit stays free while its shard is missing, so a single lost shard would keep a run from ending. The control record
    therefore names a list of the lost shards, and peers read others in their place (node/data/lost_shards.py).
    """

    def __init__(self, node: SwarmNode, file: ControlFile) -> None:
        self._node = node
        self._file = file
        self._has_searched = False
        self._num_reported = 0

    async def search(self, shards: set[str]) -> None:
        """Ask the peers once for each of these shards that is not here, and publish which ones are still missing."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        if missing := await self._missing(shards):
            await self._node.facts.changes.until(lambda: self._node.directory.peers, timeout_s=PATIENCE_S)
            queue = iter(missing)
            async with asyncio.TaskGroup() as tasks:
                downloads = [tasks.create_task(self._download(queue)) for _ in range(NUM_DOWNLOADS)]
                # During a long search, the shards that have not arrived yet count as lost.
                while (await asyncio.wait(downloads, timeout=RETRY_RARELY_S))[1]:
                    await self._publish(shards)
            self._has_searched = True
        if await self._publish(shards):
            await asyncio.sleep(PAUSE_PER_SEARCH * (loop.time() - started_s))

    async def _missing(self, shards: set[str]) -> list[str]:
        return sorted(shards.difference(await asyncio.to_thread(self._node.store.blobs)))

    async def _download(self, queue: Iterator[str]) -> None:
        node = self._node
        for shard in queue:
            # A public peer could delay every answer, so the first search prefers trusted ones.
            trusted = [] if self._has_searched else list(node.directory.trusted_trainers)
            with contextlib.suppress(LlmNodeError):
                urls = node.facts.control.mirrors
                await node.mirrors.try_to_fetch(BlobId(shard), urls=urls, max_bytes=MAX_SHARD_BYTES)
                await fetch_blob(
                    BlobId(shard),
                    transport=node.transport,
                    store=node.store,
                    donors=trusted or node.donors(),
                    max_bytes=MAX_SHARD_BYTES,
                )

    async def _publish(self, shards: set[str]) -> list[str]:
        """Tell the peers and the organiser which shards are missing, and return these."""
        lost = await self._missing(shards)
        if lost or self._node.facts.control.lost_shards:
            with contextlib.suppress(UserError):  # the disk is full; the next search tries again
                await asyncio.to_thread(self._sign, lost)
        if lost and len(lost) != self._num_reported:
            logger.warning(
                "%d of the run's %d data shards are lost, and no peer has sent them, so the peers repeat the others; to get "
                "them back, %s",
                len(lost),
                len(shards),
                INIT_AGAIN,
            )
        self._num_reported = len(lost)
        return lost

    def _sign(self, lost: list[str]) -> None:
        identity = self._node.resources.identity
        blob = self._node.store.put(pack_lost(lost)) if lost else None
        with self._file.locked() as control:
            if control.lost_shards != blob:
                self._file.sign(control.model_copy(update={"lost_shards": blob}), identity)

"""Downloads the files of one audit: the proof, and the shards of the claim.

The audited peer has just trained on these shards, so it is asked first. Then the audits of a crowd
use the crowd's uplinks, and not the organiser's.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path

from node.data.run_files import fetch_run_file
from node.storage.layout import RunFile
from node.swarm.swarm_node import SwarmNode
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import fetch_blob
from protocol.errors import TransportError, UserError
from protocol.identity import BlobId, PeerId
from protocol.run.sizes import deadlines_of


def downloads_folder(node: SwarmNode) -> Path:
    """It has a folder for each download from an audited peer that is in progress.

    It is named after the store, because simulated nodes have their stores in one folder.
    """
    root = node.store.root
    return root.with_name(RunFile.AUDIT_DOWNLOADS.replace(RunFile.BLOBS, root.name))


class AuditDownloads:
    """The downloads for one audit of `peer`. The time that this peer has for them begins now.

    Args:
        slot: names the folder. There are few, because the disk's budget remembers each folder.
        charge: is called with the bytes of each download, whether it has succeeded or not.
    """

    def __init__(self, node: SwarmNode, peer: PeerId, *, slot: int, charge: Callable[[int], None]) -> None:
        self.num_bytes = 0
        """The size of the files that have arrived."""
        self._charge = charge
        self._node = node
        self._peer = peer
        self._folder = downloads_folder(node) / str(slot)
        self._deadline_s = asyncio.get_running_loop().time() + deadlines_of(node.facts.manifest).proof_s

    async def from_peer(self, blob: BlobId, max_bytes: int) -> bytes:
        """Through a store of its own. A store downloads each blob only once at a time, and a claim can name any blob. So a
        public peer could otherwise hold up the download of a snapshot or a shard, by sending it slowly.

        Raises:
            TransportError, TimeoutError: the peer has not delivered it.
            UserError: the disk is full.
        """
        transport = self._node.transport
        throttled_s = max_bytes / max(transport.traffic.download.bytes_per_s, 1.0)
        store = BlobStore(self._folder, budget=self._node.store.budget)
        store.spread.bootstrap_node = self._node.facts.bootstrap_node  # the peer may name it as another donor
        try:
            async with asyncio.timeout_at(self._deadline_s + throttled_s):
                await fetch_blob(blob, transport=transport, store=store, donors=[self._peer], max_bytes=max_bytes)
            data = await asyncio.to_thread(store.read, blob)
        finally:
            self._charge(store.spread.fetched_bytes)
            shutil.rmtree(self._folder, ignore_errors=True)
        self.num_bytes += len(data)
        return data

    async def run_file(self, blob: BlobId, max_bytes: int) -> bytes:
        """From our store, from the peer, or else from other nodes. So a peer cannot stop an audit by withholding a shard.

        Raises:
            TransportError: no node provides it at the moment.
            UserError: it is damaged or too large, or the disk is full.
        """
        store = self._node.store
        if not store.has(blob):
            with contextlib.suppress(TransportError, TimeoutError):
                return await self.from_peer(blob, max_bytes)
            await self._from_others(blob, max_bytes)
        if store.is_larger(blob, max_bytes):  # an amendment can name a snapshot
            raise UserError("a file of the run's data is too large")
        return await asyncio.to_thread(store.read, blob)

    async def _from_others(self, blob: BlobId, max_bytes: int) -> None:
        """Other downloads share the node's store, so a failure is charged with the largest size."""
        num_bytes = max_bytes
        try:
            await fetch_run_file(blob, node=self._node, max_bytes=max_bytes)
            with contextlib.suppress(OSError):  # it has been deleted again, which the caller notices
                num_bytes = self._node.store.path(blob).stat().st_size
        finally:
            self._charge(num_bytes)
        self.num_bytes += num_bytes

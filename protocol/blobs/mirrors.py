"""Mirrors: static web servers with a run's blobs, like BitTorrent's web seeds. A mirror has two files for each blob:

    <id>          the blob
    <id>.hashes   its size as u64 big-endian, then its leaf hashes

Each leaf is checked when it arrives, so a mirror needs no trust. Peers can complete a blob that a mirror has begun.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from protocol.blobs.store import HASH_BYTES, LEAF_BYTES, BlobStore, LeafList, PartialBlob, num_leaves
from protocol.blobs.transfer import finish_blob
from protocol.blobs.web import SLOWEST_BYTES_PER_S, NotServedError, WebClient
from protocol.deadlines import FORGET_FAILURE_S, PING_S, RETRY_LATER_S
from protocol.errors import ProtocolError, TransportError
from protocol.helpers.atomic_files import write_atomically
from protocol.identity import BlobId
from protocol.wire.transport import Transport

MAX_DELAY_S = 8.0
"""A complete file is a failure if it is this far behind the slowest rate. Otherwise a mirror could make every shard late,
and peers would repeat their stored shards for ever."""
_SIZE_BYTES = 8


def write_for_mirror(blob: BlobId, *, store: BlobStore, folder: Path) -> int:
    """Write the files of a blob, unless they are there; returns the size of what was copied.

    Raises:
        BlobDamagedError: the store has no intact copy.
        OSError: the folder cannot be written.
    """
    leaves = store.leaves(blob)
    copy = folder / blob
    hashes = folder / f"{blob}.hashes"
    if hashes.is_file() and copy.is_file() and copy.stat().st_size == leaves.size_bytes:
        return 0
    write_atomically(copy, (store.read_leaf(blob, leaves, index) for index in range(leaves.num_leaves)))
    write_atomically(hashes, [leaves.size_bytes.to_bytes(_SIZE_BYTES, "big"), leaves.hashes])
    return leaves.size_bytes


async def fetch_leaf_list(blob: BlobId, *, client: WebClient, url: str, max_bytes: int) -> LeafList:
    """The checked leaf list of a blob on the mirror at `url`. Raises TransportError."""
    async with client.request(f"{url}/{blob}.hashes") as reply:
        size_bytes = int.from_bytes(await reply.read(_SIZE_BYTES), "big")
        if size_bytes > max_bytes:
            raise TransportError("it sends a wrong file")
        hashes = await reply.read(HASH_BYTES * num_leaves(size_bytes))
    try:
        return await asyncio.to_thread(LeafList.checked, blob, size_bytes=size_bytes, hashes=hashes)
    except ProtocolError:
        raise TransportError("it sends a wrong file") from None


@dataclass(slots=True)
class _MirrorState:
    retry_at_s: float = -math.inf
    # A mirror that fails is not used for a time, which doubles with each failure in a row.
    next_pause_s: float = RETRY_LATER_S
    has_lacked_file: bool = False


class Mirrors:
    """Fetches blobs from mirrors, and remembers which of them fail.

    Args:
        report: gets a mirror's URL and its problem, once for each pause and for the first missing file.
    """

    def __init__(self, transport: Transport, *, store: BlobStore, report: Callable[[str, str], None]) -> None:
        self._transport = transport
        self._store = store
        self._report = report
        self._states = defaultdict[str, _MirrorState](_MirrorState)

    async def try_to_fetch(self, blob: BlobId, *, urls: Sequence[str], max_bytes: int) -> None:
        """Try the mirrors in order until the store has the blob. Raises UserError if the disk cannot be written."""
        if (permits := self._transport.permits_web) is None:
            return
        now_s = asyncio.get_running_loop().time
        async with self._store.fetch_locks[blob]:
            for url in urls:
                started_s = now_s()
                if self._store.has(blob) or started_s < self._states[url].retry_at_s:
                    continue
                try:
                    async with WebClient(self._transport.traffic, permits=permits) as client:
                        leaves = await fetch_leaf_list(blob, client=client, url=url, max_bytes=max_bytes)
                        await self._download(blob, leaves, client=client, url=url)
                    if now_s() - started_s - client.throttled_s > MAX_DELAY_S + leaves.size_bytes / SLOWEST_BYTES_PER_S:
                        raise TransportError("the server is too slow")
                    self._states[url].next_pause_s = RETRY_LATER_S
                except TransportError as error:
                    self._note_failure(url, error, started_s=started_s)

    async def _download(self, blob: BlobId, leaves: LeafList, *, client: WebClient, url: str) -> None:
        with closing(PartialBlob(self._store, leaves)) as partial:
            await asyncio.to_thread(partial.open)
            if partial.missing:
                first = min(partial.missing)
                span = range(first * LEAF_BYTES, leaves.size_bytes) if first else None
                async with client.request(f"{url}/{blob}", span=span) as reply:
                    for index in range(first if reply.is_range else 0, max(partial.missing) + 1):
                        data = await reply.read(leaves.leaf_bytes(index))
                        if not await asyncio.to_thread(partial.write, index, data):
                            raise TransportError(f"its file {blob} is damaged")
            await finish_blob(partial, self._store)

    def _note_failure(self, url: str, error: TransportError, *, started_s: float) -> None:
        state = self._states[url]
        now_s = asyncio.get_running_loop().time()
        # A missing file is no failure if the mirror says so quickly. The organiser may still be uploading.
        if isinstance(error, NotServedError) and now_s - started_s < PING_S:
            if not state.has_lacked_file:
                self._report(url, str(error))
            state.has_lacked_file = True
        elif now_s >= state.retry_at_s:  # downloads that fail together count once
            state.retry_at_s = now_s + state.next_pause_s
            state.next_pause_s = min(2 * state.next_pause_s, FORGET_FAILURE_S)
            self._report(url, str(error))

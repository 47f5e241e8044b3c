"""Downloads the shards that a peer needs, and deletes old ones.

Peers download shards from each other, some seconds before they need them. If a shard does not arrive in time, the peer
trains the free work units of its stored shards. Then it repeats these shards a few times, and then it waits. A trusted peer also
downloads the whole dataset if it has room for it, so that it can finish the run while the organiser is offline.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Container, Iterable
from contextlib import suppress
from functools import partial

from model.data.shards import ShardIndex, token_dtype
from node.events import EventLog
from node.storage.pins import Pins
from node.swarm.progress import DataShortage
from protocol.blobs.store import BlobDamagedError, BlobStore
from protocol.deadlines import RETRY_LATER_S, RETRY_SOON_S
from protocol.errors import LlmNodeError, UserError
from protocol.helpers.changes import Changes
from protocol.identity import BlobId, PeerId
from protocol.run.manifest import Manifest
from protocol.scale_model import scale

MAX_INDEX_BYTES = 64 << 20
MAX_STORED_BYTES = 2 * 10**9 // scale()
"""A peer keeps this much of a large dataset. More shards would rarely be read again."""
SPARE_DATA_BYTES = 128 << 20
"""What the disk budget has for shards beyond the manifest's: for downloads in progress, and for data that is added later."""
MAX_DOWNLOADS = 8
"""Shards that are downloaded at the same time."""
MAX_QUEUED = 64
"""Downloads that run or are queued."""
PREFETCH_S = 10.0
"""A shard is requested this long before it is needed. Training waits for it until this long after the request."""
MAX_REPEATS = 4
"""Epochs over the stored shards while the next one is missing. Up to four epochs teach almost as much as new text
(Muennighoff et al., arXiv 2305.16264)."""
FETCH_ALL_FRACTION = 0.25
"""Downloading the whole dataset takes this fraction of the time, so that it leaves the links to the averaging."""


class ShardSupply:
    """The shards of a run, by their numbers.

    Raises:
        UserError: all shards are shorter than one sequence.
    """

    def __init__(
        self,
        index: ShardIndex,
        *,
        manifest: Manifest,
        peer: PeerId,
        pins: Pins,
        fetch: Callable[[BlobId], Awaitable[None]],
        events: EventLog,
    ) -> None:
        self._manifest = manifest
        self._peer = peer
        self._dropped: Container[str] = ()
        self._lost: Container[str] = ()
        self._use(index)
        self._pins = pins
        self._store = pins.store
        self._fetch = fetch
        self._events = events
        self._downloading = asyncio.Semaphore(MAX_DOWNLOADS)
        self._downloads: dict[BlobId, asyncio.Task[None]] = {}
        self._arrivals = Changes()
        self._due_s: dict[BlobId, float] = {}
        """For each requested shard that has not arrived, the loop time until which training waits for it."""
        self._failures: dict[BlobId, str] = {}
        """Why the last download of a shard has failed. Its time in `_due_s` is that of the failure."""
        self._repeated_tokens = 0
        """Tokens of stored shards that have been used in place of the shard that is missing now."""
        self.on_shortage: Callable[[DataShortage | None], None] = lambda shortage: None
        """Is called when `choose` repeats a shard or waits, and with None when that has ended."""

    def replace_index(self, index: ShardIndex, *, dropped: Container[str]) -> None:
        """Use the shards of an amended run. Raises like the constructor.

        Args:
            dropped: the shards that never replace a late one.
        """
        self._dropped = dropped
        before = self._listed
        self._use(index)
        if not before <= self._listed:
            self.stop_downloads()

    def _use(self, index: ShardIndex) -> None:
        shards = usable_shards(index.entries, self._manifest)
        if not shards:
            raise UserError("every shard of this run is shorter than one sequence; the organiser must add text")
        self._shards = shards
        self._tokens = dict(index.entries)
        self._listed: set[str] = set(self._tokens)
        self._choose_replacements()

    def _choose_replacements(self) -> None:
        lost = [shard for shard in self._shards if shard in self._lost]
        others = [shard for shard in self._shards if shard not in self._lost and shard not in self._dropped]
        self._replacements = dict(zip(lost, itertools.cycle(others)))

    def prefetch(self, numbers: Iterable[int]) -> None:
        """Download these shards in the background. Failures are reported as events."""
        for blob in dict.fromkeys(map(self.blob_of, numbers)):
            self._request(blob)

    async def fetch_all(self) -> None:
        """Download the missing shards one after another, if all of them fit. Call this again when it has returned."""
        loop = asyncio.get_running_loop()
        num_bytes = sum(self._tokens.values()) * token_dtype(self._manifest.model.vocab_size).itemsize
        if num_bytes <= min(MAX_STORED_BYTES, stored_shards_bytes(self._manifest) + SPARE_DATA_BYTES):
            for shard in self._shards:
                is_needed = shard in self._listed and shard not in self._lost and shard not in self._dropped
                if is_needed and shard not in self._downloads and not self._store.has(shard):
                    began_s = loop.time()
                    with suppress(LlmNodeError):  # it is reported once training needs this shard
                        await self._fetch(shard)
                    await asyncio.sleep((loop.time() - began_s) * (1 / FETCH_ALL_FRACTION - 1))
        await asyncio.sleep(RETRY_LATER_S)

    def stop_downloads(self) -> None:
        """Cancel all downloads in the background."""
        for download in self._downloads.values():
            download.cancel()
        self._downloads.clear()
        self._due_s.clear()
        self._failures.clear()
        self.on_shortage(None)

    def replace_lost(self, lost: set[str]) -> None:
        """From now on, use the other shards in turn in place of these."""
        self._lost = lost
        self._choose_replacements()
        self.stop_downloads()

    def blob_of(self, number: int) -> BlobId:
        """The blob of a shard. A manifest that was edited may name more shards than can be used."""
        shard = self._shards[number % len(self._shards)]
        return self._replacements.get(shard, shard)

    def is_stored(self, blob: BlobId) -> bool:
        """Whether this shard is on the disk."""
        return self._store.has(blob)

    async def choose(
        self,
        number: int,
        *,
        num_tokens: int = 0,
        take_other: Callable[[Container[BlobId]], BlobId | None] = lambda stored: None,
    ) -> BlobId:
        """The blob of this shard, or that of a stored one if it does not arrive in time.

        Args:
            num_tokens: what the caller would read of a stored one. After MAX_REPEATS epochs, this waits instead.
            take_other: gets the stored shards before any is repeated. If it returns one, that is the result.
        """
        needed = self.blob_of(number)
        self._request(needed)
        if (download := self._downloads.get(needed)) is not None:
            wait_s = self._due_s[needed] - asyncio.get_running_loop().time()
            await asyncio.wait([download], timeout=max(wait_s, 0.0))
        has_warned = False
        while not self._store.has(needed):
            stored = await asyncio.to_thread(self._stored_shards)
            if (other := take_other(set(stored))) is not None:
                needed = other
                break
            stored_tokens = sum(self._tokens.get(shard, 0) for shard in stored)
            if self._repeated_tokens < MAX_REPEATS * stored_tokens:
                if not self._repeated_tokens:
                    text = f"Data shard {needed[:12]}… has not arrived yet; using others meanwhile"
                    self._events.detail("shard_late", text, shard=needed[:12])
                num_used = self._repeated_tokens * len(stored) // stored_tokens
                self._repeated_tokens += num_tokens
                self.on_shortage("repeating")
                return stored[(int(needed[:8], 16) + num_used) % len(stored)]
            self.on_shortage("waiting")
            if needed in self._failures:
                if not has_warned:
                    has_warned = True
                    reason = self._failures[needed]
                    text = f"Data shard {needed[:12]}… is not available ({reason}); waiting for a node that has it"
                    self._events.warn("shard_unavailable", text, shard=needed[:12], reason=reason)
                others = (shard for shard in self._shards if shard not in self._failures and shard not in self._dropped)
                self._request(next(others, needed))  # it may be lost
            await self._arrivals.until(partial(self._store.has, needed), timeout_s=RETRY_SOON_S)
            needed = self.blob_of(number)  # it may have been replaced
            self._request(needed)
        self._repeated_tokens = 0
        self.on_shortage(None)
        return needed

    async def read(self, blob: BlobId) -> bytes | None:
        """The content of a stored shard; None if it is damaged or has been removed."""
        try:
            return await asyncio.to_thread(self._store.read, blob)
        except BlobDamagedError:  # the store has reported and removed it, so it is downloaded again
            await asyncio.sleep(RETRY_SOON_S if self._store.has(blob) else 0.0)  # it stays on a read-only disk
        return None

    def _request(self, blob: BlobId) -> None:
        now_s = asyncio.get_running_loop().time()
        if blob in self._downloads or len(self._downloads) >= MAX_QUEUED or self._store.has(blob):
            return
        if blob not in self._failures or now_s >= self._due_s[blob] + RETRY_SOON_S:
            self._due_s.setdefault(blob, now_s + PREFETCH_S)
            self._downloads[blob] = asyncio.create_task(self._download(blob))

    async def _download(self, blob: BlobId) -> None:
        try:
            async with self._downloading:
                await asyncio.to_thread(self._remove_oldest)
                await self._fetch(blob)
        except LlmNodeError as error:
            self._due_s[blob] = asyncio.get_running_loop().time()
            self._failures[blob] = str(error)
            text = f"Could not download data shard {blob[:12]}…: {error}"
            self._events.detail("prefetch_failed", text, shard=blob[:12], reason=str(error))
        else:
            self._due_s.pop(blob, None)
            self._failures.pop(blob, None)
            self._arrivals.notify()
        self._downloads.pop(blob, None)

    def _remove_oldest(self) -> None:
        """Delete the shards beyond MAX_STORED_BYTES, so that they do not fill the room that the budget has for weights."""
        if self._peer == self._manifest.organiser:  # other peers may not have these shards
            return
        room_bytes = MAX_STORED_BYTES
        with suppress(UserError):  # the disk cannot be written
            files = self._store.files(self._listed)
            for shard in sorted(files, key=lambda shard: -files[shard].st_mtime):
                room_bytes -= files[shard].st_size
                if room_bytes < 0:
                    self._pins.discard([shard])

    def _stored_shards(self) -> list[BlobId]:
        stored = set(self._store.blobs())  # lists the folder only once, because there may be thousands of shards
        return [shard for shard in self._shards if shard in stored and shard not in self._dropped]


def usable_shards(entries: Iterable[tuple[str, int]], manifest: Manifest) -> list[BlobId]:
    """The shards of an index that have at least one sequence. A shard's number is its place in this list."""
    return [BlobId(blob) for blob, tokens in entries if tokens > manifest.inner.sequence_tokens]


def stored_shards_bytes(manifest: Manifest) -> int:
    """How much of the manifest's data a peer keeps."""
    return min(MAX_STORED_BYTES, manifest.train_tokens * token_dtype(manifest.model.vocab_size).itemsize)


def listed_shards(store: BlobStore, index: BlobId) -> set[str]:
    """The shards that an index lists; empty if it is not here or cannot be used. A damaged index stays as it is."""
    with suppress(OSError, UserError):
        if store.path(index).stat().st_size <= MAX_INDEX_BYTES:
            return {shard for shard, _ in ShardIndex.unpack(store.path(index).read_bytes()).entries}
    return set()


def take_run_files(store: BlobStore, source: BlobStore, manifest: Manifest, *, with_shards: bool = True) -> None:
    """Add a run's files from another store on this machine, as hard links if possible. The node that uses them reports
    damaged ones."""

    def take(blobs: Iterable[str]) -> None:
        for blob in blobs:
            with suppress(BlobDamagedError):
                store.take_from(source, BlobId(blob))

    take(manifest.blobs)
    if with_shards and manifest.shard_index:
        take(listed_shards(store, manifest.shard_index))

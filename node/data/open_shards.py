"""Keeps the shards that a peer is reading in memory, and opens the next ones before a step needs them.

Opening a shard reads it, checks it, and packs its conversations. That takes up to 50 ms, in which a GPU could take several steps.
A peer changes between all shards of a block of work units (protocol/run/work_units.py). So they all stay open if RAM allows.
"""

import asyncio
import contextlib
import hashlib
import itertools
from collections.abc import Iterable

from model.data.batches import Windows
from model.data.packing import check_packing_cost, has_conversations
from model.data.shards import Tokens, decode_tokens
from model.hardware.memory import free_memory_bytes
from node.data.data_order import WorkUnit
from node.data.shard_supply import ShardSupply
from node.data.work_unit_choice import WorkUnitChoice
from protocol.blobs.store import LEAF_BYTES
from protocol.errors import LlmNodeError, UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

OPEN_SHARDS_BYTES = 32 * LEAF_BYTES
"""Shards of this total size always stay open."""
SPARE_RAM_FRACTION = 0.1
"""Shards that will be read again may also take this fraction of the free RAM."""
MAX_AHEAD = 8
"""The number of shards that are opened before they are needed."""


class OpenShards:
    """The open shards of one peer."""

    def __init__(self, supply: ShardSupply, choice: WorkUnitChoice, *, uses_spare_ram: bool) -> None:
        self._uses_spare_ram = uses_spare_ram
        self._supply = supply
        self._choice = choice
        self._windows: dict[BlobId, dict[int, Windows]] = {}
        """By shard and epoch; the shard that was used last is at the end."""
        self._opening = asyncio.Lock()
        self._wanted: list[tuple[BlobId, int]] = []
        self._opener: asyncio.Task[None] | None = None

    async def get(self, blob: BlobId, epoch: int) -> Windows | None:
        """The sequences of a stored shard; None if it is damaged or has been removed.

        Raises:
            UserError, DataError: its content contradicts the manifest.
        """
        if epoch not in self._windows.get(blob, ()):
            await self._open(blob, epoch)
        if (epochs := self._windows.pop(blob, None)) is None:
            return None
        self._windows[blob] = epochs
        return epochs.get(epoch)

    def open_ahead(self, units: Iterable[WorkUnit]) -> None:
        """Open the stored shards of these work units in the background."""
        needed = dict.fromkeys((self._supply.blob_of(unit.shard), unit.epoch) for unit in units)
        self._wanted = [
            (blob, epoch)
            for blob, epoch in itertools.islice(needed, MAX_AHEAD)
            if epoch not in self._windows.get(blob, ()) and self._supply.is_stored(blob)
        ]
        if self._wanted and (self._opener is None or self._opener.done()):
            self._opener = asyncio.create_task(self._open_wanted())

    def stop(self) -> None:
        """Cancel what `open_ahead` has started."""
        if self._opener is not None:
            self._opener.cancel()

    async def _open_wanted(self) -> None:
        with contextlib.suppress(LlmNodeError):  # `get` raises it when training needs this shard
            while self._wanted:
                await self._open(*self._wanted.pop(0))

    async def _open(self, blob: BlobId, epoch: int) -> None:
        async with self._opening:
            if epoch in self._windows.get(blob, ()) or (data := await self._supply.read(blob)) is None:
                return
            seed = f"{self._choice.seed}/{epoch}/{blob}"
            windows = await asyncio.to_thread(shard_windows, data, self._choice.run.manifest, seed=seed)
            epochs = self._windows[blob] = self._windows.pop(blob, {}) | {epoch: windows}
            if sum(self._sizes().values()) > OPEN_SHARDS_BYTES:  # a small dataset is opened several epochs ahead
                self._windows[blob] = {other: old for other, old in epochs.items() if abs(other - epoch) <= 1}
            self._close_oldest()

    def _sizes(self) -> dict[BlobId, int]:
        return {
            blob: sum(max(windows.size_bytes, LEAF_BYTES) for windows in epochs.values())
            for blob, epochs in self._windows.items()
        }

    def _close_oldest(self) -> None:
        sizes = self._sizes()
        open_bytes, max_bytes = sum(sizes.values()), float(OPEN_SHARDS_BYTES)
        is_read_again = self._choice.units.num_parts > 1  # otherwise one work unit is a whole shard
        if open_bytes > max_bytes and is_read_again and self._uses_spare_ram:
            max_bytes += SPARE_RAM_FRACTION * free_memory_bytes()
        for blob in [*sizes][:-1]:
            if open_bytes > max_bytes:
                open_bytes -= sizes[blob]
                del self._windows[blob]


def shard_windows(data: bytes, manifest: Manifest, *, seed: str) -> Windows:
    """The sequences of a shard. `seed` is that of the order, the epoch and the blob, joined by slashes."""
    tokens = checked_tokens(data, manifest)
    return Windows(tokens, seed=seed_of(seed), sequence_tokens=manifest.inner.sequence_tokens)


def checked_tokens(data: bytes, manifest: Manifest) -> Tokens:
    """Raises UserError for tokens that need more memory than the estimate has. Conversations need an attention mask."""
    tokens = decode_tokens(data, manifest.model.vocab_size)
    check_packing_cost(tokens, manifest.sequence_tokens)
    if has_conversations(tokens) and not manifest.may_have_conversations:
        raise UserError("this run has conversations but no chat template; tell its organiser")
    return tokens


def seed_of(text: str) -> int:
    """A seed that is the same on all machines."""
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")

"""A few small shards, and a peer's supply of them."""

import asyncio
from pathlib import Path

import numpy as np

from model.data.shards import ShardIndex, token_dtype
from node.data.shard_supply import ShardSupply
from protocol.blobs.store import BlobStore
from protocol.errors import TransportError
from protocol.identity import BlobId, PeerId
from tests.events import recording
from tests.node.storage.offline_pins import pins_of
from tests.protocol.samples import identity, manifest

PEER = identity(1).peer_id
NUM_SHARDS = 6
SHARD_SEQUENCES = 30
SHARD_TOKENS = (SHARD_SEQUENCES + 1) * manifest().inner.sequence_tokens + 10
SHARD_BYTES = 2 * SHARD_TOKENS


class Shelf:
    """Six shards of random tokens. They are downloaded from `swarm`, which has them all, to `store`.

    A download takes `download_s`. If `failing` is set, it raises that. Shards that are `lost` never arrive.
    """

    def __init__(self, folder: Path) -> None:
        self.swarm, self.store = BlobStore(folder / "swarm"), BlobStore(folder / "own")
        shards = np.random.default_rng(0).integers(0, 512, (NUM_SHARDS, SHARD_TOKENS)).astype(token_dtype(512))
        self.blobs = [self.swarm.put(shard.tobytes()) for shard in shards]
        sizes = {"train_tokens": shards.size, "num_shards": NUM_SHARDS}
        self.manifest = manifest(data=manifest().data.model_dump() | sizes)
        self.fetched: list[BlobId] = []
        self.download_s = 0.0
        self.failing: Exception | None = None
        self.lost: set[BlobId] = set()
        self.events, self.recorded = recording()
        self.supply = self.supply_of()

    def supply_of(self, *shards: tuple[str, int], peer: PeerId = PEER) -> ShardSupply:
        """A supply of these shards, each given by its blob and its number of tokens; by default of all."""
        index = ShardIndex(shards or tuple((blob, SHARD_TOKENS) for blob in self.blobs))
        return ShardSupply(
            index, manifest=self.manifest, peer=peer, pins=pins_of(self.store), fetch=self._fetch, events=self.events
        )

    async def _fetch(self, blob: BlobId) -> None:
        self.fetched.append(blob)
        await asyncio.sleep(self.download_s)
        if self.failing is not None:
            raise self.failing
        if blob in self.lost:
            raise TransportError("no peer has the shard")
        self.store.put(self.swarm.read(blob))

    def have(self, *numbers: int) -> None:
        """Store these shards here."""
        for number in numbers:
            self.store.put(self.swarm.read(self.blobs[number]))

"""The list of the shards that the bootstrap node has lost (bootstrap/data/blob_repair.py): a blob with their ids in a row."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable

from node.data.shard_supply import ShardSupply
from node.swarm.swarm_node import SwarmNode
from protocol.errors import LlmNodeError
from protocol.identity import BlobId
from protocol.run.data_plan import max_shards

_ID_BYTES = 32


def pack_lost(shards: Iterable[str]) -> bytes:
    """The content of the blob."""
    return b"".join(map(bytes.fromhex, shards))


class LostShards:
    """Passes the list that the control record names to a peer's supply of shards.

    Args:
        read: downloads a blob of at most the given size, and returns its content.
    """

    def __init__(self, node: SwarmNode, supply: ShardSupply, read: Callable[[BlobId, int], Awaitable[bytes]]) -> None:
        self._node = node
        self._supply = supply
        self._read = read
        self._applied: str | None = None

    async def poll(self) -> None:
        """Apply the list if it has changed."""
        blob = self._node.facts.control.lost_shards
        if blob == self._applied:
            return
        with contextlib.suppress(LlmNodeError):  # the next heartbeat tries again
            max_bytes = _ID_BYTES * max_shards(self._node.facts.manifest)
            data = b"" if blob is None else await self._read(BlobId(blob), max_bytes)
            self._supply.replace_lost({data[at : at + _ID_BYTES].hex() for at in range(0, len(data), _ID_BYTES)})
            self._applied = blob

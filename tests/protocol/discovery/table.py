"""A DHT that never loses a record, and takes no time."""

import asyncio
from collections import defaultdict

from protocol.errors import StreamClosedError
from protocol.wire.transport import Dht, DhtEntry
from tests.protocol.samples import SENT_AT_S


class TableDht(Dht):
    """A table that several directories share in place of a DHT. Its clock is that of the event loop."""

    def __init__(self) -> None:
        self.table: dict[str, dict[str, DhtEntry]] = defaultdict(dict)
        self.is_down = False
        self.num_reads = 0

    def now_s(self) -> float:
        return SENT_AT_S + asyncio.get_running_loop().time()

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        if self.is_down:
            raise StreamClosedError("the network is down")
        entry = DhtEntry(subkey=subkey, value=value, expires_at_s=self.now_s() + ttl_s)
        self.table[key][subkey] = entry
        return True

    async def get(self, key: str) -> list[DhtEntry]:
        if self.is_down:
            raise StreamClosedError("the network is down")
        self.num_reads += 1
        return [entry for entry in self.table[key].values() if entry.expires_at_s > self.now_s()]

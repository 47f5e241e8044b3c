"""The attackers of the rows with `_pests`. They have the crowd's link, and use all attacks of tests/attacks/pests.py at once.

- One key holds the upload turns of all trusted nodes, with 30 streams each.
- One connection offers them the records of 1,100 idle keys every 25 s, and those of 2,048 further keys every minute.
- It offers them their own records again, with a later expiry.
- It has 1 Gbit/s, is also a holder of the main bucket, and answers reads with these stale records and with the idle keys.
- Every 3 s, a new key claims training, and spoils the last byte of its proof.
"""

import asyncio
import itertools
import random
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from averaging.config import DEFAULT_CONFIG
from kernels import lattice
from protocol.deadlines import HEARTBEAT_S
from protocol.identity import PeerId
from protocol.simulated.network import MemoryTransport
from protocol.wire.transport import DhtEntry
from tests.attacks.pests import Pests, SpoilingStore, hold_turns
from tests.protocol.samples import identity

NUM_IDLE_KEYS = 1100
NUM_PASSING_KEYS = 2048
SMALL_HOLD_S, LARGE_HOLD_S = 7.4, 2.4
"""Just below the times after which a turn is overdue."""


class CrowdPests:
    """`baits` returns a large blob of each trusted node, if it has one. `level` returns that of the unverified peers."""

    def __init__(
        self, pests: Pests, *, folder: Path, baits: Mapping[PeerId, Callable[[], str | None]], level: Callable[[], int]
    ) -> None:
        self._pests = pests
        self._store = SpoilingStore(folder)
        self._baits = baits
        self._level = level
        self._idle: list[DhtEntry] = []
        self._stale: list[DhtEntry] = []

    async def run(self) -> None:
        pests = self._pests
        async with pests.online(pests.holder_identity()) as own, asyncio.TaskGroup() as tasks:
            pests.answer_reads_with(own, lambda: [*self._stale, *self._idle])
            for donor, large in self._baits.items():
                small = partial(str, pests.manifest.tokenizer_blob)
                for bait, hold_s in [(small, SMALL_HOLD_S)] * 18 + [(large, LARGE_HOLD_S)] * 12:
                    tasks.create_task(hold_turns(own, donor, bait=bait, hold_s=hold_s))
            for attack in (self._flood, self._pass_through, self._freeze):
                tasks.create_task(attack(own))
            proof_bytes = lattice.payload_bytes(DEFAULT_CONFIG.defence.audit.max_weights)
            proof = self._store.put(random.Random(0).randbytes(proof_bytes))
            for number in itertools.count(100_000):
                tasks.create_task(pests.claim(identity(number), store=self._store, proof=proof, level=self._level))
                await asyncio.sleep(HEARTBEAT_S)

    async def _flood(self, own: MemoryTransport) -> None:
        keys = [identity(20_000 + number) for number in range(NUM_IDLE_KEYS)]
        while True:
            self._idle = [*map(self._pests.entry, keys)]
            await asyncio.gather(asyncio.sleep(25.0), self._pests.offer(own, self._baits, self._idle))

    async def _pass_through(self, own: MemoryTransport) -> None:
        keys = [identity(30_000 + number) for number in range(NUM_PASSING_KEYS)]
        while True:
            entries = [self._pests.entry(key, state="leaving") for key in keys]
            await asyncio.gather(asyncio.sleep(60.0), self._pests.offer(own, self._baits, entries))

    async def _freeze(self, own: MemoryTransport) -> None:
        while True:
            entries = await own.dht.get(self._pests.main_key)
            self._stale = self._pests.frozen(entry for entry in entries if entry.subkey in self._baits)
            await asyncio.gather(asyncio.sleep(1.0), self._pests.offer(own, self._baits, self._stale))

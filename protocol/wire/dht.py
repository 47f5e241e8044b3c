"""Which nodes hold the records of a DHT key, and which are read. The real and the simulated network share these rules.

The *holders* of a key are the NUM_HOLDERS nodes nearest to it. A store goes to all of them, and a read to two. A reader
keeps what it has read, and lists it in its requests. So only the first answer is large, and the others fill its gaps.

Public peers can create identities until these surround a key, and then drop its records. So if most of the nearest nodes
are public, the two nearest trusted nodes are the key's *backups*. One trusted node may be the backup of all keys. It is
therefore never read first, and tells its callers how long to pause (dht_budget.py).

Searches and calls run in the background. `store` and `get` wait only briefly for them, and a late answer serves the
next `get`. So slow or lying members cannot stall a heartbeat.
"""

import asyncio
import functools
import hashlib
import math
import random
from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from protocol.deadlines import CLOSE_S, DHT_WAIT_S, FORGET_AFTER_S, MAX_TTL_S, PING_S, RETRY_S
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.helpers.bounded_table import Priority, Rank
from protocol.identity import PeerId
from protocol.wire.dht_budget import DhtBudget
from protocol.wire.dht_storage import BoundedStorage, StoredRecord
from protocol.wire.slots import Member
from protocol.wire.transport import Author, Dht, DhtEntry, RecordVersion, Validator, admissible_version

NUM_HOLDERS = 5
NUM_BACKUPS = 2
SEARCH_WIDTH = 8
"""A search for a key ends when this many nearest nodes have answered."""
SEARCH_INTERVAL_S = 4 * RETRY_S
CALL_OVERHEAD_BYTES = 700
"""What a call needs in each direction besides its message, mostly to open and close its stream."""
UNCHECKED = Member(invitation="", is_trusted=True)
"""Any peer, for a node without a gate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DhtRequest:
    """Stores `entry`. Without one, it reads the records that are newer than those in `known`."""

    key: str
    entry: DhtEntry | None = None
    known: Mapping[int, RecordVersion] = field(default_factory=dict)
    """The version of each record that the caller has, by `subkey_hash`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DhtReply:
    """The answer to a `DhtRequest`. A caller that uses this node as a backup repeats its request only after `pause_s`."""

    is_accepted: bool
    entries: Sequence[DhtEntry] = ()
    pause_s: float = 0.0


@functools.lru_cache(maxsize=4096)
def subkey_hash(subkey: str) -> int:
    """64 bits, so that an attacker cannot find a subkey with the same hash as a victim's."""
    return int.from_bytes(hashlib.sha256(subkey.encode()).digest()[:8])


@dataclass(slots=True)
class _KeyState:
    """What a node remembers about a key that it uses. Times are those of the loop."""

    key: str
    search_at_s: float = -math.inf
    was_read: bool = False
    slow: set[PeerId] = field(default_factory=set)
    """The nodes whose last read was late, has failed, or is in progress."""
    paused_until_s: dict[tuple[PeerId, str | None], float] = field(default_factory=dict)
    """The ends of pauses, by node and stored subkey, which is None for reads."""

    def unpaused(self, backups: list[PeerId], *, subkey: str | None) -> list[PeerId]:
        now_s = asyncio.get_running_loop().time()
        self.paused_until_s = {call: at_s for call, at_s in self.paused_until_s.items() if at_s > now_s}
        return [peer for peer in backups if (peer, subkey) not in self.paused_until_s]


class ReplicatedDht(Dht):
    """One node of the DHT. A subclass finds the nodes near a key, and carries the calls.

    Args:
        validator: checks records; None accepts all.
        unix_time: the node's clock. It dates the records that the node stores, and says which ones have expired.
        rng: draws the holders that are read.
    """

    entry_overhead_bytes = 17

    def __init__(
        self, peer_id: PeerId, *, validator: Validator | None, unix_time: Callable[[], float], rng: random.Random
    ) -> None:
        self.peer_id = peer_id
        self.unix_time = unix_time
        self.storage = BoundedStorage(unix_time)
        self._validator = validator
        self._rng = rng
        self._budget = DhtBudget()
        self._states: dict[str, _KeyState] = {}
        self._last_expiry_s = 0.0
        self._stores = BackgroundTasks()
        self._lookups = BackgroundTasks()

    @abstractmethod
    def _nearest(self, key: str, *, trusted_only: bool) -> dict[PeerId, Member]:
        """The NUM_HOLDERS nearest members that seem to be online, in order. This node may be one of them."""

    @abstractmethod
    async def _search(self, key: str) -> None:
        """Bring `_nearest` up to date."""

    @abstractmethod
    async def _call(self, peer: PeerId, request: DhtRequest) -> DhtReply | None:
        """The result of that node's `serve`; None if it does not come within QUICK_REPLY_S."""

    async def finish_stores(self) -> None:
        """Give the last record of a node that leaves some time to arrive."""
        await _wait(self._stores, CLOSE_S)

    async def close(self) -> None:
        """End all calls and searches."""
        await self._lookups.end()
        await self._stores.end()

    # ---- calling

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        assert 0.0 < ttl_s <= MAX_TTL_S
        entry = DhtEntry(subkey=subkey, value=bytes(value), expires_at_s=self._new_expiry_s(ttl_s))
        state = await self._prepare(key)
        holders, backups = self._choose_nodes(key)
        is_held_here = self._keep(key, entry) and self.peer_id in [*holders, *backups]
        waiting = dict.fromkeys(self._others([*holders, *state.unpaused(backups, subkey=subkey)]))
        if not waiting:
            return is_held_here
        outcome = asyncio.Future[bool]()

        async def store_at(peer: PeerId) -> None:
            is_accepted = (await self._ask(peer, DhtRequest(key=key, entry=entry), state)).is_accepted
            del waiting[peer]
            if not outcome.done() and (is_accepted or not waiting):
                outcome.set_result(is_accepted)

        for peer in waiting:
            self._stores.spawn(store_at(peer))
        await asyncio.wait([outcome], timeout=DHT_WAIT_S)
        return is_held_here or not outcome.done() or outcome.result()

    async def get(self, key: str) -> list[DhtEntry]:
        state = await self._prepare(key)
        holders, backups = self._choose_nodes(key)
        state.slow &= {*holders, *backups}
        slow = set(state.slow)
        reads: dict[PeerId, asyncio.Task[None]] = {}

        def read(peers: list[PeerId]) -> list[asyncio.Task[None]]:
            """Returns the new reads that are worth waiting for."""
            new = {peer: self._lookups.spawn(self._read(peer, state)) for peer in peers if peer not in reads}
            reads.update(new)
            return [task for peer, task in new.items() if peer not in slow]

        await _wait(read(sorted(self._others(holders), key=slow.__contains__)[:1]), DHT_WAIT_S)
        checks = read(self._others(peer for peer in holders if peer not in reads)[:1])
        checks += read(self._others(state.unpaused(backups, subkey=None))[:1])
        # A node that joins would take an empty result for an empty swarm. So the first read is thorough.
        if not state.was_read:
            trusted = self._others(backups or (peer for peer, member in holders.items() if member.is_trusted))
            read(trusted)
            await _wait((reads[peer] for peer in trusted or reads), PING_S)
            state.was_read = True
        elif reads.keys() <= slow:  # our own link may be the cause
            await _wait(reads.values(), 2 * DHT_WAIT_S)
        await _wait(checks, DHT_WAIT_S)
        return [record.entry for record in self.storage.get(key)]

    def _choose_nodes(self, key: str) -> tuple[dict[PeerId, Member], list[PeerId]]:
        """The holders and the backups of a key."""
        nearest = self._nearest(key, trusted_only=False)
        public = {peer: member for peer, member in nearest.items() if not member.is_trusted}
        if 2 * len(public) <= len(nearest):
            return nearest, []
        return public, list(self._nearest(key, trusted_only=True))[:NUM_BACKUPS]

    def _others(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Without this node, and in random order."""
        others = [peer for peer in peers if peer != self.peer_id]
        self._rng.shuffle(others)
        return others

    async def _prepare(self, key: str) -> _KeyState:
        """Begin a search if one is due. Only the first one is waited for."""
        now_s = asyncio.get_running_loop().time()
        if is_new := key not in self._states:
            self._states = {name: old for name, old in self._states.items() if now_s < old.search_at_s + FORGET_AFTER_S}
            self._states[key] = _KeyState(key)
        state = self._states[key]
        if now_s >= state.search_at_s:
            state.search_at_s = now_s + SEARCH_INTERVAL_S
            search = self._lookups.spawn(self._search(key))
            if is_new:
                await _wait([search], 2 * DHT_WAIT_S)
        return state

    async def _read(self, peer: PeerId, state: _KeyState) -> None:
        loop = asyncio.get_running_loop()
        late_at_s = loop.time() + DHT_WAIT_S
        state.slow.add(peer)
        known = {subkey_hash(record.entry.subkey): record.version for record in self.storage.get(state.key)}
        reply = await self._ask(peer, DhtRequest(key=state.key, known=known), state)
        if reply.is_accepted and loop.time() <= late_at_s:
            state.slow.discard(peer)
        for entry in reply.entries:
            self._keep(state.key, entry, holder=peer)

    async def _ask(self, peer: PeerId, request: DhtRequest, state: _KeyState) -> DhtReply:
        now_s = asyncio.get_running_loop().time()
        if (reply := await self._call(peer, request)) is None:
            state.search_at_s = min(state.search_at_s, now_s + RETRY_S)
            return DhtReply(is_accepted=False)
        if reply.pause_s:
            state.paused_until_s[peer, request.entry.subkey if request.entry else None] = now_s + reply.pause_s
        return reply

    def _new_expiry_s(self, ttl_s: float) -> float:
        """If two records are stored within one tick of the clock, the second must expire later."""
        expiry_s = self.unix_time() + ttl_s
        if 0.0 <= self._last_expiry_s - expiry_s < 0.001:
            expiry_s = math.nextafter(self._last_expiry_s, math.inf)
        self._last_expiry_s = expiry_s
        return expiry_s

    # ---- serving

    def serve(self, request: DhtRequest, *, caller: PeerId, member: Member) -> DhtReply:
        """Answer the call of a member."""
        is_limited = self.gate is not None and self.gate.is_trusted and not member.is_trusted
        is_verified = False
        if self.gate is not None:
            self.gate.note_call(caller)
            is_verified = is_limited and self.gate.priority(caller).rank == Rank.VERIFIED
        pause_s = self._budget.count_call(caller, is_verified=is_verified) if is_limited else 0.0
        if request.entry is not None:
            is_accepted = self._keep(request.key, request.entry, sender=caller)
            return DhtReply(is_accepted=is_accepted, pause_s=pause_s)
        held = self.storage.get(request.key)
        newer = [r.entry for r in held if r.version > request.known.get(subkey_hash(r.entry.subkey), ())]
        if is_limited and not self._budget.spend(
            self._bytes_of(newer), peer=caller, invitation=member.invitation, is_verified=is_verified
        ):
            return DhtReply(is_accepted=False, pause_s=pause_s)
        return DhtReply(is_accepted=True, entries=newer, pause_s=pause_s)

    def _bytes_of(self, entries: Iterable[DhtEntry]) -> int:
        """The size of these records in a call."""
        return sum(len(entry.subkey) + len(entry.value) + self.entry_overhead_bytes for entry in entries)

    def _keep(self, key: str, entry: DhtEntry, *, sender: PeerId | None = None, holder: str = "") -> bool:
        """Check a record, and put it into the storage.

        Args:
            sender: the node that has asked for this. It must be the author's machine. Otherwise it could copy a trusted
                peer's record to any number of keys, and one connection could speak for any number of peers.
            holder: the node that has answered a read with this. The records of keys that are not connected to this node
                take that holder's room, so invented ones displace no others.
        """
        if (version := admissible_version(self._validator, key, entry, now_s=self.unix_time())) is None:
            return False
        if self.gate is None:
            return self.storage.put(key, StoredRecord(entry, version, Priority))
        if (author := self.gate.author_of(entry.value)) is None or sender not in (None, author.machine):
            return False
        return self.storage.put(key, StoredRecord(entry, version, functools.partial(_priority, author, holder)))


def _priority(author: Author, holder: str) -> Priority:
    priority = author.priority()
    return Priority(Rank.OTHER, holder) if priority.rank == Rank.OTHER else priority


async def _wait(tasks: Iterable[asyncio.Task[None]], timeout_s: float) -> None:
    """Wait for all tasks. They go on after the timeout, and also if this is cancelled."""
    if pending := [task for task in tasks if not task.done()]:
        await asyncio.wait(pending, timeout=timeout_s)

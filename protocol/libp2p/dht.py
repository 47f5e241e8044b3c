"""The DHT of the real network: hivemind's routing and calls, with our own storage, search and rules.

Nodes send only the hash of a record's key. So the value is sent as msgpack `[key, value]`, and every node can check the
key itself.

hivemind's storage is replaced because it grows without limit, and because a newer record may expire too early when an
older one is refused. hivemind's search is replaced because it returns old cached answers, because a node that claims an
infinite expiry can end it early, and because a node can fill it with invented neighbours that never answer.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from protocol.errors import LlmNodeError, ProtocolError
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.hivemind import (
    DHTID,
    DHTNode,
    DHTRecord,
    DictionaryDHTValue,
    MSGPackSerializer,
    P2PDaemonError,
    P2PHandlerError,
    PeerID,
    RecordValidatorBase,
    ValueWithExpiration,
    dht_pb2,
    node_id,
)
from protocol.transport import MAX_TTL_S, Dht, DhtEntry, Validator, is_admissible

MAX_KEYS = 1024
MAX_ENTRIES_PER_KEY = 512
MAX_BYTES_PER_KEY = 768 << 10
MAX_TOTAL_BYTES = 32 << 20

_NUM_REPLICAS = 8
_CALL_TIMEOUT_S = 3.0
_MAX_CALLS = 128
"""Calls that wait for an answer at the same time."""
_SEARCH_S = 10.0
"""A search ends after this time, and uses the nodes that have answered."""
_SILENT_PEER_PAUSE_S = 5.0
_MAX_REMEMBERED_SILENT_PEERS = 4096


class RecordValidator(RecordValidatorBase):  # type: ignore[misc]  # hivemind is untyped
    """Applies our rules and the application's validator to every record that hivemind receives."""

    def __init__(self, validator: Validator | None) -> None:
        self._validator = validator

    def validate(self, record: DHTRecord) -> bool:
        now_s = time.time()
        if record.expiration_time <= now_s:
            return True  # storage and search drop expired records; False would refuse all records of that key
        opened = open_record(record.subkey, record.value)
        if opened is None:
            return False
        key, subkey, value = opened
        if DHTID.generate(source=key).to_bytes() != record.key:
            return False
        return is_admissible(self._validator, key, subkey, value, record.expiration_time, now_s)


def open_record(packed_subkey: bytes, packed_value: object) -> tuple[str, str, bytes] | None:
    """Unpack a record into (key, subkey, value); None if it is malformed."""
    if not isinstance(packed_value, bytes):  # other nodes may send any msgpack value
        return None
    try:
        subkey, envelope = MSGPackSerializer.loads(packed_subkey), MSGPackSerializer.loads(packed_value)
    except (ProtocolError, ValueError, TypeError):
        return None
    match envelope:
        case [str() as key, bytes() as value] if isinstance(subkey, str):
            return key, subkey, value
    return None


class BoundedStorage:
    """The records that this node holds, by key and subkey, within fixed limits. It has the methods that hivemind calls.

    Of two records under one subkey, the one that expires later is kept. When the storage is full, records with new keys
    or subkeys are refused, but existing records can still be replaced. So an attacker that fills the storage keeps new
    peers out for at most MAX_TTL_S, and cannot remove existing records.
    """

    def __init__(self) -> None:
        self._tables: dict[DHTID, dict[str, tuple[bytes, float]]] = {}
        self.total_bytes = 0
        self._next_sweep_s = 0.0

    def store(self, key: DHTID, value: bytes, expiration_time: float, subkey: object = None) -> bool:
        """Store a record with a subkey; records without one are refused."""
        return subkey is not None and self.store_subkey(key, subkey, value, expiration_time)

    def store_subkey(self, key: DHTID, subkey: object, value: bytes, expiration_time: float) -> bool:
        """Store a record if there is room and it expires later than the one it replaces; returns whether it was
        stored."""
        now_s = time.time()
        if not isinstance(subkey, str) or not now_s < expiration_time <= now_s + MAX_TTL_S:
            return False
        table = self._live_table(key)
        if not table:
            self._drop_expired(now_s)
            if len(self._tables) >= MAX_KEYS:
                return False
        old_value, old_expiry_s = table.get(subkey, (b"", 0.0))
        growth = len(value) - len(old_value)
        is_full = (
            (subkey not in table and len(table) >= MAX_ENTRIES_PER_KEY)
            or sum(len(other) for other, _ in table.values()) + growth > MAX_BYTES_PER_KEY
            or self.total_bytes + growth > MAX_TOTAL_BYTES
        )
        if is_full or expiration_time <= old_expiry_s:
            return False
        self._tables.setdefault(key, table)[subkey] = value, expiration_time
        self.total_bytes += growth
        return True

    def get(self, key: DHTID) -> ValueWithExpiration | None:
        """All unexpired records under `key`, as a new dictionary of hivemind's type."""
        table = self._live_table(key)
        if not table:
            return None
        dictionary = DictionaryDHTValue()
        for subkey, (value, expires_at_s) in table.items():
            dictionary.store(subkey, value, expires_at_s)
        return ValueWithExpiration(dictionary, dictionary.latest_expiration_time)

    def items(self) -> Iterator[tuple[DHTID, ValueWithExpiration]]:
        """All keys with their unexpired records."""
        for key in list(self._tables):
            if (found := self.get(key)) is not None:
                yield key, found

    def _live_table(self, key: DHTID) -> dict[str, tuple[bytes, float]]:
        """The unexpired records under `key`. If there are none, the empty dictionary is not part of the storage.

        Records that expire too late are dropped too: our clock was wrong when they came.
        """
        table = self._tables.get(key)
        if table is None:
            return {}
        now_s = time.time()
        for subkey in [name for name, (_, at_s) in table.items() if not now_s < at_s <= now_s + MAX_TTL_S]:
            self.total_bytes -= len(table.pop(subkey)[0])
        if not table:
            del self._tables[key]
        return table

    def _drop_expired(self, now_s: float) -> None:
        """Drop all expired records. Does so at most once per second, so that a flood of new keys costs little time."""
        if now_s >= self._next_sweep_s:
            self._next_sweep_s = now_s + 1.0
            for key in list(self._tables):
                self._live_table(key)


class Libp2pDht(Dht):
    """The DHT as seen from one node.

    Args:
        validator: checks records; None accepts all.
    """

    def __init__(self, daemon: Daemon, validator: Validator | None) -> None:
        self._daemon = daemon
        self._validator = RecordValidator(validator)
        self._node: Any = None
        self._storage = BoundedStorage()

    async def start(self) -> None:
        """Join the DHT as a node that answers other nodes. The daemon must be running."""
        self._node = await DHTNode.create(
            p2p=self._daemon,
            node_id=node_id(self._daemon.peer_id),
            num_replicas=_NUM_REPLICAS,
            wait_timeout=_CALL_TIMEOUT_S,
            parallel_rpc=_MAX_CALLS,
            blacklist_time=_SILENT_PEER_PAUSE_S,
            backoff_rate=1.0,  # keeps the pause constant; if it grew, a peer that comes back would be ignored for long
            record_validator=self._validator,
        )
        self._node.protocol.storage = self._storage

    def knows(self, peer: PeerId) -> bool:
        """Whether `peer` is in the routing table."""
        return PeerID.from_base58(peer) in self._node.protocol.routing_table

    @property
    def num_neighbours(self) -> int:
        """Number of peers in the routing table."""
        return len(self._node.protocol.routing_table.peer_id_to_uid)

    async def join(self, peer: PeerId) -> None:
        """Add a connected peer to the routing table, and find the nodes nearest to us through it."""
        if await self._node.protocol.call_ping(PeerID.from_base58(peer)) is not None:
            await self._search(self._node.node_id, lambda value: None)

    async def clock_difference_s(self, peer: PeerId) -> float:
        """How far the clock of `peer` is ahead of ours, in seconds; 0 if it does not answer."""
        stub = self._node.protocol.get_stub(PeerID.from_base58(peer))
        try:
            answer = await stub.rpc_ping(dht_pb2.PingRequest(), timeout=_CALL_TIMEOUT_S)
        except (LlmNodeError, P2PDaemonError, P2PHandlerError, OSError, TimeoutError):
            return 0.0
        return float(answer.dht_time - time.time())

    def tidy(self) -> None:
        """If too many peers have not answered, forget them. hivemind remembers them until the process ends."""
        if len(self._node.blacklist.ban_counter) > _MAX_REMEMBERED_SILENT_PEERS:
            self._node.blacklist.clear()

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        assert 0.0 < ttl_s <= MAX_TTL_S
        expires_at_s = time.time() + ttl_s
        key_id, packed = DHTID.generate(source=key), MSGPackSerializer.dumps([key, bytes(value)])
        # The nodes nearest to this other key are the same, but they have no records to send us.
        nearest = await self._search(DHTID(int(key_id) ^ 1), lambda value: None)
        nearest = dict(sorted(nearest.items(), key=lambda item: item[0].xor_distance(key_id))[:_NUM_REPLICAS])
        own = DHTRecord(key_id.to_bytes(), MSGPackSerializer.dumps(subkey), packed, expires_at_s)
        is_stored_here = (
            self._node.node_id in nearest
            and self._validator.validate(own)
            and self._storage.store_subkey(key_id, subkey, packed, expires_at_s)
        )
        calls = (
            self._node.protocol.call_store(peer, [key_id], [packed], expires_at_s, subkeys=[subkey])
            for node, peer in nearest.items()
            if node != self._node.node_id
        )
        return any(answer and answer[0] for answer in await asyncio.gather(*calls)) or is_stored_here

    async def get(self, key: str) -> list[DhtEntry]:
        key_id = DHTID.generate(source=key)
        found: dict[str, DhtEntry] = {}
        self._collect(key, self._storage.get(key_id), found)
        await self._search(key_id, lambda value: self._collect(key, value, found))
        return list(found.values())

    async def _search(self, key: DHTID, use: Callable[[ValueWithExpiration | None], None]) -> dict[DHTID, PeerID]:
        """Ask the nodes nearest to `key` for their records, which are passed to `use`. The first nodes are those of our
        routing table, and each answer names others.

        Returns:
            This node and all nodes that have answered.
        """
        protocol, own = self._node.protocol, self._node.node_id
        width, known = protocol.bucket_size, dict[DHTID, PeerID]()
        answered, asked = {own: self._daemon.peer_id}, {own}

        async def ask(node: DHTID) -> None:
            answer = await self._node._call_find_with_blacklist(known[node], [key])
            if answer is not None:
                value, neighbours = answer.get(key, (None, {}))
                answered[node] = known[node]
                known.update(neighbours)
                use(value)

        with suppress(TimeoutError):
            async with asyncio.timeout(_SEARCH_S):
                while True:
                    # Again each time, because silent nodes are removed from the routing table.
                    known.update(protocol.routing_table.get_nearest_neighbors(key, width, exclude=own))
                    nearest = sorted(map(key.xor_distance, answered))[:width]
                    missing = [
                        node
                        for node in sorted(known.keys() - asked, key=key.xor_distance)
                        if len(nearest) < width or key.xor_distance(node) < nearest[-1]
                    ][:width]
                    if not missing:
                        break
                    asked.update(missing)
                    await asyncio.gather(*map(ask, missing))
        return answered

    @staticmethod
    def _collect(key: str, answer: ValueWithExpiration | None, found: dict[str, DhtEntry]) -> None:
        """Add one node's records to `found`. Of two records under one subkey, the one that expires later is kept."""
        for entry in live_entries(key, answer):
            known = found.get(entry.subkey)
            if known is None or known.expires_at_s < entry.expires_at_s:
                found[entry.subkey] = entry


def live_entries(key: str, answer: ValueWithExpiration | None) -> Iterator[DhtEntry]:
    """The unexpired records in a node's answer to a search for `key`.

    `RecordValidator` has checked only these. Expired records may contain anything, so they are skipped first.
    """
    if answer is None or not isinstance(answer.value, DictionaryDHTValue):
        return
    now_s = time.time()
    with answer.value.freeze():
        records = list(answer.value.items())
    for subkey, (packed, expires_at_s) in records:
        opened = open_record(MSGPackSerializer.dumps(subkey), packed) if expires_at_s > now_s else None
        if opened is not None and opened[0] == key:
            yield DhtEntry(subkey=subkey, value=opened[2], expires_at_s=expires_at_s)

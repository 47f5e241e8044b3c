"""The DHT of the real network: hivemind's routing and calls, with our own storage, search and rules.

Nodes send only the hash of a record's key. So the value is sent as msgpack `[key, value]`, and every node can check the
key itself.

hivemind's search is replaced because it returns old cached answers, because a node that claims an infinite expiry can end
it early, and because a node can fill it with invented neighbours that never answer. The storage is in
protocol/libp2p/dht_storage.py.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from protocol.deadlines import MAX_TTL_S, PING_S, RECONNECT_S, REPLY_S
from protocol.errors import LlmNodeError, ProtocolError
from protocol.helpers.steady_clock import unix_time
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dht_checks import node_id
from protocol.libp2p.dht_storage import BoundedStorage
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
    call_find,
    dht_pb2,
    limit_blacklist,
    replace_storage,
)
from protocol.wire.slots import Member
from protocol.wire.transport import (
    NUM_HOLDERS,
    NUM_TRUSTED_HOLDERS,
    Dht,
    DhtEntry,
    Validator,
    choose_holders,
    is_admissible,
)

_HOLDERS_LIFE_S = 40.0
_NUM_READ = 2
"""A search asks 20 nodes, of which 8 send all records of the key. At every heartbeat, that would be more traffic than training has.
So its result is used for _HOLDERS_LIFE_S, and meanwhile only this many holders are read. They are drawn anew each time, and a peer
counts as gone only after 15 heartbeats, so a few holders that hide its record do not make it disappear."""
_MAX_CALLS = 128
"""Calls that wait for an answer at the same time."""
_MAX_REMEMBERED_SILENT_PEERS = 4096
_MAX_NAMED_PEERS = 4096
_NUM_SOURCES = 2


class RecordValidator(RecordValidatorBase):  # type: ignore[misc]  # hivemind is untyped
    """Applies our rules and the application's validator to every record that hivemind receives."""

    def __init__(self, validator: Validator | None) -> None:
        self._validator = validator

    def validate(self, record: DHTRecord) -> bool:
        now_s = unix_time()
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
        subkey = MSGPackSerializer.loads(packed_subkey)
        envelope = MSGPackSerializer.loads(packed_value)
    except (ProtocolError, ValueError, TypeError):
        return None
    match envelope:
        case [str() as key, bytes() as value] if isinstance(subkey, str):
            return key, subkey, value
    return None


class _Holders(NamedTuple):
    """The nodes that hold a key. `num_neighbours` is the size of the routing table when they were found."""

    nodes: dict[DHTID, PeerID]
    expires_at_s: float
    num_neighbours: int


class Libp2pDht(Dht):
    """The DHT as seen from one node.

    Args:
        validator: checks records; None accepts all.
        connect: tries to connect to a peer.
    """

    def __init__(
        self, daemon: Daemon, validator: Validator | None, *, connect: Callable[[PeerId], Awaitable[None]]
    ) -> None:
        self._connect = connect
        self._named_by: dict[PeerID, list[PeerID]] = {}
        """The last nodes that have named each peer as their neighbour."""
        self._daemon = daemon
        self._validator = RecordValidator(validator)
        self._node: Any = None
        self._storage = BoundedStorage(self._author_of)
        self._holders: dict[tuple[DHTID, bool], _Holders] = {}
        """By key and `trusted_only`."""

    async def start(self) -> None:
        """Join the DHT as a node that answers other nodes. The daemon must be running."""
        self._node = await DHTNode.create(
            p2p=self._daemon,
            node_id=node_id(self._daemon.peer_id),
            num_replicas=NUM_HOLDERS,
            wait_timeout=PING_S,
            parallel_rpc=_MAX_CALLS,
            blacklist_time=RECONNECT_S,
            backoff_rate=1.0,  # keeps the pause constant; if it grew, a peer that comes back would be ignored for long
            record_validator=self._validator,
        )
        replace_storage(self._node, self._storage)

    def knows(self, peer: PeerId) -> bool:
        """Whether `peer` is in the routing table."""
        return PeerID.from_base58(peer) in self._node.protocol.routing_table

    def likely_neighbours(self, peer: PeerId) -> list[PeerId]:
        """Nodes that probably know `peer`: those that have named it, and then the nearest ones in the routing table."""
        target = PeerID.from_base58(peer)
        place = node_id(target)
        nearest = self._node.protocol.routing_table.get_nearest_neighbors(place, _NUM_SOURCES, exclude=place)
        return [PeerId(node.to_base58()) for node in [*self._named_by.get(target, []), *dict(nearest).values()]]

    def _note_source(self, source: PeerID, named: Iterable[PeerID]) -> None:
        for peer in named:
            self._named_by[peer] = list(dict.fromkeys([source, *self._named_by.pop(peer, [])]))[:_NUM_SOURCES]
            if len(self._named_by) > _MAX_NAMED_PEERS:
                del self._named_by[next(iter(self._named_by))]

    @property
    def num_neighbours(self) -> int:
        """Number of peers in the routing table."""
        return len(self._node.protocol.routing_table.peer_id_to_uid)

    async def join(self, peer: PeerId) -> None:
        """Add a connected peer to the routing table, and find the nodes nearest to us through it. This does nothing while
        the gate does not know the run, because other nodes could not take us for a member either."""
        if self.gate is not None and not self.gate.knows_run:
            return
        if await self._node.protocol.call_ping(PeerID.from_base58(peer)) is not None:
            await self._search(self._node.node_id, lambda value: None)

    async def clock_difference_s(self, peer: PeerId) -> float | None:
        """How far the clock of `peer` is ahead of ours, in seconds; None if it does not answer."""
        stub = self._node.protocol.get_stub(PeerID.from_base58(peer))
        try:
            answer = await stub.rpc_ping(dht_pb2.PingRequest(), timeout=PING_S)
        except (LlmNodeError, P2PDaemonError, P2PHandlerError, OSError, TimeoutError):
            return None
        return float(answer.dht_time - unix_time())

    def tidy(self) -> None:
        """If too many peers have not answered, forget them."""
        limit_blacklist(self._node, max_peers=_MAX_REMEMBERED_SILENT_PEERS)

    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float, trusted_only: bool = False) -> bool:
        assert 0.0 < ttl_s <= MAX_TTL_S
        expires_at_s = unix_time() + ttl_s
        key_id = DHTID.generate(source=key)
        packed = MSGPackSerializer.dumps([key, bytes(value)])
        if not (nearest := await self._known_holders(key_id, trusted_only=trusted_only)):
            # The nodes nearest to this other key are the same, but they have no records to send us.
            answered = await self._search_holders(DHTID(int(key_id) ^ 1), lambda value: None, trusted_only=trusted_only)
            nearest = self._note_holders(key_id, answered, trusted_only=trusted_only)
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
        are_stored = [bool(answer and answer[0]) for answer in await asyncio.gather(*calls)]
        if not all(are_stored):
            self._holders.pop((key_id, trusted_only), None)
        return any(are_stored) or is_stored_here

    async def get(self, key: str, *, trusted_only: bool = False) -> list[DhtEntry]:
        key_id = DHTID.generate(source=key)
        found: dict[str, DhtEntry] = {}
        self._collect(key, self._storage.get(key_id), found)
        holders = await self._known_holders(key_id, trusted_only=trusted_only)
        others = [peer for node, peer in holders.items() if node != self._node.node_id]
        asked = random.sample(others, min(len(others), _NUM_READ))
        answers = await asyncio.gather(*(call_find(self._node, peer, key_id) for peer in asked))
        for value, _ in filter(None, answers):
            self._collect(key, value, found)
        if not answers or None in answers:
            answered = await self._search_holders(
                key_id, lambda value: self._collect(key, value, found), trusted_only=trusted_only
            )
            self._note_holders(key_id, answered, trusted_only=trusted_only)
        return list(found.values())

    def _note_holders(self, key: DHTID, answered: dict[DHTID, PeerID], *, trusted_only: bool) -> dict[DHTID, PeerID]:
        """Remember and return the nodes that should hold a key, among those that have answered a search."""
        ordered = sorted(answered, key=key.xor_distance)
        trusted = [node for node in ordered if self._is_trusted(answered[node])]
        nearest = {node: answered[node] for node in choose_holders(ordered, trusted)}
        now_s = asyncio.get_running_loop().time()
        self._holders = {key: known for key, known in self._holders.items() if known.expires_at_s > now_s}
        self._holders[key, trusted_only] = _Holders(nearest, now_s + _HOLDERS_LIFE_S, self.num_neighbours)
        return nearest

    async def _known_holders(self, key: DHTID, *, trusted_only: bool) -> dict[DHTID, PeerID]:
        """The result of the last search for a key; empty if it is old, or if nodes have come or gone since."""
        known = self._holders.get((key, trusted_only))
        now_s = asyncio.get_running_loop().time()
        if known is None or known.expires_at_s <= now_s or known.num_neighbours != self.num_neighbours:
            return {}
        for node, peer in known.nodes.items():
            if node != self._node.node_id and not await self._may_hold_records(peer, trusted_only=trusted_only):
                return {}
        return known.nodes

    async def _search_holders(
        self, key: DHTID, use: Callable[[ValueWithExpiration | None], None], *, trusted_only: bool
    ) -> dict[DHTID, PeerID]:
        """Like `_search`, but if public peers surround the key, the nearest trusted nodes are searched too."""
        answered = await self._search(key, use, trusted_only=trusted_only)
        nearest = [answered[node] for node in sorted(answered, key=key.xor_distance)[:NUM_HOLDERS]]
        if not trusted_only and sum(map(self._is_trusted, nearest)) < min(NUM_TRUSTED_HOLDERS, len(nearest)):
            answered |= await self._search(key, use, trusted_only=True, skipped=answered.keys())
        return answered

    def _is_trusted(self, peer: PeerID) -> bool:
        if self.gate is None:
            return True
        if peer == self._daemon.peer_id:
            return self.gate.is_trusted
        member = self.gate.member(PeerId(peer.to_base58()))
        return member is not None and member.is_trusted

    async def _search(
        self,
        key: DHTID,
        use: Callable[[ValueWithExpiration | None], None],
        *,
        trusted_only: bool = False,
        skipped: Iterable[DHTID] = (),
    ) -> dict[DHTID, PeerID]:
        """Ask the nodes nearest to `key` for their records, which are passed to `use`. The first nodes are those of our
        routing table, and each answer names others. Nodes that do not belong to the run are skipped, and so are
        those in `skipped`.

        Returns:
            This node and all nodes that have answered.
        """
        protocol = self._node.protocol
        own = self._node.node_id
        width = protocol.bucket_size
        known = dict[DHTID, PeerID]()
        answered = {own: self._daemon.peer_id}
        asked = {own, *skipped}
        if trusted_only and self.gate is not None:  # other nodes may have filled the routing table
            known |= {node_id(peer): peer for peer in map(PeerID.from_base58, self.gate.trusted_peers())}

        async def ask(node: DHTID) -> None:
            if not await self._may_hold_records(known[node], trusted_only=trusted_only):
                return
            answer = await call_find(self._node, known[node], key)
            if answer is not None:
                value, neighbours = answer
                answered[node] = known[node]
                known.update(neighbours)
                self._note_source(known[node], neighbours.values())
                use(value)

        with suppress(TimeoutError):
            # After this time, the search uses the nodes that have answered.
            async with asyncio.timeout(REPLY_S):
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

    async def _may_hold_records(self, peer: PeerID, *, trusted_only: bool) -> bool:
        if self.gate is None:
            return True
        member = self.gate.member(PeerId(peer.to_base58()))
        if member is None and not trusted_only:
            with suppress(TimeoutError):  # p2pd goes on dialling and the gate asking, for the next search
                async with asyncio.timeout(PING_S):
                    await self._connect(PeerId(peer.to_base58()))
                    member = await self.gate.identify(PeerId(peer.to_base58()))
        return member is not None and (member.is_trusted or not trusted_only)

    def _author_of(self, subkey: str, packed: bytes) -> Member | None:
        """The member that has signed a record; None for a stranger.

        `RecordValidator` cannot refuse strangers. One record of a peer that was just revoked would make hivemind drop all
        records in an answer.
        """
        if self.gate is None:
            return Member(invitation=subkey, is_trusted=True)
        opened = open_record(MSGPackSerializer.dumps(subkey), packed)
        return None if opened is None else self.gate.author_of(opened[2])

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
    now_s = unix_time()
    with answer.value.freeze():
        records = list(answer.value.items())
    for subkey, (packed, expires_at_s) in records:
        opened = open_record(MSGPackSerializer.dumps(subkey), packed) if expires_at_s > now_s else None
        if opened is not None and opened[0] == key:
            yield DhtEntry(subkey=subkey, value=opened[2], expires_at_s=expires_at_s)

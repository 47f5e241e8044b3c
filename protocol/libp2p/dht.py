"""The DHT of the real network: hivemind's routing table, with our own search and our own call for records.

protocol/wire/dht.py says which nodes hold a key and which are read. A search only fills the routing table, from which the
holders are chosen. A node leaves the table when it fails to answer.

hivemind's search is replaced because a node can fill it with invented neighbours that never answer. Its calls for records
are replaced because they send all records of a key, also to a node that has them or only searches.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Any

from google.protobuf.message import DecodeError

from protocol.deadlines import PING_S, QUICK_REPLY_S, RECONNECT_S, REPLY_S
from protocol.errors import LlmNodeError
from protocol.helpers.bounded_table import BoundedTable
from protocol.helpers.steady_clock import unix_time
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dht_checks import KNOWN_RECORD, node_id
from protocol.libp2p.hivemind import (
    DHTID,
    DHTNode,
    P2PDaemonError,
    P2PHandlerError,
    PeerID,
    call_find,
    dht_pb2,
    limit_blacklist,
)
from protocol.libp2p.protobuf import RecordsReply, RecordsRequest
from protocol.wire.dht import NUM_BACKUPS, NUM_HOLDERS, SEARCH_WIDTH, UNCHECKED, DhtReply, DhtRequest, ReplicatedDht
from protocol.wire.slots import Member
from protocol.wire.transport import DhtEntry, Validator

RECORDS_PROTOCOL = "/llm-node/records/1"
_CALL_ERRORS = (LlmNodeError, P2PDaemonError, P2PHandlerError, DecodeError, OSError, TimeoutError)
_MAX_CALLS = 128
"""Calls that wait for an answer at the same time."""
_MAX_REMEMBERED_SILENT_PEERS = 4096
_NUM_SOURCES = 2


class Libp2pDht(ReplicatedDht):
    """The DHT as seen from one node.

    Args:
        validator: checks records; None accepts all.
        connect: tries to connect to a peer.
    """

    def __init__(
        self,
        daemon: Daemon,
        *,
        peer_id: PeerId,
        validator: Validator | None,
        connect: Callable[[PeerId], Awaitable[None]],
    ) -> None:
        super().__init__(peer_id, validator=validator, unix_time=unix_time, rng=random.Random())
        self._connect = connect
        self._named_by = BoundedTable[PeerID, list[PeerID]]()
        """The last nodes that have named each peer as their neighbour."""
        self._daemon = daemon
        self._node: Any = None

    async def start(self) -> None:
        """Join the DHT as a node that answers other nodes. The daemon must be running."""
        self._node = await DHTNode.create(
            p2p=self._daemon,
            node_id=node_id(self._daemon.peer_id),
            wait_timeout=PING_S,
            parallel_rpc=_MAX_CALLS,
            blacklist_time=RECONNECT_S,
            backoff_rate=1.0,  # keeps the pause constant; if it grew, a peer that comes back would be ignored for long
        )
        await self._daemon.add_protobuf_handler(RECORDS_PROTOCOL, self._serve_call, RecordsRequest)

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
            self._named_by[peer] = list(dict.fromkeys([source, *self._named_by.get(peer, [])]))[:_NUM_SOURCES]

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
            await self._find_nodes(self._node.node_id, width=self._node.protocol.bucket_size)

    async def clock_difference_s(self, peer: PeerId) -> float | None:
        """How far the clock of `peer` is ahead of ours, in seconds; None if it does not answer."""
        stub = self._node.protocol.get_stub(PeerID.from_base58(peer))
        try:
            answer = await stub.rpc_ping(dht_pb2.PingRequest(), timeout=PING_S)
        except _CALL_ERRORS:
            return None
        return float(answer.dht_time - unix_time())

    def tidy(self) -> None:
        """If too many peers have not answered, forget them."""
        limit_blacklist(self._node, max_peers=_MAX_REMEMBERED_SILENT_PEERS)

    # ---- records

    async def _call(self, peer: PeerId, request: DhtRequest) -> DhtReply | None:
        target = PeerID.from_base58(peer)
        message = RecordsRequest(
            key=request.key.encode(),
            entry=request.entry and _encode_entry(request.entry),
            known=b"".join(KNOWN_RECORD.pack(subkey, *version) for subkey, version in request.known.items()),
        )
        try:
            async with asyncio.timeout(QUICK_REPLY_S):
                reply = await self._daemon.call_protobuf_handler(target, RECORDS_PROTOCOL, message, RecordsReply)
        except _CALL_ERRORS:
            await self._node.protocol.update_routing_table(None, target, responded=False)
            return None
        entries = list(map(_decode_entry, reply.entries))
        return DhtReply(is_accepted=reply.is_accepted, entries=entries, pause_s=reply.pause_s)

    async def _serve_call(self, message: Any, context: Any) -> Any:
        caller = PeerId(context.remote_id.to_base58())
        if (member := self._member(caller)) is None:
            return RecordsReply(is_accepted=False)
        if context.remote_id not in self._node.protocol.routing_table:
            await self._node.protocol.update_routing_table(node_id(context.remote_id), context.remote_id)
        request = DhtRequest(
            key=message.key.decode(errors="replace"),
            entry=_decode_entry(message.entry) if message.HasField("entry") else None,
            known={subkey: (at_s, sequence) for subkey, at_s, sequence in KNOWN_RECORD.iter_unpack(message.known)},
        )
        reply = self.serve(request, caller=caller, member=member)
        entries = list(map(_encode_entry, reply.entries))
        return RecordsReply(is_accepted=reply.is_accepted, entries=entries, pause_s=reply.pause_s)

    # ---- the nodes near a key

    def _member(self, peer: PeerId) -> Member | None:
        if self.gate is None:
            return UNCHECKED
        return (
            Member(invitation="", is_trusted=self.gate.is_trusted) if peer == self.peer_id else self.gate.member(peer)
        )

    def _nearest(self, key: str, *, trusted_only: bool) -> dict[PeerId, Member]:
        # This includes the nodes that wait for a place in a full bucket, so other nodes cannot keep a trusted one out.
        nodes = self._node.protocol.routing_table.uid_to_peer_id | {self._node.node_id: self._daemon.peer_id}
        place = DHTID.generate(source=key)
        peers = (PeerId(nodes[node].to_base58()) for node in sorted(nodes, key=place.__xor__))
        members = ((peer, member) for peer in peers if (member := self._member(peer)) is not None)
        return dict(islice(((peer, m) for peer, m in members if m.is_trusted or not trusted_only), NUM_HOLDERS))

    async def _search(self, key: str) -> None:
        place = DHTID.generate(source=key)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._ping_trusted(place))
            await self._find_nodes(place, width=SEARCH_WIDTH)

    async def _ping_trusted(self, place: DHTID) -> None:
        """Get the nearest trusted nodes into the routing table. Public peers may not name them in a search."""
        trusted = [] if self.gate is None else [PeerID.from_base58(peer) for peer in self.gate.trusted_peers()]
        missing = []
        num_needed = NUM_BACKUPS
        for peer in sorted(trusted, key=lambda peer: place ^ node_id(peer)):
            if peer == self._daemon.peer_id or peer in self._node.protocol.routing_table:
                num_needed -= 1
            elif num_needed > 0:
                missing.append(peer)
        asked = self._rng.sample(missing, min(len(missing), SEARCH_WIDTH))  # many may have left long ago
        await asyncio.gather(*map(self._node.protocol.call_ping, asked))

    async def _find_nodes(self, place: DHTID, *, width: int) -> None:
        """Ask the members nearest to `place` for their neighbours, until the `width` nearest have answered. The first
        nodes are those of our routing table. hivemind adds each node that answers to that table."""
        protocol = self._node.protocol
        own = self._node.node_id
        known = dict[DHTID, PeerID]()
        answered = {own}
        asked = {own}

        async def ask(node: DHTID) -> None:
            peer = known[node]
            is_member = await self._identify(PeerId(peer.to_base58()))
            if is_member and (neighbours := await call_find(self._node, peer, place)) is not None:
                answered.add(node)
                known.update(neighbours)
                self._note_source(peer, neighbours.values())

        with suppress(TimeoutError):
            async with asyncio.timeout(REPLY_S):
                while True:
                    # Again each time, because silent nodes are removed from the routing table.
                    known.update(protocol.routing_table.get_nearest_neighbors(place, width, exclude=own))
                    nearest = sorted(map(place.xor_distance, answered))[:width]
                    missing = [
                        node
                        for node in sorted(known.keys() - asked, key=place.xor_distance)
                        if len(nearest) < width or place.xor_distance(node) < nearest[-1]
                    ][: protocol.bucket_size]
                    if not missing:
                        break
                    asked.update(missing)
                    await asyncio.gather(*map(ask, missing))

    async def _identify(self, peer: PeerId) -> bool:
        """Whether a peer is a member. An unknown one is asked for its certificate."""
        if self.gate is not None and self.gate.member(peer) is None:
            with suppress(TimeoutError):  # p2pd goes on dialling and the gate asking, for the next search
                async with asyncio.timeout(PING_S):
                    await self._connect(peer)
                    await self.gate.identify(peer)
        return self._member(peer) is not None


def _encode_entry(entry: DhtEntry) -> dict[str, object]:
    return {"subkey": entry.subkey.encode(), "value": entry.value, "expires_at_s": entry.expires_at_s}


def _decode_entry(message: Any) -> DhtEntry:
    subkey = message.subkey.decode(errors="replace")
    return DhtEntry(subkey=subkey, value=message.value, expires_at_s=message.expires_at_s)

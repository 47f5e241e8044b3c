"""Checks of the DHT calls that this node receives, and of the answers to its own calls.

hivemind trusts other peers: DHT nodes choose their own ids, a record can crash its decoder, and a request
may have any size. `CallGuard` and `check_response` prevent this. `Daemon` applies them to every call.
"""

import struct
from collections.abc import Awaitable, Callable
from typing import Any

from protocol.errors import ProtocolError
from protocol.identity import PeerId
from protocol.libp2p.hivemind import DHTID, PeerID, dht_pb2
from protocol.libp2p.protobuf import RecordsReply, RecordsRequest
from protocol.wire.dht_budget import MAX_PAUSE_S
from protocol.wire.dht_storage import MAX_ENTRIES_PER_KEY
from protocol.wire.slots import Member, Slots
from protocol.wire.transport import Gatekeeper

MAX_CALLS = 128
"""Incoming DHT calls served at the same time."""
MAX_CALLS_PER_PEER = 8
_MAX_WAITING_CALLS = 4096
"""Calls that wait while their sender is asked for its certificate. It is more than the gate's questions can hold up."""
KNOWN_RECORD = struct.Struct(">QdQ")
"""One item of `DhtRequest.known`."""
_MAX_NEIGHBOURS = 32
_MAX_PEER_ID_BYTES = 64


def node_id(peer: PeerID) -> DHTID:
    """A peer's DHT node id: the hash of its peer id. If peers could choose it, attackers could choose ids next to a key,
    and so control its records."""
    return DHTID.generate(source=peer.to_bytes())


class CallGuard:
    """Checks every incoming DHT call, refuses those of strangers, and limits how many are served at the same time."""

    def __init__(self) -> None:
        self.gate: Gatekeeper | None = None
        self._slots = Slots(per_peer=MAX_CALLS_PER_PEER, in_total=MAX_CALLS)
        self._waiting = Slots(per_peer=MAX_CALLS_PER_PEER, in_total=_MAX_WAITING_CALLS)

    def wrap(self, handler: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        """`handler`, preceded by these checks."""

        async def guarded(request: Any, context: Any) -> Any:
            peer = PeerId(context.remote_id.to_base58())
            _check_request(request, context.remote_id)
            if isinstance(request, dht_pb2.PingRequest) and not request.peer.node_id:
                return await handler(request, context)  # it only asks for the time, and changes nothing here
            member = await self._identify(peer)
            if not self._slots.take(peer, member):
                raise ProtocolError("too many calls at once", peer=peer)
            try:
                return await handler(request, context)
            finally:
                self._slots.release(peer, member)

        return guarded

    async def _identify(self, peer: PeerId) -> Member | None:
        """The caller's membership; None without a gate. Raises ProtocolError for a stranger."""
        if self.gate is None:
            return None
        member = self.gate.member(peer)
        if member is None and self._waiting.take(peer, None):
            try:
                member = await self.gate.identify(peer)
            finally:
                self._waiting.release(peer, None)
        if member is None:
            raise ProtocolError("no valid certificate", peer=peer)
        return member


def _check_request(request: Any, peer: PeerID) -> None:
    if isinstance(request, RecordsRequest):
        num_known, rest = divmod(len(request.known), KNOWN_RECORD.size)
        if rest or num_known > MAX_ENTRIES_PER_KEY:
            raise _violation("a request lists too many records, or incomplete ones", peer)
        return
    _check_sender(request.peer, peer)
    if isinstance(request, dht_pb2.PingRequest):
        if request.validate:  # our nodes never ask to be called back
            raise _violation("a ping asks for a call back", peer)
        return
    if isinstance(request, dht_pb2.StoreRequest):
        raise _violation("hivemind's storage is not used", peer)
    if len(request.keys) != 1 or len(request.keys[0]) != DHTID.HASH_NBYTES:
        raise _violation("a search needs exactly one valid key", peer)


def check_response(response: Any, peer: PeerID) -> None:
    """Check another peer's answer to our DHT call.

    Raises:
        ProtocolError: the answer breaks a rule. hivemind then treats the peer as if it had not answered.
    """
    if isinstance(response, RecordsReply):
        if len(response.entries) > MAX_ENTRIES_PER_KEY or not 0.0 <= response.pause_s <= MAX_PAUSE_S:
            raise _violation("an answer has too many records, or an invalid pause", peer)
        return
    _check_sender(response.peer, peer)
    for result in response.results if isinstance(response, dht_pb2.FindResponse) else []:
        nodes, peers = result.nearest_node_ids, result.nearest_peer_ids
        if len(nodes) != len(peers) or len(nodes) > _MAX_NEIGHBOURS:
            raise _violation("an answer has too many neighbours, or incomplete ones", peer)
        if any(len(other) > _MAX_PEER_ID_BYTES for other in peers):
            raise _violation("an answer has a peer id that is too long", peer)
        if any(node != node_id(PeerID(other)).to_bytes() for node, other in zip(nodes, peers, strict=True)):
            raise _violation("an answer contains a node id that does not belong to its peer", peer)
        if result.type != dht_pb2.NOT_FOUND:
            raise _violation("the answer to a search contains records", peer)


def _check_sender(info: Any, peer: PeerID) -> None:
    if info.node_id and info.node_id != node_id(peer).to_bytes():
        raise _violation("the sender's node id does not belong to its peer id", peer)


def _violation(reason: str, peer: PeerID) -> ProtocolError:
    return ProtocolError(f"DHT: {reason}", peer=peer.to_base58())

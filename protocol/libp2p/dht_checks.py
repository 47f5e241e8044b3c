"""Checks of the DHT calls that this node receives, and of the answers to its own calls.

hivemind trusts other peers: DHT nodes choose their own ids, an answer with an infinite expiry ends a search, and a request
may have any size. `CallGuard` and `check_response` prevent this. `Daemon` applies them to every call.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from protocol.deadlines import MAX_TTL_S
from protocol.errors import ProtocolError
from protocol.helpers.steady_clock import unix_time
from protocol.identity import PeerId
from protocol.libp2p.hivemind import DHTID, PeerID, dht_pb2
from protocol.wire.slots import Member, Slots
from protocol.wire.transport import Gatekeeper

MAX_CALLS = 128
"""Incoming DHT calls served at the same time."""
MAX_CALLS_PER_PEER = 8
_MAX_WAITING_CALLS = 4096
"""Calls that wait while their sender is asked for its certificate. It is more than the gate's questions can hold up."""
MAX_KEYS_PER_STORE = 64
MAX_KEYS_PER_FIND = 4
"""An answer can contain all records of each requested key, so this limits how much one request makes us send."""
_MAX_VALUE_BYTES = 1 << 20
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
    _check_sender(request.peer, peer)
    if isinstance(request, dht_pb2.PingRequest):
        if request.validate:  # our nodes never ask to be called back
            raise _violation("a ping asks for a call back", peer)
        return
    is_store = isinstance(request, dht_pb2.StoreRequest)
    keys = request.keys
    if len(keys) > (MAX_KEYS_PER_STORE if is_store else MAX_KEYS_PER_FIND):
        raise _violation("a request has too many keys", peer)
    if any(len(key) != DHTID.HASH_NBYTES for key in keys):
        raise _violation("a request has malformed keys", peer)
    if is_store:
        columns = (request.subkeys, request.values, request.expiration_time, request.in_cache)
        if any(len(column) != len(keys) for column in columns):
            raise _violation("the lists in a store request differ in length", peer)
        if any(request.in_cache) or not all(map(_is_possible_expiry, request.expiration_time)):
            raise _violation("a store request uses the cache or has an invalid expiry", peer)
        if any(len(value) > _MAX_VALUE_BYTES for value in request.values):
            raise _violation("a record is too large", peer)


def check_response(response: Any, peer: PeerID) -> None:
    """Check another peer's answer to our DHT call.

    Raises:
        ProtocolError: the answer breaks a rule. hivemind then treats the peer as if it had not answered.
    """
    _check_sender(response.peer, peer)
    for result in response.results if isinstance(response, dht_pb2.FindResponse) else []:
        nodes, peers = result.nearest_node_ids, result.nearest_peer_ids
        if len(nodes) != len(peers) or len(nodes) > _MAX_NEIGHBOURS:
            raise _violation("an answer has too many neighbours, or incomplete ones", peer)
        if any(len(other) > _MAX_PEER_ID_BYTES for other in peers):
            raise _violation("an answer has a peer id that is too long", peer)
        if any(node != node_id(PeerID(other)).to_bytes() for node, other in zip(nodes, peers, strict=True)):
            raise _violation("an answer contains a node id that does not belong to its peer", peer)
        if not _is_possible_expiry(result.expiration_time) or len(result.value) > _MAX_VALUE_BYTES:
            raise _violation("an answer has an invalid expiry or is too large", peer)


def _check_sender(info: Any, peer: PeerID) -> None:
    if info.node_id and info.node_id != node_id(peer).to_bytes():
        raise _violation("the sender's node id does not belong to its peer id", peer)


def _is_possible_expiry(expires_at_s: float) -> bool:
    return 0.0 <= expires_at_s <= unix_time() + MAX_TTL_S  # false for NaN


def _violation(reason: str, peer: PeerID) -> ProtocolError:
    return ProtocolError(f"DHT: {reason}", peer=peer.to_base58())

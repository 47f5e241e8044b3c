"""The only module that imports hivemind. It limits hivemind's logging and checks what other peers send to hivemind.

Other modules import hivemind's names from here.

Logging: importing hivemind writes to the log, warns about deprecated parts of torch and renames a log level for the
whole process. This module suppresses or undoes all of that. Only hivemind's errors are logged.

Start time: hivemind's own __init__.py would import scipy.optimize and all of its training code, which takes 1.4 s. So it
is not run. The parts that are used are imported one by one.

Checks: hivemind trusts other peers. A message can crash its msgpack loader and with it the process, DHT nodes choose
their own ids, an answer with an infinite expiry ends a search, and a request may have any size. `bounded_loads`,
`CallGuard` and `check_response` prevent this.
"""

# ruff: noqa: F401  (other modules use these names)

import logging
import sys
import time
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable
from importlib.util import find_spec, module_from_spec
from typing import Any

import msgpack

from protocol.errors import ProtocolError
from protocol.transport import MAX_TTL_S
from protocol.wire import MAX_ITEMS

if (_package := find_spec("hivemind")) is not None:
    sys.modules.setdefault("hivemind", module_from_spec(_package))  # without running its __init__.py

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from hivemind.dht.crypto import DHTRecord
    from hivemind.dht.node import DHTNode
    from hivemind.dht.routing import DHTID
    from hivemind.dht.storage import DictionaryDHTValue
    from hivemind.dht.validation import RecordValidatorBase
    from hivemind.p2p import P2P, PeerID
    from hivemind.p2p.p2p_daemon import P2PD_FILENAME
    from hivemind.p2p.p2p_daemon_bindings.control import ControlClient, DaemonConnector
    from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError, P2PHandlerError, read_pbmsg_safe, write_pbmsg
    from hivemind.proto import dht_pb2, p2pd_pb2
    from hivemind.utils.logging import use_hivemind_log_handler
    from hivemind.utils.multiaddr import Multiaddr
    from hivemind.utils.multiaddr.codecs import cid as peer_id_codec
    from hivemind.utils.multiaddr.exceptions import Error as MultiaddrError
    from hivemind.utils.serializer import MSGPackSerializer
    from hivemind.utils.timed_storage import ValueWithExpiration

import hivemind.hivemind_cli as binaries  # after the block above, which has already imported hivemind without warnings

logging.addLevelName(logging.WARNING, "WARNING")
use_hivemind_log_handler("nowhere")
logging.getLogger("hivemind").setLevel(logging.ERROR)  # any peer can cause warnings, each with a long traceback

MAX_CALLS = 64
"""Incoming DHT calls served at the same time."""
MAX_CALLS_PER_PEER = 8
MAX_KEYS_PER_STORE = 64
MAX_KEYS_PER_FIND = 4
"""An answer can contain all records of each requested key, so this limits how much one request makes us send."""
_MAX_VALUE_BYTES = 1 << 20
_MAX_NEIGHBOURS = 32
_MAX_LOAD_BYTES = 2 << 20
_DICTIONARY_EXT = 0x50
_EXT_HEADS = b"\xc7\xc8\xc9\xd4\xd5\xd6\xd7\xd8"
"""The first bytes with which an extension of msgpack can begin."""


def bounded_loads(buf: bytes) -> object:
    """Decode msgpack from a peer within limits. Replaces hivemind's own loader.

    hivemind's loader recurses in C for extension types: 300 nested extensions (1.5 kB) overflow the stack and kill the
    process. Here the only extension is `DictionaryDHTValue`. It must be the whole message, because thousands of small ones
    would take seconds.

    Raises:
        ProtocolError: `buf` is too long or not valid msgpack, or contains a map or another extension.
    """
    if len(buf) > _MAX_LOAD_BYTES:
        raise ProtocolError(f"a DHT message of {len(buf)} bytes exceeds {_MAX_LOAD_BYTES}")
    max_ext_len = len(buf) if buf[:1] and buf[0] in _EXT_HEADS else 0
    try:
        return msgpack.unpackb(
            buf, ext_hook=_dictionary, max_array_len=MAX_ITEMS, max_map_len=0, max_ext_len=max_ext_len
        )
    except (ValueError, TypeError) as error:
        raise ProtocolError(f"bad msgpack: {str(error) or type(error).__name__}") from None


def _dictionary(code: int, data: bytes) -> DictionaryDHTValue:
    if code != _DICTIONARY_EXT:
        raise ValueError("extension type not allowed")
    _, _, items = msgpack.unpackb(data, max_array_len=MAX_ITEMS, max_map_len=0, max_ext_len=0)
    dictionary = DictionaryDHTValue()
    with dictionary.freeze():  # keeps expired records, which `live_entries` skips
        for subkey, value, expires_at_s in items:
            dictionary.store(subkey, value, expires_at_s)
    return dictionary


MSGPackSerializer.loads = staticmethod(bounded_loads)

# hivemind would encode the peer ids in a multiaddress as CIDs. p2pd accepts only the plain multihash, and would refuse
# every address that leads through a relay.
peer_id_codec.PROTO_NAME_TO_CIDv1_CODEC.clear()


def node_id(peer: PeerID) -> DHTID:
    """A peer's DHT node id: the hash of its peer id. If peers could choose it, attackers could choose ids next to a key,
    and so control its records."""
    return DHTID.generate(source=peer.to_bytes())


class CallGuard:
    """Checks every incoming DHT call, and limits how many are served at the same time."""

    def __init__(self) -> None:
        self._calls: Counter[str] = Counter()

    def wrap(self, handler: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        """`handler`, preceded by these checks."""

        async def guarded(request: Any, context: Any) -> Any:
            peer = context.remote_id.to_base58()
            if self._calls[peer] >= MAX_CALLS_PER_PEER or self._calls.total() >= MAX_CALLS:
                raise ProtocolError("too many calls at once", peer=peer)
            _check_request(request, context.remote_id)
            self._calls[peer] += 1
            try:
                return await handler(request, context)
            finally:
                self._calls[peer] -= 1
                if not self._calls[peer]:
                    del self._calls[peer]

        return guarded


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
    if not isinstance(response, dht_pb2.PingResponse | dht_pb2.StoreResponse | dht_pb2.FindResponse):
        return
    _check_sender(response.peer, peer)
    for result in response.results if isinstance(response, dht_pb2.FindResponse) else []:
        nodes, peers = result.nearest_node_ids, result.nearest_peer_ids
        if len(nodes) != len(peers) or len(nodes) > _MAX_NEIGHBOURS:
            raise _violation("an answer has too many neighbours, or incomplete ones", peer)
        if any(node != node_id(PeerID(other)).to_bytes() for node, other in zip(nodes, peers, strict=True)):
            raise _violation("an answer contains a node id that does not belong to its peer", peer)
        if not _is_possible_expiry(result.expiration_time) or len(result.value) > _MAX_VALUE_BYTES:
            raise _violation("an answer has an invalid expiry or is too large", peer)


def _check_sender(info: Any, peer: PeerID) -> None:
    if info.node_id and info.node_id != node_id(peer).to_bytes():
        raise _violation("the sender's node id does not belong to its peer id", peer)


def _is_possible_expiry(expires_at_s: float) -> bool:
    return 0.0 <= expires_at_s <= time.time() + MAX_TTL_S  # false for NaN


def _violation(reason: str, peer: PeerID) -> ProtocolError:
    return ProtocolError(f"DHT: {reason}", peer=peer.to_base58())

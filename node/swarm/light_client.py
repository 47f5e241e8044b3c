"""Fetches one document from a peer without joining its run. `llm-node status` and `llm-node plan --peer` use it.

This client uses py-libp2p, which shares no code with the go-libp2p daemon of the peers. So it also tests that other
implementations can read our protocols. py-libp2p and hivemind define the same protobuf symbols and cannot be loaded
into the same process.

Only TLS connections are accepted. By default py-libp2p also accepts connections without encryption, on which an
attacker could answer in place of the peer.
"""

import logging
import socket
from collections.abc import Iterator
from typing import Any

import libp2p
import trio
from libp2p.abc import INetStream
from libp2p.crypto.ed25519 import create_new_key_pair as new_ed25519_keys
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.host.exceptions import StreamFailure
from libp2p.network.config import ConnectionConfig
from libp2p.peer.peerinfo import PeerInfo, info_from_p2p_addr
from libp2p.security.tls.transport import PROTOCOL_ID as TLS
from libp2p.security.tls.transport import TLSTransport
from multiaddr import Multiaddr

from bootstrap.document import MAX_DOCUMENT_BYTES, STATUS_PROTOCOL, parse_document
from protocol.errors import LlmNodeError, ProtocolError, UserError, first_leaf
from protocol.libp2p.addresses import split_address

_READ_BYTES = 1 << 16

_NETWORK_ERRORS = (BaseLibp2pError, OSError, EOFError, trio.BrokenResourceError, trio.ClosedResourceError)


def fetch_frame(address: str, protocol: str, *, what: str, max_bytes: int, timeout_s: float = 15.0) -> bytes:
    """Open a stream of `protocol` to the peer at `address`, and return the frame that the peer sends.

    This function runs its own trio event loop, so it must not be called from another one.

    Args:
        address: TCP multiaddress ending in `/p2p/<peer id>`, as peers print it.
        what: name of the requested document, for error messages.
        max_bytes: longest frame to accept.
        timeout_s: limit for connecting and transfer together.

    Raises:
        UserError: the address is malformed, no peer or a wrong peer answers, or the peer does not serve the protocol.
        ProtocolError: the frame is longer than `max_bytes`.
    """
    address = address.strip()
    path, peer_id = split_address(address)
    if "/p2p-circuit" in path:
        raise UserError(f"{address} leads through a relay; ask a peer that can be dialled directly")
    peer = info_from_p2p_addr(Multiaddr(f"{_resolved(path)}/p2p/{peer_id}"))
    # py-libp2p logs every failed attempt to stderr. The error raised below is enough.
    logging.getLogger("libp2p").setLevel(logging.CRITICAL + 1)
    try:
        outcome = trio.run(_fetch, peer, protocol, what, max_bytes, timeout_s)
    except BaseExceptionGroup as group:
        # The tasks of py-libp2p raise groups, for instance when the other side sends invalid frames.
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise UserError(
            f"{address} closed the connection ({type(first_leaf(group)).__name__}); is it an llm-node peer?"
        ) from None
    if isinstance(outcome, bytes):
        return outcome
    if isinstance(outcome, LlmNodeError):
        raise outcome
    raise UserError(_explain(address, what, outcome, timeout_s))


def _resolved(path: str) -> str:
    """`path` with a host name replaced by its IP address, because py-libp2p cannot resolve names."""
    _, kind, host, tcp, port = path.split("/")
    if not kind.startswith("dns"):
        return path
    family = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}.get(kind, socket.AF_UNSPEC)
    try:
        found = socket.getaddrinfo(host, int(port), family, socket.SOCK_STREAM)[0]
    except (OSError, UnicodeError):  # UnicodeError: a part of the name has more than 63 characters
        raise UserError(f"host name {host} cannot be resolved; check its spelling and your network") from None
    version = "ip6" if found[0] == socket.AF_INET6 else "ip4"
    return f"/{version}/{found[4][0]}/{tcp}/{port}"


async def _fetch(peer: PeerInfo, protocol: str, what: str, max_bytes: int, timeout_s: float) -> bytes | Exception:
    """The frame or an error. The error is returned, because py-libp2p would raise it as part of a group."""
    keys = new_ed25519_keys()
    patient = ConnectionConfig(outbound_upgrade_timeout=timeout_s)  # 10 s by default, too short for a busy machine
    host = libp2p.new_host(key_pair=keys, sec_opt={TLS: TLSTransport(keys)}, connection_config=patient)
    outcome: bytes | Exception = TimeoutError()
    with trio.move_on_after(timeout_s):
        async with host.run(listen_addrs=[]):
            try:
                await host.connect(peer)
                try:
                    stream = await host.new_stream(peer.peer_id, [TProtocol(protocol)])
                except StreamFailure:  # a busy peer's p2pd gives up after 10 s, even if it serves the protocol
                    stream = await host.new_stream(peer.peer_id, [TProtocol(protocol)])
                outcome = await _read_frame(stream, what, max_bytes)
            except (LlmNodeError, *_NETWORK_ERRORS) as error:
                outcome = error
    return outcome


async def _read_frame(stream: INetStream, what: str, max_bytes: int) -> bytes:
    num_bytes = int.from_bytes(await _read_exactly(stream, 4), "big")
    if num_bytes > max_bytes:
        raise ProtocolError(f"{what} of {num_bytes} bytes exceeds {max_bytes}")
    return await _read_exactly(stream, num_bytes)


async def _read_exactly(stream: INetStream, num_bytes: int) -> bytes:
    data = bytearray()
    while len(data) < num_bytes:
        chunk = await stream.read(min(num_bytes - len(data), _READ_BYTES))
        if not chunk:
            raise EOFError(f"stream ended after {len(data)} of {num_bytes} bytes")
        data += chunk
    return bytes(data)


def _explain(address: str, what: str, error: Exception, timeout_s: float) -> str:
    if isinstance(error, TimeoutError):
        return f"{address} did not answer within {timeout_s:g} s; check the address, and whether the peer is running"
    if isinstance(error, StreamFailure):
        return f"{address} answers but does not provide its {what}; is it an llm-node peer of this version?"
    if isinstance(error, EOFError):
        return f"{address} closed the connection in the middle of its {what}; try again"
    if any("Peer ID mismatch" in str(cause) for cause in _causes(error)):
        return f"another peer answers at {address}; ask for the current address"
    return f"{address} cannot be reached; check the address, and whether the peer is running and its port is open"


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    """The error and all its causes, including those in the lists of failed attempts that py-libp2p attaches."""
    while error is not None:
        yield error
        for attempt in getattr(error, "errors", ()):
            yield from _causes(attempt)
        error = error.__cause__


def fetch_status(address: str, *, timeout_s: float = 15.0) -> dict[str, Any]:
    """Fetch and check the status document of the peer at `address`.

    Args:
        address: multiaddress, as peers print it.
        timeout_s: limit for connecting and transfer together.

    Returns:
        A document with the fields of `bootstrap.document.StatusDocument`.

    Raises:
        UserError: see `fetch_frame`.
        ProtocolError: the peer answered with something that is not a status document.
    """
    return parse_document(
        fetch_frame(address, STATUS_PROTOCOL, what="status", max_bytes=MAX_DOCUMENT_BYTES, timeout_s=timeout_s)
    )

"""Fetches one document from a peer without joining its run. `llm-node status` and `llm-node plan --peer` use it.

This file chooses the addresses and the error message. daemon_client.py makes each attempt.
"""

import socket

from llm_node.status_client.fetch_request import FetchFailure, FetchRequest
from llm_node.status_client.inquiry import Inquiry
from node.status.document import MAX_DOCUMENT_BYTES, STATUS_PROTOCOL, StatusDocument, parse_document
from protocol.deadlines import CONNECT_S
from protocol.errors import UserError
from protocol.identity import PeerId
from protocol.libp2p.addresses import is_relayed, split_address
from protocol.libp2p.without_torch import keep_torch_out
from protocol.run.private_streams import NotInvitedError

MAX_ASKED = 4


def fetch_status(inquiry: Inquiry, *, timeout_s: float = CONNECT_S) -> StatusDocument:
    """Fetch and check the status document of a run.

    Args:
        timeout_s: limit for connecting and transfer together, in each attempt.

    Raises:
        UserError: see `fetch_frame`; or one side must upgrade.
        ProtocolError: the peer answered with something that is not a status document.
    """
    return parse_document(
        fetch_frame(inquiry, STATUS_PROTOCOL, what="status", max_bytes=MAX_DOCUMENT_BYTES, timeout_s=timeout_s)
    )


def fetch_frame(inquiry: Inquiry, protocol: str, *, what: str, max_bytes: int, timeout_s: float = CONNECT_S) -> bytes:
    """Open a private stream of `protocol` to a few addresses in turn, and return the first frame that a peer sends.

    If a stream breaks, it tries once more on a new connection. This function runs its own event loop, so it must not be
    called from another one.

    Args:
        what: name of the requested document, for error messages.
        max_bytes: longest frame to accept.
        timeout_s: limit for connecting and transfer together, in each attempt.

    Raises:
        UserError: a peer refuses the member. Or, for the first address: it is malformed, no peer or a wrong peer
            answers, or the peer does not serve the protocol.
        ProtocolError: the frame is longer than `max_bytes`.
    """
    errors: list[UserError] = []
    for addresses in _attempts(inquiry.addresses)[:MAX_ASKED]:
        try:
            paths, peer = _paths_and_peer(addresses)
            request = FetchRequest(
                paths=paths, peer=peer, inquiry=inquiry, protocol=protocol, max_bytes=max_bytes, timeout_s=timeout_s
            )
            return _fetch(request, address=addresses[0], what=what)
        except NotInvitedError as error:
            remedy = "only members see this run, so use --peer with a valid invitation link, or --home of a member"
            errors.insert(0, UserError(f"{error.problem}; {remedy}"))
        except UserError as error:
            errors.append(error)
    raise errors[0] if errors else UserError("no address of this run is known; start its node, or add --peer ADDRESS")


def _attempts(addresses: list[str]) -> list[list[str]]:
    """The addresses, grouped by attempt. If a peer has a relay, its other addresses may not answer, so all are one attempt."""
    unique = dict.fromkeys(address.strip() for address in addresses)
    behind_relay = {address.rpartition("/")[2] for address in unique if is_relayed(address)}
    attempts: dict[str, list[str]] = {}
    for address in unique:
        peer = address.rpartition("/")[2]
        attempts.setdefault(peer if peer in behind_relay else address, []).append(address)
    return list(attempts.values())


def _paths_and_peer(addresses: list[str]) -> tuple[list[str], PeerId]:
    paths = [split_address(address)[0] for address in addresses]
    _, peer = split_address(addresses[0])
    return (paths if any(map(is_relayed, paths)) else [_resolve(path) for path in paths]), peer


def _fetch(request: FetchRequest, *, address: str, what: str) -> bytes:
    keep_torch_out()
    from llm_node.status_client.daemon_client import fetch_with_p2pd

    outcome = fetch_with_p2pd(request)
    if outcome is FetchFailure.CUT_SHORT:  # for instance, a busy peer's p2pd resets a new stream after 10 s
        outcome = fetch_with_p2pd(request)
    if isinstance(outcome, FetchFailure):
        raise UserError(outcome.value.format(address=address, what=what, timeout_s=request.timeout_s))
    return outcome


def _resolve(path: str) -> str:
    """`path` with a host name replaced by its IP address, so that a misspelt name gets its own message."""
    if not path.startswith("/dns"):
        return path
    _, kind, host, tcp, port = path.split("/")
    family = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}.get(kind, socket.AF_UNSPEC)
    try:
        found = socket.getaddrinfo(host, int(port), family, socket.SOCK_STREAM)[0]
    except OSError, UnicodeError:  # UnicodeError: a part of the name has more than 63 characters
        raise UserError(f"host name {host} cannot be resolved; check its spelling and your network") from None
    version = "ip6" if found[0] == socket.AF_INET6 else "ip4"
    return f"/{version}/{found[4][0]}/{tcp}/{port}"

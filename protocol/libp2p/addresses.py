"""Multiaddresses: TCP over IP or a host name, possibly through a relay, ending in a peer id.

This file does not import hivemind, so commands can check an address without loading torch.
"""

import errno
import ipaddress
import re
import socket
from collections.abc import Sequence

from protocol.errors import UserError
from protocol.identity import PeerId, is_peer_id

_HOST = r"/(?P<kind>ip4|ip6|dns|dns4|dns6)/(?P<host>[0-9A-Za-z.:_-]{1,253})/tcp/(?P<port>[0-9]{1,5})"
_LISTEN = re.compile(_HOST)
_FULL = re.compile(rf"(?P<path>{_HOST}(?:/p2p/(?P<relay>\w{{52}})/p2p-circuit)?)/p2p/(?P<peer>\w{{52}})")
_MAX_ADDRESS_CHARS = 512
PUBLIC_RELAYS = "/p2p-circuit"
"""The path of a peer that is called through whichever public relays it has at the moment (rendezvous.py)."""


def _host_is_valid(match: re.Match[str]) -> bool:
    if int(match["port"]) > 65_535:
        return False
    if not match["kind"].startswith("ip"):
        return ":" not in match["host"]
    try:
        address = ipaddress.ip_address(match["host"])
    except ValueError:
        return False
    return address.version == int(match["kind"][2])


def _full_match(address: str) -> re.Match[str] | None:
    """The parts of a valid full address, or None. Peer ids are checked completely, because p2pd does not start with an
    invalid one."""
    match = _FULL.fullmatch(address) if len(address) <= _MAX_ADDRESS_CHARS else None
    if match is None or not _host_is_valid(match) or not is_peer_id(match["peer"]):
        return None
    return match if match["relay"] is None or is_peer_id(match["relay"]) else None


def split_address(address: str) -> tuple[str, PeerId]:
    """Split `/ip4/192.0.2.1/tcp/4001/p2p/12D3…` into the part before `/p2p/<peer id>` and the peer id.

    Raises:
        UserError: `address` is malformed.
    """
    path, _, peer = address.rpartition("/p2p/")
    if path == PUBLIC_RELAYS and is_peer_id(peer):
        return path, PeerId(peer)
    match = _full_match(address)
    if match is None or int(match["port"]) == 0:
        raise UserError(f"{address[:100]!a} is not an address; copy it as the other node shows it: /ip4/…/tcp/…/p2p/…")
    return match["path"], PeerId(match["peer"])


def has_valid_host(address: str) -> bool:
    """Whether an address begins with a well-formed host and port."""
    match = _LISTEN.match(address)
    return match is not None and _host_is_valid(match)


def is_loopback(address: str) -> bool:
    """Whether an address can be reached only from this machine."""
    match = _LISTEN.match(address)
    if match is None or not match["kind"].startswith("ip"):
        return False
    return _host_is_valid(match) and ipaddress.ip_address(match["host"]).is_loopback


def is_public(address: str) -> bool:
    """Whether an address can be reached from the whole internet, as far as its text shows. Host names count as public."""
    match = _LISTEN.match(address)
    if match is None or not _host_is_valid(match):
        return False
    return not match["kind"].startswith("ip") or ipaddress.ip_address(match["host"]).is_global


def is_relayed(address: str) -> bool:
    """Whether an address leads through a relay."""
    return "/p2p-circuit" in address


def relay_of(address: str) -> str | None:
    """The full address of the relay that an address names; None if it names none."""
    relay, separator, _ = address.partition("/p2p-circuit/")
    return relay if relay and separator else None


def is_behind_router(own: Sequence[str]) -> bool:
    """Whether a node with these addresses has IPv4, but no public address of it. A public IPv6 address does not help,
    because home routers block incoming connections to it."""
    ipv4 = [
        address for address in own if address.startswith("/ip4/") and not (is_loopback(address) or is_relayed(address))
    ]
    return bool(ipv4) and not any(map(is_public, ipv4))


def ip_and_port(path: str) -> tuple[str, int] | None:
    """`/ip4/192.0.2.1/tcp/4001` → ("192.0.2.1", 4001); None for any other form of address."""
    match = _LISTEN.fullmatch(path)
    if match is None or not match["kind"].startswith("ip") or not _host_is_valid(match):
        return None
    return match["host"], int(match["port"])


def one_per_ip_version(addresses: Sequence[str]) -> list[str]:
    """The first IPv4 and the first IPv6 address, in the given order. A name for both versions counts as IPv4."""
    first: dict[bool, str] = {}
    for address in addresses:
        first.setdefault(address.startswith(("/ip6/", "/dns6/")), address)
    return list(first.values())


def on_all_interfaces(port: int) -> list[str]:
    """The default listen addresses: IPv4, and IPv6 unless it is turned off on this machine."""
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return [f"/ip4/0.0.0.0/tcp/{port}"]
    return [f"/ip4/0.0.0.0/tcp/{port}", f"/ip6/::/tcp/{port}"]


def on_this_machine(listen: Sequence[str], node: str) -> list[str]:
    """Where a program on this machine reaches a node. Many routers do not let a machine reach its own public address."""
    known = [address for address in listen if not address.endswith("/0")]
    local = [address.replace("/0.0.0.0/", "/127.0.0.1/").replace("/::/", "/::1/") for address in known]
    return [f"{address}/p2p/{node}" for address in local]


def _listen_match(address: str) -> re.Match[str]:
    match = _LISTEN.fullmatch(address)
    if match is None or not _host_is_valid(match):
        raise UserError(
            f"{address[:100]!a} is not an address of a machine; use one like /ip4/0.0.0.0/tcp/4001, without /p2p/"
        )
    return match


def check_announced(address: str) -> None:
    """Raise UserError unless others can dial `address`, which must not contain a peer id."""
    if int(_listen_match(address)["port"]) == 0:
        raise UserError(f"{address!a} cannot be announced, because it has no port")


def check_port_is_free(address: str) -> None:
    """Check that we can listen at `address`.

    p2pd does not check this. It would share the port with another p2pd on this machine (SO_REUSEPORT), and each would
    get some of the other's connections.

    Raises:
        UserError: the address is malformed or not an address of this machine, or the port is taken.
    """
    match = _listen_match(address)
    family = socket.AF_INET6 if match["kind"] == "ip6" else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            probe.bind((match["host"], int(match["port"])))
            probe.listen(1)
        except OSError as error:
            remedy = "port or stop the program that uses it" if error.errno == errno.EADDRINUSE else "address or port"
            problem = f"cannot listen on port {match['port']} of {match['host']} ({error.strerror or error})"
            raise UserError(f"{problem}; choose another {remedy}") from None


def with_known_port(address: str, actual: Sequence[str]) -> str:
    """Replace port 0 in a listen address by the port that p2pd got, so that p2pd uses the same port after a restart.

    Args:
        actual: the addresses that p2pd reports.
    """
    match = _listen_match(address)
    if int(match["port"]):
        return address
    for other in map(_LISTEN.match, actual):
        if other is None or other["kind"] != match["kind"]:
            continue
        if ipaddress.ip_address(match["host"]).is_unspecified or other["host"] == match["host"]:
            return f"/{match['kind']}/{match['host']}/tcp/{other['port']}"
    return address


def dialable(addresses: Sequence[str], peer: PeerId) -> list[str]:
    """The addresses at which others can dial this host, with `/p2p/<peer>` at the end; public ones come first.

    Unspecified addresses (0.0.0.0) are left out. Loopback addresses are left out, too, unless there are no others.
    """
    usable = []
    for address in addresses:
        match = _full_match(full := f"{address}/p2p/{peer}")
        if match is None or (match["kind"].startswith("ip") and ipaddress.ip_address(match["host"]).is_unspecified):
            continue
        usable.append(full)
    usable.sort(key=is_public, reverse=True)
    return [address for address in usable if not is_loopback(address)] or usable

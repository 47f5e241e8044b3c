"""Which addresses from the records of other peers this node dials.

A peer can write any address into its record. Without a check, it could make all other peers connect to programs on their own
machines and in their home networks. So each address has a scope: public, private or loopback. A node dials the outermost
scope among the addresses that its user gave, and all scopes outside it. So a loopback address that is added to an invitation link
opens no further scope. A node that was given no address, such as the organiser's, goes by its own outermost address
instead. A relayed address has the scope of the relay.

A link that leads through public relays can come from anywhere, whatever other addresses it has. It opens the private scope
at most, for friends in the organiser's network, and no inner scope for web requests.

A host name can lead anywhere, and can change after it was checked. So it is replaced by its IP addresses, and these are
checked, dialled and cached. Names that the user gave stay as they are. They count as public, unless only a local network
can define them.

This does not cover the addresses that p2pd learns by itself, from libp2p's identify protocol.
"""

import ipaddress
import socket
import threading
import time
from collections.abc import Sequence
from enum import IntEnum

import psutil

from protocol.deadlines import RETRY_RARELY_S
from protocol.libp2p.addresses import PUBLIC_RELAYS, has_valid_host
from protocol.libp2p.process import DaemonConfig

_MAX_NAMES = 1024
_MAX_LOOKUPS = 4
_MAX_IPS_PER_NAME = 4
_LOCAL_SUFFIXES = ".local", ".localhost", ".lan", ".internal", ".home.arpa"


class Scope(IntEnum):
    """From where an address can be reached. Inner scopes have higher numbers."""

    PUBLIC = 0
    PRIVATE = 1
    LOOPBACK = 2


def scope_of(ip: str) -> Scope:
    """The scope of an IP address. Link-local, shared (100.64.0.0/10) and reserved addresses count as private."""
    address = ipaddress.ip_address(ip)
    if isinstance(address, ipaddress.IPv6Address):
        if address.is_site_local:
            return Scope.PRIVATE
        address = address.ipv4_mapped or address
    if address.is_loopback or address.is_unspecified:  # a connection to 0.0.0.0 reaches this machine
        return Scope.LOOPBACK
    return Scope.PUBLIC if address.is_global and not (address.is_multicast or address.is_reserved) else Scope.PRIVATE


class DialPolicy:
    """The rule for one node. Addresses of other peers must have passed `split_address`."""

    def __init__(self, config: DaemonConfig) -> None:
        self._names = HostNames()
        self._given: set[tuple[str, str, str]] = set()
        """Kind (ip4, dns, …), host and port of each address that the user gave."""
        self._is_given_public_relays = False
        self._cached = frozenset(config.cached_peers)
        self._own_scope = Scope.PUBLIC
        own = filter(has_valid_host, config.announce or config.listen)  # a malformed one is reported when p2pd starts
        self.set_own([expanded for address in own for expanded in _on_interfaces(address)])
        for address in config.initial_peers:
            self.add_given(address)

    def add_given(self, address: str) -> None:
        """Note an address that the user gave. A cached one is ignored."""
        if address in self._cached:
            return
        if address.startswith(PUBLIC_RELAYS):
            self._is_given_public_relays = True
        else:
            self._given.add(_endpoint(address))

    def set_own(self, addresses: Sequence[str]) -> None:
        """Note the addresses of this node. A host name counts as public."""
        scopes = [scope_of(host) if _is_ip(kind) else Scope.PUBLIC for kind, host, _ in map(_split, addresses)]
        self._own_scope = min(scopes, default=self._own_scope)

    def permitted(self, address: str) -> list[str]:
        """What may be dialled for an address from a record. This never waits: a new host name gives nothing at first."""
        kind, host, rest = _split(address)
        innermost = self._innermost_scope()
        if innermost is Scope.LOOPBACK or _endpoint(address) in self._given or address.startswith(PUBLIC_RELAYS):
            return [address]
        ips = [ip for ip in self._ips(kind, host) if scope_of(ip) <= innermost]
        return [address] * len(ips) if _is_ip(kind) else [_address_at(ip, rest) for ip in ips]

    def permits_web(self, ip: str) -> bool:
        """Whether a web server that the organiser has chosen may be requested at this address.

        An HTTP request can do more harm than libp2p's handshake. So only an address that the user gave opens an inner
        scope, and public addresses behind this machine's firewall count as private.
        """
        scope = max(scope_of(ip), Scope.PRIVATE if _may_be_behind_firewall(ip) else Scope.PUBLIC)
        opens_inner_scope = self._given and not self._is_given_public_relays
        return scope <= (self._innermost_scope() if opens_inner_scope else Scope.PUBLIC)

    def _innermost_scope(self) -> Scope:
        if not self._given:
            return self._own_scope
        scope = min(self._given_scope(kind, host) for kind, host, _ in self._given)
        return min(scope, Scope.PRIVATE) if self._is_given_public_relays else scope

    def _given_scope(self, kind: str, host: str) -> Scope:
        if not _is_ip(kind) and "." in host and not host.lower().endswith(_LOCAL_SUFFIXES):
            return Scope.PUBLIC
        return min(map(scope_of, self._ips(kind, host)), default=Scope.PUBLIC)

    def _ips(self, kind: str, host: str) -> list[str]:
        return [host] if _is_ip(kind) else self._names.ips(kind, host)


class HostNames:
    """Looks up host names in the background and remembers the results.

    A stranger's name server can make a lookup take long. So lookups have their own threads: in those of asyncio, they
    would delay the work with files, and the end of the program.
    """

    def __init__(self) -> None:
        self._started_at_s: dict[tuple[str, str], float] = {}
        self._found: dict[tuple[str, str], list[str]] = {}
        self._free_threads = threading.Semaphore(_MAX_LOOKUPS)

    def ips(self, kind: str, host: str) -> list[str]:
        """The last known IP addresses of a name of kind dns, dns4 or dns6. Starts a lookup if they are missing or old."""
        name = kind, host
        now_s = time.monotonic()
        is_due = name not in self._started_at_s or now_s > self._started_at_s[name] + RETRY_RARELY_S
        if is_due and self._free_threads.acquire(blocking=False):
            if len(self._started_at_s) >= _MAX_NAMES:
                self._started_at_s.clear()
                self._found.clear()
            self._started_at_s[name] = now_s
            threading.Thread(target=self._look_up, args=name, daemon=True).start()
        return self._found.get(name, [])

    def _look_up(self, kind: str, host: str) -> None:
        family = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}.get(kind, socket.AF_UNSPEC)
        try:
            found = socket.getaddrinfo(host, None, family, socket.SOCK_STREAM)
            self._found[kind, host] = sorted({str(entry[4][0]) for entry in found})[:_MAX_IPS_PER_NAME]
        except OSError, UnicodeError:  # UnicodeError: a part of the name has more than 63 characters
            pass
        finally:
            self._free_threads.release()


def _may_be_behind_firewall(ip: str) -> bool:
    """Whether an address is this machine's, is in one of its IPv6 networks, or is a 6to4 tunnel to any IPv4 address."""
    address = ipaddress.ip_address(ip)
    if isinstance(address, ipaddress.IPv6Address):
        if address.sixtofour:
            return True
        address = address.ipv4_mapped or address
    prefixes = {socket.AF_INET: 32, socket.AF_INET6: 64}
    return any(
        address in ipaddress.ip_network((entry.address.partition("%")[0], prefixes[entry.family]), strict=False)
        for interface in psutil.net_if_addrs().values()
        for entry in interface
        if entry.family in prefixes
    )


def _split(address: str) -> tuple[str, str, str]:
    """`/ip4/192.0.2.1/tcp/4001` → ("ip4", "192.0.2.1", "tcp/4001")."""
    _, kind, host, rest = address.split("/", 3)
    return kind, host, rest


def _endpoint(address: str) -> tuple[str, str, str]:
    """`/ip4/192.0.2.1/tcp/4001/p2p/…` → ("ip4", "192.0.2.1", "tcp/4001")."""
    kind, host, rest = _split(address)
    return kind, host, rest.partition("/p2p")[0]


def _is_ip(kind: str) -> bool:
    return kind.startswith("ip")


def _address_at(ip: str, rest: str) -> str:
    return f"/ip{6 if ':' in ip else 4}/{ip}/{rest}"


def _on_interfaces(listen: str) -> list[str]:
    """The addresses that a listen address stands for. They are needed before p2pd has started and reports them."""
    kind, host, rest = _split(listen)
    if host not in ("0.0.0.0", "::"):
        return [listen]
    family = socket.AF_INET if kind == "ip4" else socket.AF_INET6
    entries = [entry for interface in psutil.net_if_addrs().values() for entry in interface]
    return [_address_at(entry.address, rest) for entry in entries if entry.family == family]

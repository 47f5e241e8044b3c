"""A simulated internet of network namespaces, with public hosts and hosts behind home routers.

    public host ────────────────┐
    host ── router (masquerade) ┤ the internet, which routes between them

The addresses are from public ranges, because the program treats private ones differently. No packet leaves the namespaces.
The routers need nftables.
"""

import functools
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Literal, Self

from tests.net import namespaces, nat_pmp
from tests.net.namespaces import main_inside, run, start_delay

HostKind = Literal["public", "ipv4", "ipv6", "home", "strict", "double"]
"""public: both IP versions; ipv4, ipv6: public, with only that version; home: behind a router that keeps the source port;
strict: behind a router that gives each connection a random port, so that no hole can be punched;
double: behind two routers in a row that keep the source port, as with a carrier-grade NAT."""

_ROUTER_RULES = """
table ip home {{
    chain out {{ type nat hook postrouting priority 100; oifname "up" masquerade {ports}; }}
    chain forwarded {{ type nat hook prerouting priority -100; }}
    chain in {{ type filter hook input priority 0; iifname "up" ct state new drop; }}
}}
"""


def obstacle() -> str | None:
    """Why this machine cannot simulate routers, and the remedy; None if it can."""
    missing = None if shutil.which("nft") else "nft missing; install nftables (Debian: apt-get install nftables)"
    return namespaces.obstacle() or missing


class Internet:
    """One host of each of `kinds`. Leaving the `with` block removes them."""

    _numbers = itertools.count()

    def __init__(self, kinds: Sequence[HostKind]) -> None:
        self._kinds = kinds
        self._kinds_by_host: list[HostKind] = []
        self._last_bytes: list[int] = []
        """The last byte of each host's public IPv4 address."""
        self._core = f"llm-{os.getpid()}-internet{next(self._numbers)}"
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        try:
            self._make(self._core)
            for kind in self._kinds:
                self.add_host(kind)
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._cleanup.close()

    def inside(self, index: int) -> tuple[str, ...]:
        """The beginning of a command line that runs a command on a host."""
        return ("ip", "netns", "exec", f"{self._core}-{index}")

    def program(self, index: int, program: Callable[[], None]) -> Callable[[], None]:
        """`program`, run on a host. For `program` of `NodeProcess`."""
        return functools.partial(main_inside, f"{self._core}-{index}", program)

    def public_ipv4(self, index: int) -> str:
        """The address of a host or of its router."""
        return f"11.{index}.0.{self._last_bytes[index]}"

    def received_bytes(self, index: int) -> int:
        """Bytes that a host has received from other hosts."""
        shown = run("ip", "-n", f"{self._core}-{index}", "-statistics", "-json", "link", "show", "dev", "up")
        return int(json.loads(shown)[0]["stats64"]["rx"]["bytes"])

    def bytes_from(self, index: int, *, sender: int) -> int:
        """Bytes that a host has received in its open TCP connections with another host's public IPv4 address."""
        shown = run(*self.inside(index), "ss", "--tcp", "--info", "dst", self.public_ipv4(sender))
        return sum(map(int, re.findall(r"bytes_received:(\d+)", shown)))

    def add_host(self, kind: HostKind) -> int:
        """Add a host, and return its index."""
        index = len(self._last_bytes)
        self._last_bytes.append(2)
        self._kinds_by_host.append(kind)
        host, router = f"{self._core}-{index}", self._router(index)
        ipv4, ipv6 = f"11.{index}.0.{{}}/24", f"2a00:177:{index}::{{}}/64"
        self._make(host)
        if kind in ("public", "ipv4", "ipv6"):
            _connect(host, self._core, f"port{index}", {"ipv4": [ipv4], "ipv6": [ipv6]}.get(kind, [ipv4, ipv6]))
            return index
        self._make_router(router, has_random_ports=kind == "strict")
        _connect(router, self._core, f"port{index}", [ipv4])
        if kind == "double":
            outer, router = router, f"{router}-inner"
            self._make_router(router, has_random_ports=False)
            _connect(router, outer, "down", [f"100.64.{index}.{{}}/24"])
        _connect(host, router, "down", [f"192.168.{index}.{{}}/24"])
        return index

    def change_address(self, index: int) -> None:
        """Give the router of a host another public address, as a DSL provider does at a reconnect.

        Linux forgets the masqueraded connections of an address that is deleted. Neither end of them is told.
        """
        ip = ("ip", "-n", self._router(index))
        run(*ip, "address", "delete", f"{self.public_ipv4(index)}/24", "dev", "up")
        self._last_bytes[index] += 1
        run(*ip, "address", "add", f"{self.public_ipv4(index)}/24", "dev", "up")
        run(*ip, "route", "add", "default", "via", f"11.{index}.0.1")

    def send_resets(self, index: int) -> None:
        """Make the router of a host answer an unexpected SYN with a reset, instead of dropping it."""
        rule = 'insert rule ip home in iifname "up" ct state new meta l4proto tcp reject with tcp reset'
        run("ip", "netns", "exec", self._router(index), "nft", rule)

    def allow_port_mapping(self, index: int) -> None:
        """Let the router next to a host open ports on request."""
        is_double = self._kinds_by_host[index] == "double"
        router = self._router(index) + "-inner" * is_double
        addresses = f"192.168.{index}.1", f"100.64.{index}.2" if is_double else self.public_ipv4(index)
        line = ["ip", "netns", "exec", router, sys.executable, "-I", nat_pmp.__file__, *addresses]
        service = self._cleanup.enter_context(subprocess.Popen(line, stdout=subprocess.PIPE))
        self._cleanup.callback(service.kill)
        assert service.stdout is not None
        assert service.stdout.readline() == b"ready\n"

    def add_latency(self, one_way_s: float) -> None:
        """Delay the IPv4 packets between all present hosts."""
        addresses = [self.public_ipv4(index) for index in range(len(self._last_bytes))]
        start_delay(self._core, {address: dict.fromkeys(addresses, one_way_s) for address in addresses}, self._cleanup)
        for index in range(len(addresses)):
            run("ip", "-n", self._core, "rule", "add", "iif", f"port{index}", "table", "100")

    def _router(self, index: int) -> str:
        """The router that has the host's public address."""
        return f"{self._core}-router{index}"

    def _make(self, place: str) -> None:
        run("ip", "netns", "add", place)
        self._cleanup.callback(run, "ip", "netns", "delete", place)
        run("ip", "-n", place, "link", "set", "lo", "up")
        settings = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1", "net.ipv6.conf.default.accept_dad=0")
        run("ip", "netns", "exec", place, "sysctl", "-q", "-w", *settings)

    def _make_router(self, place: str, *, has_random_ports: bool) -> None:
        self._make(place)
        run("ip", "netns", "exec", place, "nft", _ROUTER_RULES.format(ports="fully-random" if has_random_ports else ""))


def _connect(place: str, gateway: str, port: str, networks: Sequence[str]) -> None:
    """Connect `place` to its gateway. In each of `networks`, `{}` becomes 1 for the gateway and 2 for `place`."""
    run("ip", "-n", place, "link", "add", "name", "up", "type", "veth", "peer", "name", port, "netns", gateway)
    for end, device, number in ((gateway, port, 1), (place, "up", 2)):
        run("ip", "-n", end, "link", "set", "dev", device, "up")
        for network in networks:
            run("ip", "-n", end, "address", "add", network.format(number), "dev", device)
    for network in networks:
        run("ip", "-n", place, "route", "add", "default", "via", network.format(1).partition("/")[0])

"""Explains a failed connection on a machine that uses an HTTP proxy. p2pd dials directly, and cannot use one."""

import ipaddress
import urllib.request
from collections.abc import Iterable

_LOCAL_NETWORKS = ("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "::1/128", "fc00::/7")


def proxy_problem(addresses: Iterable[str]) -> str:
    """Cause and remedy after none of these addresses has answered; empty unless a proxy is set for one of them.

    The proxy's own address is left out, because it may contain a password.
    """
    if not urllib.request.getproxies().keys() & {"http", "https", "all"}:
        return ""
    for parts in (address.split("/") for address in addresses):
        if parts[3:4] == ["tcp"] and not _is_local(host := parts[2]) and not urllib.request.proxy_bypass(host):
            port = parts[4]
            return (
                f"no node answers at {host} port {port}: either it is offline, or this network allows only its HTTP proxy, "
                "which llm-node cannot use; ask your administrator to allow direct TCP connections to that port, "
                + "ask the organiser for an invitation link with port 443, " * (port != "443")
                + "or use another network"
            )
    return ""


def _is_local(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return any(address in ipaddress.ip_network(network) for network in _LOCAL_NETWORKS)

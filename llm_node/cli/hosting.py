"""The addresses of a bootstrap node that `llm-node train` or a user's script starts on this machine."""

import contextlib
import functools
import socket
from collections.abc import Callable

from protocol.errors import UserError
from protocol.libp2p.addresses import check_port_is_free, on_all_interfaces

NODE_PORT = 4001
PAGE_PORT = 8080
_NUM_PORTS = 20


def free_node_port() -> int:
    """Unlike a random port, this one keeps the invitation link valid when the node is started again."""
    return _free_port(NODE_PORT, on_all_interfaces)


def free_page_address() -> str:
    """A value for `--http`."""
    return f"127.0.0.1:{_free_port(PAGE_PORT, lambda port: [f'/ip4/127.0.0.1/tcp/{port}'])}"


def _free_port(first: int, addresses: Callable[[int], list[str]]) -> int:
    """The first port from `first` on whose addresses are free, or else 0."""
    for port in range(first, first + _NUM_PORTS):
        with contextlib.suppress(UserError, OSError):
            for address in addresses(port):
                check_port_is_free(address)
            _reserve(port)
            return port
    return 0


@functools.cache
def _reserve(port: int) -> None:
    """Keep other llm-node commands from choosing this port until this process ends. Raises OSError if one has chosen it.

    The node listens only after the data is prepared. So the UDP port with the same number serves as a lock.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as lock:
        lock.bind(("127.0.0.1", port))
        lock.detach()  # it stays open

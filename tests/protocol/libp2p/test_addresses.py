"""Multiaddresses: which are accepted, and which are published."""

import socket
from unittest.mock import Mock

import pytest

from protocol.errors import UserError
from protocol.libp2p.addresses import (
    check_announced,
    check_port_is_free,
    dialable,
    on_all_interfaces,
    split_address,
    with_known_port,
)
from tests.protocol.samples import identity

PEER = identity(1).peer_id

NO_KEY = "12D3KooW" + "z" * 44  # looks like a peer id, but p2pd does not start with it


def test_only_addresses_that_other_machines_can_dial_are_published() -> None:
    own = [
        "/ip4/127.0.0.1/tcp/1",
        "/ip4/0.0.0.0/tcp/1",
        "/ip4/192.0.2.7/tcp/1",
        "/ip4/192.0.2.7/udp/1/quic-v1",
        "/ip6/::1/tcp/1",
    ]
    assert dialable(own, PEER) == [f"/ip4/192.0.2.7/tcp/1/p2p/{PEER}"]
    assert dialable(own[:2], PEER) == [f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}"]
    relay = f"/dns4/relay.example/tcp/4001/p2p/{PEER}/p2p-circuit"
    assert dialable([*own, relay], PEER) == [f"{relay}/p2p/{PEER}", f"/ip4/192.0.2.7/tcp/1/p2p/{PEER}"]
    assert split_address(f"{relay}/p2p/{PEER}") == (relay, PEER)


@pytest.mark.parametrize(
    "address",
    [
        f"/ip4/1.2.3.4/tcp/70000/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/0/p2p/{PEER}",
        f"/ip4/1.2.3.400/tcp/1/p2p/{PEER}",
        f"/ip6/1.2.3.4/tcp/1/p2p/{PEER}",
        f"/dns4/a:b/tcp/1/p2p/{PEER}",
        f"/ip4/1.2.3.4/udp/1/quic-v1/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{PEER[:-1]}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{NO_KEY}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{NO_KEY}/p2p-circuit/p2p/{PEER}",
        f"/unix/tmp/x/p2p/{PEER}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{PEER}\n",
        f"/ip4/1.2.3.4/tcp/1/p2p/Qm{'1' * 44}",
        f"/ip4/1.2.3.4/tcp/1/p2p/{'z' * 50}/p2p-circuit/p2p/{PEER}",
    ],
)
def test_invalid_and_unsupported_addresses_are_refused(address: str) -> None:
    with pytest.raises(UserError):
        split_address(address)


def test_after_a_restart_the_same_port_is_used_again() -> None:
    actual = ["/ip4/192.0.2.7/tcp/4567", "/ip6/2001:db8::1/tcp/4568"]
    assert with_known_port("/ip4/0.0.0.0/tcp/0", actual) == "/ip4/0.0.0.0/tcp/4567"
    assert with_known_port("/ip6/::/tcp/0", actual) == "/ip6/::/tcp/4568"
    assert with_known_port("/ip4/0.0.0.0/tcp/9", actual) == "/ip4/0.0.0.0/tcp/9"


def test_the_error_for_an_address_where_we_cannot_listen_names_the_remedy() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(UserError, match=f"port {port} .*choose another port"):
            check_port_is_free(f"/ip4/127.0.0.1/tcp/{port}")
    check_port_is_free(f"/ip4/127.0.0.1/tcp/{port}")
    with pytest.raises(UserError, match="choose another address"):
        check_port_is_free(f"/ip4/192.0.2.7/tcp/{port}")


@pytest.mark.parametrize(
    "address", [f"/ip4/203.0.113.7/tcp/4001/p2p/{PEER}", "/ip4/203.0.113.7", "/ip4/203.0.113.7/tcp/0"]
)
def test_an_announced_address_has_a_port_and_no_peer_id(address: str) -> None:
    check_announced("/dns4/example.org/tcp/4001")
    with pytest.raises(UserError, match=r"cannot be announced|without /p2p/"):
        check_announced(address)


def test_a_machine_without_ipv6_listens_only_on_ipv4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "bind", Mock(side_effect=OSError))
    assert on_all_interfaces(1) == ["/ip4/0.0.0.0/tcp/1"]

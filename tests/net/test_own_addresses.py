"""Which addresses a node behind a router takes for its own, after four public peers have told it where they see it."""

import contextlib
from pathlib import Path

import pytest

from protocol.libp2p.addresses import is_behind_router, split_address
from protocol.libp2p.dial_back import answering
from protocol.libp2p.transport import Libp2pTransport
from tests.net.crowd import CrowdNode
from tests.net.internet import HostKind, Internet, obstacle
from tests.protocol.nodes import transport_in
from tests.waiting import eventually_blocking

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.mark.parametrize(
    ("kind", "maps_ports", "is_open"), [("home", False, False), ("home", True, True), ("double", True, False)]
)
def test_a_public_address_counts_only_if_the_router_has_opened_its_port(
    tmp_path: Path, kind: HostKind, maps_ports: bool, is_open: bool
) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    with Internet([]) as internet, contextlib.ExitStack() as cleanup:
        organiser = CrowdNode(internet, kind, cleanup)
        members = [CrowdNode(internet, "ipv4", cleanup) for _ in range(4)]
        if maps_ports:
            internet.allow_port_mapping(0)

        async def start(name: str, port_mapping: bool) -> Libp2pTransport:
            listen = ["/ip4/0.0.0.0/tcp/4001"]
            return await transport_in(tmp_path / name, listen=listen, port_mapping=port_mapping).__aenter__()

        for number, node in enumerate([organiser, *members]):
            node.transport = node.run(start(str(number), maps_ports and node is organiser))
            cleanup.callback(lambda node=node: node.run(node.transport.__aexit__()))  # type: ignore[misc]
        transport = organiser.transport
        for member in members:
            organiser.run(transport.dial(member.run(member.transport.addresses())[0]))

        def is_listed() -> bool:
            """Whether p2pd itself lists the router's public address. With a mapping, it has another port."""
            listed = organiser.run(transport.daemon.listed_addresses())
            return any(internet.public_ipv4(0) in path and path.endswith("/4001") != maps_ports for path in listed)

        eventually_blocking(is_listed, poll_s=0.2)
        own = organiser.run(transport.addresses())
        assert is_behind_router(own) != is_open
        assert (organiser.run(transport.way()) == "direct") == is_open
        assert bool(members[0].run(answering([split_address(own[0])[0]]))) == is_open

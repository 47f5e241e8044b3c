"""Calls through a public relay, which here is one of our own nodes on loopback. The tests in tests/net have routers and kubo."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from protocol.errors import NoWayError, PeerUnreachableError, UserError
from protocol.identity import PeerId
from protocol.libp2p import public_network
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_behind_router
from protocol.libp2p.daemon import binary_id
from protocol.libp2p.hivemind import Multiaddr
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.protobuf import IdentifyMessage, KademliaMessage, read_protobuf, write_protobuf
from protocol.libp2p.public_network import BOOTSTRAP_VARIABLE, KnownNodes, OutsideView, PublicNetwork, bootstrap_nodes
from protocol.libp2p.rendezvous import _cause
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from protocol.wire.transport import Stream
from tests.protocol.nodes import answers, transport_in
from tests.protocol.samples import ORGANISER, identity, manifest, ticket, virtual
from tests.protocol.simulated.peers import echo
from tests.waiting import eventually

MANIFEST = manifest(ORGANISER)


@contextlib.asynccontextmanager
async def public_node(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Libp2pTransport]:
    monkeypatch.setattr("protocol.libp2p.rendezvous.HEAD_START_S", 0.0)

    async def name_no_nodes(stream: Stream) -> None:
        await write_protobuf(stream, await read_protobuf(stream, KademliaMessage, max_bytes=100))

    async with transport_in(folder / "p", relay_service=True) as node:
        node.handle("/ipfs/kad/1.0.0", name_no_nodes)
        node.handle("/ipfs/ping/1.0.0", echo)
        monkeypatch.setenv(BOOTSTRAP_VARIABLE, (await node.addresses())[0])
        yield node


async def listen(node: Libp2pTransport) -> str:
    await node.use_public_relays(True)
    await eventually(lambda: node.rendezvous.way == "hole")
    return (await node.addresses())[-1]


@pytest.mark.slow
@pytest.mark.net
async def test_only_an_invited_caller_gets_a_connection_and_it_does_not_pass_the_relay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        public_node(tmp_path, monkeypatch) as relay,
        transport_in(tmp_path / "n", public_relays=True, relay_service=True) as node,
        transport_in(tmp_path / "f", public_relays=True) as friend,
        transport_in(tmp_path / "s", public_relays=True) as stranger,
    ):
        Gate(node, Membership(RunFacts(MANIFEST), unix_time=lambda: 0.0))
        Gate(friend).present(identity(1), ticket().certify(identity(1).peer_id))
        address = await listen(node)
        assert address == f"{PUBLIC_RELAYS}/p2p/{node.peer_id}"
        with pytest.raises(NoWayError, match="this run needs an invitation"):
            await stranger.dial(address)
        assert await friend.dial(address) == node.peer_id
        assert await friend.daemon.connected_peers() == {node.peer_id: True}
        assert await stranger.daemon.connected_peers() == {}
        assert relay.peer_id not in await node.daemon.connected_peers()


@pytest.mark.slow
@pytest.mark.net
async def test_the_error_says_whether_the_relays_or_the_peer_are_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        async with public_node(tmp_path, monkeypatch):
            caller = await stack.enter_async_context(transport_in(tmp_path / "c", public_relays=True))
            with pytest.raises(NoWayError, match="too few public IPFS nodes answer to tell"):
                await caller.dial(f"{PUBLIC_RELAYS}/p2p/{identity(3).peer_id}")
            monkeypatch.setattr("protocol.libp2p.rendezvous.NUM_RELAYS", 1)
            with pytest.raises(NoWayError, match="that machine was not found") as caught:
                await caller.dial(f"{PUBLIC_RELAYS}/p2p/{identity(1).peer_id}")
            assert caught.value.may_pass
        with pytest.raises(NoWayError, match="no public IPFS node can be found"):
            await caller.dial(f"{PUBLIC_RELAYS}/p2p/{identity(2).peer_id}")


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.parametrize(("option", "reason"), [(None, "only loopback"), (False, "--no-public-relays")])
async def test_a_node_that_may_not_use_public_relays_contacts_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: bool | None, reason: str
) -> None:
    async with (
        public_node(tmp_path, monkeypatch) as relay,
        transport_in(tmp_path / "n", public_relays=option, relay_service=True) as node,
    ):
        await node.use_public_relays(True)
        with pytest.raises(NoWayError, match=reason):
            await node.dial(f"{PUBLIC_RELAYS}/p2p/{identity(1).peer_id}")
        assert not node.rendezvous.is_listening
        assert await relay.daemon.connected_peers() == {}


@pytest.mark.slow
@pytest.mark.net
async def test_no_relay_is_asked_if_another_address_works(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with (
        public_node(tmp_path, monkeypatch) as relay,
        transport_in(tmp_path / "n") as node,
        transport_in(tmp_path / "c", public_relays=True) as caller,
    ):
        monkeypatch.setattr("protocol.libp2p.rendezvous.HEAD_START_S", 3600.0)
        await caller.learn(node.peer_id, [f"{PUBLIC_RELAYS}/p2p/{node.peer_id}", *await node.addresses()])
        assert await answers(caller, node.peer_id)
        assert await relay.daemon.connected_peers() == {}


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        (["/ip4/192.168.0.2"], True),
        (["/ip4/100.64.0.2", "/ip6/2a00:177::2"], True),
        (["/ip4/192.168.0.2", "/ip4/11.0.0.2"], False),
        (["/ip6/2a00:177::2"], False),
        (["/ip4/127.0.0.1"], False),
    ],
)
def test_a_node_is_behind_a_router_if_all_its_ipv4_addresses_are_private(hosts: list[str], expected: bool) -> None:
    assert is_behind_router([f"{host}/tcp/1/p2p/{ORGANISER.peer_id}" for host in hosts]) == expected


def test_the_addresses_of_the_public_network_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(BOOTSTRAP_VARIABLE)
    assert len(bootstrap_nodes()) == 5
    for wrong in ("example.org", "/ip4/11.0.0.2/tcp/1", "/ip4/11.0.0.2/tcp/1/p2p/0"):
        monkeypatch.setenv(BOOTSTRAP_VARIABLE, wrong)
        with pytest.raises(UserError, match=BOOTSTRAP_VARIABLE):
            bootstrap_nodes()


@pytest.mark.slow
@pytest.mark.net
async def test_without_entry_nodes_a_listener_uses_remembered_nodes_and_a_caller_those_of_the_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(public_network, "_may_dial", bool)  # also loopback
    options: dict[str, Any] = {"public_relays": True, "relay_service": True, "public_nodes_file": tmp_path / "nodes"}
    async with public_node(tmp_path, monkeypatch) as relay:
        async with transport_in(tmp_path / "earlier", **options) as earlier:
            await listen(earlier)
        monkeypatch.setenv(BOOTSTRAP_VARIABLE, f"/ip4/127.0.0.1/tcp/1/p2p/{identity(0).peer_id}")
        async with transport_in(tmp_path / "n", **options) as node:
            await node.use_public_relays(True)
            relays = await node.public_relays()
            assert relays == await relay.addresses()
            async with transport_in(tmp_path / "f", public_relays=True, link_relays=relays) as friend:
                assert await answers(friend, await friend.dial((await node.addresses())[-1]))
                assert not await friend.daemon.is_connected(relay.peer_id)


def test_a_link_or_a_damaged_file_gives_only_public_tcp_addresses(tmp_path: Path) -> None:
    paths = ["/ip4/192.168.0.1/tcp/80", "/dns4/example.org/tcp/1", "/ip4/11.0.0.2/tcp/1/ws", "", "/ip4/11.0.0.2/tcp/1"]
    addresses = [f"{path}/p2p/{ORGANISER.peer_id}" for path in paths]
    file = tmp_path / "nodes"
    file.write_bytes(b"\xff\0 /ip4/11.0.0.3/tcp/1/p2p/0\n" + "\n".join(addresses).encode())
    known = KnownNodes(DaemonConfig(link_relays=addresses, public_nodes_file=file))
    assert known.all() == {ORGANISER.peer_id: paths[-1:]}


def network_that_answers(monkeypatch: pytest.MonkeyPatch, answer: Any) -> tuple[PublicNetwork, AsyncMock]:
    """A visit in which `answer(node)` gives each reply. Also returns the mock that notes the connections."""

    async def open_stream(peer: PeerId, *_: object, **__: object) -> AsyncMock:
        return AsyncMock(**{"__aenter__.return_value": AsyncMock(peer=peer)})

    monkeypatch.setattr(public_network, "read_protobuf", AsyncMock(side_effect=lambda s, *_, **__: answer(s.peer)))
    daemon = Mock(connect=AsyncMock(), open_stream=open_stream)
    return PublicNetwork(daemon, {identity(0).peer_id: ["/ip4/11.0.0.1/tcp/1"]}), daemon.connect


def naming(nodes: dict[PeerId, list[str]]) -> Any:
    peers = [{"id": binary_id(n), "addresses": [Multiaddr(p).to_bytes() for p in paths]} for n, paths in nodes.items()]
    return KademliaMessage(closer_peers=peers)


async def test_a_lookup_dials_only_public_tcp_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    unwanted = ["/ip4/192.168.0.1/tcp/80", "/ip4/127.0.0.1/tcp/22", "/ip4/11.0.0.2/udp/4001", "/dns4/example.org/tcp/1"]
    named = {identity(1).peer_id: unwanted, identity(2).peer_id: [*unwanted, "/ip4/11.0.0.2/tcp/1"]}
    network, connect = network_that_answers(monkeypatch, lambda _: naming(named))
    assert set(await network.nearest(ORGANISER.peer_id)) == {identity(0).peer_id, identity(2).peer_id}
    assert [call.args[1] for call in connect.call_args_list] == [["/ip4/11.0.0.1/tcp/1"], ["/ip4/11.0.0.2/tcp/1"]]


async def test_a_lookup_skips_malformed_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = KademliaMessage(closer_peers=[{"id": binary_id(identity(1).peer_id), "addresses": [b"\xff" * 8]}])
    network, _ = network_that_answers(monkeypatch, lambda _: answer)
    assert await network.nearest(ORGANISER.peer_id) == [identity(0).peer_id]


@pytest.mark.parametrize(("num_silent", "max_queries"), [(0, 50), (125, 100)])
@virtual
async def test_a_lookup_finds_the_nearest_live_nodes_of_a_large_network_with_few_queries(
    monkeypatch: pytest.MonkeyPatch, num_silent: int, max_queries: int
) -> None:
    positions = {peer: public_network._position(peer) for peer in (identity(number).peer_id for number in range(250))}
    goal = public_network._position(ORGANISER.peer_id)

    def by_distance(peers: Any, to: int) -> list[PeerId]:
        return sorted(peers, key=lambda peer: positions[peer] ^ to)

    def answer(node: PeerId) -> Any:
        buckets: dict[int, list[PeerId]] = {}
        for peer, position in positions.items():
            buckets.setdefault((position ^ positions[node]).bit_length(), []).append(peer)
        known = [peer for bucket in buckets.values() for peer in bucket[:20]]
        return naming({peer: ["/ip4/11.0.0.2/tcp/1"] for peer in by_distance(known, goal)[:20]})

    network, connect = network_that_answers(monkeypatch, answer)
    silent = set(list(positions)[len(positions) - num_silent :])

    async def connect_slowly(node: PeerId, *_: object, **__: object) -> None:
        await asyncio.sleep(3600.0 if node in silent else 1.0)

    connect.side_effect = connect_slowly
    expected = by_distance(positions.keys() - silent - {ORGANISER.peer_id}, goal)
    num_sure = 5 if silent else public_network.NUM_NEAREST  # silent nodes take up places in the answers
    assert (await network.nearest(ORGANISER.peer_id))[:num_sure] == expected[:num_sure]
    assert connect.call_count < max_queries


@virtual
async def test_an_answer_that_names_only_silent_nodes_does_not_end_a_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    goal = public_network._position(ORGANISER.peer_id)
    others = {identity(number).peer_id for number in range(1, 100)} - {ORGANISER.peer_id}
    *silent, honest = sorted(others, key=lambda peer: public_network._position(peer) ^ goal)[:37]
    answers = {identity(0).peer_id: [*silent[:19], honest], honest: []}

    async def connect_slowly(node: PeerId, *_: object, **__: object) -> None:
        await asyncio.sleep(3600.0 if node in silent else 2.5)

    network, connect = network_that_answers(
        monkeypatch, lambda node: naming({peer: ["/ip4/11.0.0.2/tcp/1"] for peer in answers[node]})
    )
    connect.side_effect = connect_slowly
    assert honest in await network.nearest(ORGANISER.peer_id)


@virtual
async def test_an_early_answer_with_false_addresses_hides_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    liar, honest, *nearest = (identity(number).peer_id for number in range(100, 112))
    true = ["/ip4/11.0.0.2/tcp/1"]
    named = {
        identity(0).peer_id: {liar: true, honest: true},
        liar: {node: ["/ip4/11.6.6.6/tcp/1"] for node in nearest},
        honest: dict.fromkeys(nearest, true),
    }

    async def connect_slowly(node: PeerId, paths: list[str], **_: object) -> None:
        await asyncio.sleep(3600.0 if node in nearest and paths != true else 1.0 if node == honest else 0.1)

    network, connect = network_that_answers(monkeypatch, lambda node: naming(named.get(node, {})))
    connect.side_effect = connect_slowly
    assert set(await network.nearest(ORGANISER.peer_id)) >= set(nearest)


@pytest.mark.parametrize(
    ("ports", "is_random"), [([1, 1, 1], False), ([2, 1, 1], False), ([1, 2, 3], True), ([1], False), ([1, 2], False)]
)
async def test_one_lying_node_does_not_make_the_ports_look_random(
    monkeypatch: pytest.MonkeyPatch, ports: list[int], is_random: bool
) -> None:
    seen = {identity(number).peer_id: Multiaddr(f"/ip4/11.9.0.2/tcp/{port}") for number, port in enumerate(ports)}
    network, _ = network_that_answers(monkeypatch, lambda node: IdentifyMessage(observed_address=seen[node].to_bytes()))
    expected = OutsideView(path="/ip4/11.9.0.2/tcp/1", has_random_ports=is_random)
    assert await network.outside_view(list(seen)) == expected


def without_daemon(folder: Path, monkeypatch: pytest.MonkeyPatch, **config: Any) -> Libp2pTransport:
    """A transport that has not been started, on a machine without any network."""
    monkeypatch.setenv(BOOTSTRAP_VARIABLE, f"/ip4/11.0.0.1/tcp/1/p2p/{identity(0).peer_id}")
    node = transport_in(folder, listen=["/ip4/0.0.0.0/tcp/0"], **config)
    monkeypatch.setattr(
        node.daemon, "host_addresses", AsyncMock(return_value=[f"/ip4/127.0.0.1/tcp/1/p2p/{node.peer_id}"])
    )
    return node


@pytest.mark.expects_warning("too many open files")
@virtual
async def test_a_node_that_starts_offline_keeps_looking_for_relays_after_any_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = without_daemon(tmp_path, monkeypatch, relay_service=True)
    visit = Mock(side_effect=[OSError("too many open files"), PeerUnreachableError(), asyncio.CancelledError()])
    monkeypatch.setattr("protocol.libp2p.rendezvous.visit", visit)
    await node.use_public_relays(True)
    assert node.rendezvous.is_listening
    with pytest.raises(asyncio.CancelledError):
        await node.rendezvous.run()
    assert await node.way() == "none"
    monkeypatch.setattr(type(node._reservations), "paths", [f"/ip4/8.8.8.8/tcp/1/p2p/{node.peer_id}/p2p-circuit"])
    assert await node.way() == "relay", "a member of the run relays for it"


@virtual
async def test_one_relay_cannot_make_a_listener_look_for_relays_all_the_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = without_daemon(tmp_path, monkeypatch, relay_service=True, public_relays=True)
    await node.use_public_relays(True)
    lifetimes_s = {identity(number).peer_id: offset_s for number, offset_s in enumerate([0.0, 3600.0, 3600.0])}
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(node.rendezvous._hold(AsyncMock(), lifetimes_s), 1800.0)


@virtual
async def test_peers_that_have_left_are_called_rarely_and_do_not_hold_up_a_call_to_the_organiser(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = without_daemon(tmp_path, monkeypatch, initial_peers=[f"{PUBLIC_RELAYS}/p2p/{ORGANISER.peer_id}"])
    left = list({identity(number).peer_id for number in range(100, 140)})
    calls: Counter[PeerId] = Counter()

    async def fail(peer: PeerId) -> None:
        calls[peer] += 1
        raise NoWayError("not there")

    async def call(peers: list[PeerId]) -> None:
        await asyncio.gather(*map(node.rendezvous.connect, peers), return_exceptions=True)

    monkeypatch.setattr(node.rendezvous, "_call_unless_connected", fail)
    await call([*left, ORGANISER.peer_id])
    assert calls[ORGANISER.peer_id] == 1
    assert len(calls) < 20
    for _ in range(36):
        await asyncio.sleep(601.0)
        await call([left[0], ORGANISER.peer_id])
    assert calls[ORGANISER.peer_id] == 37
    assert calls[left[0]] < 15


@pytest.mark.slow
@pytest.mark.net
async def test_calls_of_strangers_use_only_a_small_part_of_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        public_node(tmp_path, monkeypatch),
        transport_in(tmp_path / "n", public_relays=True, relay_service=True) as node,
        transport_in(tmp_path / "s", public_relays=True) as stranger,
    ):
        Gate(node, Membership(RunFacts(MANIFEST), unix_time=lambda: 0.0))
        address = await listen(node)
        node.traffic.quota_left_bytes = 100_000
        for reason in ("needs an invitation", "broken off"):
            with pytest.raises(NoWayError, match=reason):
                await stranger.dial(address)
            stranger.rendezvous.note_connection(node.peer_id)  # so that it calls again at once


def test_a_failed_punch_is_blamed_on_both_routers_or_on_a_firewall() -> None:
    assert "routers of both machines" in _cause(is_here=True, is_there=True)
    assert "firewall" in _cause(is_here=False, is_there=False)


def test_a_home_remembers_only_24_public_nodes(tmp_path: Path) -> None:
    nodes = KnownNodes(DaemonConfig(public_nodes_file=tmp_path / "nodes"))
    nodes.remember([f"/ip4/11.0.0.1/tcp/{port}/p2p/{ORGANISER.peer_id}" for port in range(1, 99)])
    assert len((tmp_path / "nodes").read_text().split()) == 24


@virtual
async def test_a_node_looks_for_only_three_peers_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = without_daemon(tmp_path, monkeypatch, public_relays=True)
    started_s: Counter[float] = Counter()

    async def is_connected(peer: PeerId) -> bool:
        started_s[asyncio.get_running_loop().time()] += 1
        return await asyncio.sleep(1.0, result=True)

    monkeypatch.setattr(node.daemon, "is_connected", is_connected)
    await asyncio.gather(*(node.rendezvous.connect(identity(number).peer_id) for number in range(7)))
    assert [*started_s.values()] == [3, 3, 1]

"""A peer's record cannot make other peers dial their own machines and home networks."""

import asyncio
import socket
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from protocol.libp2p.dial_policy import HostNames
from protocol.libp2p.transport import Libp2pTransport
from tests.protocol.nodes import transport_in
from tests.protocol.samples import identity
from tests.waiting import eventually

STRANGER, ORGANISER = identity(666).peer_id, identity(1).peer_id
PUBLIC = ["ip4/8.8.8.8", "ip6/2606:4700::1111"]
PRIVATE = ["ip4/192.168.1.1", "ip4/10.0.0.1", "ip4/169.254.169.254", "ip4/100.64.0.1", "ip4/224.0.0.1"]
PRIVATE += ["ip6/fd00::1", "ip6/fe80::1", "ip6/fec0::1", "ip6/::ffff:a00:1", "ip6/64:ff9b::a00:1"]
LOOPBACK = ["ip4/127.0.0.1", "ip4/127.9.9.9", "ip4/0.0.0.0", "ip6/::1", "ip6/::", "ip6/::ffff:127.0.0.1"]
NAMES = {
    "run.example": ["1.1.1.1"],
    "machine.lan": ["192.168.1.5"],
    "mixed.example": ["127.0.0.1", "10.0.0.1", "9.9.9.9"],
}


def at(host: str, peer: str = STRANGER) -> str:
    return f"/{host}/tcp/4001/p2p/{peer}"


def relayed(host: str) -> str:
    return f"{at(host, ORGANISER)}/p2p-circuit/p2p/{STRANGER}"


def joined_through(folder: Path, host: str) -> Libp2pTransport:
    return transport_in(folder, initial_peers=[at(host, ORGANISER)])


async def learnt(transport: Libp2pTransport) -> list[str]:
    """The hosts that a transport accepts from records. It must treat them in the same way as relays."""
    hosts = []
    for host in [*PUBLIC, *PRIVATE, *LOOPBACK]:
        kept = await transport.learn(STRANGER, [at(host), relayed(host)])
        assert kept in ([], [at(host), relayed(host)])
        hosts += [host] if kept else []
    return hosts


@pytest.fixture
def _names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.getaddrinfo", lambda host, *_: [(0, 0, 0, "", (ip, 0)) for ip in NAMES[host]])


@pytest.mark.parametrize(
    ("given", "expected"),
    [("ip4/1.1.1.1", PUBLIC), ("ip4/10.7.7.7", PUBLIC + PRIVATE), ("ip6/::1", PUBLIC + PRIVATE + LOOPBACK)],
)
async def test_inner_addresses_are_learnt_only_if_the_run_was_joined_through_one(
    tmp_path: Path, given: str, expected: list[str]
) -> None:
    assert await learnt(joined_through(tmp_path, given)) == expected


@pytest.mark.parametrize(
    ("interfaces", "announce", "expected"),
    [
        (["127.0.0.1", "10.0.0.2", "1.1.1.1"], [], PUBLIC),
        (["127.0.0.1", "10.0.0.2"], ["/dns4/run.example/tcp/4001"], PUBLIC),
        (["127.0.0.1", "10.0.0.2"], [], PUBLIC + PRIVATE),
        (["127.0.0.1"], [], PUBLIC + PRIVATE + LOOPBACK),
    ],
)
async def test_the_bootstrap_node_goes_by_its_own_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interfaces: list[str], announce: list[str], expected: list[str]
) -> None:
    entries = [SimpleNamespace(family=socket.AF_INET, address=ip) for ip in interfaces]
    monkeypatch.setattr("psutil.net_if_addrs", lambda: {"eth0": entries})
    transport = transport_in(tmp_path, listen=["/ip4/0.0.0.0/tcp/0"], announce=announce)
    assert await learnt(transport) == expected
    transport.daemon.ready.set()
    with mock.patch.object(transport.daemon, "host_addresses", return_value=[at("ip4/1.1.1.1"), at("ip4/10.0.0.2")]):
        await transport.addresses()  # the router has opened a port
    assert await learnt(transport) == PUBLIC


@pytest.mark.usefixtures("_names")
async def test_a_host_name_is_replaced_by_its_public_addresses_unless_the_user_gave_it(tmp_path: Path) -> None:
    transport = joined_through(tmp_path, "dns4/run.example")
    assert await transport.learn(STRANGER, [relayed("dns4/run.example")]) == [relayed("dns4/run.example")]
    record = [at("dns/mixed.example"), at("dns4/machine.lan")]

    async def is_resolved() -> bool:
        return bool(await transport.learn(STRANGER, record))

    await eventually(is_resolved)
    assert await transport.learn(STRANGER, record) == [at("ip4/9.9.9.9")]


@pytest.mark.usefixtures("_names")
async def test_a_given_name_in_the_local_network_counts_as_a_private_address(tmp_path: Path) -> None:
    transport = joined_through(tmp_path, "dns4/machine.lan")

    async def learns_private_addresses() -> bool:
        return await learnt(transport) == PUBLIC + PRIVATE

    await eventually(learns_private_addresses)


@pytest.mark.parametrize("added", ["ip4/127.0.0.1", "ip4/192.168.1.1", "dns4/localhost"])
async def test_an_address_that_is_added_to_a_link_permits_only_itself(tmp_path: Path, added: str) -> None:
    inner = at(added, ORGANISER).replace("/4001/", "/1/")
    transport = transport_in(tmp_path, initial_peers=[at("ip4/1.1.1.1", ORGANISER), inner])
    assert await learnt(transport) == PUBLIC
    assert await transport.learn(ORGANISER, [inner]) == [inner]


async def test_a_name_on_the_internet_permits_no_inner_addresses_wherever_it_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.libp2p.dial_policy.HostNames.ips", lambda *_: ["127.0.0.1"])
    transport = joined_through(tmp_path, "dns4/run.example")
    assert await learnt(transport) == PUBLIC
    assert await transport.learn(STRANGER, [at("dns4/run.example").replace("/4001/", "/22/")]) == []


async def test_a_cached_public_address_does_not_cut_a_peer_off_from_its_local_network(tmp_path: Path) -> None:
    cached = [at("ip4/1.1.1.1")]
    transport = transport_in(tmp_path, initial_peers=[at("ip4/10.7.7.7", ORGANISER), *cached], cached_peers=cached)
    assert await learnt(transport) == PUBLIC + PRIVATE


async def test_silent_name_servers_block_neither_the_node_nor_many_threads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answered = threading.Event()

    def silent(*_: Any) -> None:
        answered.wait()
        raise socket.gaierror

    monkeypatch.setattr("socket.getaddrinfo", silent)
    transport = joined_through(tmp_path, "ip4/1.1.1.1")
    before = set(threading.enumerate())
    for number in range(100):
        assert await transport.learn(STRANGER, [at(f"dns/{number}.example")]) == []
    started = set(threading.enumerate()) - before
    answered.set()
    for thread in started:
        thread.join()
    assert len(started) <= 4


@pytest.mark.net
async def test_a_refused_address_is_not_dialled_but_one_that_the_user_gives_is(tmp_path: Path) -> None:
    dialled: list[asyncio.StreamWriter] = []

    def note(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialled.append(writer)
        writer.close()

    async with (
        await asyncio.start_server(note, "127.0.0.1", 0) as trap,
        transport_in(tmp_path / "a", announce=["/ip4/1.1.1.1/tcp/1"]) as public,
        transport_in(tmp_path / "b") as local,
    ):
        address = f"/ip4/127.0.0.1/tcp/{trap.sockets[0].getsockname()[1]}/p2p/{STRANGER}"
        kept = await public.learn(STRANGER, [address])
        await public._reconnect()
        assert (kept, dialled) == ([], [])
        assert await public.connect((await local.addresses())[0]) == local.peer_id
        assert await public.learn(STRANGER, [address]) == [address]


def test_web_servers_in_private_networks_need_a_run_that_was_joined_through_one(tmp_path: Path) -> None:
    public = [host[4:] for host in PUBLIC]
    private = [*(host[4:] for host in PRIVATE), "2002:c0a8:101::1", "9.9.9.9", "::ffff:9.9.9.9", "2a00:1:2:3::1"]
    everything = [*public, *private, *(host[4:] for host in LOOPBACK)]
    own = [
        SimpleNamespace(family=socket.AF_INET, address="9.9.9.9"),
        SimpleNamespace(family=socket.AF_INET6, address="2a00:1:2:3::77"),
    ]
    for transport, expected in [
        (transport_in(tmp_path), public),
        (joined_through(tmp_path, "ip4/1.1.1.1"), public),
        (joined_through(tmp_path, "ip4/192.168.1.5"), public + private),
        (joined_through(tmp_path, "ip4/127.0.0.1"), everything),
    ]:
        with mock.patch("psutil.net_if_addrs", return_value={"eth0": own}):
            assert list(filter(transport.permits_web, everything)) == expected


@pytest.mark.parametrize("host", ["ip4/192.168.1.2", "ip4/127.0.0.2"])
async def test_a_link_through_public_relays_opens_neither_loopback_nor_private_web_servers(
    tmp_path: Path, host: str
) -> None:
    transport = transport_in(tmp_path, initial_peers=[at(host, ORGANISER), f"/p2p-circuit/p2p/{ORGANISER}"])
    assert list(filter(transport.permits_web, ["8.8.8.8", "192.168.1.1", "127.0.0.1"])) == ["8.8.8.8"]
    assert await learnt(transport) == [*PUBLIC, *PRIVATE]


async def test_invented_host_names_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.dial_policy._MAX_NAMES", 1)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("9.9.9.9", 0))])
    names = HostNames()
    await eventually(lambda: names.ips("dns4", "a.example"))
    await eventually(lambda: names.ips("dns4", "b.example"))
    assert len(names._found) == len(names._started_at_s) == 1

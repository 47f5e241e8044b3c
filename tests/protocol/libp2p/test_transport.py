"""How the libp2p transport finds and keeps its connections. tests/protocol/wire/test_transport.py has more."""

import asyncio
import time
from pathlib import Path
from unittest import mock

import pytest

from protocol.errors import PeerUnreachableError, UserError
from protocol.helpers.steady_clock import PROCESS_CLOCK
from protocol.identity import PeerId
from protocol.libp2p.retries import Retries
from tests.protocol.nodes import answers, free_port, transport_in
from tests.protocol.samples import identity, stall, virtual
from tests.waiting import eventually

PEER = identity(1).peer_id


@pytest.mark.slow
@pytest.mark.net
async def test_a_peer_joins_through_another_peer_that_starts_later(tmp_path: Path) -> None:
    port = free_port()
    first = transport_in(tmp_path / "a", listen=[f"/ip4/127.0.0.1/tcp/{port}"], relay_service=True)
    address = f"/ip4/127.0.0.1/tcp/{port}/p2p/{first.peer_id}"
    second = transport_in(tmp_path / "b", initial_peers=[address])
    await second.learn(first.peer_id, [f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{first.peer_id}"])  # out of date
    async with second:
        assert second.dht.num_neighbours == 0

        async def has_joined() -> bool:
            return second.dht.num_neighbours > 0

        async with first:
            await eventually(has_joined)
            assert await answers(second, first.peer_id)


@virtual
async def test_a_silent_peer_does_not_keep_a_node_from_joining_through_another(tmp_path: Path) -> None:
    silent, other = identity(2).peer_id, PEER
    transport = transport_in(tmp_path, initial_peers=[f"/ip4/192.0.2.1/tcp/1/p2p/{peer}" for peer in (silent, other)])

    async def connect(peer: PeerId, addresses: list[str], *, timeout_s: float) -> None:
        await asyncio.sleep(timeout_s if peer == silent else 0.1)

    transport._is_running = True
    with mock.patch.object(transport.daemon, "connect", connect), mock.patch.object(transport, "dht") as dht:
        dht.knows.return_value, dht.join = False, mock.AsyncMock()
        dht.num_neighbours = 0
        await transport._reconnect()
        dht.join.assert_awaited_once_with(other)


@pytest.mark.parametrize(("num_neighbours", "num_joins"), [(3, 2), (20, 1)])
@virtual
async def test_a_node_with_enough_neighbours_rarely_dials_more(
    tmp_path: Path, num_neighbours: int, num_joins: int
) -> None:
    transport = transport_in(tmp_path)
    transport._is_running = True
    transport._known[PEER] = ["/ip4/192.0.2.1/tcp/1"]
    transport.dht = dht = mock.AsyncMock(num_neighbours=num_neighbours, knows=lambda peer: False)
    with mock.patch.object(transport.daemon, "connect"):
        await transport._reconnect()
        await transport._reconnect()
    assert dht.join.await_count == num_joins


@pytest.mark.slow
@pytest.mark.net
async def test_a_wrong_clock_is_named_when_connecting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with transport_in(tmp_path / "a") as a, transport_in(tmp_path / "b") as b:
        monkeypatch.setattr("hivemind.dht.protocol.get_dht_time", lambda: time.time() - 3600.0)
        with pytest.raises(UserError, match="differ by 60 minutes; set the wrong one by network time"):
            await a.connect((await b.addresses())[0])


@pytest.mark.slow
@pytest.mark.net
async def test_the_dht_uses_the_time_of_the_node_and_not_the_system_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PROCESS_CLOCK, "offset_s", -3600.0)
    async with transport_in(tmp_path / "a") as a, transport_in(tmp_path / "b") as b:
        await a.connect((await b.addresses())[0])
        assert await a.dht.store("run/x", "me", b"me: hello", ttl_s=100.0)
        assert [entry.value for entry in await b.dht.get("run/x")] == [b"me: hello"]


@virtual
async def test_dialling_a_silent_address_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    transport = transport_in(tmp_path)
    monkeypatch.setattr(transport, "_ready", mock.AsyncMock())
    monkeypatch.setattr(transport, "_connect", lambda *_, **__: stall())
    with pytest.raises(PeerUnreachableError, match="does not answer at"):
        await transport.dial(f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}")


@virtual
async def test_only_the_latest_addresses_and_failures_are_remembered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 2)
    transport = transport_in(tmp_path)
    retries = Retries(first_s=1.0, last_s=2.0)
    a, b, c = (identity(number).peer_id for number in range(3))
    for peer in (a, b, a, c):
        await transport.learn(peer, [f"/ip4/8.8.8.8/tcp/4001/p2p/{peer}"])
        retries.postpone(peer)
    assert list(transport._known) == list(filter(retries.has_failed, (a, b, c))) == [a, c]

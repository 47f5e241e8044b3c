"""A node's reservations at relays, with real p2pd processes."""

import asyncio
import contextlib
from functools import partial
from pathlib import Path

import pytest

from protocol.libp2p.addresses import is_relayed
from protocol.libp2p.dial_back import answering
from protocol.libp2p.relay import HOP
from protocol.libp2p.reservations import relay_order
from protocol.libp2p.transport import Libp2pTransport
from protocol.wire.transport import Stream
from tests.protocol.nodes import answers, free_port, stay_on_relays, transport_in
from tests.waiting import eventually

pytestmark = [pytest.mark.net, pytest.mark.slow]
NOWHERE = ["/ip4/127.0.0.1/tcp/1"]


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.transport._RELAYS_INTERVAL_S", 0.05)
    monkeypatch.setattr("protocol.libp2p.reservations.RECONNECT_S", 0.1)


@pytest.fixture(autouse=True)
def without_hole_punching(monkeypatch: pytest.MonkeyPatch) -> None:
    """It closes a relayed connection, even while a call is on its way."""
    stay_on_relays(monkeypatch)


async def behind_a_router(folder: Path, relays: list[Libp2pTransport]) -> Libp2pTransport:
    """A node that cannot be dialled, and knows these relays."""
    node = transport_in(folder, listen=[f"/ip4/0.0.0.0/tcp/{free_port()}"], announce=NOWHERE, port_mapping=False)
    for relay in relays:
        await node.learn(relay.peer_id, await relay.addresses())
    node.use_relays([[relay.peer_id] for relay in relays])
    return node


async def uses(node: Libp2pTransport, *relays: Libp2pTransport) -> bool:
    used = {address.split("/")[6] for address in await node.addresses() if is_relayed(address)}
    return used == {relay.peer_id for relay in relays}


async def test_a_node_keeps_the_best_two_relays_that_work(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        hidden = await stack.enter_async_context(transport_in(tmp_path / "h", relay_service=True, announce=NOWHERE))
        a, b, c = [await stack.enter_async_context(transport_in(tmp_path / n, relay_service=True)) for n in "abc"]
        node = await stack.enter_async_context(await behind_a_router(tmp_path / "node", [hidden, a, b, c]))
        port = node.daemon.listen[0].rpartition("/")[2]
        await hidden.dial(f"/ip4/127.0.0.1/tcp/{port}/p2p/{node.peer_id}")  # others still cannot reach it
        await eventually(lambda: uses(node, a, b))
        a.offer_relay(False)
        await eventually(lambda: uses(node, b, c))
        a.offer_relay(True)
        await eventually(lambda: uses(node, a, b))
        await b.__aexit__()
        await eventually(lambda: uses(node, a, c))


async def test_only_one_of_the_two_relays_is_a_preferred_one(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        relays = [await stack.enter_async_context(transport_in(tmp_path / n, relay_service=True)) for n in "abcd"]
        node = await stack.enter_async_context(await behind_a_router(tmp_path / "node", relays))
        volunteers = {relay.peer_id: relay for relay in relays[2:]}
        node.use_relays([[relay.peer_id] for relay in relays], preferred=list(volunteers))
        for chosen in relay_order(node.peer_id, [list(volunteers)]):
            await eventually(partial(uses, node, relays[0], volunteers[chosen]))
            volunteers[chosen].offer_relay(False)
        await eventually(lambda: uses(node, *relays[:2]))


async def test_a_candidate_that_never_answers_does_not_delay_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stall(stream: Stream) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr("protocol.libp2p.reservations.REPLY_S", 3600.0)
    async with (
        transport_in(tmp_path / "stalling", relay_service=True) as stalling,
        transport_in(tmp_path / "good", relay_service=True) as good,
    ):
        stalling._relay_service.handlers[HOP] = stall
        async with await behind_a_router(tmp_path / "node", [stalling, good]) as node:
            await eventually(lambda: uses(node, good))


@pytest.mark.expects_warning("checking the relays has failed")
async def test_an_unexpected_error_does_not_end_the_search_for_relays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_once(paths: list[str]) -> list[str]:
        monkeypatch.setattr("protocol.libp2p.reservations.answering", answering)
        raise RuntimeError("the socket was closed")

    monkeypatch.setattr("protocol.libp2p.reservations.answering", fail_once)
    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        await behind_a_router(tmp_path / "node", [relay]) as node,
    ):
        await eventually(lambda: uses(node, relay))


async def test_a_node_whose_record_is_unknown_is_found_at_a_common_relay(tmp_path: Path) -> None:
    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        await behind_a_router(tmp_path / "a", [relay]) as a,
        await behind_a_router(tmp_path / "b", [relay]) as b,
    ):
        await eventually(lambda: uses(a, relay))
        await eventually(lambda: uses(b, relay))
        assert await a.dht.clock_difference_s(b.peer_id) is not None, "calls of the DHT must find it, too"
        assert await answers(a, b.peer_id)


async def test_a_node_whose_record_is_unknown_is_found_at_relays_that_the_caller_does_not_use(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        a, b = [await stack.enter_async_context(await behind_a_router(tmp_path / name, [])) for name in "ab"]
        relay = await stack.enter_async_context(transport_in(tmp_path / "relay", relay_service=True))
        b.use_relays([], server=await relay.addresses())
        await eventually(lambda: uses(b, relay))
        a._reservations._retries.is_due = lambda peer: False  # type: ignore[method-assign]  # so it reserves nowhere
        a.use_relays([], server=await relay.addresses())
        assert await answers(a, b.peer_id)

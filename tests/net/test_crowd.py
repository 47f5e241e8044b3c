"""Peers with one public link meet new partners from behind their routers (tests/net/crowd.py)."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from tests.net.crowd import PAYLOAD_BYTES, CrowdNode, RouterCrowd, crowd_in
from tests.net.internet import obstacle
from tests.protocol.nodes import stay_on_relays
from tests.waiting import eventually_blocking

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture
def crowd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RouterCrowd]:
    """Only meetings connect its peers, and a busy machine does not run into their time limits."""
    if reason := obstacle():
        pytest.skip(reason)
    monkeypatch.setattr("protocol.libp2p.transport.Libp2pTransport._reconnect", AsyncMock())
    monkeypatch.setattr("protocol.libp2p.hole_punching._MAX_WAIT_S", 60.0)
    monkeypatch.setattr("protocol.libp2p.transport._HEAD_START_S", 60.0)
    with crowd_in(tmp_path) as made:
        yield made


def is_direct(crowd: RouterCrowd, caller: CrowdNode, called: CrowdNode) -> bool:
    meeting = crowd.meet(caller, called, timeout_s=120.0)
    assert meeting is not None
    return not meeting.is_relayed


def wait_until_apart(a: CrowdNode, b: CrowdNode) -> None:
    eventually_blocking(lambda: not a.run(a.transport.daemon.is_connected(b.transport.peer_id)))


def test_each_first_stream_is_direct_with_more_partners_than_tunnels(
    crowd: RouterCrowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.libp2p.transport._MAX_TUNNELS", 1)
    monkeypatch.setattr("protocol.libp2p.hole_punching._MIN_IDLE_S", 0.0)
    peer, first, second = (crowd.add() for _ in range(3))
    assert is_direct(crowd, peer, first)
    assert is_direct(crowd, second, peer)
    wait_until_apart(peer, first)
    assert is_direct(crowd, peer, first), "the same ports can be used again"


def test_a_peer_behind_a_strict_router_dials_a_caller_with_an_open_port(
    crowd: RouterCrowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.libp2p.hole_punching._QUICK_PROBE_S", 3.0)
    assert is_direct(crowd, crowd.add("ipv4"), crowd.add("strict"))


def test_a_volunteer_relays_for_a_public_peer_and_the_organiser_is_the_backup(
    crowd: RouterCrowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    stay_on_relays(monkeypatch)
    volunteer = crowd.add("ipv4")
    caller, called = (crowd.add("strict") for _ in range(2))
    relay = volunteer.transport
    organiser = crowd.organiser.transport
    relay.offer_relay(True)
    called.run(called.transport.learn(relay.peer_id, volunteer.run(relay.addresses())))
    called.transport.use_relays([[organiser.peer_id]], preferred=[relay.peer_id])
    called.run(called.transport.wait_for_relay(relay.peer_id, timeout_s=120.0))
    assert not is_direct(crowd, caller, called)
    assert organiser.traffic.sent_bytes < PAYLOAD_BYTES < relay.traffic.sent_bytes
    with monkeypatch.context() as patch:
        patch.setattr("protocol.libp2p.transport._MAX_RELAYED_IDLE_S", 0.1)
        wait_until_apart(caller, called)
    relay.offer_relay(False)
    assert not is_direct(crowd, caller, called)
    assert organiser.traffic.sent_bytes > PAYLOAD_BYTES

"""The services of a node: heartbeats, the functions that run after them, reports of problems, and cached addresses."""

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from node.events import LogToEvents, NodeEvent
from node.swarm.swarm_node import REPORT_AFTER_S, Contact, preferred_relays, ranked_relays
from protocol.deadlines import HEARTBEAT_S
from protocol.errors import TransportError
from protocol.identity import PeerId
from protocol.libp2p.reservations import NUM_RELAYS, relay_order
from protocol.run.records import BootstrapRecord, PeerRecord
from tests.events import recording
from tests.node.runs import Run
from tests.node.swarm.scenes import scene
from tests.protocol.samples import ORGANISER, as_role, identity, record, ticket, virtual

BEAT_S = 3.0
IPV4, IPV6 = "/ip4/8.8.8.8/tcp/1", "/ip6/2606:4700::1111/tcp/1"


@virtual
async def test_heartbeats_go_on_while_a_callback_runs(run: Run, tmp_path: Path) -> None:
    """Copying a large snapshot may take hours. Without heartbeats the others would consider the peer gone."""
    async with scene(run, tmp_path, 2) as here:
        running: list[int] = []

        async def slow() -> None:
            running.append(1)
            assert len(running) == 1, "a heartbeat callback must not be started again while it runs"
            await asyncio.sleep(100 * HEARTBEAT_S)

        here.swarm_nodes[0].on_heartbeat(slow)
        await asyncio.sleep(50 * HEARTBEAT_S)
        assert running == [1]
        assert here.nodes[0].peer in here.swarm_nodes[1].directory.peers


@pytest.mark.expects_warning("ZeroDivisionError: first line")
@virtual
async def test_a_failing_callback_is_reported_and_runs_again_after_the_next_heartbeat(run: Run, tmp_path: Path) -> None:
    """So a bug that a record of another peer triggers does not end this peer."""
    async with scene(run, tmp_path, 1) as here:

        async def fail() -> None:
            raise ZeroDivisionError("first line\nsecond line")

        events: list[NodeEvent] = []
        here.events.listen(events.append)
        here.swarm_nodes[0].on_heartbeat(fail)
        logging.getLogger().addHandler(handler := LogToEvents(here.events))
        await asyncio.sleep(10.5 * HEARTBEAT_S)
        logging.getLogger().removeHandler(handler)
        shown = [event.text for event in events if event.text]
        assert shown == ["a background task failed and will run again: ZeroDivisionError: first line second line"] * 10


@virtual
async def test_a_leaving_node_publishes_a_last_record_and_cancels_its_callbacks(run: Run, tmp_path: Path) -> None:
    ended: list[str] = []

    async def endless() -> None:
        try:
            await asyncio.sleep(1e9)
        finally:
            ended.append("cancelled")

    async with scene(run, tmp_path, 1) as here:
        here.swarm_nodes[0].on_heartbeat(endless)
        await asyncio.sleep(2 * HEARTBEAT_S)
        before = here._sequence
    assert ended == ["cancelled"]
    assert here._sequence == before + 1


@virtual
async def test_an_unreachable_directory_and_its_return_are_each_reported_once(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scene(run, tmp_path, 2) as here:
        dht = here.nodes[0].transport.dht

        async def fails(*_args: object, **_options: object) -> None:
            raise TransportError("p2pd is being started again")

        await asyncio.sleep(HEARTBEAT_S)
        with monkeypatch.context() as broken:
            broken.setattr(dht, "store", fails)
            broken.setattr(dht, "get", fails)
            await asyncio.sleep(10 * REPORT_AFTER_S)
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.named("swarm_unreachable", "swarm_reachable") == ["swarm_unreachable", "swarm_reachable"]
        warning, end = here.recorded.named("swarm_unreachable", "swarm_reachable")
        assert end.ends(warning)


@virtual
async def test_a_peer_reports_that_it_is_alone_until_a_network_partition_ends(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 2) as here:
        network = here.nodes[0].transport.network
        await asyncio.sleep(2 * HEARTBEAT_S)
        network.partition([here.nodes[0].peer], [here.nodes[1].peer])
        await asyncio.sleep(200)
        assert here.named("alone", "no_longer_alone", "swarm_unreachable") == ["alone"]
        network.heal()
        await asyncio.sleep(60)
        assert here.named("alone", "no_longer_alone") == ["alone", "no_longer_alone"]
        warning, end = here.recorded.named("alone", "no_longer_alone")
        assert end.ends(warning)


@pytest.mark.expects_warning("disk_error")
@virtual
async def test_the_addresses_of_the_others_are_cached_and_a_write_error_is_reported_once(
    run: Run, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "peers.json.tmp").mkdir()  # so that the file cannot be written
    async with scene(run, tmp_path, 2, folder=folder) as here:
        await asyncio.sleep(5 * HEARTBEAT_S)
        assert here.named("disk_error", "disk_recovered") == ["disk_error"]
        (folder / "peers.json.tmp").rmdir()
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.named("disk_error", "disk_recovered") == ["disk_error", "disk_recovered"]
        assert here.nodes[1].peer in (folder / "peers.json").read_text()


@virtual
async def test_the_cache_of_addresses_does_not_change_while_the_peers_stay(run: Run, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    async with scene(run, tmp_path, 3, folder=folder) as here:
        await asyncio.sleep(3 * HEARTBEAT_S)
        cached = (folder / "peers.json").read_text()
        own, *others = here.swarm_nodes
        for other in others:
            await other.beat()
            await own.beat()
            assert (folder / "peers.json").read_text() == cached


@virtual
async def test_only_valid_addresses_are_cached(run: Run, tmp_path: Path) -> None:
    """The addresses in a record can be any text, and p2pd does not start if one in the cache is malformed."""
    folder = tmp_path / "run"
    folder.mkdir()
    async with scene(run, tmp_path, 2, folder=folder) as here:
        stranger = here.nodes[1].transport
        (good,) = await stranger.addresses()
        published = ["!", "", good.replace(stranger.peer_id, here.nodes[0].peer), good]
        with patch.object(stranger, "addresses", AsyncMock(return_value=published)):
            await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.swarm_nodes[0].directory.peers[stranger.peer_id].addresses == published
        assert json.loads((folder / "peers.json").read_text()) == [good]


@virtual
async def test_bootstrap_nodes_are_the_last_to_be_asked_for_blobs(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 3) as here:
        await asyncio.sleep(2 * HEARTBEAT_S)
        own = here.swarm_nodes[0]
        assert own.donors()[-1] == ORGANISER.peer_id, "although its record was not found"
        assert set(own.donors()[:-1]) == {node.peer for node in here.nodes[1:]}


class Heartbeats:
    """Simulated heartbeats, and the events that they cause."""

    def __init__(self, *, has_met: bool = False) -> None:
        log, self.recorded = recording()
        self.contact = Contact(log, has_met=has_met)
        self.now_s = 0.0

    @property
    def events(self) -> list[str]:
        return self.recorded.names()

    def beat(self, seconds: float, problem: str | None, num_peers: int) -> list[str]:
        """Simulate heartbeats with this result for some seconds, and return the names of the new events."""
        before = len(self.recorded)
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.contact.note(problem, num_peers=num_peers, now_s=self.now_s)
            self.now_s += BEAT_S
        return self.events[before:]


def test_short_problems_are_not_reported() -> None:
    heart = Heartbeats()
    for _ in range(10):
        heart.beat(REPORT_AFTER_S - BEAT_S, "down", 2)
        heart.beat(BEAT_S, None, 2)
    assert heart.events == []


def test_only_a_peer_that_has_had_others_reports_that_it_is_alone() -> None:
    for has_met, expected in ((False, []), (True, ["alone"])):
        heart = Heartbeats(has_met=has_met)
        assert heart.beat(1000.0, None, 0) == expected


def test_a_peer_that_cannot_reach_the_swarm_does_not_also_report_that_it_is_alone() -> None:
    heart = Heartbeats()
    heart.beat(60.0, None, 3)
    assert heart.beat(60.0, "down", 3) == ["swarm_unreachable"]
    assert heart.beat(60.0, "down", 0) == []
    assert heart.beat(60.0, None, 3) == ["swarm_reachable"]


def test_a_peer_that_is_alone_does_not_report_others_when_the_network_fails() -> None:
    heart = Heartbeats()
    heart.beat(BEAT_S, None, 1)
    assert heart.beat(10 * REPORT_AFTER_S, None, 0) == ["alone"]
    assert heart.beat(10 * REPORT_AFTER_S, "down", 0) == ["swarm_unreachable"]
    assert heart.beat(60.0, None, 1) == ["swarm_reachable", "no_longer_alone"]


def test_relays_with_public_addresses_come_first_and_of_those_the_trusted_ones_with_both_ip_versions() -> None:
    public = ticket("all", kind="public").certify(identity(5).peer_id)
    ranked = [
        record(identity(1), is_relay=True, addresses=[IPV4, IPV6]),
        record(identity(2), is_relay=True, addresses=[IPV4]),
        record(identity(3), is_relay=True, addresses=[IPV4], is_throttled=True),
        record(identity(5), is_relay=True, addresses=[IPV4, IPV6], certificate=public),
        as_role(BootstrapRecord, record(ORGANISER), addresses=["/ip4/192.168.0.2/tcp/1"]),
        record(identity(4), is_relay=True, addresses=[f"{IPV4}/p2p/{ORGANISER.peer_id}/p2p-circuit"]),
    ]
    unwilling = record(identity(6), addresses=[IPV4, IPV6])
    records = {PeerId(peer_record.peer): peer_record for peer_record in [unwilling, *reversed(ranked)]}
    assert ranked_relays(records) == [[peer_record.peer] for peer_record in ranked]


def test_only_a_public_peer_prefers_volunteers_as_relays_and_only_verified_ones_of_its_own_link() -> None:
    def volunteer(number: int, *, link: str = "all", **changes: object) -> PeerRecord:
        shown = ticket(link, kind="public").certify(identity(number).peer_id)
        return record(identity(number), **{"is_relay": True, "addresses": [IPV4], "certificate": shown} | changes)

    good, unverified = map(volunteer, (1, 2))
    trusted = record(identity(3), is_relay=True, addresses=[IPV4])
    unfit = [
        volunteer(4, link="other"),
        volunteer(5, is_throttled=True),
        volunteer(6, is_relay=False),
        volunteer(7, addresses=[]),
    ]
    records = {PeerId(found.peer): found for found in [good, unverified, trusted, *unfit]}
    for own, expected in [(unverified.certificate, [good.peer]), (trusted.certificate, []), (None, [])]:
        assert preferred_relays(records, own=own, is_verified=lambda peer: peer != unverified.peer) == expected


def test_the_peers_spread_over_all_equally_good_relays_and_few_move_when_one_leaves() -> None:
    relays: list[PeerRecord] = [record(identity(n), is_relay=True, addresses=[IPV4]) for n in range(1, 8)]
    relays.append(as_role(BootstrapRecord, record(ORGANISER), addresses=[IPV4]))

    def choices(relays: Sequence[PeerRecord]) -> list[set[PeerId]]:
        groups = ranked_relays({PeerId(relay.peer): relay for relay in relays})
        return [set(islice(relay_order(PeerId(f"peer {n}"), groups), NUM_RELAYS)) for n in range(800)]

    before = choices(relays)
    load = Counter(relay for chosen in before for relay in chosen)
    assert len(load) == 8
    assert all(150 < num_peers < 250 for num_peers in load.values()), "200 would be even"
    assert all(old - {relays[0].peer} <= new for old, new in zip(before, choices(relays[1:]), strict=True))


@virtual
async def test_a_copied_key_is_reported_once(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 1) as here:
        here.swarm_nodes[0].directory.is_shared_identity = True
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.named("identity_shared") == ["identity_shared"]


@virtual
async def test_a_node_that_cannot_publish_its_record_reports_the_reason(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 2) as here:
        await asyncio.sleep(2 * HEARTBEAT_S)
        with patch.object(here.swarm_nodes[0].directory, "publish", side_effect=TransportError("no route")):
            await asyncio.sleep(REPORT_AFTER_S + 3 * HEARTBEAT_S)
        assert any("no route" in event.text for event in here.recorded)

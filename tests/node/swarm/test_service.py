"""The services of a node: heartbeats, the functions that run after them, reports of problems, and cached addresses."""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from node.events.log import LogToEvents, describe
from node.swarm.service import HEARTBEAT_S, PATIENCE_S, Contact, Resources, StatusService
from protocol.directory import Directory, PeerRecord
from protocol.errors import TransportError
from protocol.manifest import SignedManifest
from tests.node.runs import ORGANISER, Run
from tests.node.virtual_swarm import Node, neighbourhood, recording
from tests.protocol.samples import identity, record, virtual

BEAT_S = 3.0


class ServiceScene:
    """A service on each node. Events are recorded, and files written, only by the first."""

    def __init__(self, run: Run, nodes: list[Node], folder: Path | None) -> None:
        self.run, self.nodes = run[0].manifest.run_id, nodes
        self.events, self.recorded = recording()
        self._sequence = 0
        self.services = [self._service(run[0], node, folder if node is nodes[0] else None) for node in nodes]

    def _service(self, signed: SignedManifest, node: Node, folder: Path | None) -> StatusService:
        def own_record(addresses: Sequence[str]) -> PeerRecord:
            self._sequence += 1
            fields = {"run": self.run, "sequence": self._sequence, "sent_at_s": node.transport.network.now_s()}
            return record(node.identity, addresses=list(addresses), **fields)

        events = self.events if node is self.nodes[0] else recording()[0]
        resources = Resources(
            identity=node.identity, transport=node.transport, store=node.store, events=events, folder=folder
        )
        return StatusService(signed, resources, record=own_record)

    def named(self, *events: str) -> list[str]:
        """The recorded events with one of these names, in order."""
        return [name for name, _ in self.recorded if name in events]


@contextlib.asynccontextmanager
async def scene(run: Run, tmp_path: Path, num_nodes: int, *, folder: Path | None = None) -> AsyncIterator[ServiceScene]:
    async with neighbourhood(tmp_path, num_nodes) as nodes, contextlib.AsyncExitStack() as stack:
        made = ServiceScene(run, nodes, folder)
        for service in made.services:
            await stack.enter_async_context(service.running())
        yield made


@virtual
async def test_heartbeats_go_on_while_a_watcher_runs(run: Run, tmp_path: Path) -> None:
    """Copying a large snapshot may take hours. Without heartbeats the others would consider the peer gone."""
    async with scene(run, tmp_path, 2) as here:
        running: list[int] = []

        async def slow() -> None:
            running.append(1)
            assert len(running) == 1, "a watcher must not be started again while it runs"
            await asyncio.sleep(100 * HEARTBEAT_S)

        here.services[0].on_heartbeat(slow)
        await asyncio.sleep(50 * HEARTBEAT_S)
        assert running == [1]
        assert here.nodes[0].peer in here.services[1].directory.peers


@virtual
async def test_a_failing_watcher_is_reported_and_runs_again_after_the_next_heartbeat(run: Run, tmp_path: Path) -> None:
    """So a bug that a record of another peer triggers does not end this peer."""
    async with scene(run, tmp_path, 1) as here:

        async def fail() -> None:
            raise ZeroDivisionError("first line\nsecond line")

        here.services[0].on_heartbeat(fail)
        logging.getLogger().addHandler(handler := LogToEvents(here.events))
        await asyncio.sleep(10.5 * HEARTBEAT_S)
        logging.getLogger().removeHandler(handler)
        shown = [message.text for name, fields in here.recorded if (message := describe(name, fields))]
        assert shown == ["a background task failed and will run again: ZeroDivisionError: first line second line"] * 10


@virtual
async def test_a_leaving_node_publishes_a_last_record_and_cancels_its_watchers(run: Run, tmp_path: Path) -> None:
    ended: list[str] = []

    async def endless() -> None:
        try:
            await asyncio.sleep(1e9)
        finally:
            ended.append("cancelled")

    async with scene(run, tmp_path, 1) as here:
        here.services[0].on_heartbeat(endless)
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
            await asyncio.sleep(10 * PATIENCE_S)
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.named("swarm_unreachable", "swarm_reachable") == ["swarm_unreachable", "swarm_reachable"]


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


@virtual
async def test_the_addresses_of_the_others_are_cached_and_a_write_error_is_reported_once(
    run: Run, tmp_path: Path
) -> None:
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "peers.tmp").mkdir()  # so that the file cannot be written
    async with scene(run, tmp_path, 2, folder=folder) as here:
        await asyncio.sleep(5 * HEARTBEAT_S)
        assert here.named("disk_error", "disk_recovered") == ["disk_error"]
        (folder / "peers.tmp").rmdir()
        await asyncio.sleep(3 * HEARTBEAT_S)
        assert here.named("disk_error", "disk_recovered") == ["disk_error", "disk_recovered"]
        assert here.nodes[1].peer in (folder / "peers.json").read_text()


@virtual
async def test_the_status_is_renewed_after_the_clock_was_set_back(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 1) as here:
        earlier_s = here.services[0].status()["generated_at_s"] - 3600.0
        with patch("node.swarm.service.time.time", return_value=earlier_s):
            assert here.services[0].status()["generated_at_s"] == earlier_s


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
        assert here.services[0].directory.peers[stranger.peer_id].addresses == published
        assert json.loads((folder / "peers.json").read_text()) == [good]


@virtual
async def test_bootstrap_nodes_are_the_last_to_be_asked_for_blobs(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 3) as here:
        await asyncio.sleep(2 * HEARTBEAT_S)
        service = here.services[0]
        assert service.donors()[-1] == ORGANISER.peer_id, "although its record was not found"
        assert set(service.donors()[:-1]) == {node.peer for node in here.nodes[1:]}
        first = service.donors()[0]
        as_bootstrap = service.directory._alive[first].model_copy(update={"role": "bootstrap"})
        service.directory._alive[first] = as_bootstrap
        assert service.donors()[-2:] == [first, ORGANISER.peer_id]


@virtual
async def test_the_status_of_the_organisers_node_includes_peers_in_other_buckets(run: Run, tmp_path: Path) -> None:
    manifest = run[0].manifest.model_copy(update={"organiser": identity(0).peer_id})
    async with scene((SignedManifest.sign(manifest, identity(0)), run[1]), tmp_path, 2) as here:
        far = Directory(dht=here.nodes[1].transport.dht, identity=identity(2), run=here.run)
        far.level = 1
        await far.publish(record(identity(2), run=here.run, sent_at_s=here.nodes[1].transport.network.now_s()))
        await asyncio.sleep(3.5 * HEARTBEAT_S)
        assert {peer["peer"] for peer in here.services[0].status()["peers"]} == {identity(n).peer_id for n in range(3)}
        assert identity(2).peer_id not in here.services[0].directory.peers


# ---- when a peer reports that it cannot reach the swarm, or that it has no other peers ----


class Heartbeats:
    """Simulated heartbeats, and the events that they cause."""

    def __init__(self, *, has_met: bool = False) -> None:
        log, self.recorded = recording()
        self.contact = Contact(log, has_met=has_met)
        self.now_s = 0.0

    @property
    def events(self) -> list[str]:
        return [event for event, _ in self.recorded]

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
        heart.beat(PATIENCE_S - BEAT_S, "down", 2)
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
    assert heart.beat(10 * PATIENCE_S, None, 0) == ["alone"]
    assert heart.beat(10 * PATIENCE_S, "down", 0) == ["swarm_unreachable"]
    assert heart.beat(60.0, None, 1) == ["swarm_reachable", "no_longer_alone"]

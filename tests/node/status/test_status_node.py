"""The status document of a running node."""

import asyncio
import contextlib
from pathlib import Path
from unittest.mock import patch

import pytest

from node.status.document import Curve, StatusDocument
from node.status.page_address import PageAddress
from protocol.deadlines import HEARTBEAT_S
from protocol.discovery.directory import Directory
from tests.node.runs import Run
from tests.node.status.samples import point
from tests.node.swarm.scenes import scene
from tests.protocol.samples import identity, record, virtual

FAR = 3
"""The number of an identity whose bucket at level 1 is not that of the organiser."""


@virtual
async def test_the_status_is_renewed_after_the_clock_was_set_back(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 1) as here:
        earlier_s = here.swarm_nodes[0].status().generated_at_s - 3600.0
        with patch.object(here.swarm_nodes[0].resources.clock, "now_s", return_value=earlier_s):
            assert here.swarm_nodes[0].status().generated_at_s == earlier_s


@virtual
async def test_the_status_of_the_bootstrap_node_includes_peers_in_other_buckets(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 2, with_organiser=True) as here:
        volunteer, organiser = here.nodes[0].transport, here.swarm_nodes[1]
        far = Directory(dht=volunteer.dht, identity=identity(FAR), run=here.run)
        far.level = 1
        await far.publish(record(identity(FAR), run=here.run, sent_at_s=volunteer.network.now_s()))
        await asyncio.sleep(3.5 * HEARTBEAT_S)
        expected = {identity(FAR).peer_id, *(node.peer for node in here.nodes)}
        with patch("node.status.status_node.STATUS_AGE_S", -1.0):
            assert {peer.peer for peer in organiser.status().peers} == expected
        assert identity(FAR).peer_id not in organiser.directory.peers


@virtual
async def test_a_peer_with_an_open_page_keeps_its_curve_for_a_restored_node(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 2, with_organiser=True) as here:
        peer, organiser = here.swarm_nodes
        await asyncio.sleep(2.5 * HEARTBEAT_S)
        for node, at_s in ((peer, 1.0), (organiser, 100.0)):
            node._timeline.prepend(Curve(points=[point(1, at_s=at_s)]), interval_s=HEARTBEAT_S, now_s=200.0)
        organiser.awaits_curve = True

        async def answer(_transport: object, asked: str) -> StatusDocument:
            return (peer if asked == peer.transport.peer_id else organiser).status()

        with (
            patch("node.status.status_node.STATUS_AGE_S", -1.0),
            patch("node.status.status_node.ask_for_status", answer),
        ):
            peer._status_for_page()
            await peer._ask_bootstrap_node()
            assert await organiser.copy_curve()
            assert organiser.status().curve.points[0].at_s == 1.0


@pytest.mark.parametrize(("is_organiser", "words"), [(False, "private networks only"), (True, "everybody")])
@virtual
async def test_the_owner_is_told_who_can_see_the_page(run: Run, tmp_path: Path, is_organiser: bool, words: str) -> None:
    async with scene(run, tmp_path, 1, with_organiser=is_organiser) as here, contextlib.AsyncExitStack() as stack:
        with patch("node.status.status_node.serve_web", return_value=contextlib.nullcontext("url")):
            await here.swarm_nodes[0]._start_page(stack, PageAddress("192.0.2.1", 80))
        assert words in here.recorded.texts("web_page")[0]

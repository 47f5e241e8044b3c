"""The status document of a running node."""

import asyncio
import contextlib
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from node.status.document import Curve, StatusDocument
from node.status.page_address import PageAddress
from node.status.store import stored_records
from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S
from tests.node.runs import Run
from tests.node.status.samples import document_of, point, record, replaced
from tests.node.swarm.scenes import scene
from tests.protocol.samples import virtual


@virtual
async def test_the_status_is_renewed_after_the_clock_was_set_back(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 1) as here:
        earlier_s = here.swarm_nodes[0].status().generated_at_s - 3600.0
        with patch.object(here.swarm_nodes[0].resources.clock, "now_s", return_value=earlier_s):
            assert here.swarm_nodes[0].status().generated_at_s == earlier_s


@pytest.mark.slow
@virtual
async def test_the_page_of_a_peer_includes_those_in_other_buckets(run: Run, tmp_path: Path) -> None:
    with patch("protocol.discovery.buckets.BUCKET_RECORDS", 2), patch("node.status.status_node.STATUS_AGE_S", -1.0):
        async with scene(run, tmp_path, 7) as here:
            await asyncio.sleep(2 * GONE_AFTER_S)
            node = min(here.swarm_nodes, key=lambda node: len(node.directory.peers))
            await node._read_other_buckets()
            assert node.status().swarm.peers == 7 > len(node.directory.all_records)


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


@virtual
async def test_a_peers_page_keeps_the_credit_that_the_organiser_loses_even_after_a_restart(
    run: Run, tmp_path: Path
) -> None:
    async with scene(run, tmp_path, 2, with_organiser=True) as here:
        peer, organiser = here.swarm_nodes
        await asyncio.sleep(2.5 * HEARTBEAT_S)
        for document in (document_of(record(7, name="early", tokens=10**9)), document_of()):
            answer = replaced(document, run=organiser.status().run)
            with patch("node.status.status_node.ask_for_status", AsyncMock(return_value=answer)):
                peer._status_for_page()
                await peer._ask_bootstrap_node()
    async with scene(run, tmp_path, 1) as here:
        status = here.swarm_nodes[0].status()
    assert status.swarm.tokens == status.contributors[0].tokens == 10**9
    assert status.contributors[0].name == "early"


@pytest.mark.parametrize(("is_organiser", "words"), [(False, "private networks only"), (True, "everybody")])
@virtual
async def test_the_owner_is_told_who_can_see_the_page(run: Run, tmp_path: Path, is_organiser: bool, words: str) -> None:
    async with scene(run, tmp_path, 1, with_organiser=is_organiser) as here, contextlib.AsyncExitStack() as stack:
        with patch("node.status.status_node.serve_web", return_value=contextlib.nullcontext("url")):
            await here.swarm_nodes[0]._start_page(stack, PageAddress("192.0.2.1", 80))
        assert words in here.recorded.texts("web_page")[0]


@virtual
async def test_a_peer_in_a_crowd_seldom_writes_its_history_but_has_a_current_status(run: Run, tmp_path: Path) -> None:
    with patch("node.status.status_node.MAX_CLOSELY_WATCHED", 0):
        async with scene(run, tmp_path, 2) as here:
            node = here.swarm_nodes[0]
            await asyncio.sleep(2.5 * HEARTBEAT_S)
            stored = stored_records(node.resources.folder)
            await asyncio.sleep(2 * HEARTBEAT_S)
            assert stored_records(node.resources.folder) == stored
            assert node.status().swarm.peers == 2
            assert stored_records(node.resources.folder) != stored

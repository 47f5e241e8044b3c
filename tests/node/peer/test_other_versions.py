"""What a peer does with the runs and records of a later version."""

import asyncio
from pathlib import Path

import pytest

from node.swarm.control_file import ControlFile
from node.swarm.control_gossip import exchange_control
from protocol.discovery.buckets import Bucket
from protocol.discovery.directory import Directory
from protocol.errors import VersionError, first_leaf
from protocol.identity import RunId
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest_transfer import MANIFEST_PROTOCOL
from protocol.run.run_facts import RunFacts
from protocol.wire.messages import pack
from tests.node.peer.scenes import joining, link_to
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import VirtualSwarm, neighbourhood
from tests.protocol.other_versions import (
    LATER,
    SIGNED,
    answer_with,
    assert_asks_to_upgrade,
    control_with,
    id_of,
    signed_with,
)
from tests.protocol.samples import RUN, largest_record, ticket, virtual


@pytest.fixture(scope="module", autouse=True)
def _run_ids_that_stay_the_same() -> None:
    """Replaces the fixture of tests/run_fixtures.py, because these tests need the real ids."""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(tmp_path_factory.mktemp("run"), sync__total_rounds=0)


@virtual
async def test_join_asks_to_upgrade_only_for_the_wanted_run(tmp_path: Path) -> None:
    newer = signed_with(colour=1)
    async with joining(tmp_path) as scene:
        answer_with(scene.volunteer.transport, MANIFEST_PROTOCOL, newer)
        for link in (None, InvitationLink(run=id_of(newer), addresses=[], ticket=ticket())):
            with pytest.raises(VersionError) as caught:
                await scene.join(scene.at_volunteer, link=link)
            assert_asks_to_upgrade(caught.value)
        scene.serve(scene.organiser, SIGNED)
        assert await scene.join(link=link_to(SIGNED, scene.at_volunteer, scene.at_organiser)) == SIGNED


@pytest.mark.expects_warning("the run needs a newer version")
@virtual
async def test_a_peer_stays_in_its_run_if_the_next_one_needs_a_newer_version(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.volunteer, SIGNED)
        answer_with(scene.organiser.transport, MANIFEST_PROTOCOL, signed_with(colour=1))
        assert await scene.join(link=link_to(SIGNED, scene.at_volunteer), follows=True) == SIGNED
    assert "started a new run" in caplog.text
    assert "must upgrade" in caplog.text


@virtual
async def test_the_largest_record_may_have_unknown_fields_at_any_depth(tmp_path: Path) -> None:
    async with neighbourhood(tmp_path, 3) as (writer, _, reader):
        record = largest_record(writer.identity).model_copy(update={"sent_at_s": writer.transport.network.now_s()})
        fields = {**record.model_dump(), "notes": bytes(500)}
        for part in (
            fields["ledger"],
            fields["recent"][0],
            fields["snapshots"][0],
            fields["certificate"]["invitation"],
        ):
            part["colour"] = 1
        value = writer.identity.sign("record", pack(fields)) + pack(fields)
        assert await writer.transport.dht.store(Bucket(0, 0).key(RunId(RUN)), writer.peer, value, ttl_s=60.0)
        directory = Directory(dht=reader.transport.dht, identity=reader.identity, run=RunId(RUN))
        assert await directory.refresh() == {writer.peer: record}


@virtual
async def test_a_control_record_with_new_fields_is_obeyed_stored_and_passed_on_unchanged(tmp_path: Path) -> None:
    signed = control_with(SIGNED.manifest, last_round=9, colour="red")
    async with joining(tmp_path) as scene:
        scene.serve(scene.volunteer, SIGNED)
        scene.present(ticket().certify(scene.own.peer))
        received = RunFacts(SIGNED.manifest)
        await exchange_control(scene.own.transport, scene.volunteer.peer, received, offer=signed)
    file = ControlFile(tmp_path, SIGNED.manifest)
    file.keep(received.signed_control)
    assert (file.read_signed(), file.read().last_round) == (signed, 9)


@virtual
async def test_when_the_run_begins_to_need_a_newer_version_a_peer_saves_and_leaves(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(run, tmp_path)
    peer = asyncio.create_task(swarm.live("a"))
    await swarm.until("a", "step")
    demand = control_with(run[0].manifest, min_version=LATER)
    swarm.peers["a"].node.facts.update(demand)
    await asyncio.wait([peer], timeout=10.0)
    assert_asks_to_upgrade(first_leaf(peer.exception() or Exception()))
    assert swarm.events("a", "checkpoint_saved")
    controls = swarm.controls()
    controls.file.keep(demand)
    with pytest.raises(VersionError, match=f"needs version {LATER}"):
        controls.invite(kind="trusted")

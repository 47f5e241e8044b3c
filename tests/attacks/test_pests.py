"""Keys with a public link that do no work take nothing from the peers that do."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.events import EventLog
from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources, SwarmNode
from protocol.blobs.store import LEAF_BYTES, BlobStore
from protocol.blobs.transfer import fetch_blob, serve_blobs
from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S
from protocol.discovery.directory import validate_entry
from protocol.errors import TransportError
from protocol.identity import Identity
from protocol.run.gate import Gate
from protocol.run.invitations import Ticket
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.uplinks import Uplinks
from protocol.wire.transport import Stream
from tests.attacks.pests import Pests, SpoilingStore, hold_turns
from tests.bootstrap.stories import key_of, public_ticket, story, swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import ORGANISER, identity, manifest, now_s, ticket, virtual

SIGNED = SignedManifest.sign(manifest(ORGANISER), ORGANISER)
UPLINK_BYTES_PER_S = 2.5e6


@contextlib.asynccontextmanager
async def running_node(pests: Pests, key: Identity, invited: Ticket, folder: Path) -> AsyncIterator[SwarmNode]:
    """An honest node that says it trains."""
    own = folder / key.peer_id
    own.mkdir(exist_ok=True)
    async with MemoryTransport(pests.network, key.peer_id, validator=validate_entry) as transport:
        resources = LocalResources(
            identity=key,
            certificate=invited.certify(key.peer_id),
            transport=transport,
            store=BlobStore(own / "blobs"),
            events=EventLog(),
            folder=own,
            clock=pests.network.new_clock(),
        )
        session = Session.create(SIGNED, resources, compute=VirtualCompute(seconds_per_call=0.0))
        session.announcement.state = "training"
        async with session.node.running():
            yield session.node


def new_pests(**options: Any) -> Pests:
    forum = ticket("forum", kind="public", run=SIGNED.manifest.run_id)
    return Pests(MemoryNetwork(link=LinkSpec(latency_s=0.03), **options), SIGNED.manifest, forum)


@pytest.mark.parametrize("is_trusted", [False, True])
@pytest.mark.parametrize(("num_leaves", "num_blobs", "hold_s"), [(1, 4, 7.4), (5, 1, 2.4), (5, 1, 29.0)])
@pytest.mark.parametrize("num_exchanges", [0, 1])
@virtual
async def test_a_key_that_holds_upload_turns_delays_no_download(
    tmp_path: Path, is_trusted: bool, num_leaves: int, num_blobs: int, hold_s: float, num_exchanges: int
) -> None:
    pests = new_pests(uplinks=Uplinks(lambda peer: UPLINK_BYTES_PER_S))
    held = BlobStore(tmp_path / "held")
    blobs = [held.put(random.Random(number).randbytes(num_leaves * LEAF_BYTES)) for number in range(num_blobs)]
    async with (
        pests.online(identity(1)) as donor,
        Pests(pests.network, SIGNED.manifest, ticket() if is_trusted else pests.ticket).online(identity(2)) as honest,
        pests.online(identity(3)) as own,
        asyncio.TaskGroup() as tasks,
    ):
        serve_blobs(donor, held, uplink_bytes_per_s=UPLINK_BYTES_PER_S)
        donor.traffic.num_exchanges = num_exchanges

        async def download_s(name: str) -> float:
            began_s = now_s()
            store = BlobStore(tmp_path / name)
            for blob in blobs:
                await fetch_blob(blob, transport=honest, store=store, donors=[donor.peer_id], max_bytes=1 << 30)
            return now_s() - began_s

        attacks = [
            tasks.create_task(hold_turns(own, donor.peer_id, bait=lambda: blobs[0], hold_s=hold_s)) for _ in range(31)
        ]
        await asyncio.sleep(20.0)
        assert own.traffic.received_bytes > 3000
        attacked_s = await download_s("during")
        for attack in attacks:
            attack.cancel()
        await asyncio.sleep(1.0)
        assert attacked_s < 1.1 * await download_s("after")


@virtual
async def test_idle_keys_keep_no_verified_peer_out_of_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A holder puts them into its answers, because it may not store them."""
    monkeypatch.setattr("protocol.discovery.directory._MAX_SIGHTINGS", 16)
    monkeypatch.setattr("protocol.wire.dht_storage.MAX_BYTES_PER_KEY", 32 << 10)
    pests = new_pests()
    volunteer = identity(2)
    idle = [*map(identity, range(1000, 1080))]
    async with running_node(pests, identity(1), ticket(), tmp_path) as node, pests.online(identity(3)) as own:
        node.reputations._decide(volunteer.peer_id, "verified", lasts_s=3600.0, tokens_per_s=100.0)
        pests.answer_reads_with(own, lambda: entries)
        entries = [*map(pests.entry, idle)]
        await asyncio.sleep(2 * HEARTBEAT_S)
        assert len(node.directory.peers) >= 15
        async with running_node(pests, volunteer, pests.ticket, tmp_path):
            for _ in range(3):
                await asyncio.sleep(2 * HEARTBEAT_S)
                entries = [*map(pests.entry, idle)]
                assert volunteer.peer_id in node.directory.trainers


@virtual
async def test_offered_records_of_other_keys_leave_no_trace(tmp_path: Path) -> None:
    pests = new_pests()
    stranger = identity(1000)
    async with running_node(pests, identity(1), ticket(), tmp_path) as node, pests.online(identity(3)) as own:
        await pests.offer(own, [node.transport.peer_id], [pests.entry(stranger)])
        await asyncio.sleep(2 * HEARTBEAT_S)
        assert node.membership.member(stranger.peer_id) is None
        assert stranger.peer_id not in node.directory.all_records


@pytest.mark.parametrize("is_revoked", [False, True])
@virtual
async def test_a_forgotten_certificate_ends_a_stream_only_if_it_is_revoked(is_revoked: bool) -> None:
    pests = new_pests()
    membership = Membership(RunFacts(SIGNED.manifest), unix_time=pests.network.now_s)

    async def answer_late(stream: Stream) -> None:
        await asyncio.sleep(20.0)
        await stream.write(b"1")

    async with MemoryTransport(pests.network, ORGANISER.peer_id) as node, pests.online(identity(2)) as caller:
        Gate(node, membership).present(ORGANISER, None)
        node.handle("/slow", answer_late)
        async with await caller.open(node.peer_id, "/slow") as stream:
            await asyncio.sleep(1.0)
            membership._certificates.clear()
            membership.facts.revoked = frozenset([caller.peer_id] * is_revoked)
            node.incoming.close_former_members()
            with pytest.raises(TransportError) if is_revoked else contextlib.nullcontext():
                await stream.read_exactly(1)


@virtual
async def test_old_records_with_a_later_expiry_hold_back_no_new_ones(tmp_path: Path) -> None:
    pests = new_pests()
    async with (
        running_node(pests, identity(1), ticket(), tmp_path) as reader,
        running_node(pests, identity(2), ticket(), tmp_path) as writer,
        pests.online(identity(3)) as own,
    ):
        honest = [reader.transport.peer_id, writer.transport.peer_id]
        pests.answer_reads_with(own, lambda: stale)
        for _ in range(int(GONE_AFTER_S)):
            stale = pests.frozen(await own.dht.get(pests.main_key))
            await asyncio.gather(asyncio.sleep(1.0), pests.offer(own, honest, stale))
            if (seen := reader.directory.peers.get(writer.transport.peer_id)) is not None:
                assert pests.network.now_s() - seen.sent_at_s < 3 * HEARTBEAT_S
        assert seen is not None


@pytest.mark.slow
@pytest.mark.expects_warning("broke the blob protocol")
@virtual
async def test_spoiled_proofs_are_charged_to_the_traffic_of_audits(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    pests = Pests(swarm.network, swarm.signed.manifest, public_ticket(swarm))
    store = SpoilingStore(tmp_path / "spoiled")
    proof = store.put(random.Random(0).randbytes(2 << 20))
    received = []
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=3.0)
        await swarm.until("a", "training")
        for number in range(60):
            received.append(swarm.network.transports[key_of("a").peer_id].traffic.received_bytes)
            tasks.create_task(pests.claim(identity(100 + number), store=store, proof=proof, level=lambda: 0))
            await asyncio.sleep(HEARTBEAT_S)
        swarm.stop()
    bytes_per_s = (received[-1] - received[19]) / (40 * HEARTBEAT_S)  # after the first burst
    assert 0.03 < bytes_per_s / swarm.signed.manifest.sync.uplink_bytes_per_s < 0.07

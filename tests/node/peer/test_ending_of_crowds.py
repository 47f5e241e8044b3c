"""The ending with several buckets, and with transfers that take much longer than planned."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from bootstrap.checkpoints.downloads import OfferedSnapshot, SnapshotDownloads
from node.peer.ending import Ending
from node.rounds.training_state import TrainingState
from protocol.blobs.spread import Spread
from protocol.deadlines import PATIENCE_S, Deadlines
from protocol.run.invitations import OWN_NAME
from protocol.run.sizes import deadlines_of
from tests.bootstrap.stories import STEP_S, public_ticket, story, swarm_of
from tests.node.peer.outcomes import assert_one_model
from tests.node.runs import Run
from tests.protocol.samples import stall, ticket, virtual


@pytest.mark.slow
@pytest.mark.parametrize("is_trusted", [True, False])
@virtual
async def test_all_buckets_end_with_one_model_without_the_organiser(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_trusted: bool
) -> None:
    """Without a trusted node, the peers keep the levels of the last census."""
    monkeypatch.setattr("protocol.discovery.buckets.BUCKET_RECORDS", 2)
    monkeypatch.setattr("protocol.discovery.buckets.MIN_NEIGHBOURS", 0)
    monkeypatch.setattr("protocol.discovery.directory.NUM_SURVEYING_PEERS", 1)
    monkeypatch.setattr("node.peer.ending.bucket_to_visit", lambda *_: None)
    monkeypatch.setattr("node.rounds.loop.bucket_to_visit", lambda *_: None)  # a large swarm has too many to visit
    monkeypatch.setattr(TrainingState, "is_near", lambda *_: True)
    swarm = swarm_of(run, tmp_path, total_rounds=5, sync__round_s=30.0)
    names = "abcdef"
    async with story() as tasks, swarm.organiser():
        swarm.start(tasks, *names, step_s=15.0, invited=None if is_trusted else public_ticket(swarm))
        await asyncio.sleep(40.0)
    with_one_bucket = [name for name in names if not any(swarm.peers[name].node.directory.layout.read_levels)]
    assert len(with_one_bucket) <= is_trusted, "only the last peer may take a census after the others have left"
    assert_one_model(swarm, *names)
    published = [event for name in names for event in swarm.events(name, "snapshot_published") if event["round"] == 5]
    assert len(published) == 1
    if is_trusted:
        assert all(event["holders"] == event["peers"] for name in names for event in swarm.events(name, "finished"))


@pytest.mark.slow
@virtual
async def test_the_only_holder_stays_during_a_slow_upload(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=1)
    download = SnapshotDownloads._download

    async def slowly(self: SnapshotDownloads, offer: OfferedSnapshot) -> bool:
        """A tiny model has only one leaf, so the progress is faked."""
        for num_bytes in range(3 * offer.ref.end.is_finished):
            await asyncio.sleep(deadlines_of(swarm.signed.manifest).upload_wait_s / 2)
            for upload in swarm.peers["a"].node.store.uploads.values():
                upload["organiser"] = 1 + num_bytes
        return await download(self, offer)

    monkeypatch.setattr(SnapshotDownloads, "_download", slowly)
    async with swarm.organiser():
        assert (await swarm.live("a", step_s=STEP_S)).is_approved


@pytest.mark.parametrize("invited_as", [OWN_NAME, "friends"])
@virtual
async def test_only_the_organisers_peer_leaves_public_downloaders_to_the_bootstrap_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, invited_as: str
) -> None:
    """Verified public peers in another bucket keep asking for the model."""
    facts = Ending.facts
    monkeypatch.setattr(Ending, "facts", lambda self: replace(facts(self), has_buckets=True))
    monkeypatch.setattr(Spread, "idle_s", lambda *_, min_rank: 0.0)
    monkeypatch.setattr(Deadlines, "download_s", 2 * PATIENCE_S)
    swarm = swarm_of(run, tmp_path, total_rounds=1)
    async with swarm.organiser():
        assert (await swarm.live("a", step_s=STEP_S, invited=ticket(invited_as))).is_approved
        assert (asyncio.get_running_loop().time() < 3 * PATIENCE_S) == (invited_as == OWN_NAME)
        await asyncio.sleep(PATIENCE_S / 3)
    reports = [(event["training"], event["has_trainers"]) for event in swarm.events("organiser", "swarm")]
    assert reports[-2:] == [(0, invited_as != OWN_NAME), (0, False)]  # nobody waits for the own peer


@virtual
async def test_final_weights_interrupt_the_download_of_an_older_snapshot(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = SnapshotDownloads._download
    stalled = []

    async def only_final(self: SnapshotDownloads, offer: OfferedSnapshot) -> bool:
        if not offer.ref.end.is_finished:
            stalled.append(offer)
            await stall(offer)
        return await download(self, offer)

    monkeypatch.setattr(SnapshotDownloads, "_download", only_final)
    swarm = swarm_of(run, tmp_path, total_rounds=3)
    async with swarm.organiser():
        assert (await swarm.live("a", step_s=STEP_S)).is_approved
    assert stalled

"""A bootstrap node that has lost its files. tests/net/test_recovery.py does the same with real processes."""

import asyncio
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.controls import Controls
from bootstrap.restarting.recovery import manifest_of_peers, restore_from_peers
from bootstrap.restarting.run_opening import read_manifest
from node.data.shard_supply import listed_shards
from node.storage.home import Home, blobs_of
from protocol.errors import UserError
from protocol.identity import BlobId, Identity
from protocol.run.private_streams import NotInvitedError
from protocol.run.run_facts import RunFacts
from tests.bootstrap.homes import home_and_manifest, served_store
from tests.bootstrap.stories import STEP_S, error_of, key_of, story, swarm_of
from tests.node.runs import Run, tiny_run
from tests.protocol.manifests import SIGNED
from tests.protocol.samples import record, virtual
from tests.waiting import eventually


@virtual
async def test_a_node_without_its_prepared_files_starts_but_signs_nothing(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, path = home_and_manifest(tmp_path, run)
    home.prepared.rename(tmp_path / "away")
    await served_store(home, path, monkeypatch)
    controls = Controls(home, read_manifest(path), Identity.load(home.identity))
    with pytest.raises(UserError, match="newest state"):
        controls.amend(AmendOptions(lr=0.001))
    assert not controls.file.read_signed()
    (tmp_path / "away").replace(home.prepared)
    await served_store(home, path, monkeypatch)
    assert controls.file.read_signed()


@pytest.mark.slow
@virtual
async def test_a_late_peer_brings_back_amendments_revocations_and_invitations(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with story() as tasks:
        async with swarm.organiser() as home:
            await swarm.until("organiser", "serving")
            anna = swarm.controls().invite(kind="trusted", name="anna")
            swarm.controls().revoke(key_of("x").peer_id)
            swarm.controls().amend(AmendOptions(lr=0.001))
            await swarm.live("a", step_s=STEP_S, invited=anna, max_rounds=4)
        assert len(swarm.events("a", "amended")) == len(swarm.events("organiser", "amended")) == 1
        before = swarm.controls().file.read()
        shutil.rmtree(home.root)
        controls = swarm.controls()
        blobs_of(controls.folder)
        controls.file.set_awaited(True)
        async with swarm.organiser():
            await asyncio.sleep(120.0)
            assert swarm.events("organiser", "waiting_for_peers")
            assert not controls.file.read_signed()
            leaving = tasks.create_task(error_of(swarm, "a", invited=anna))
            await swarm.until("organiser", "approved")
            after = controls.file.read()
            assert (after.revoked, after.rate_changes) == (before.revoked, before.rate_changes)
            await eventually(lambda: set(run[1].blobs()) <= set(swarm.store("organiser").blobs()))
            controls.revoke("anna")
            assert "revoked" in await leaving


@pytest.mark.slow
@pytest.mark.expects_warning("data shards are lost")
@virtual
async def test_a_run_ends_although_most_shards_are_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 1000)
    signed, store = run = tiny_run(tmp_path)
    shards = sorted(listed_shards(store, BlobId(signed.manifest.data.index or "")))
    for shard in shards[1:]:
        store.remove(BlobId(shard))
    swarm = swarm_of(run, tmp_path, sync__total_tokens=3000)
    async with story(), swarm.organiser():
        await swarm.live("a")
    assert swarm.events("a", "finished")
    assert f"{len(shards) - 1} of the run's {len(shards)} data shards are lost" in caplog.text


@pytest.mark.parametrize(
    ("address", "answer", "reason"),
    [
        ("/p2p/own", None, "only the address of the lost machine"),
        ("/p2p/other", NotInvitedError("no invitation"), "organiser of that run"),
        ("/p2p/other", (SIGNED, None), "organiser of a-test"),
    ],
)
async def test_a_restore_needs_another_peer_and_the_organisers_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, address: str, answer: object, reason: str
) -> None:
    monkeypatch.setattr("bootstrap.restarting.recovery.find_manifest", AsyncMock(side_effect=[answer]))
    with pytest.raises(UserError, match=reason):
        await manifest_of_peers(Home.at(tmp_path), Mock(peer_id="own"), addresses=[address], link=None, events=Mock())


@pytest.mark.parametrize(
    "num_newer", [0, pytest.param(1, marks=pytest.mark.expects_warning("no trusted peer has confirmed"))]
)
@virtual
async def test_a_restore_warns_if_the_newest_state_does_not_arrive(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture, num_newer: int
) -> None:
    controls = swarm_of(run, tmp_path).controls()
    controls.publish()
    node = MagicMock(facts=RunFacts(controls.manifest), copy_curve=AsyncMock())
    node.facts.update(controls.file.read_signed())
    node.directory.all_records = {"a": record(key_of("a"), control_number=node.facts.control.number + num_newer)}
    controls.file.set_awaited(True)
    await restore_from_peers(node, controls)
    assert caplog.text.count("no trusted peer has confirmed") == num_newer
    controls.check_may_sign()

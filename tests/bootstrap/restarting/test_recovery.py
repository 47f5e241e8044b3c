"""A bootstrap node that has lost its files. tests/net/test_recovery.py does the same with real processes."""

import asyncio
import shutil
from pathlib import Path

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.controls import Controls
from bootstrap.serve import read_manifest
from node.data.shard_supply import listed_shards
from node.runtime.home import blobs_of
from protocol.errors import UserError
from protocol.identity import BlobId, Identity
from tests.bootstrap.homes import home_and_manifest, served_store
from tests.bootstrap.stories import STEP_S, error_of, key_of, story, swarm_of
from tests.node.runs import Run, tiny_run
from tests.protocol.samples import virtual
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

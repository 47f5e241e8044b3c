"""A member or the organiser of one run tries to get the files of another run of the same home."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.events import EventLog
from node.join import join
from node.peer.options import PeerOptions
from node.storage.home import Home, blobs_of
from protocol.blobs.store import BlobDamagedError, BlobStore
from protocol.identity import BlobId, RunId
from protocol.libp2p.process import DaemonConfig
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.bootstrap.homes import home_and_manifest, served_store
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, flip_bit, virtual


def keep_secrets(home: Home) -> list[BlobId]:
    """The weights of a private run, and data that `init` has made for yet another one."""
    weights = blobs_of(home.run(RunId("ab" * 32))).put(b"weights trained on local data")
    return [weights, BlobStore(home.prepared).put(b"private text")]


@virtual
async def test_the_bootstrap_node_serves_only_the_blobs_of_its_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, path = home_and_manifest(tmp_path, run)
    keep_secrets(home)
    assert (await served_store(home, path, monkeypatch)).blobs() == run[1].blobs()


@virtual
async def test_a_volunteer_has_no_blob_of_another_run_even_if_the_manifest_names_it(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, manifest = Home.at(tmp_path), run[0].manifest
    weights, text = keep_secrets(home)
    data = manifest.data.model_copy(update={"heldout": weights, "index": text})
    hostile = SignedManifest.sign(manifest.model_copy(update={"data": data}), ORGANISER)
    peer = Mock(return_value=AsyncMock())
    replaced: dict[str, Any] = {
        "Libp2pTransport": lambda identity, **_: MemoryTransport(MemoryNetwork(), identity.peer_id),
        "wait_for_quota": AsyncMock(),
        "enter_run": AsyncMock(return_value=(hostile, None)),
        "choose_devices": lambda _, options: options,
        "new_peer": peer,
    }
    for name, value in replaced.items():
        monkeypatch.setattr(f"node.join.{name}", value)
    config = DaemonConfig()
    await join(home, config, PeerOptions(), events=EventLog(), monitor=Mock(), on_start=AsyncMock())
    assert peer.call_args.args[1].store.blobs() == []


@pytest.mark.expects_warning("was damaged; it is not used")
def test_init_can_repair_a_blob_that_was_found_damaged_in_a_run(tmp_path: Path) -> None:
    prepared, store = BlobStore(tmp_path / "prepared"), blobs_of(tmp_path)
    blob = prepared.put(b"shard")
    store.take_from(prepared, blob)
    flip_bit(store.path(blob))
    with pytest.raises(BlobDamagedError):
        store.read(blob)
    with pytest.raises(BlobDamagedError):
        store.take_from(prepared, blob)
    store.take_from(prepared, prepared.put(b"shard"))
    assert store.read(blob) == b"shard"

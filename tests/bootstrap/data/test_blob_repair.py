"""The regular check of the bootstrap node's blobs. tests/node/test_damaged_homes.py tests the repairs."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch

from bootstrap.data.blob_repair import BlobRepair, ShardRescue
from model.formats.weights import encode_weights
from protocol.blobs.store import BlobStore
from protocol.deadlines import RETRY_RARELY_S
from protocol.errors import TransportError
from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.manifests import CUSTOM
from tests.protocol.samples import ORGANISER, Log, flip_bit, stall, virtual


@virtual
async def test_a_library_run_has_no_shards_to_check(tmp_path: Path, store: BlobStore, caplog: Log) -> None:
    manifest = CustomManifest(
        kind="custom",
        name="digits",
        organiser=ORGANISER.peer_id,
        custom=CustomSpec(num_values=4),
        initial_state=InitialStateSpec(files=[store.put(encode_weights({"weight": torch.ones(4)}))]),
    )
    async with VirtualSwarm((SignedManifest.sign(manifest, ORGANISER), store), tmp_path).organiser():
        await asyncio.sleep(60.0)
    assert caplog.messages == []


@pytest.mark.expects_warning("damaged", "no peer has sent it")
@virtual
async def test_the_start_waits_for_a_damaged_file_and_advises_once(
    tmp_path: Path, store: BlobStore, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    failures = [TransportError("no donor")] * 2

    async def fetch(*_: object, **__: object) -> None:
        if failures:
            raise failures.pop()
        store.put(b"weights")

    monkeypatch.setattr("bootstrap.data.blob_repair.fetch_run_file", fetch)
    blob = store.put(b"weights")
    flip_bit(store.path(blob))
    facts = RunFacts(CUSTOM.model_copy(update={"initial_state": InitialStateSpec(files=[blob])}))
    await BlobRepair(Mock(store=store, facts=facts), tmp_path / "home" / "runs" / "run").start()
    assert store.read(blob) == b"weights"
    assert caplog.text.count("no peer has sent it") == 1


@pytest.mark.expects_warning("data shards are lost")
@virtual
async def test_a_stalled_search_does_not_delay_the_list_of_lost_shards(store: BlobStore) -> None:
    node = MagicMock(store=store)
    node.facts.changes.until = AsyncMock()
    node.mirrors.try_to_fetch = lambda *_, **__: stall()
    file = MagicMock()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(ShardRescue(node, file).search({"ab" * 32}), 1.5 * RETRY_RARELY_S)
    file.sign.assert_called_once()

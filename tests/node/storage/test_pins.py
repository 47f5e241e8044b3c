"""Which blobs a node keeps, and which it deletes."""

import contextlib
import errno
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import pytest

from node.storage.layout import RunFile
from node.storage.pins import Pins
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import BlobUnavailableError, serve_blobs
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.storage.offline_pins import pins_of
from tests.protocol.samples import identity, virtual

DONOR = identity(2).peer_id


@pytest.fixture
def own(tmp_path: Path) -> BlobStore:
    return BlobStore(tmp_path / "own")


@contextlib.asynccontextmanager
async def online(own: BlobStore, folder: Path) -> AsyncIterator[tuple[Pins, BlobStore]]:
    """The pins of a node, and the store of DONOR."""
    network, donor = MemoryNetwork(), BlobStore(folder / "donor")
    async with MemoryTransport(network, identity(1).peer_id) as transport, MemoryTransport(network, DONOR) as other:
        serve_blobs(other, donor)
        yield Pins(own, transport=transport, folder=folder), donor


@virtual
async def test_a_blob_is_deleted_with_its_last_pin_also_in_a_later_session(own: BlobStore, tmp_path: Path) -> None:
    async with online(own, tmp_path) as (pins, donor):
        blob = donor.put(b"weights")
        assert bytes(await pins.fetch("stage_backup", blob, donors=[DONOR], max_bytes=100)) == b"weights"
        assert bytes(await pins.fetch("snapshots", blob, donors=[], max_bytes=100)) == b"weights"
    pins_of(own, tmp_path).replace("stage_backup", [])
    assert own.has(blob)
    pins_of(own, tmp_path).release("snapshots", [blob])
    assert not list(own.root.iterdir())


@virtual
async def test_a_partial_download_stays_for_the_next_session_until_it_is_released(
    own: BlobStore, tmp_path: Path
) -> None:
    blob = BlobId("ab" * 32)
    async with online(own, tmp_path) as (pins, _):
        with pytest.raises(BlobUnavailableError):
            await pins.fetch("snapshots", blob, donors=[DONOR], max_bytes=100)
    own.partial_path(blob).write_bytes(b"part")
    later = pins_of(own, tmp_path)
    later.replace("proofs", [])
    assert own.partial_path(blob).exists()
    later.replace("snapshots", [])
    assert not own.partial_path(blob).exists()


@pytest.mark.parametrize("state", ["intact", "damaged", "partial", "lost"])
@pytest.mark.expects_warning("was damaged")
@virtual
async def test_data_that_a_peer_names_as_a_snapshot_stays(own: BlobStore, tmp_path: Path, state: str) -> None:
    async with online(own, tmp_path) as (pins, donor):
        shard = donor.put(b"a shard")
        if state == "lost":
            pins.keep_forever([shard])
        else:
            path = own.partial_path(shard) if state == "partial" else own.path(shard)
            path.write_bytes(b"a shard" if state == "intact" else b"a sh\0\0\0")
        assert bytes(await pins.fetch("approved", shard, donors=[DONOR], max_bytes=100)) == b"a shard"
    pins_of(own, tmp_path).replace("approved", [])
    assert own.read(shard) == b"a shard"


def test_discarded_data_stays_while_it_is_pinned(own: BlobStore) -> None:
    pins = pins_of(own)
    shard, pinned, tokenizer = map(own.put, [b"a shard", b"another shard", b"a tokenizer"])
    pins.replace("snapshots", [pinned])
    pins.keep_forever([tokenizer])
    pins.discard([shard, pinned, tokenizer])
    assert set(own.blobs()) == {pinned, tokenizer}
    pins.replace("snapshots", [])
    assert own.blobs() == [tokenizer]


def test_a_snapshot_that_equals_a_file_of_the_run_does_not_take_that_file_with_it(own: BlobStore) -> None:
    pins = pins_of(own)
    pins.keep_forever([own.put(b"the initial weights")])
    blob = pins.put("snapshots", [b"the initial weights"])
    pins.replace("snapshots", [])
    assert own.has(blob)


@pytest.mark.parametrize("content", [None, "", '{"deletable": ["../identity.key"]}'])
@pytest.mark.expects_warning("pins.json was damaged")
def test_nothing_is_deleted_if_the_file_is_lost(own: BlobStore, tmp_path: Path, content: str | None) -> None:
    blob = pins_of(own, tmp_path).put("approved", [b"weights"])
    for path in tmp_path.glob(f"{RunFile.PINS}*"):
        path.unlink()
    if content is not None:
        (tmp_path / RunFile.PINS).write_text(content)
    pins_of(own, tmp_path).replace("approved", [])
    assert own.has(blob)


def test_a_full_disk_does_not_keep_blobs_from_being_deleted(own: BlobStore, tmp_path: Path) -> None:
    pins = pins_of(own, tmp_path)
    with mock.patch("node.storage.pins.write_state", side_effect=OSError(errno.ENOSPC, "full")):
        old, new = (pins.put("snapshots", [data]) for data in (b"old", b"new"))
        pins.release("snapshots", [old])
        assert own.blobs() == [new]
    pins.replace("snapshots", [new])
    pins_of(own, tmp_path).replace("snapshots", [])
    assert not own.blobs()


def test_a_blob_that_could_not_be_deleted_goes_in_the_next_session(own: BlobStore, tmp_path: Path) -> None:
    pins = pins_of(own, tmp_path)
    pins.put("snapshots", [b"weights"])
    with mock.patch.object(own, "remove", side_effect=UserError("read-only")):
        pins.replace("snapshots", [])
    pins_of(own, tmp_path).replace("proofs", [])
    assert not own.blobs()

"""The blobs that hold a run's training data, with all amendments."""

import contextlib

from node.data.shard_supply import listed_shards
from protocol.blobs.store import BlobStore
from protocol.errors import ProtocolError, UserError
from protocol.identity import BlobId
from protocol.run.control import Control
from protocol.run.data_plan import DataPlan
from protocol.run.manifest import Manifest
from protocol.wire.messages import MAX_MESSAGE_BYTES, decode_message


def data_blobs(manifest: Manifest, control: Control, store: BlobStore) -> list[BlobId]:
    """The data plan, the lists of shards, and then the shards. `Manifest.blobs` has the run's other blobs.

    A plan or list that is not in the store is named, but its content is not. So call this again after downloading one.
    """
    return blobs_of_plan(manifest, control.data.plan if control.data else None, store)


def blobs_of_plan(manifest: Manifest, plan: str | None, store: BlobStore) -> list[BlobId]:
    """See `data_blobs`."""
    lists = list_blobs(manifest, plan, store)
    shards = {BlobId(shard) for index in lists for shard in listed_shards(store, index)}
    return [*lists, *sorted(shards)]


def list_blobs(manifest: Manifest, plan: str | None, store: BlobStore) -> list[BlobId]:
    """The plan and the lists of shards, which every peer needs."""
    if manifest.shard_index is None:
        return []
    blobs: list[str] = [manifest.shard_index]
    if plan is not None:
        blobs.append(plan)
        with contextlib.suppress(UserError):
            blobs += [part.index for part in _read_plan(manifest, store, plan).parts] if store.has(BlobId(plan)) else []
    return [*map(BlobId, dict.fromkeys(blobs))]


def current_plan(manifest: Manifest, control: Control, store: BlobStore) -> DataPlan:
    """The plan of a run that has shards.

    Raises:
        UserError: its blob is missing, damaged or invalid.
    """
    if control.data is None:
        return DataPlan.initial(manifest)
    return _read_plan(manifest, store, control.data.plan).rewind_to(control.data.since)


def _read_plan(manifest: Manifest, store: BlobStore, blob: str) -> DataPlan:
    if not store.is_larger(BlobId(blob), MAX_MESSAGE_BYTES):
        with contextlib.suppress(ProtocolError):
            if not (plan := decode_message(store.read(BlobId(blob)), DataPlan)).is_too_large_for(manifest):
                return plan
    raise UserError("the list of this run's data is invalid or too large; tell its organiser")

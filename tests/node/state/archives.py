"""Snapshots of the stages of a small model, and archives that collect them."""

import asyncio
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import cast

from node.events.log import EventLog
from node.pipeline.trainer import StageTrainer
from node.state.archive import Archive
from node.swarm.service import Resources
from protocol.blobs import BlobStore
from protocol.directory import Directory
from protocol.identity import BlobId
from protocol.records import PeerRecord, SnapshotRef
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.pipeline.records import FixedView, identity, peer_id, record
from tests.node.pipeline.stages import staged_manifest

MANIFEST = staged_manifest(3)


def publish(store: BlobStore, stage: int, *, round: int, value: float | None = None, data: bytes = b"") -> PeerRecord:
    """Put a snapshot of a stage into the store, and return the record of a peer that lists it.

    Args:
        value: of all weights; by default they are the initial ones.
        data: replaces the content of the snapshot.
    """
    trainer = StageTrainer(MANIFEST, stage=stage)
    if value is not None:
        trainer.replica.base.fill_(value)
    data = data or trainer.snapshot()
    ref = SnapshotRef(round=round, root=store.put(data))
    return record(stage + 1, stage, run=MANIFEST.run_id, round=round + 1, snapshots=[ref])


def archive(
    store: BlobStore, folder: Path, records: Sequence[PeerRecord], *, stages: Sequence[int] | None = None
) -> tuple[Archive, list[tuple[str, int | None]]]:
    """Create an archive and let it collect the snapshots in these records.

    Returns:
        The archive, and its events with the stage of each.
    """
    events, emitted = EventLog(), list[tuple[str, int | None]]()
    events.listen(lambda event: emitted.append((event.NAME, asdict(event).get("stage"))))
    transport = MemoryTransport(MemoryNetwork(), peer_id(9))
    resources = Resources(identity=identity(9), transport=transport, store=store, events=events, folder=folder)
    made = Archive(MANIFEST, resources, cast(Directory, FixedView(*records)), stages=stages)
    asyncio.run(made.poll())
    return made, emitted


def kept(store: BlobStore, *records: PeerRecord) -> list[bool]:
    """Whether the store still has these snapshots."""
    return [store.has(BlobId(each.snapshots[0].root)) for each in records]

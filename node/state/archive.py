"""The archive: copies of snapshots that the organiser exports from, and that lost stages are rebuilt from.

The bootstrap node stores a copy of each stage's newest snapshot with enough votes. A model that is not split counts as a
single stage. `llm-node export` and `generate` assemble the model from these copies (node/results/assemble.py). Each peer
of a split model also stores a copy of the next stage, so that a lost stage can be rebuilt (node/pipeline/rebuild.py).
"""

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from statistics import median_low

from pydantic import TypeAdapter
from torch import Tensor

from model.formats.weights import decode_weights, encode_chunks
from model.transformer import trained_parameters
from node.events.weights import SnapshotArchived, SnapshotRefused
from node.state.votes import NUM_VOTES, choose_snapshots
from node.swarm.announcement import Announcement
from node.swarm.service import Resources
from node.training.initial_model import max_weights_bytes, model_shapes
from protocol.blob_transfer import fetch_blob
from protocol.directory import Directory
from protocol.errors import LlmNodeError, UserError
from protocol.files import write_atomically
from protocol.identity import BlobId, PeerId, RunId
from protocol.manifest import Manifest
from protocol.records import PeerRecord, SnapshotRef, Stage
from protocol.transport import Stream, Transport
from protocol.wire import Hash, Message, read_message, write_message

STATE_PROTOCOL = "/llm-node/stage-state/1"
ASK_TIMEOUT_S = 10.0
ALL_FILE = "stages.json"
COPIES_FILE = "copies.json"
"""Files that list the copies of a bootstrap node and of a stage peer. One home may have been used for both."""

Records = Mapping[PeerId, PeerRecord]
_LIST = TypeAdapter(dict[int, SnapshotRef])


class StateRequest(Message):
    """Asks which copy of a stage's state the receiver has."""

    run: Hash
    stage: Stage


class StateReply(Message):
    """The copy that the sender has, if any."""

    kept: SnapshotRef | None


async def ask_for_copy(peer: PeerId, stage: int, run: RunId, transport: Transport) -> SnapshotRef | None:
    """The copy of a stage's state that a peer has; None if it has none or does not answer."""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(ASK_TIMEOUT_S), await transport.open(peer, STATE_PROTOCOL) as stream:
            await write_message(stream, StateRequest(run=run, stage=stage))
            return (await read_message(stream, StateReply)).kept
    return None


def swarm_round(records: Records) -> int:
    """The median round of the peers that train any part of the model; 0 if there are none."""
    rounds = [record.round for record in records.values() if record.state == "training"]
    return median_low(rounds) if rounds else 0


def decode_stage(manifest: Manifest, stage: int, data: bytes) -> dict[str, Tensor]:
    """The weights in a stage's snapshot, by name.

    Raises:
        CheckpointError: names, shapes or types are wrong, or values are not finite.
    """
    shapes = {name: tuple(p.shape) for name, p in trained_parameters(model_shapes(manifest, stage)).items()}
    return decode_weights(data, shapes)


def possible_round(manifest: Manifest, resources: Resources) -> float:
    """The highest round that the run can have reached; only on the organiser's node. The age of the run is that of the
    tokenizer file, which `llm-node init` has written. Reports of later rounds are false."""
    try:
        elapsed_s = resources.unix_time() - resources.store.path(manifest.tokenizer_blob).stat().st_mtime
    except OSError:
        return math.inf
    return elapsed_s / manifest.sync.round_s + 1 if elapsed_s > 0.0 else math.inf  # a clock may have been set back


def read_copies(file: Path | None) -> dict[int, SnapshotRef]:
    """The copies that a file lists, by stage; empty if the file cannot be read."""
    with contextlib.suppress(OSError, ValueError):
        return {} if file is None else _LIST.validate_json(file.read_bytes())
    return {}


class Archive:
    """Keeps a copy of the newest snapshot of some stages, and tells other peers which copies it has.

    Args:
        stages: the stages to copy; None for all, as on a bootstrap node.
        announcement: of a bootstrap node, whose record tells new peers about its copies.
    """

    def __init__(
        self,
        manifest: Manifest,
        resources: Resources,
        directory: Directory,
        *,
        stages: Sequence[int] | None = None,
        announcement: Announcement | None = None,
    ) -> None:
        self._manifest, self._resources, self._directory = manifest, resources, directory
        self._stages = range(manifest.pipeline.stages) if stages is None else stages
        folder = resources.folder
        self._file = None if folder is None else folder / (ALL_FILE if stages is None else COPIES_FILE)
        self._kept = read_copies(self._file)
        self._announcement = announcement
        self._announce()
        self._refused: set[SnapshotRef] = set()
        self._unfinished: set[SnapshotRef] = set()
        """Copies whose download has failed. It can be continued as long as other peers offer them."""
        resources.transport.handle(STATE_PROTOCOL, self.serve)

    async def serve(self, stream: Stream) -> None:
        """Handler of `/llm-node/stage-state/1`."""
        async with asyncio.timeout(ASK_TIMEOUT_S):
            request = await read_message(stream, StateRequest)
        is_ours = request.run == self._manifest.run_id and request.stage in self._stages
        await write_message(stream, StateReply(kept=self._kept.get(request.stage) if is_ours else None))

    def drop_others(self, *, in_use: Collection[str]) -> None:
        """Remove the copies of other stages, which remain if this peer has moved from another stage. Snapshots whose
        roots are `in_use` stay in the store."""
        for stage in [each for each in self._kept if each not in self._stages]:
            ref = self._kept.pop(stage)
            self._write_list()
            if ref.root not in in_use:
                self._drop(ref)

    async def poll(self) -> None:
        """Replace copies for which other peers offer a newer snapshot."""
        self._announce()
        offered = {ref for record in self._directory.trainers.values() for ref in record.snapshots}
        for ref in self._unfinished - offered:
            self._drop(ref)
        self._unfinished &= offered
        newest, limit = swarm_round(self._directory.peers) + 1, math.inf
        if self._announcement is not None:
            limit = possible_round(self._manifest, self._resources)
            if any(ref.round > limit for ref in self._kept.values()):
                limit = math.inf  # the home was copied from another machine, so its files are newer than the run
        total, is_split = self._manifest.sync.total_rounds, self._manifest.pipeline.stages > 1
        for stage in self._stages:
            old = self._kept.get(stage)
            if old is not None and old.round == total > 0:
                continue  # the final state, which a peer that trains after the end must not replace
            oldest = -1 if old is None else old.round
            trainers = {peer: r for peer, r in self._directory.trainers.items() if (r.stage or 0) == stage}
            for candidate in choose_snapshots(trainers):
                ref, has_quorum = candidate.ref, len(candidate.voters) >= NUM_VOTES
                if oldest > newest and (is_split or has_quorum):
                    oldest = -1  # the copy is of a round that the peers have not reached, so it is false
                last = newest if has_quorum else min(newest, limit)
                if oldest < ref.round <= last and ref not in self._refused and ref != old:
                    if not await self._fetch(stage, ref, candidate.voters):
                        continue
                    self._kept[stage] = ref
                    self._write_list()
                    if old is not None:
                        self._drop(old)
                    part = stage if is_split else None
                    self._resources.events.emit(SnapshotArchived(stage=part, round=ref.round, root=ref.root[:12]))
                    break

    async def _fetch(self, stage: int, ref: SnapshotRef, donors: Sequence[PeerId]) -> bool:
        """Download a snapshot; returns whether it is here and belongs to this stage.

        Only the header is read, because a bootstrap node may have less memory than the model needs.
        """
        blob, limit, resources = BlobId(ref.root), max_weights_bytes(self._manifest), self._resources
        was_here = resources.store.has(blob)
        try:
            await fetch_blob(blob, transport=resources.transport, store=resources.store, donors=donors, max_bytes=limit)
        except LlmNodeError:
            self._unfinished.add(ref)
            return False
        header = bytes(next(encode_chunks(trained_parameters(model_shapes(self._manifest, stage)))))
        with resources.store.path(blob).open("rb") as file:
            if file.read(len(header)) == header:
                return True
        self._refused.add(ref)
        resources.events.emit(SnapshotRefused(round=ref.round, root=ref.root[:12], reason="they are of another model"))
        if not was_here:  # otherwise a false offer could remove a blob that this node needs
            self._drop(ref)
        return False

    def _announce(self) -> None:
        """Put the round of the copies into this node's record, so that peers which come after the end of the run notice
        that it is over. If the model is not split, also offer the copy, or ask the peers for a snapshot."""
        if (announcement := self._announcement) is not None:
            announcement.progress.round = max((ref.round for ref in self._kept.values()), default=0)
            if self._manifest.pipeline.stages == 1:
                store = self._resources.store
                announcement.snapshots = [ref for ref in self._kept.values() if store.has(BlobId(ref.root))]
                announcement.wants_state = not announcement.snapshots

    def _write_list(self) -> None:
        if self._file is not None:
            try:
                write_atomically(self._file, [_LIST.dump_json(self._kept)])
            except OSError as error:
                self._resources.events.note_disk(self._file, error)
            else:
                self._resources.events.note_disk(self._file, None)

    def _drop(self, ref: SnapshotRef) -> None:
        """Remove a copy from the store, unless one of the home's lists still contains it."""
        folder = self._resources.folder
        lists = [self._kept, *(read_copies(folder / name) for name in (ALL_FILE, COPIES_FILE) if folder is not None)]
        if all(ref.root != kept.root for listed in lists for kept in listed.values()):
            with contextlib.suppress(UserError):
                self._resources.store.remove(BlobId(ref.root))

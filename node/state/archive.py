"""Copies of each stage's state on other nodes, and how a stage without peers is rebuilt from them.

The bootstrap node stores a copy of each stage's newest snapshot with enough votes (node/state/snapshots.py), and each stage
peer stores one of the next stage. `llm-node export` and `generate` assemble the model from the copies of the bootstrap
node. A model that is not split counts as a single stage, so its organiser gets it in the same way.

A stage that has lost all its peers continues from the first of these that is available:

1. the newest copy. Any peer may claim to have one, so copies that the lost peers listed in their last records come
   first, then copies that several peers have;
2. the weights of the published model, if the run began with one;
3. the mean of the layers of the neighbouring stages. Each layer adds to the residual stream, and neighbouring layers
   learn similar functions, so this is far better than random weights (CheckFree, arXiv 2506.15461);
4. the random initial weights.
"""

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from statistics import median_low
from typing import Annotated

import torch
from pydantic import Field, TypeAdapter
from torch import Tensor

from model.formats.checkpoint import write_durably
from model.formats.weights import decode_weights, encode_chunks, trained_parameters
from model.transformer import stage_layers
from node.pipeline.planning.problem import MAX_STAGES
from node.pipeline.routing import stage_peers
from node.pipeline.trainer import StageTrainer
from node.state.snapshots import MAX_RESUME_LAG, NUM_VOTES, choose_snapshots
from node.swarm.progress import Progress
from node.swarm.service import Resources
from node.swarm.session import Session
from node.training.initial_model import max_weights_bytes, model_shapes
from node.training.trainer import TrainingState
from protocol.blob_transfer import fetch_blob
from protocol.blobs import BlobDamagedError, BlobStore
from protocol.directory import Directory, PeerRecord, SnapshotRef
from protocol.errors import CheckpointError, LlmNodeError, UserError
from protocol.identity import BlobId, PeerId, RunId
from protocol.manifest import Manifest
from protocol.transport import Stream, Transport
from protocol.wire import Hash, Message, read_message, write_message

STATE_PROTOCOL = "/llm-node/stage-state/1"
ASK_TIMEOUT_S = 10.0
ALL_FILE, COPIES_FILE = "stages.json", "copies.json"
"""Files that list the copies of a bootstrap node and of a stage peer. One home may have been used for both."""
NUM_TRIES, TRY_AGAIN_S, MAX_ASKED = 5, 3.0, 32
MIN_VOTES = 2
"""Number of lost replicas whose last records must list a copy before it replaces a peer's own checkpoint. A single
record may be false."""
HANDOVER_S, HANDOVER_BYTES_PER_S, MAX_HANDOVER_S, LOOK_AGAIN_S = 12.0, 250_000.0, 1800.0, 2.0

Records = Mapping[PeerId, PeerRecord]
_LIST = TypeAdapter(dict[int, SnapshotRef])


class StateRequest(Message):
    """Asks which copy of a stage's state the receiver has."""

    run: Hash
    stage: Annotated[int, Field(ge=0, lt=MAX_STAGES)]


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


class StageArchive:
    """Keeps a copy of the newest snapshot of some stages, and tells other peers which copies it has.

    Args:
        stages: the stages to copy; None for all, as on a bootstrap node.
        progress: of a bootstrap node, whose record tells new peers about its copies.
    """

    def __init__(
        self,
        manifest: Manifest,
        resources: Resources,
        directory: Directory,
        *,
        stages: Sequence[int] | None = None,
        progress: Progress | None = None,
    ) -> None:
        self._manifest, self._resources, self._directory = manifest, resources, directory
        self._stages, folder = range(manifest.pipeline.stages) if stages is None else stages, resources.folder
        self._file = None if folder is None else folder / (ALL_FILE if stages is None else COPIES_FILE)
        self._kept, self._progress = read_copies(self._file), progress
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

    async def look(self) -> None:
        """Replace copies for which other peers offer a newer snapshot."""
        self._announce()
        offered = {ref for record in self._directory.trainers.values() for ref in record.snapshots}
        for ref in self._unfinished - offered:
            self._drop(ref)
        self._unfinished &= offered
        newest, limit = swarm_round(self._directory.peers) + 1, math.inf
        if self._progress is not None:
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
                    self._resources.events.emit("stage_archived", stage=part, round=ref.round, root=ref.root[:12])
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
        resources.events.emit("state_refused", round=ref.round, root=ref.root[:12], reason="they are of another model")
        if not was_here:  # otherwise a false offer could remove a blob that this node needs
            self._drop(ref)
        return False

    def _announce(self) -> None:
        """Put the round of the copies into this node's record, so that peers which come after the end of the run notice
        that it is over. If the model is not split, also offer the copy, or ask the peers for a snapshot."""
        if (progress := self._progress) is not None:
            progress.round = max((ref.round for ref in self._kept.values()), default=0)
            if self._manifest.pipeline.stages == 1:
                progress.snapshots = [r for r in self._kept.values() if self._resources.store.has(BlobId(r.root))]
                progress.wants_state = not progress.snapshots

    def _write_list(self) -> None:
        if self._file is not None:
            try:
                write_durably(self._file, [_LIST.dump_json(self._kept)])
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


def assemble(manifest: Manifest, folder: Path, store: BlobStore) -> tuple[dict[str, Tensor], int]:
    """Assemble the trained weights of the whole model from the copies of a bootstrap node.

    Args:
        folder: the run's folder in the home of that node.

    Returns:
        The weights by name, and the oldest round among the stages.

    Raises:
        UserError: stages are missing or damaged.
    """
    while True:
        kept = read_copies(folder / ALL_FILE)
        missing = [str(stage) for stage in range(manifest.pipeline.stages) if stage not in kept]
        if missing:
            raise UserError(
                f"stage {', '.join(missing)} of {manifest.name} is not in this home; use the home of the bootstrap "
                "node, once every stage has published a state"
            )
        with contextlib.ExitStack() as files:
            try:
                readers = {stage: files.enter_context(store.opened(BlobId(ref.root))) for stage, ref in kept.items()}
            except BlobDamagedError:
                if read_copies(folder / ALL_FILE) == kept:
                    raise
                continue  # a running bootstrap node has just replaced a copy
            weights: dict[str, Tensor] = {}
            for stage, read in readers.items():
                try:
                    weights |= decode_stage(manifest, stage, read())
                except CheckpointError as error:
                    raise UserError(
                        f"the state of stage {stage} is damaged ({error}); let the bootstrap node fetch it again"
                    ) from None
            return weights, min(ref.round for ref in kept.values())


class StageRebuilder:
    """Finds a state for the trainer's stage when no live peer holds this stage."""

    def __init__(self, session: Session, trainer: StageTrainer) -> None:
        self._session, self._trainer, self._manifest = session, trainer, session.manifest
        self._directory, self._resources = session.service.directory, session.service.resources
        copies = {} if session.folder is None else read_copies(session.folder / COPIES_FILE)
        self._own = copies.get(trainer.stage)

    def swarm_round(self) -> int:
        """The median round of all stages' peers; 0 if there are none."""
        return swarm_round(self._directory.peers)

    async def rebuild(self, *, newer_than: int | None, has_checkpoint: bool) -> bool:
        """Load a state into the trainer, and set its round to that of the other stages.

        Args:
            newer_than: the round of this peer's own checkpoint, if it is recent. Only a later and trusted copy replaces it.
            has_checkpoint: whether this peer has any checkpoint of this stage, which may be old.

        Returns:
            False if the trainer keeps its state, because the swarm is new or nothing suitable was found.
        """
        round, stage = self.swarm_round(), self._trainer.stage
        if round == 0:
            return False
        for _ in range(NUM_TRIES):
            copies = await self._find_copies(newest=round + 1, newer_than=newer_than)
            for ref, donors in copies:
                if (weights := await self._fetch(stage, ref, donors)) is not None:
                    await self._adopt(weights, round, source="snapshot", of_round=ref.round)
                    return True
            if not copies:
                break
            await asyncio.sleep(TRY_AGAIN_S)  # the peers that have the copies may be unreachable only for a moment
        if newer_than is not None:
            return False
        own = {name: tensor.clone() for name, tensor in self._trainer.flat.views(self._trainer.replica.base).items()}
        if self._manifest.initial_state.files:  # published weights are better than those of other layers
            if has_checkpoint:
                return False
            await self._adopt(own, round, source="published", of_round=0)
            return True
        around = [each for each in (stage - 1, stage + 1) if 0 <= each < self._manifest.pipeline.stages]
        found = [weights for each in around if (weights := await self._fetch_newest(each)) is not None]
        if not found:
            self._session.events.emit("stage_lost", stage=stage, round=round)
            return False
        layers = stage_layers(self._manifest.model.num_layers, self._manifest.pipeline.stages)[stage]
        await self._adopt(mean_of_neighbours(own, found, layers), round, source="neighbours", of_round=round)
        return True

    async def _adopt(self, weights: dict[str, Tensor], round: int, *, source: str, of_round: int) -> None:
        await self._session.compute.run(self._trainer.adopt, weights, round)
        self._session.events.emit("stage_rebuilt", stage=self._trainer.stage, round=of_round, source=source)

    async def _find_copies(self, *, newest: int, newer_than: int | None) -> list[tuple[SnapshotRef, list[PeerId]]]:
        """Copies of this stage up to round `newest`, and the peers that have them; the most trusted copy first."""
        records, transport = self._directory.peers, self._resources.transport
        asked = sorted(records, key=lambda peer: records[peer].role != "bootstrap")[:MAX_ASKED]
        stage, run = self._trainer.stage, self._manifest.run_id
        holders: dict[SnapshotRef, list[PeerId]] = {} if self._own is None else {self._own: []}
        answers = await asyncio.gather(*(ask_for_copy(peer, stage, run, transport) for peer in asked))
        for peer, answer in zip(asked, answers, strict=True):
            if answer is not None:
                holders.setdefault(answer, []).append(peer)
        departed = {p: r for p, r in self._directory.departed.items() if r.stage == stage and r.role == "trainer"}
        lost = {peer: r for peer, r in departed.items() if r.state in ("training", "leaving")}
        num_votes = 1 if newer_than is None else MIN_VOTES
        trusted = {each.ref for each in choose_snapshots(lost) if len(each.voters) >= num_votes}
        if self._own is not None and self._own.round + MAX_RESUME_LAG >= newest:
            trusted.add(self._own)
        copies = [
            (ref, peers)
            for ref, peers in holders.items()
            if ref.round <= newest and (newer_than is None or (ref in trusted and ref.round > newer_than))
        ]
        return sorted(copies, key=lambda each: (each[0] not in trusted, len(each[1]) < 2, -each[0].round))

    async def _fetch_newest(self, stage: int) -> dict[str, Tensor] | None:
        """The newest weights of a stage that has peers. They may replace their snapshots during a download, so the
        directory is read again before each attempt."""
        tried: set[SnapshotRef] = set()
        for _ in range(NUM_TRIES):
            candidates = choose_snapshots(stage_peers(await self._directory.refresh(), stage))
            for ref, voters in [(each.ref, each.voters) for each in candidates if each.ref not in tried]:
                tried.add(ref)
                if (weights := await self._fetch(stage, ref, voters)) is not None:
                    return weights
        return None

    async def _fetch(self, stage: int, ref: SnapshotRef, donors: Sequence[PeerId]) -> dict[str, Tensor] | None:
        """A stage's weights from a snapshot that these peers offer; None if they are invalid or no peer delivers them."""
        blob, limit, resources = BlobId(ref.root), max_weights_bytes(self._manifest), self._resources
        was_here = resources.store.has(blob)
        with contextlib.suppress(LlmNodeError):
            await fetch_blob(blob, transport=resources.transport, store=resources.store, donors=donors, max_bytes=limit)
            try:
                found = await asyncio.to_thread(lambda: decode_stage(self._manifest, stage, resources.store.read(blob)))
                if not was_here:
                    resources.store.remove(blob)
                return found
            except CheckpointError as error:  # the blob stays, so that it is not downloaded again
                resources.events.emit("state_refused", round=ref.round, root=ref.root[:12], reason=str(error))
        return None


def mean_of_neighbours(
    own: dict[str, Tensor], neighbours: Sequence[dict[str, Tensor]], layers: range
) -> dict[str, Tensor]:
    """A stage's weights, with each layer replaced by the mean of the layers at the same place in its neighbours."""
    found = dict(own)
    for place, layer in enumerate(layers):
        prefix = f"model.layers.{layer}."
        for name in [each for each in own if each.startswith(prefix)]:
            alike = []
            for weights in neighbours:
                numbers = sorted({int(key.split(".")[2]) for key in weights if key.startswith("model.layers.")})
                other = numbers[min(place, len(numbers) - 1)]
                alike.append(weights[f"model.layers.{other}.{name.removeprefix(prefix)}"].to(own[name]))
            found[name] = torch.stack(alike).mean(0)
    return found


async def hand_over(session: Session, trainer: TrainingState) -> None:
    """At the end of the run, wait until the organiser's node has the final state of this peer's stage or whole model.

    The wait is limited to HANDOVER_S plus the time of a slow transfer. If that node is offline, a peer of a stage waits for
    HANDOVER_S, because peers of other stages may still measure the model's loss.
    """
    service, manifest, stage = session.service, session.manifest, session.progress.stage
    organiser = PeerId(manifest.organiser)

    def is_online() -> bool:
        return any(peer == organiser and r.role == "bootstrap" for peer, r in service.directory.peers.items())

    if stage is None and not is_online():
        return
    transfer_s = 4 * trainer.flat.theta.numel() / HANDOVER_BYTES_PER_S if is_online() else 0.0
    limit_s = min(HANDOVER_S + transfer_s, MAX_HANDOVER_S)
    session.events.emit("handing_over", seconds=round(limit_s, 1))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            while stage is not None or is_online():
                await service.beat()
                copy = await ask_for_copy(organiser, stage or 0, manifest.run_id, service.transport)
                if copy is not None and copy.round >= manifest.sync.total_rounds:
                    return
                await asyncio.sleep(LOOK_AGAIN_S)

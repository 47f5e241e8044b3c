"""Backups: a machine's copies of other machines' stages, from which a stage is rebuilt if it loses all its peers.

Other nodes ask for such copies on streams `/llm-node/stage-state/1` (node/pipeline/rebuild.py). The bootstrap node
answers with its own (bootstrap/checkpoints/approval.py).
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Sequence

from pydantic import BaseModel
from torch import Tensor

from model.architectures.transformer import trained_parameters
from model.formats.checkpoint import LoadedCheckpoint
from model.formats.weights import Buffer, decode_weights, encode_chunks
from model.training.flat_parameters import FlatWeights
from model.training.initial_model import model_shapes
from node.checkpoints.available_snapshots import vouched_snapshots
from node.checkpoints.own_checkpoints import ledger_in
from node.checkpoints.snapshots import report_refused_snapshot
from node.rounds.learner import Learner
from node.runtime.compute import Compute
from node.swarm.swarm_node import LocalResources
from protocol.discovery.directory import Directory
from protocol.errors import LlmNodeError, UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId, PeerId, RunId
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.records import LedgerState, SnapshotRef, Stage
from protocol.run.run_time import run_time
from protocol.wire.messages import Hash, Message, read_message, write_message
from protocol.wire.transport import Stream, Transport

STATE_PROTOCOL = "/llm-node/stage-state/1"
ASK_TIMEOUT_S = 5.0
COPIES_FILE = "copies.json"


class StateRequest(Message):
    """Asks which copy of a stage's state the receiver has."""

    run: Hash
    stage: Stage


class StateReply(Message):
    """The copy that the sender has, if any."""

    kept: SnapshotRef | None


async def ask_for_copy(peer: PeerId, stage: int, run: RunId, transport: Transport) -> SnapshotRef | None:
    """The copy of a stage's state that a peer has; None if it has none or does not answer."""
    reply = await _ask(peer, stage, run, transport)
    return None if reply is None else reply.kept


async def answers(machine: PeerId, run: RunId, transport: Transport) -> bool:
    """Whether a machine is alive and can be reached."""
    return await _ask(machine, 0, run, transport) is not None


async def _ask(peer: PeerId, stage: int, run: RunId, transport: Transport) -> StateReply | None:
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(ASK_TIMEOUT_S), await transport.open(peer, STATE_PROTOCOL) as stream:
            await write_message(stream, StateRequest(run=run, stage=stage))
            return await read_message(stream, StateReply)
    return None


def decode_stage(manifest: Manifest, stage: int, data: Buffer) -> dict[str, Tensor]:
    """The weights in a stage's snapshot, by name.

    Raises:
        CheckpointError: names, shapes or types are wrong, or values are not finite.
    """
    shapes = {name: tuple(p.shape) for name, p in trained_parameters(model_shapes(manifest, stage)).items()}
    return decode_weights(data, shapes)


def serve_copies(transport: Transport, run: RunId, copy_of: Callable[[int], SnapshotRef | None]) -> None:
    """Tell peers that ask which copy of a stage this node has."""

    async def serve(stream: Stream) -> None:
        async with asyncio.timeout(ASK_TIMEOUT_S):
            request = await read_message(stream, StateRequest)
        await write_message(stream, StateReply(kept=copy_of(request.stage) if request.run == run else None))

    transport.handle(STATE_PROTOCOL, serve)


class _Copies(BaseModel):
    num_rollbacks: int = 0
    refs: dict[Stage, SnapshotRef] = {}


class StageBackup:
    """Keeps copies of the newest snapshots of some stages, and offers them to other nodes."""

    def __init__(
        self, manifest: Manifest, resources: LocalResources, directory: Directory, *, control: Callable[[], Control]
    ) -> None:
        self._manifest = manifest
        self._resources = resources
        self._directory = directory
        self._control = control
        self._pins = resources.pins
        self._file = None if resources.folder is None else resources.folder / COPIES_FILE
        self._stored = _Copies()
        """The file's content. It differs from `_copies` if the file could not be written."""
        with contextlib.suppress(OSError):
            if self._file is not None:
                found = load_state(self._file, _Copies.model_validate_json, consequence="the stages are copied again")
                self._stored = found or self._stored
        self._copies = self._stored
        self._is_writing = False
        self._refused: set[SnapshotRef] = set()
        serve_copies(resources.transport, manifest.run_id, lambda stage: self._kept.get(stage))

    @property
    def stages(self) -> list[int]:
        """The stages that have a copy here."""
        return sorted(self._kept)

    @property
    def _kept(self) -> dict[int, SnapshotRef]:
        refs = self._copies.refs if self._copies.num_rollbacks == self._control().num_rollbacks else {}
        return {stage: ref for stage, ref in refs.items() if self._pins.store.has(BlobId(ref.root))}

    async def keep_own(self, stage: int, learner: Learner, ledger: LedgerState) -> None:
        """Copy the present weights of a stage that this machine gives up without a handover. This needs free disk space."""
        state = learner.state
        if state.num_rollbacks == self._control().num_rollbacks:
            await self._write(stage, state.flat.theta, round=state.round, ledger=ledger, compute=learner.compute)

    async def keep_saved(self, stage: int, saved: LoadedCheckpoint, *, compute: Compute) -> None:
        """Like `keep_own`, from the checkpoint of a stage that is not running."""
        round = saved.meta["round"]
        is_newer = stage not in self._kept or self._kept[stage].round < round
        if is_newer and saved.meta["num_rollbacks"] == self._control().num_rollbacks:
            await self._write(stage, saved.tensors["theta"], round=round, ledger=ledger_in(saved), compute=compute)

    async def _write(self, stage: int, theta: Tensor, *, round: int, ledger: LedgerState, compute: Compute) -> None:
        shapes = {name: each.shape for name, each in trained_parameters(model_shapes(self._manifest, stage)).items()}
        num_rollbacks = self._control().num_rollbacks
        self._is_writing = True
        try:
            with contextlib.suppress(UserError):
                chunks = encode_chunks(FlatWeights(shapes, theta).views(theta))
                root = await compute.run(self._pins.put, "stage_backup", chunks)
                if num_rollbacks == self._control().num_rollbacks:
                    self._keep(self._kept | {stage: SnapshotRef(round=round, root=root, ledger=ledger)})
        finally:
            self._is_writing = False

    async def poll(self, stages: Collection[int]) -> None:
        """Copy newer snapshots of these stages. Any other copy is deleted once it is out of date and not the only one."""
        offers = [record.offer for record in self._directory.peers.values() if record.offer is not None]
        for stage in sorted({*stages, *self._kept}):
            num_rollbacks = self._control().num_rollbacks
            for ref, holders in self._newer(stage).items():
                if stage not in stages:
                    if any(stage in offer.copies for offer in offers):
                        self._keep({each: kept for each, kept in self._kept.items() if each != stage})
                elif await self._fetch(stage, ref, holders) and num_rollbacks == self._control().num_rollbacks:
                    self._keep(self._kept | {stage: ref})
                    text = f"Stored stage {stage} after round {ref.round}"
                    self._resources.events.detail(
                        "stage_backed_up", text, stage=stage, round=ref.round, root=ref.root[:12]
                    )
                    break
        unfinished = [ref for stage in stages for ref in self._newer(stage)]
        needed = [*self._kept.values(), *self._stored.refs.values(), *unfinished]
        if not self._is_writing:
            self._pins.replace("stage_backup", [ref.root for ref in needed])

    def _newer(self, stage: int) -> dict[SnapshotRef, list[PeerId]]:
        """The offered snapshots that could replace the copy of a stage, newest first, with their holders."""
        trainers = {peer: r for peer, r in self._directory.trusted_trainers.items() if r.stage == stage}
        records = self._directory.peers.values()
        time = run_time(self._control(), records, manifest=self._manifest, now_s=self._resources.unix_time())
        kept = self._kept.get(stage)
        # A copy of a round that the peers have not reached is false, or the run has gone back.
        oldest = -1 if kept is None or kept.round > time.round + 1 else kept.round
        return {
            ref: holders
            for ref, holders in vouched_snapshots(trainers).items()
            if oldest < ref.round <= time.round + 1 and ref not in self._refused and not ref.ledger.is_final
        }

    async def _fetch(self, stage: int, ref: SnapshotRef, donors: Sequence[PeerId]) -> bool:
        """Download a snapshot; returns whether it is here and belongs to this stage. Only its header is decoded."""
        try:
            data = await self._pins.fetch(
                "stage_backup", ref.root, donors=donors, max_bytes=self._manifest.max_snapshot_bytes
            )
        except LlmNodeError:
            return False
        header = bytes(next(encode_chunks(trained_parameters(model_shapes(self._manifest, stage)))))
        if data[: len(header)] == header:
            return True
        self._refused.add(ref)
        report_refused_snapshot(self._resources.events, ref, "they are of another model")
        return False

    def _keep(self, refs: dict[int, SnapshotRef]) -> None:
        self._copies = _Copies(num_rollbacks=self._control().num_rollbacks, refs=refs)
        if self._file is None:
            return
        try:
            write_state(self._file, self._copies.model_dump_json().encode())
        except OSError as error:
            self._resources.events.note_disk(self._file, error)
        else:
            self._stored = self._copies
            self._resources.events.note_disk(self._file, None)

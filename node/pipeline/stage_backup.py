"""A machine's copies of stages: backups of other machines' stages, and exports of its own. controller.py says which ones.

Other machines ask for a copy on the stream `/llm-node/stage-state/1`, and then download it as a blob.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from statistics import median_low

from pydantic import BaseModel

from model.architectures.transformer import trained_parameters
from model.formats.checkpoint import LoadedCheckpoint
from model.formats.weights import encode_chunks
from model.training.flat_parameters import FlatWeights
from model.training.initial_model import decode_stage, model_shapes
from node.checkpoints.own_checkpoints import end_in, history_in, ledger_in
from node.checkpoints.snapshots import report_refused_snapshot
from node.computing.compute import Compute
from node.storage.layout import RunFile
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import QUICK_REPLY_S
from protocol.errors import CheckpointError, LlmNodeError, TransportError, UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId, PeerId, RunId
from protocol.run.records import MAX_ROUND, LedgerState, SnapshotRef, Stage
from protocol.run.rollbacks import InHistory, RunHistory, same_history
from protocol.run.sizes import max_snapshot_bytes
from protocol.wire.messages import Hash, Message, read_message, write_message
from protocol.wire.transport import Stream, Transport

STATE_PROTOCOL = "/llm-node/stage-state/1"
MAX_EXTRA_STEPS = 1000
"""A stage may be this far ahead of stages that have been taken over from old weights."""


class StateRequest(Message):
    """Asks which copy of a stage's state the receiver has."""

    run: Hash
    stage: Stage


class StateReply(Message):
    """The copy that the sender has, if any."""

    kept: SnapshotRef | None


async def ask_for_copy(peer: PeerId, stage: int, run: RunId, transport: Transport) -> StateReply | None:
    """None if the machine does not answer."""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(QUICK_REPLY_S), await transport.open(peer, STATE_PROTOCOL) as stream:
            await write_message(stream, StateRequest(run=run, stage=stage))
            return await read_message(stream, StateReply)
    return None


def listed_snapshots(node: SwarmNode) -> Iterator[tuple[int, SnapshotRef, PeerId, PeerId]]:
    """The snapshots of the stage peers and the approved ones, each as (stage, snapshot, machine, donor).

    They have the weights of the last outer steps. So they count one step less than their ledger, and lose against a checkpoint.
    Approved weights that were finished or handed over are exact.
    """
    organiser = node.facts.bootstrap_node
    approved = node.facts.control.approved
    found = [(stage, ref, organiser, organiser) for stage, ref in enumerate(approved.parts if approved else [])]
    for peer, record in node.directory.stage_peers.items():
        if record.stage in node.facts.manifest.stages:
            found += [(record.stage, ref, record.machine, peer) for ref in record.snapshots if not ref.end.is_finished]
    for stage, ref, machine, donor in found:
        is_exact = donor == organiser and approved is not None and approved.has_all_steps
        ledger = ref.ledger if is_exact else _one_step_earlier(ref.ledger, node.facts.manifest.pipeline.microbatches)
        yield stage, ref.model_copy(update={"ledger": ledger}), machine, donor


def _one_step_earlier(ledger: LedgerState, step_microbatches: int) -> LedgerState:
    if ledger.num_steps <= 1 or ledger.num_microbatches <= step_microbatches:  # 0 would mean the initial weights
        return ledger
    earlier = LedgerState(num_steps=ledger.num_steps - 1, num_microbatches=ledger.num_microbatches - step_microbatches)
    return ledger.with_steps_of(earlier)


class _Copies(BaseModel):
    num_rollbacks: int = 0
    refs: dict[Stage, SnapshotRef] = {}


class StageBackup:
    """Keeps at most one copy of each stage, and offers it to other machines."""

    def __init__(self, node: SwarmNode) -> None:
        self._node = node
        self._manifest = node.facts.manifest
        self._file = node.resources.folder / RunFile.STAGE_COPIES
        self._copies = _Copies()
        with contextlib.suppress(OSError):
            found = load_state(self._file, _Copies.model_validate_json, consequence="the stages are copied again")
            self._copies = found or self._copies
        self._stored = self._copies
        """The file's content. It differs from `_copies` if the file could not be written."""
        self._unfinished: dict[int, list[SnapshotRef]] = {}
        """By stage, the copies that may be partly downloaded."""
        self._writing = asyncio.Lock()
        self._refused: set[SnapshotRef] = set()
        node.transport.handle(STATE_PROTOCOL, self._serve)

    @property
    def kept(self) -> dict[int, SnapshotRef]:
        """The copies by stage, unless they are from before a rollback."""
        refs = self._copies.refs if same_history(self._copies, self._node.facts.control) else {}
        return {stage: ref for stage, ref in refs.items() if self._node.store.has(BlobId(ref.root))}

    def version(self, stage: int) -> int:
        """The version of the stage's copy; 0 without one."""
        return ref.ledger.num_microbatches if (ref := self.kept.get(stage)) else 0

    async def _serve(self, stream: Stream) -> None:
        async with asyncio.timeout(QUICK_REPLY_S):
            request = await read_message(stream, StateRequest)
        kept = self.kept.get(request.stage) if request.run == self._manifest.run_id else None
        await write_message(stream, StateReply(kept=kept))

    async def export(self, stage: int, read: Callable[[], LoadedCheckpoint | None], *, compute: Compute) -> None:
        """Make a copy of the checkpoint that `read` returns on the compute thread. Raises UserError if the disk is full."""
        shapes = {
            name: weight.shape for name, weight in trained_parameters(model_shapes(self._manifest, stage)).items()
        }

        def write() -> tuple[SnapshotRef, RunHistory]:
            if (saved := read()) is None:
                raise CheckpointError("it has no intact checkpoint")
            theta = saved.tensors["theta"]
            weights = FlatWeights(shapes, theta).saved_views(theta, saved.meta)
            root = self._node.pins.put("stage_backup", encode_chunks(weights))
            ref = SnapshotRef(round=saved.meta["round"], root=root, ledger=ledger_in(saved), end=end_in(saved))
            return ref, history_in(saved)

        async with self._writing:
            ref, history = await compute.run(write)
        self._keep(stage, ref, history=history)

    async def fetch(self, stage: int, *, newer_than: int, is_backup: bool) -> None:
        """Download the newest valid copy that some node delivers. A backup must also have a plausible version.

        Raises:
            TransportError: none has a version above `newer_than`.
        """
        node = self._node
        control = node.facts.control
        versions = range(newer_than + 1, self._implausible_version(stage) if is_backup else MAX_ROUND)
        offered = [(ref, donor) for ref, donor in await self._offered(stage) if ref.ledger.num_microbatches in versions]
        offered.sort(key=lambda offer: -offer[0].ledger.num_microbatches)
        refs = self._unfinished[stage] = [ref for ref in dict(offered) if ref not in self._refused]
        try:
            for ref in refs:
                if await self._download(stage, ref, [donor for other, donor in offered if other == ref]):
                    self._unfinished[stage] = []
                    self._keep(stage, ref, history=control)
                    text = f"Stored stage {stage} after round {ref.round}"
                    node.events.detail("stage_backed_up", text, stage=stage, round=ref.round, root=ref.root[:12])
                    return
        finally:
            self._delete_unused()
        raise TransportError("no node delivers its newest weights")

    def _implausible_version(self, stage: int) -> int:
        """A backup with a false, high version would never be replaced. With skipping, the stages take turns."""
        trainers = self._node.directory.trainers.values()
        others = [record for record in trainers if record.stage != stage]
        versions = [record.ledger.num_microbatches for record in others if record.ledger is not None]
        num_origins = max(sum(record.stage == 0 for record in trainers), 1)
        max_extra = MAX_EXTRA_STEPS * num_origins * self._manifest.pipeline.microbatches
        return len(self._manifest.stages) * median_low(versions) + max_extra if versions else MAX_ROUND

    async def _offered(self, stage: int) -> list[tuple[SnapshotRef, PeerId]]:
        node = self._node
        machines = [peer for peer, r in node.directory.machines.items() if r.offer and stage in r.offer.copies]
        replies = await asyncio.gather(
            *(ask_for_copy(machine, stage, node.facts.run, node.transport) for machine in machines)
        )
        copies = [(reply.kept, peer) for peer, reply in zip(machines, replies, strict=True) if reply and reply.kept]
        return copies + [(ref, donor) for number, ref, _, donor in listed_snapshots(node) if number == stage]

    async def _download(self, stage: int, ref: SnapshotRef, donors: Sequence[PeerId]) -> bool:
        limit = max_snapshot_bytes(self._manifest)
        try:
            data = await self._node.pins.fetch("stage_backup", ref.root, donors=donors, max_bytes=limit)
            await asyncio.to_thread(decode_stage, self._manifest, stage, data)
        except CheckpointError as error:
            self._refused.add(ref)
            report_refused_snapshot(self._node.events, ref, str(error))
        except LlmNodeError as error:
            if isinstance(error, UserError):  # the disk is full
                raise
        else:
            return True
        return False

    def delete(self, stage: int) -> None:
        """Delete the copy of a stage."""
        self._store({number: ref for number, ref in self.kept.items() if number != stage})

    def _keep(self, stage: int, ref: SnapshotRef, *, history: InHistory) -> None:
        is_newer = ref.ledger.num_microbatches > self.version(stage)
        if is_newer and same_history(history, self._node.facts.control):
            self._store(self.kept | {stage: ref})

    def _store(self, refs: dict[int, SnapshotRef]) -> None:
        self._copies = _Copies(num_rollbacks=self._node.facts.control.num_rollbacks, refs=refs)
        try:
            write_state(self._file, self._copies.model_dump_json().encode())
        except OSError as error:
            self._node.events.note_disk(self._file, error)
        else:
            self._stored = self._copies
            self._node.events.note_disk(self._file, None)
        self._delete_unused()

    def _delete_unused(self) -> None:
        unfinished = [ref for refs in self._unfinished.values() for ref in refs if ref not in self._refused]
        if not self._writing.locked():
            needed = [*self.kept.values(), *self._stored.refs.values(), *unfinished]
            self._node.pins.replace("stage_backup", [ref.root for ref in needed])

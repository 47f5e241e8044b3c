"""Provides the sequences that a peer trains on.

A peer reads one work unit at a time (node/data/work_unit_choice.py). In runs with data of kind `files` or `stdlib`, a unit is
a part of a shard (node/data/shard_supply.py). In runs of kind `local`, each volunteer trains on local data, which
never leaves the machine. Work units then only count the tokens.
"""

import asyncio
import contextlib
import math
from abc import ABC, abstractmethod
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from model.data.batches import Windows, has_sequence, heldout_by_source
from model.data.encoding import Encoded
from model.data.local_data import read_local_data, split_local_data
from model.data.questions import MAX_QUESTIONS_BYTES
from model.data.reading.options import DEFAULT_READING, ReadOptions
from model.data.rehearsal import MAX_REHEARSAL_BYTES
from model.data.sequence_length import length_limit
from model.data.shards import ShardIndex, Tokens, index_bytes
from model.data.tokenizer import MAX_TOKENIZER_BYTES
from model.formats.pretrained_files import MAX_PRETRAINED_FILES_BYTES
from node.data.data_order import WorkUnit
from node.data.data_updates import DataUpdates
from node.data.open_shards import OpenShards, checked_tokens, seed_of
from node.data.public_order import PublicOrder
from node.data.run_files import fetch_run_file
from node.data.shard_supply import PREFETCH_S, ShardSupply
from node.data.work_unit_choice import WorkUnitChoice
from node.storage.local_heldout import LocalHeldout, write_local_heldout
from node.swarm.progress import DataShortage, Progress
from node.swarm.run_state import RunState
from node.swarm.swarm_node import SwarmNode
from protocol.blobs.store import BlobDamagedError
from protocol.deadlines import RETRY_SOON_S
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.data_plan import DataPlan, max_shards
from protocol.run.records import PlacedLease

MAX_SHARD_BYTES = 16 << 20
MAX_EMPTY_UNITS = 1024
"""A step pauses after this many work units without a sequence. If a manifest overstates the size of its data, nearly
all work units are empty, and skipping them would block the event loop."""
_UNITS_PER_TURN = 256
"""A batch can span thousands of tiny work units. After this many, other tasks may run, so that the owner can stop the peer."""


class BatchSource(ABC):
    """Provides the sequences of one peer's steps."""

    num_local_sequences = 0
    """Number of sequences in the volunteer's local data that do not overlap; 0 if the run's own data is used."""
    skipped_fraction = 0.0
    """The part of the local data that cannot be used."""
    local_heldout: LocalHeldout | None = None
    updates: DataUpdates | None = None
    """Follows the amendments of the run's own data."""

    def __init__(self, choice: WorkUnitChoice, progress: Progress) -> None:
        self.windows: Windows | None = None
        """The text from which the last sequences came."""
        self._run = choice.run
        self._progress = progress
        self._sequence_tokens = self._run.manifest.inner.sequence_tokens
        self._choice = choice
        self._unit: WorkUnit | None = None
        self._num_read = 0
        """Sequences of the current work unit that have been used."""
        self._public_order: PublicOrder | None = None
        """The order of the current work unit, on a public peer."""
        self._unit_sequences = 1

    @property
    def sequence_tokens(self) -> int:
        """T: the run's sequence length, or a longer one that the local data needs."""
        return self._sequence_tokens

    @property
    def public_position(self) -> tuple[str | None, float]:
        """A public peer's data plan, and how far it has read in its order (public_order.py)."""
        unread = 0.0 if self._unit is None else 1.0 - self._num_read / self._unit_sequences
        plan = None if self._public_order is None else self._public_order.plan_blob
        return plan, self._choice.public_position - unread

    @property
    def public_leases(self) -> Sequence[PlacedLease]:
        """The last leases in that order."""
        return () if self._public_order is None else self._public_order.leases

    async def next(self, num_sequences: int) -> Tensor:
        """The next sequences, int64 [num_sequences, T + 1]. This may wait for the network.

        When the data of the run is used up, the result has fewer sequences, and after that none. A trusted peer then
        proposes the end of the run.
        """
        parts = [torch.empty(0, self._sequence_tokens + 1, dtype=torch.int64)]
        num_missing = num_sequences
        num_empty = 0
        if self._public_order is not self._choice.public:  # a public peer has started, or has a new plan
            self._public_order = self._choice.public
            self._choice.restart_public_order()
            self._unit = None
        if self._unit is None:
            self._prefetch(num_sequences)
        while num_missing:
            if self._unit is None and (stored := await self._instead_of_next_unit(num_missing)) is not None:
                self.windows = stored
                parts.append(stored.sample(num_missing, seed=seed_of(f"{self._run.peer}/{self._progress.tokens}")))
                num_missing = 0
                break
            if (unit := self._current_unit()) is None:
                break
            self.windows, places = await self._open(unit)
            self._unit_sequences = len(places)
            if not (places := places[self._num_read :]):
                self._unit = None
                num_empty += 1
                if num_empty % MAX_EMPTY_UNITS == 0:
                    self._note_shortage("waiting")
                    await asyncio.sleep(RETRY_SOON_S)
                continue
            parts.append(self._read(self.windows, places[:num_missing]))
            self._num_read += len(parts[-1])
            if len(places) <= num_missing:
                self._unit = None
            num_missing -= len(parts[-1])
            if len(parts) % _UNITS_PER_TURN == 0:
                await asyncio.sleep(0.0)
        if 0 < num_missing == num_sequences and self._run.facts.ledger.is_used_up:
            self._note_shortage(None)
            self._choice.propose_end()
        elif 0 < num_missing == num_sequences and not self._choice.leaves_rest_to_others:
            self._note_shortage("waiting")  # the next part of the data is not prepared yet
        num_unread = 0 if self._unit is None else self._unit_sequences - self._num_read
        self._choice.renew_lease(
            step_tokens=num_sequences * self._sequence_tokens, unread_tokens=num_unread * self._sequence_tokens
        )
        self._prefetch(num_sequences)
        return torch.cat(parts)

    def state_dict(self) -> dict[str, Any]:
        """The place in the current work unit, for a checkpoint."""
        return {"work_unit": self._unit, "num_read": self._num_read}

    def resume(self, saved: dict[str, Any] | None) -> None:
        """Continue from the result of `state_dict`; with None, from a new work unit."""
        self._unit = self._public_order = None
        if saved is not None:
            self._unit = None if saved["work_unit"] is None else WorkUnit(*saved["work_unit"])
            self._num_read = saved["num_read"]

    def stop_downloads(self) -> None:  # noqa: B027  # most sources download nothing
        """Cancel what `next` has started in the background."""

    def _note_shortage(self, shortage: DataShortage | None) -> None:
        self._progress.data_shortage = shortage

    def _current_unit(self) -> WorkUnit | None:
        if self._unit is None:
            self._unit = self._choice.take()
            self._num_read = 0
        return self._unit

    async def _instead_of_next_unit(self, num_sequences: int) -> Windows | None:
        """Wait for the data of the next work unit. If it does not arrive in time, begin another work unit, or else return
        other text for these sequences."""
        return None

    @abstractmethod
    async def _open(self, unit: WorkUnit) -> tuple[Windows, range]:
        """The text of a work unit, and the places of its sequences in it."""

    @abstractmethod
    def _read(self, windows: Windows, places: range) -> Tensor:
        """The sequences at some of the places that `_open` has returned."""

    def _prefetch(self, num_sequences: int) -> None:  # noqa: B027
        """Download and open the data for the next step of this size, and for some seconds after it."""


class LocalSource(BatchSource):
    """Sequences from the volunteer's local data, in one epoch after the other."""

    def __init__(self, tokens: Tokens, *, choice: WorkUnitChoice, progress: Progress, sequence_tokens: int = 0) -> None:
        super().__init__(choice, progress)
        self._sequence_tokens = sequence_tokens or self._sequence_tokens
        seed = seed_of(f"{self._choice.seed}/{self._run.peer}")
        self._local = Windows(tokens, seed=seed, sequence_tokens=self._sequence_tokens)
        self.num_local_sequences = self._local.num_separate

    async def next(self, num_sequences: int) -> Tensor:
        if not self._run.manifest.sync.total_epochs or self._run.facts.ledger.is_used_up:
            return await super().next(num_sequences)
        self.windows = self._local  # the sites use up the work units together (node/learners/own_site.py)
        return self._local.next(num_sequences)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"cursor": self._local.cursor}

    def resume(self, saved: dict[str, Any] | None) -> None:
        super().resume(saved)
        if saved is not None:
            self._local.cursor = saved["cursor"]

    async def _open(self, unit: WorkUnit) -> tuple[Windows, range]:
        units = self._choice.units
        num_sequences = max(1, round(units.num_parts * units.mean_tokens / self._sequence_tokens))
        return self._local, unit.places(num_sequences, units)

    def _read(self, windows: Windows, places: range) -> Tensor:
        return windows.next(len(places))


class ShardSource(BatchSource):
    """Sequences from the shards of the run.

    While the shard of the next work unit is missing, the peer trains on a stored one, and the unit stays free. So the run does not
    skip data while the bootstrap node, which has all shards, is offline.
    """

    def __init__(
        self, supply: ShardSupply, *, choice: WorkUnitChoice, progress: Progress, uses_spare_ram: bool = True
    ) -> None:
        super().__init__(choice, progress)
        self._supply = supply
        supply.on_shortage = self._note_supply
        self._shards = OpenShards(supply, choice, uses_spare_ram=uses_spare_ram)

    def stop_downloads(self) -> None:
        self._supply.stop_downloads()
        self._shards.stop()

    def _note_supply(self, shortage: DataShortage | None) -> None:
        self._note_shortage(shortage)
        self._progress.data_wait.note(holds=shortage is not None)

    async def _instead_of_next_unit(self, num_sequences: int) -> Windows | None:
        for unit in self._choice.upcoming(1):
            num_tokens = num_sequences * self._sequence_tokens
            self._progress.data_wait.note(holds=True)  # a short wait is not reported as a shortage
            blob = await self._supply.choose(unit.shard, num_tokens=num_tokens, take_other=self._begin_stored_unit)
            if self._unit is None and blob != self._supply.blob_of(unit.shard):
                return await self._windows_of(unit, blob)
        return None

    def _begin_stored_unit(self, stored: Container[BlobId]) -> BlobId | None:
        """Take a free work unit of one of these shards, and return that shard."""
        self._unit = self._choice.take_stored(lambda shard: self._supply.blob_of(shard) in stored)
        self._num_read = 0
        return None if self._unit is None else self._supply.blob_of(self._unit.shard)

    async def _open(self, unit: WorkUnit) -> tuple[Windows, range]:
        windows = await self._windows_of(unit, await self._supply.choose(unit.shard))
        return windows, unit.places(windows.num_sequences, self._choice.units)

    async def _windows_of(self, unit: WorkUnit, blob: BlobId) -> Windows:
        while (windows := await self._shards.get(blob, unit.epoch)) is None:
            blob = await self._supply.choose(unit.shard)
        return windows

    def _read(self, windows: Windows, places: range) -> Tensor:
        windows.cursor = places.start
        return windows.next(len(places))

    def _prefetch(self, num_sequences: int) -> None:
        # Only work units that are needed soon. Faster peers would take the others meanwhile.
        unit_tokens = self._choice.units.mean_tokens
        needed_tokens = num_sequences * self._sequence_tokens + PREFETCH_S * self._run.tokens_per_s
        if self._unit is not None and self._choice.public is None:
            needed_tokens -= (
                unit_tokens - (self._num_read + 2) * self._sequence_tokens
            )  # a work unit may be two sequences short
        if needed_tokens > 0:
            upcoming = self._choice.upcoming(math.ceil(needed_tokens / unit_tokens))
            self._supply.prefetch(unit.shard for unit in upcoming)
            self._shards.open_ahead(upcoming)


async def open_source(
    node: SwarmNode,
    *,
    run: RunState,
    progress: Progress,
    local_data: Path | None,
    reading: ReadOptions = DEFAULT_READING,
    has_noise: bool = False,
    affordable_tokens: int = 0,
    is_organisers_own: bool = False,
    uses_spare_ram: bool = True,
) -> tuple[BatchSource, Tokens]:
    """Download the data that training needs before the first step.

    Args:
        local_data: file or folder with the volunteer's text, for a run of kind `local`.
        reading: its columns and filter.
        has_noise: whether it is protected by differential privacy. ε does not cover a loss, or a choice that depends on
            one. So nothing is held out or measured.
        affordable_tokens: see `length_limit`.
        is_organisers_own: see `WorkUnitChoice`.
        uses_spare_ram: whether more shards stay open if RAM is free.

    Returns:
        The batch source and the held-out tokens [T].

    Raises:
        UserError, DataError: a `local` run without `--data`, a folder without usable text, or blobs that contradict the
            manifest.
        TransportError: no peer can provide the data at the moment.
    """
    manifest = run.manifest
    events = node.events
    store = node.store
    choice = WorkUnitChoice(run, heartbeat_s=node.heartbeat_s, is_organisers_own=is_organisers_own)

    async def fetch(blob: BlobId, max_bytes: int = MAX_SHARD_BYTES) -> None:
        await fetch_run_file(blob, node=node, max_bytes=max_bytes)

    async def read(blob: BlobId, max_bytes: int) -> bytes:
        with contextlib.suppress(BlobDamagedError):
            if store.is_larger(blob, max_bytes):  # an amendment can name a snapshot
                await asyncio.to_thread(store.leaves, blob)  # notices a size that comes from damage
                raise UserError(f"blob {blob[:12]}… of this run's data is too large; tell its organiser")
            if store.has(blob):
                return await asyncio.to_thread(store.read, blob)
        await fetch(blob, max_bytes)
        return await asyncio.to_thread(store.read, blob)

    # The tokenizer is also downloaded if it is not used here, so that other peers can get it from this one.
    tokenizer_json = await read(manifest.tokenizer_blob, MAX_TOKENIZER_BYTES)
    if (pretrained := manifest.initial_state.pretrained) is not None:  # so that this peer can export the model
        await read(BlobId(pretrained.blob), MAX_PRETRAINED_FILES_BYTES)
    if manifest.data.questions is not None:  # so that it can evaluate the model
        await read(BlobId(manifest.data.questions), MAX_QUESTIONS_BYTES)
    if manifest.data.rehearsal is not None:
        await read(BlobId(manifest.data.rehearsal), MAX_REHEARSAL_BYTES)
    heldout = checked_tokens(await read(BlobId(manifest.data.heldout), MAX_SHARD_BYTES), manifest)
    if len(heldout) > manifest.data.heldout_tokens:
        raise UserError("this run's held-out set is larger than its manifest says; tell its organiser")
    for part in heldout_by_source(heldout, manifest.data).values():
        if not await asyncio.to_thread(has_sequence, part.tobytes(), manifest):
            raise UserError("a part of this run's held-out set is shorter than one sequence; tell its organiser")
    if local_data is not None and manifest.data.index is not None:
        raise UserError(f"{manifest.name} trains on public text; join without --data")
    if manifest.data.index is None:
        if local_data is None:
            raise UserError("this run trains on each volunteer's local data; name a file or folder with --data PATH")
        limit = length_limit(manifest, has_noise=has_noise, affordable_tokens=affordable_tokens)
        documents, length, summary, skipped_fraction = await asyncio.to_thread(
            read_local_data, local_data, manifest, tokenizer_json, reading=reading, limit=limit, has_noise=has_noise
        )
        events.info("local_data_read", summary, sequence_tokens=length)
        tokens, local_heldout = await _hold_out(documents, node, has_noise=has_noise, sequence_tokens=length)
        progress.local_set = local_heldout.name if local_heldout else ""
        source: BatchSource = await asyncio.to_thread(
            LocalSource, tokens, choice=choice, progress=progress, sequence_tokens=length
        )
        source.local_heldout = local_heldout
        source.skipped_fraction = skipped_fraction
    else:
        index = ShardIndex.unpack(await read(BlobId(manifest.data.index), index_bytes(max_shards(manifest))))
        supply = ShardSupply(index, manifest=manifest, peer=run.peer, pins=node.pins, fetch=fetch, events=events)
        if manifest.data.expected_tokens:
            choice.follow(DataPlan.initial(manifest))
        updates = DataUpdates(node, choice=choice, supply=supply, read=read)
        await updates.follow()
        source = ShardSource(supply, choice=choice, progress=progress, uses_spare_ram=uses_spare_ram)
        source.updates = updates
    return source, heldout


async def _hold_out(
    documents: list[Encoded], node: SwarmNode, *, has_noise: bool, sequence_tokens: int
) -> tuple[Tokens, LocalHeldout | None]:
    """The local tokens to train on, and those to measure."""
    heldout = None
    if has_noise:
        tokens = np.concatenate([document.tokens for document in documents])
        text = "With --noise, no loss is measured on your data, so the run ends with its last undamaged weights"
    else:
        manifest = node.facts.manifest
        tokens, measured, is_held_out, questions = await asyncio.to_thread(
            split_local_data, documents, sequence_tokens=sequence_tokens, memorize=manifest.memorizes
        )
        name = "local held-out" if is_held_out else "local training-set"
        heldout = LocalHeldout(name, measured, sequence_tokens, questions)
        text = f"Held out {len(measured):,} tokens of your data to measure the loss; they stay on this machine"
        if not is_held_out:
            text = "Your data is small or must be memorized, so all of it is trained, and the loss is measured on it"
    node.events.info("local_data_split", text)
    with contextlib.suppress(OSError):  # an export then says that its loss is on public text
        write_local_heldout(node.resources.folder, heldout)
    return tokens, heldout

"""A peer's own checkpoints: when they are saved, and how they are loaded at the start."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from model.formats.checkpoint import LoadedCheckpoint, load_newest, save_checkpoint
from node.events.disk import CheckpointFailed, CheckpointSaved
from node.events.log import EventLog
from node.machine.compute import Compute
from node.rounds.training_state import TrainingState
from protocol.errors import CheckpointError, UserError

SAVING_SHARE = 0.03
"""Saving may take this share of the time."""
BYTES_PER_S = 3e6
"""Long-term limit, because writing wears out SSDs: 5 TB in three weeks are about 1 % of the life of a common one."""


class Checkpoints:
    """Loads a peer's checkpoint at the start, and saves one after a round.

    Training pauses while a checkpoint is written, because writing in the background would need a copy of the whole
    state in memory. So large models are not saved after every round. A full disk only causes a warning. A checkpoint of
    another run is refused.

    Args:
        folder: where they are stored; None in simulations, which save none.
    """

    def __init__(self, folder: Path | None, *, compute: Compute, events: EventLog) -> None:
        self._folder, self._compute, self._events = folder, compute, events
        self._generation = 0
        self._next_at_s = float("-inf")
        """Loop time before which nothing is saved."""

    async def load(self) -> LoadedCheckpoint | None:
        """The newest checkpoint that is not damaged; None if there is none.

        Raises:
            UserError: the checkpoints cannot be read.
        """
        if self._folder is None:
            return None
        loaded = await self._compute.run(load_newest, self._folder)
        if loaded is not None:
            self._generation = loaded.generation
        return loaded

    async def restore(self, state: TrainingState, saved: LoadedCheckpoint) -> None:
        """Load a checkpoint into the learner.

        Raises:
            UserError: the checkpoint belongs to another model.
        """
        try:
            await self._compute.run(state.restore, saved.tensors, saved.meta)
        except UserError:  # memory ran out
            raise
        except (KeyError, ValueError, RuntimeError) as error:
            raise UserError(
                f"the checkpoint in {self._folder} does not fit this run ({error}); rename that folder to start afresh"
            ) from None

    async def save(self, state: TrainingState, *, final: bool = False) -> bool:
        """Save the learner's state, unless the last save was too short a time ago. A `final` save is never skipped.

        Returns:
            False if saving failed.
        """
        loop, folder = asyncio.get_running_loop(), self._folder
        if folder is None or (loop.time() < self._next_at_s and not final):
            return True
        generation = self._generation = self._generation + 1

        def write() -> tuple[float, float]:
            started_s = time.perf_counter()
            tensors, meta = state.checkpoint()
            save_checkpoint(folder, tensors, meta, generation=generation)
            num_bytes = sum(tensor.nbytes for tensor in tensors.values())
            return time.perf_counter() - started_s, num_bytes / BYTES_PER_S

        try:
            seconds, pause_s = await self._compute.run(write)
        except CheckpointError as error:
            self._events.emit(CheckpointFailed(reason=str(error)))
            return False
        self._next_at_s = loop.time() + max(seconds / SAVING_SHARE, pause_s)
        self._events.emit(CheckpointSaved(seconds=round(seconds, 3)))
        return True

"""A peer's own checkpoints: when they are saved, and how they are loaded at the start.

Training pauses while a checkpoint is written, because writing in the background would need a copy of the whole state in
memory. Writing also wears out SSDs. So a peer saves after a round only if its budgets of time and bytes allow it, but at least
once an hour.

Checkpoints of a large model are *weights-only*: they lack the optimizer's state and the outer momentum, which a peer regains
within a few dozen steps. A smaller model also gets such checkpoints for a while if a full one was too slow or has failed. When
its peer pauses or leaves, it tries a full one first.
"""

import asyncio
import contextlib
import json
from pathlib import Path

from model.formats.checkpoint import LoadedCheckpoint, load_newest, save_checkpoint
from node.computing.compute import Compute
from node.data.disk_estimate import MAX_FULL_CHECKPOINT_WEIGHTS
from node.events import EventLog
from node.rounds.training_state import TrainingState
from protocol.deadlines import DAY_S, MAX_LOST_TRAINING_S
from protocol.errors import CheckpointError, OutOfMemoryError, UserError
from protocol.helpers.time_account import spending
from protocol.run.records import EndNote, LedgerState
from protocol.run.rollbacks import RunHistory
from protocol.run.run_facts import RunFacts
from protocol.scale_model import scale

SAVING_FRACTION = 0.03
"""Saving may take this fraction of the time."""
BYTES_PER_S = 3e6 / scale()
"""Long-term limit, because writing wears out SSDs: 5 TB in three weeks are about 1 % of the life of a common one."""


class Checkpoints:
    """Loads a peer's checkpoint at the start, and saves new ones.

    A full disk only causes a warning. A checkpoint of another run is refused.

    Args:
        folder: where they are stored.
        facts: their ledger and their note on the end are saved together with the weights.
        num_parts: the number of stages, or 1. One machine may hold all stages, so they share the budgets.
    """

    def __init__(
        self, folder: Path, *, facts: RunFacts, compute: Compute, events: EventLog, num_parts: int = 1
    ) -> None:
        self._facts = facts
        self._num_parts = num_parts
        self._folder, self._compute, self._events = folder, compute, events
        self._generation = 0
        self.saved_ledger: LedgerState | None = None
        """The ledger of the last checkpoint that this object has saved."""
        self._next_at_s = float("-inf")
        """Loop time before which nothing is saved."""
        self._overdue_at_s: float | None = None
        """Loop time at which a checkpoint is saved even within a round."""
        self._num_saved_changes = -1
        """`TrainingState.num_changes` of the newest checkpoint."""
        self._saved_in_full: str | None = None
        """The `_version` of that checkpoint, if it is a full one."""
        self._weights_only_until_s = float("-inf")
        """Loop time until which checkpoints are weights-only, because a full one has failed or was slow."""

    async def load(self) -> LoadedCheckpoint | None:
        """The newest checkpoint that is not damaged; None if there is none.

        Raises:
            UserError: the checkpoints cannot be read.
        """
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
        self._num_saved_changes = state.num_changes

    def is_overdue(self) -> bool:
        """Whether a full save has just failed, or the last attempt was MAX_LOST_TRAINING_S ago. The first call starts the clock."""
        now_s = asyncio.get_running_loop().time()
        if self._overdue_at_s is None:
            self._overdue_at_s = now_s + MAX_LOST_TRAINING_S
        return now_s >= self._overdue_at_s

    async def save(self, state: TrainingState, *, final: bool = False) -> bool:
        """Save the learner's state, unless the last save was too short a time ago.

        A `final` save is skipped only if nothing has changed.
        It is full if the model is small enough, and weights-only if that fails.

        Returns:
            False if saving failed.
        """
        loop = asyncio.get_running_loop()
        if loop.time() < self._next_at_s and not final:
            return True
        is_small = len(state.flat.theta) <= MAX_FULL_CHECKPOINT_WEIGHTS
        if not final:
            return await self._write(state, is_full=is_small and loop.time() >= self._weights_only_until_s)
        if self._saved_in_full == _version(state, notes_to_save(self._facts)):
            return True
        with contextlib.suppress(OutOfMemoryError):  # the weights alone need less
            if is_small and await self._write(state, is_full=True):
                return True
        # The same weights alone must not replace a checkpoint that may have the optimizer's state too.
        return self._num_saved_changes == state.num_changes or await self._write(state, is_full=False)

    async def _write(self, state: TrainingState, *, is_full: bool) -> bool:
        """Write one checkpoint, and set the time of the next. Returns False if writing failed."""
        loop = asyncio.get_running_loop()
        generation = self._generation = self._generation + 1
        ledger = self._facts.trained.state
        notes = notes_to_save(self._facts)

        def write() -> tuple[float, int]:
            with spending("checkpoints") as block:
                tensors, meta = state.checkpoint() if is_full else state.weights_only_checkpoint()
                save_checkpoint(self._folder, tensors, meta | notes, generation=generation)
            self._num_saved_changes = state.num_changes
            self._saved_in_full = _version(state, notes) if is_full else None
            self.saved_ledger = ledger
            return block.seconds, sum(tensor.nbytes for tensor in tensors.values())

        self._next_at_s = self._overdue_at_s = float("inf")  # no second save begins meanwhile
        pause_s, overdue_in_s = 0.0, MAX_LOST_TRAINING_S
        try:
            seconds, num_bytes = await self._compute.run(write)
            pause_s = self._num_parts * max(seconds / SAVING_FRACTION, num_bytes / BYTES_PER_S)
        except CheckpointError as error:
            self.report_failure(str(error))
            if is_full:
                self._weights_only_until_s, overdue_in_s = loop.time() + MAX_LOST_TRAINING_S, 0.0
            return False
        finally:
            self._next_at_s = loop.time() + min(pause_s, MAX_LOST_TRAINING_S)
            self._overdue_at_s = loop.time() + overdue_in_s
        if is_full:
            # The next full save is tried within a day, because the disk may only have been busy.
            self._weights_only_until_s = loop.time() + min(pause_s, DAY_S)
        self._events.detail("checkpoint_saved", seconds=round(seconds, 3))
        return True

    def report_failure(self, reason: str) -> None:
        """Warn the owner that a checkpoint could not be saved."""
        text = f"Could not save a checkpoint: {reason}"
        self._events.warn("checkpoint_failed", text, until=["checkpoint_saved"], reason=reason)


def _version(state: TrainingState, notes: dict[str, str]) -> str:
    """A text that changes whenever the content of a checkpoint would."""
    return json.dumps([state.num_changes, state.saved_values(), notes])


def notes_to_save(facts: RunFacts) -> dict[str, str]:
    """What `ledger_in` and `end_in` read from a checkpoint of this node's weights."""
    return {"ledger": facts.trained.state.model_dump_json(), "end": facts.end_note.model_dump_json()}


def ledger_in(saved: LoadedCheckpoint) -> LedgerState:
    """The training that the weights of a checkpoint contain."""
    return LedgerState.model_validate_json(saved.meta["ledger"])


def end_in(saved: LoadedCheckpoint) -> EndNote:
    """What the peer knew about the end of the run and these weights."""
    return EndNote.model_validate_json(saved.meta["end"])


def history_in(saved: LoadedCheckpoint) -> RunHistory:
    """The history to which the weights of a checkpoint belong."""
    return RunHistory(saved.meta["num_rollbacks"])

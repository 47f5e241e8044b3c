"""A peer's own checkpoints: when they are saved, and how they are loaded at the start.

A GPU goes on training while a copy of its state is written in the background. Training pauses if RAM has no room for that
copy, and on a CPU. Writing also wears out SSDs. So a peer saves after a round only if its budgets of time and bytes allow it,
but at least once an hour.

A *weights-only* checkpoint lacks the optimizer's state and the outer momentum, which a peer regains within a few dozen
steps. A peer saves these for a while if a full one was too large for its budgets or has failed, and always if a full one
does not fit. When it pauses or leaves, it tries a full one first.
"""

import asyncio
import contextlib
import copy
import json
import shutil
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from model.formats.checkpoint import LoadedCheckpoint, load_newest, save_checkpoint
from model.hardware.devices import has_own_memory
from model.hardware.memory import free_memory_bytes
from node.computing.compute import Compute, release_freed_memory
from node.computing.staging import StagedCopy, release_pinned_memory
from node.data.disk_estimate import SMALL_MODEL_WEIGHTS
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
MAX_FULL_BYTES_PER_WEIGHT = 28
"""θ, the EMA, two moments of the optimizer, and three vectors of the averaging, all in fp32."""


class _Taken(NamedTuple):
    """The state between two steps. Without `staged`, it is already on the disk."""

    tensors: dict[str, Tensor]
    meta: dict[str, Any]
    staged: StagedCopy | None
    num_changes: int
    version: str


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
        It is full if there is room for that, and weights-only if that fails.

        Returns:
            False if saving failed.
        """
        loop = asyncio.get_running_loop()
        if loop.time() < self._next_at_s and not final:
            return True
        fits = self._has_room_for_full(state)
        if not final:
            return await self._write(state, is_full=fits and loop.time() >= self._weights_only_until_s)
        if self._saved_in_full == _version(state, notes_to_save(self._facts)):
            return True
        if fits and _is_large(state) and self._num_saved_changes != state.num_changes:
            await self._write(
                state, is_full=False, final=True
            )  # a service manager may kill the peer during a long save
        with contextlib.suppress(OutOfMemoryError):  # the weights alone need less
            if fits and await self._write(state, is_full=True, final=True):
                return True
        # The same weights alone must not replace a checkpoint that may have the optimizer's state too.
        return self._num_saved_changes == state.num_changes or await self._write(state, is_full=False, final=True)

    def _has_room_for_full(self, state: TrainingState) -> bool:
        """A peer starts only if the disk has room for the full checkpoints of a small model. Those of a large one
        must leave as much room again for the rest of the run, and would only delay its end."""
        if not _is_large(state):
            return True
        needed_bytes = 2 * self._num_parts * len(state.flat.theta) * MAX_FULL_BYTES_PER_WEIGHT
        if state.has_ended or (state.gathers_state and free_memory_bytes() < needed_bytes):
            return False
        with contextlib.suppress(OSError):
            return shutil.disk_usage(self._folder.parent).free >= needed_bytes
        return False

    async def _write(self, state: TrainingState, *, is_full: bool, final: bool = False) -> bool:
        """Write one checkpoint, and set the time of the next. Returns False if writing failed."""
        loop = asyncio.get_running_loop()
        generation = self._generation = self._generation + 1
        ledger = self._facts.trained.state
        notes = notes_to_save(self._facts)

        may_overlap = not final and has_own_memory(state.flat.theta.device)
        run = self._compute.run_beside_steps if may_overlap else self._compute.run

        def save(tensors: dict[str, Tensor], meta: dict[str, Any]) -> None:
            save_checkpoint(self._folder, tensors, meta | notes, generation=generation)

        def take(may_stage: bool) -> _Taken:
            # Without staging, this runs inside the block of `write`, on the same thread.
            with spending("checkpoints") if may_stage else contextlib.nullcontext():
                tensors, meta = state.checkpoint() if is_full else state.weights_only_checkpoint()
                if (staged := state.stage(tensors) if may_stage else None) is None:
                    save(tensors, meta)
            return _Taken(tensors, copy.deepcopy(meta), staged, state.num_changes, _version(state, notes))

        def write() -> tuple[float, int]:
            with spending("checkpoints") as block:
                taken = self._compute.between_steps(take, self._compute.is_beside_steps)
                if taken.staged is not None:
                    save(taken.tensors | taken.staged.take(), taken.meta)
            self._num_saved_changes = taken.num_changes
            self._saved_in_full = taken.version if is_full else None
            self.saved_ledger = ledger
            return block.seconds, sum(tensor.nbytes for tensor in taken.tensors.values())

        self._next_at_s = self._overdue_at_s = float("inf")  # no second save begins meanwhile
        pause_s, overdue_in_s = 0.0, MAX_LOST_TRAINING_S
        seconds = None
        try:
            seconds, num_bytes = await run(write)
            pause_s = self._num_parts * max(seconds / SAVING_FRACTION, num_bytes / BYTES_PER_S)
        except CheckpointError as error:
            self.report_failure(str(error))
            if is_full:
                self._weights_only_until_s, overdue_in_s = loop.time() + MAX_LOST_TRAINING_S, 0.0
        finally:
            self._next_at_s = loop.time() + min(pause_s, MAX_LOST_TRAINING_S)
            self._overdue_at_s = loop.time() + overdue_in_s
        if may_overlap:  # after an error, the copies are garbage that its traceback keeps alive
            await self._compute.run(release_freed_memory if seconds is None else release_pinned_memory)
        if seconds is None:
            return False
        if is_full:
            # The next full save is tried within a day, because the disk may only have been busy.
            self._weights_only_until_s = loop.time() + min(pause_s, DAY_S)
        self._events.detail("checkpoint_saved", seconds=round(seconds, 3))
        return True

    def report_failure(self, reason: str) -> None:
        """Warn the owner that a checkpoint could not be saved."""
        text = f"Could not save a checkpoint: {reason}"
        self._events.warn("checkpoint_failed", text, until=["checkpoint_saved"], reason=reason)


def _is_large(state: TrainingState) -> bool:
    return len(state.flat.theta) > SMALL_MODEL_WEIGHTS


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

"""The list of the checkpoints that the bootstrap node has approved, and which of them are kept.

The list is the file `approved.json` in the run's folder; the weights are blobs. Change it only while the control file is
locked. Older checkpoints are kept ever more sparsely, so that the organiser can go back a little or a long way.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from pydantic import BaseModel, ConfigDict, TypeAdapter

from node.storage.layout import RunFile
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId
from protocol.run.control import Approved, Control, FinalModel
from protocol.run.records import LocalLosses
from protocol.run.round_times import PaceChange

MAX_KEPT = 32


class KeptCheckpoint(BaseModel):
    """One approved checkpoint on the organiser's disk."""

    model_config = ConfigDict(frozen=True)

    approved: Approved
    approved_at_s: float
    size_bytes: int
    source: str
    """The name of the invitation whose peer has published it."""
    is_from_trusted: bool
    is_discarded: bool = False
    """Whether the run has gone back to another checkpoint, by a rollback or at its end. It is kept, so that this can be undone."""
    pace_changes: list[PaceChange] | None = None
    """The control record's changes of pace when the checkpoint was discarded."""
    final: FinalModel | None = None
    """A copy from the control record, in case that is lost."""
    is_damaged: bool = False
    """Whether one of its blobs is damaged. It stays in the list, because those of the other stages are intact."""

    @property
    def is_usable(self) -> bool:
        """Whether it is neither discarded nor damaged."""
        return not (self.is_discarded or self.is_damaged)

    def loss(self, local: LocalLosses | None) -> float | None:
        """The checkpoint's loss on local data; without `local`, its loss on the organiser's text."""
        return self.approved.loss if local is None else local.of(self.approved.parts[0].root)

    def is_in(self, store: BlobStore) -> bool:
        """Whether the store has all its parts."""
        return all(store.has(BlobId(part.root)) for part in self.approved.parts)


_LIST = TypeAdapter(list[KeptCheckpoint])


def read_approved(folder: Path) -> list[KeptCheckpoint]:
    """The kept checkpoints of a run, oldest first.

    Raises:
        UserError: the list cannot be read.
    """
    consequence = "the bootstrap node begins a new list with the current checkpoint; it deletes none of the older ones"
    try:
        return load_state(folder / RunFile.APPROVED, _LIST.validate_json, consequence=consequence) or []
    except OSError as error:
        raise UserError(f"cannot read {folder / RunFile.APPROVED}: {error.strerror}; check its permissions") from None


def write_approved(folder: Path, checkpoints: Sequence[KeptCheckpoint]) -> None:
    """Replace the list. Raises OSError if that fails."""
    # Only the checkpoint in the control record has a quantized copy. After a rollback, all peers get exact weights.
    copies = {"__all__": {"approved": {"parts": {"__all__": {"quantized"}}}}}
    write_state(folder / RunFile.APPROVED, _LIST.dump_json(list(checkpoints), indent=1, exclude=copies))


def current(checkpoints: Sequence[KeptCheckpoint]) -> KeptCheckpoint | None:
    """The newest usable checkpoint."""
    return next((checkpoint for checkpoint in reversed(checkpoints) if checkpoint.is_usable), None)


def best(checkpoints: Sequence[KeptCheckpoint], local: LocalLosses | None = None) -> KeptCheckpoint | None:
    """The usable checkpoint with the lowest `KeptCheckpoint.loss`."""
    measured = [checkpoint for checkpoint in checkpoints if checkpoint.is_usable and checkpoint.loss(local) is not None]
    return min(measured, key=lambda checkpoint: checkpoint.loss(local) or 0.0, default=None)


def discarded(checkpoint: KeptCheckpoint, control: Control) -> KeptCheckpoint:
    """The entry of a checkpoint after the run has gone back to earlier weights."""
    changes = {"is_discarded": True, "pace_changes": control.pace_changes}
    return checkpoint if checkpoint.is_discarded else checkpoint.model_copy(update=changes)


def with_current(
    checkpoints: Sequence[KeptCheckpoint],
    target: KeptCheckpoint,
    *,
    control: Control,
    is_ahead: Callable[[KeptCheckpoint], bool] = lambda _: False,
) -> list[KeptCheckpoint]:
    """The list in which a new or a kept checkpoint is the current one. Later ones are discarded, and so are those ahead of it."""
    kept = list(checkpoints) if target in checkpoints else [*checkpoints, target]
    place = kept.index(target)
    kept = [discarded(old, control) if number > place or is_ahead(old) else old for number, old in enumerate(kept)]
    kept[place] = target.model_copy(update={"is_discarded": False, "pace_changes": None, "final": control.final})
    return kept


def of_round(checkpoints: Sequence[KeptCheckpoint], round: int) -> KeptCheckpoint:
    """The checkpoint of a round; a discarded one only if there is no other.

    Raises:
        UserError: none is kept.
    """
    fitting = [
        checkpoint for checkpoint in checkpoints if checkpoint.approved.round == round and not checkpoint.is_damaged
    ]
    if not fitting:
        raise UserError(f"no checkpoint of round {round} is kept here; `llm-node checkpoints` lists them")
    return current(fitting) or fitting[-1]


def thin_out(
    checkpoints: Sequence[KeptCheckpoint],
    *,
    budget_bytes: int,
    time_of: Callable[[int], int] = int,
    local: LocalLosses | None = None,
) -> list[KeptCheckpoint]:
    """The checkpoints to keep.

    Three are kept even beyond the budget: the current one, the best one, and the newest one from a trusted peer. Of the
    others, unusable ones go first, and then the one that leaves the smallest gap in relation to its age.

    Args:
        time_of: converts a round to the time at which it begins, in steps of `sync.planned_round_s`.
        local: see `best`.
    """
    kept = list(checkpoints)
    protected = [
        current(kept),
        best(kept, local),
        current([checkpoint for checkpoint in kept if checkpoint.is_from_trusted]),
    ]
    while len(kept) > MAX_KEPT or sum(checkpoint.size_bytes for checkpoint in kept) > budget_bytes:
        spare = [place for place, checkpoint in enumerate(kept) if checkpoint not in protected]
        if not spare:
            break
        del kept[min(spare, key=lambda place: (kept[place].is_usable, _relative_gap(kept, place, time_of)))]
    return kept


def _relative_gap(kept: Sequence[KeptCheckpoint], place: int, time_of: Callable[[int], int]) -> float:
    """The time between the two neighbours of `kept[place]`, divided by the age of the newer neighbour."""
    rounds = [0, *(time_of(checkpoint.approved.round) for checkpoint in kept)]
    before, after = rounds[place], rounds[min(place + 2, len(kept))]
    return (after - before) / (1 + max(rounds) - after)

"""The list of the checkpoints that the organiser's node has approved, and which of them are kept.

The list is the file `approved.json` in the run's folder; the weights are blobs. Change it only while the control file is
locked. Older checkpoints are kept ever more sparsely, so that the organiser can go back a little or a long way.
"""

from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel, ConfigDict, TypeAdapter

from protocol.control import Approved
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically

MAX_KEPT = 32
_FILE = "approved.json"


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
    """Whether the run was rolled back to an earlier checkpoint. It is kept, so that the rollback can be undone."""


_LIST = TypeAdapter(list[KeptCheckpoint])


def read_approved(folder: Path) -> list[KeptCheckpoint]:
    """The kept checkpoints of a run, oldest first.

    Raises:
        UserError: the list cannot be read.
    """
    try:
        return _LIST.validate_json((folder / _FILE).read_bytes())
    except FileNotFoundError:
        return []
    except (OSError, ValueError):
        raise UserError(f"{folder / _FILE} cannot be read; restore it from a backup, or move it away") from None


def write_approved(folder: Path, checkpoints: Sequence[KeptCheckpoint]) -> None:
    """Replace the list. Raises OSError if that fails."""
    write_atomically(folder / _FILE, [_LIST.dump_json(list(checkpoints), indent=1)])


def current(checkpoints: Sequence[KeptCheckpoint]) -> KeptCheckpoint | None:
    """The newest checkpoint that is not discarded."""
    return next((each for each in reversed(checkpoints) if not each.is_discarded), None)


def best(checkpoints: Sequence[KeptCheckpoint]) -> KeptCheckpoint | None:
    """The checkpoint with the lowest loss that is not discarded."""
    measured = [each for each in checkpoints if not each.is_discarded and each.approved.loss is not None]
    return min(measured, key=lambda each: each.approved.loss or 0.0, default=None)


def of_round(checkpoints: Sequence[KeptCheckpoint], round: int) -> KeptCheckpoint:
    """The checkpoint of a round; a discarded one only if there is no other.

    Raises:
        UserError: none is kept.
    """
    fitting = [each for each in checkpoints if each.approved.round == round]
    if not fitting:
        raise UserError(f"no checkpoint of round {round} is kept here; `llm-node checkpoints` lists them")
    return current(fitting) or fitting[-1]


def thinned(checkpoints: Sequence[KeptCheckpoint], *, budget_bytes: int) -> list[KeptCheckpoint]:
    """The checkpoints to keep.

    Three are kept even beyond the budget: the current one, the best one, and the newest one from a trusted peer. Of the
    others, discarded ones go first, and then the one that leaves the smallest gap in relation to its age.
    """
    kept = list(checkpoints)
    protected = [current(kept), best(kept), current([each for each in kept if each.is_from_trusted])]
    while len(kept) > MAX_KEPT or sum(each.size_bytes for each in kept) > budget_bytes:
        spare = [place for place, each in enumerate(kept) if each not in protected]
        if not spare:
            break
        del kept[min(spare, key=lambda place: (not kept[place].is_discarded, _relative_gap(kept, place)))]
    return kept


def _relative_gap(kept: Sequence[KeptCheckpoint], place: int) -> float:
    """The rounds between the two neighbours of `kept[place]`, divided by the age of the newer neighbour in rounds."""
    rounds = [0, *(each.approved.round for each in kept)]
    before, after = rounds[place], rounds[min(place + 2, len(kept))]
    return (after - before) / (1 + max(rounds) - after)

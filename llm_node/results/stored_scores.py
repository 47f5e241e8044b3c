"""The scores that `train` and `evaluate` have measured for a run. `llm-node runs` shows them without loading a model."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel, TypeAdapter

from node.storage.layout import RunFile
from protocol.helpers.state_files import load_state, write_state

GENERAL = "general questions"
"""Takes the place of the data's name for the questions of forgetting.py."""


class StoredScore(BaseModel):
    """The latest result on the data with this name.

    Attributes:
        place: where a file or folder is, because two can have one name. Empty if the name says that.
        round: that of the measured weights.
        loss: in nats per token, or with DPO per pair; None if there is no finite one.
        asked: the number of scored answers, of which `right` were correct.
    """

    data: str
    place: str = ""
    round: int
    loss: float | None = None
    right: int = 0
    asked: int = 0


_SCORES = TypeAdapter(list[StoredScore])


def read_scores(folder: Path) -> list[StoredScore]:
    """The scores of the run in this folder; empty if their file is missing or damaged."""
    with contextlib.suppress(OSError):
        path = folder / RunFile.SCORES
        return load_state(path, _SCORES.validate_json, consequence="these scores are forgotten", is_cache=True) or []
    return []


def note_scores(folder: Path, scores: Sequence[StoredScore]) -> None:
    """Replace the earlier scores on the same data. A home that cannot be written stays as it is."""
    latest = {(score.data, score.place): score for score in (*read_scores(folder), *scores)}
    with contextlib.suppress(OSError):
        write_state(folder / RunFile.SCORES, _SCORES.dump_json([*latest.values()]), is_cache=True)

"""Divides a large dataset into parts. `init` prepares the first, and the bootstrap node the others (later_parts.py).

A document of a local source belongs to a part by its hash. So each part is a fair sample, and duplicates meet in one part.
The price is that the source is read again for each part, which is much faster than tokenising it. A download is divided by
position instead. Parts grow quickly, so there are few of them.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from pydantic import BaseModel, ValidationError

from bootstrap.creation.run_sources import RunSource
from model.data.reading.options import ReadOptions
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically

FIRST_PART_TOKENS = 1 << 26
_MIN_FIRST_FRACTION = 1 / 256
_MAX_FIRST_FRACTION = 1 / 4
_MIN_SOURCE_FRACTION = 1 / 32
"""A source's smallest fraction of FIRST_PART_TOKENS. Each source needs enough documents in the first part for
its portion of the held-out set."""
_MAX_TOKENS = 10**11
"""More might not fit into a data plan."""
_GROWTH = 4
_MAX_PART_FRACTION = 1 / 8
"""A restart loses the work on one part."""


class PartsJob(BaseModel):
    """What the bootstrap node needs to prepare the later parts. It stays on the organiser's machine."""

    sources: list[RunSource]
    reading: ReadOptions
    max_chars: int
    extents: list[float]
    """For each trained source, what all parts together take: a fraction of its hashes, or the characters of a download."""
    first_fraction: float
    epochs: float | None = None
    """The run's length, if it follows the size of the data."""

    def next_fraction(self, fraction: float) -> float:
        """Where the part ends that begins at this fraction of the data."""
        end = _GROWTH * fraction
        if not self.sources[0].source.is_remote:  # each part downloads all earlier ones again
            end = min(end, fraction + _MAX_PART_FRACTION)
        return end if end < 1.0 - _MAX_PART_FRACTION / 2 else 1.0

    def save(self, path: Path) -> None:
        """Raises UserError if the file cannot be written."""
        absolute = self.model_copy(update={"sources": [*map(_with_absolute_path, self.sources)]})
        try:
            write_atomically(path, [absolute.model_dump_json().encode()])
        except OSError as error:
            raise UserError(f"cannot write {path}: {error.strerror}; free some space there") from None


def first_fraction(source_tokens: Sequence[float]) -> float:
    """The fraction of the first part in sources of these sizes; 1 if they are prepared at once."""
    total = sum(source_tokens)
    fraction = max(
        FIRST_PART_TOKENS / total, _MIN_SOURCE_FRACTION * FIRST_PART_TOKENS / min(source_tokens), _MIN_FIRST_FRACTION
    )
    return fraction if fraction <= _MAX_FIRST_FRACTION and total <= _MAX_TOKENS else 1.0


def move_sources(path: Path, moves: Mapping[str, str]) -> None:
    """Give the sources of a saved `PartsJob` their new absolute paths. Raises UserError if the file cannot be written."""
    try:
        job = PartsJob.model_validate_json(path.read_bytes())
    except OSError, ValidationError:  # most runs have none, and later_parts.py reports a damaged one
        return
    for number, use in enumerate(job.sources):
        if use.source.location in moves:
            job.sources[number] = use._replace(source=replace(use.source, location=moves[use.source.location]))
    job.save(path)


def _with_absolute_path(use: RunSource) -> RunSource:
    if use.source.is_remote or use.source.location == "stdlib":
        return use
    return use._replace(source=replace(use.source, location=os.path.abspath(use.source.location)))

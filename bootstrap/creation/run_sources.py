"""From `--data` and `--heldout` to the sources that a new run trains on and tests on."""

import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from model.data.reading.sources import Source, parse_sources
from model.data.reading.splits import SPLIT_NAMES
from protocol.errors import DataError, UserError
from protocol.run.manifest import MAX_SOURCES


class RunSource(NamedTuple):
    """A source and its use.

    Attributes:
        is_tested: whether it gives tokens to the held-out set.
        split_of: for a held-out split, the index of the source with the train split.
    """

    source: Source
    is_trained: bool
    is_tested: bool
    split_of: int | None = None


def run_sources(data: Sequence[str], heldout: str | None, *, memorize: bool = False) -> list[RunSource]:
    """The sources of `data`, and then those that are only held out. With `memorize`, none of `data` is tested.

    Raises:
        UserError: the options contradict each other.
        DataError: a source does not exist.
    """
    if "local" in data and len(data) > 1:
        raise UserError("--data local cannot be mixed with other data; use only one of them")
    if memorize and heldout is not None and "local" not in data:
        raise UserError("--memorize measures the loss on the training data, so it excludes --heldout; use only one")
    if "local" in data and heldout is None:
        raise UserError("a run with --data local needs text for testing the model; name public text with --heldout")
    trained = [] if "local" in data else parse_sources(data)
    splits = {} if memorize else _heldout_splits(trained, heldout)
    if heldout is None or splits:
        sources = [
            RunSource(source, is_trained=True, is_tested=index not in splits and not memorize)
            for index, source in enumerate(trained)
        ]
        sources += [
            RunSource(source, is_trained=False, is_tested=True, split_of=index) for index, source in splits.items()
        ]
    else:
        sources = [RunSource(source, is_trained=True, is_tested=False) for source in trained]
        sources.append(RunSource(_heldout_source(heldout), is_trained=False, is_tested=True))
    if len(sources) > MAX_SOURCES:
        raise UserError(f"a run can have at most {MAX_SOURCES} sources; put files of one kind into a folder")
    return sources


def _heldout_splits(trained: Sequence[Source], heldout: str | None) -> dict[int, Source]:
    """The held-out split of each source that has one, by the index of the source."""
    name = heldout or "validation"
    if not _is_split_name(name):
        return {}
    splits: dict[int, Source] = {}
    for index, source in enumerate(trained):
        if (heldout and source.is_on_hub) or SPLIT_NAMES.get(name) in source.folder_splits():
            split = source.with_split(name)
            is_used = any(other.with_split(name) == other for other in trained if other.location == source.location)
            if not is_used and split not in splits.values():
                splits[index] = split
    return splits


def _is_split_name(name: str) -> bool:
    return name in SPLIT_NAMES or (bool(re.fullmatch(r"\w+", name)) and name != "stdlib" and not os.path.exists(name))


def _heldout_source(argument: str) -> Source:
    if _is_split_name(argument) and not os.path.exists(argument):
        raise UserError(
            f"--heldout {argument} is neither a path nor an untrained split of --data; name a file, a folder, or "
            "owner/name,split=NAME"
        )
    try:
        return parse_sources([argument])[0].preferring("validation", "test")
    except DataError as error:
        raise DataError(str(error).replace("--data", "--heldout")) from None

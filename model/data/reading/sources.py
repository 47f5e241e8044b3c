"""From the arguments of `--data` to documents.

A source is a file, a folder, an http or https address, a dataset on the Hugging Face Hub, or `stdlib`. It may end with
a weight, as in `books:0.3`. `owner/name` means the Hub only if it does not look like a mistyped path, and
`hf:owner/name` always does. `,split=NAME` chooses a split of a folder or of a dataset on the Hub.
"""

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import urlsplit

from model.data.documents import Document
from model.data.reading.columns import check_filtered_columns
from model.data.reading.hub import HUB_NAME, read_hub
from model.data.reading.local import folder_splits, read_local
from model.data.reading.options import DEFAULT_READING, ReadOptions
from model.data.reading.readers import RECORD_SUFFIXES, format_suffix
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.splits import SPLIT_NAMES
from model.data.reading.stdlib import iter_stdlib
from model.data.reading.streams import COMPRESSED_SUFFIXES
from model.data.reading.web import file_name, read_address
from protocol.errors import DataError
from protocol.helpers.safe_text import escaped

_STDLIB = "stdlib"
_HUB_PREFIX = "hf:"
_ADDRESS = re.compile("https?://", re.IGNORECASE)
_MAX_NAME_CHARS = 128
_NUM_REASONS_SHOWN = 3


@dataclass(frozen=True, slots=True)
class Source:
    """One argument of `--data`.

    Attributes:
        location: a path, an address, `hf:` and the name of a dataset, or `stdlib`.
        weight: its share of the tokens, relative to the other sources.
        split: of a folder (splits.py). That of a dataset on the Hub is a part of its location.
    """

    location: str
    weight: float | None = None
    split: str = ""

    @property
    def name(self) -> str:
        """A short name that can be published. It has no parent folders, credentials or query."""
        if _ADDRESS.match(self.location):
            name = file_name(self.location)
        elif self.is_on_hub:
            name = self.location.removeprefix(_HUB_PREFIX)
        else:
            name = os.path.basename(os.path.abspath(self.location)) or "/"
        return escaped(f"{name},split={self.split}" if self.split else name, _MAX_NAME_CHARS)

    @property
    def is_remote(self) -> bool:
        """Whether each reading downloads it."""
        return self.is_on_hub or bool(_ADDRESS.match(self.location))

    @property
    def is_on_hub(self) -> bool:
        return self.location.startswith(_HUB_PREFIX)

    def folder_splits(self) -> set[str]:
        """Empty unless it is a folder with splits."""
        return (
            folder_splits(Path(self.location)) if self.location != _STDLIB and os.path.isdir(self.location) else set()
        )

    def with_split(self, name: str) -> "Source":
        """Another split of the same folder, or of the same dataset on the Hub."""
        if self.is_on_hub:
            return replace(self, location=f"{re.sub(',split=[^,]*', '', self.location)},split={name}")
        return replace(self, split=SPLIT_NAMES.get(name, name))

    def preferring(self, *names: str) -> "Source":
        """The first of these splits that a folder has, unless a split is chosen already."""
        splits = set() if self.split else self.folder_splits()
        return next((self.with_split(name) for name in names if name in splits), self)


def parse_sources(arguments: Sequence[str]) -> list[Source]:
    """The sources that the arguments name. Nothing is downloaded.

    Raises:
        DataError: a path does not exist, or the weights are not valid.
    """
    sources = [_parse(argument) for argument in arguments]
    unweighted = [source for source in sources if source.weight is None]
    if 0 < len(unweighted) < len(sources):
        raise DataError(f"{unweighted[0].name} has no weight; give a weight like :0.3 to every --data, or to none")
    return sources


def _parse(argument: str) -> Source:
    if not argument.strip():
        raise DataError("--data is empty; give a file, a folder, a Hub dataset or an https address")
    location, weight = _split_weight(argument)
    folder, _, split = location.rpartition(",split=")
    if os.path.isdir(os.path.expanduser(folder)):
        source = Source(_checked_location(folder), weight).with_split(split)
        if source.split not in (splits := source.folder_splits()):
            remedy = f"choose one of: {', '.join(sorted(splits))}" if splits else "name a file or a subfolder"
            raise DataError(f"{escaped(folder)} has no split {escaped(split)}; {remedy}")
    else:
        source = Source(_checked_location(location), weight)
    if weight is not None and not 1e-9 <= weight <= 1e15:
        raise DataError(f"the weight of {source.name} is {weight:g}; give a number from 1e-9 to 1e15, as in books:0.3")
    return source


def _split_weight(argument: str) -> tuple[str, float | None]:
    location, _, ending = argument.rpartition(":")
    is_port = (
        _ADDRESS.match(argument) and re.fullmatch(r"[^/]+//([^/]*@)?(\[.*]|[^/:]*)", location) and ending.isdigit()
    )
    if not location or is_port or os.path.exists(os.path.expanduser(argument)):
        return argument, None
    try:
        return location, float(ending)
    except ValueError:
        return argument, None


def _checked_location(location: str) -> str:
    if location == _STDLIB:
        return location
    if _ADDRESS.match(location):
        return _checked_address(location)
    path = os.path.expanduser(location)  # the shell does not expand --data=~/books
    if os.path.isfile(path) or os.path.isdir(path):
        return os.path.join(".", path) if path.startswith(_HUB_PREFIX) else path
    shown = escaped(location)
    if os.path.exists(path):
        raise DataError(f"{shown} is not a regular file or a folder; save the data in a file first")
    name = re.sub("^hf:(//datasets/)?", "", location)
    if HUB_NAME.fullmatch(name) and (name != location or not _looks_like_path(name)):
        return _HUB_PREFIX + name
    if "://" in location:
        raise DataError(f"--data cannot read {escaped(location.partition('://')[0])}:// addresses; use https or a path")
    hub_form = f"hf:{name}" if HUB_NAME.fullmatch(name) else "owner/name[,config=NAME][,split=NAME]"
    raise DataError(f"{shown} does not exist; give a file or a folder, or write {hub_form} for a dataset on the Hub")


def _checked_address(address: str) -> str:
    try:
        parts = urlsplit(address)
        if parts.hostname and parts.port != 0:
            return address
    except ValueError:
        pass
    raise DataError("an address in --data has no valid host or port; write it like https://example.org/train.jsonl")


def _looks_like_path(name: str) -> bool:
    has_suffix = format_suffix(name) in (*RECORD_SUFFIXES, ".txt", ".md") or name.endswith(COMPRESSED_SUFFIXES)
    return has_suffix or os.path.lexists(name.partition("/")[0])


def read_source(
    source: Source, report: ReadReport | None = None, *, reading: ReadOptions = DEFAULT_READING
) -> Iterator[Document]:
    """The documents of a source, always in the same order. Memory use does not grow with its size.

    Args:
        report: is filled in while the documents are read.

    Yields:
        Conversations, and texts of at most `DOCUMENT_CHARS` characters and one more line.

    Raises:
        DataError: the source cannot be read, or it has no usable record.
    """
    report = report or ReadReport()
    is_empty = True
    try:
        for document in _documents(source, report, reading):
            is_empty = False
            yield document
    except UnusableFileError as error:
        raise DataError(f"cannot read {source.name}: {error}") from None
    except OSError as error:
        raise DataError(f"cannot read {source.name}: {error.strerror}; check the path and its permissions") from None
    if is_empty:
        reasons = " | ".join(report.skipped_lines()[:_NUM_REASONS_SHOWN])
        remedy = reasons or "it is empty; give --data files with text or conversations"
        raise DataError(f"{source.name} has no usable record: {remedy}")


def _documents(source: Source, report: ReadReport, reading: ReadOptions) -> Iterator[Document]:
    location = source.location
    if location == _STDLIB:
        check_filtered_columns(reading, records=[])
        return iter_stdlib(report)
    if _ADDRESS.match(location):
        return read_address(location, report, reading=reading)
    if location.startswith(_HUB_PREFIX):
        return read_hub(location.removeprefix(_HUB_PREFIX), report, reading=reading)
    return read_local(Path(location), report, reading=reading, split=source.split)

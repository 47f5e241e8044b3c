"""From the arguments of `--data` to documents.

A source is a file, a folder, an http or https address, a dataset on the Hugging Face Hub, or `stdlib`. It may end with
a weight, as in `books:0.3`. `owner/name` means the Hub only if it does not look like a mistyped path, and
`hf:owner/name` always does. `,split=NAME` chooses a split of a folder or of a dataset on the Hub.

This file also reads the Hub (`read_hub`) and Python's standard library (`iter_stdlib`). readers.py reads files.
"""

import gc
import os
import re
import sysconfig
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from model.data.documents import Document
from model.data.reading.arrow_values import ArrowValues
from model.data.reading.columns import Row
from model.data.reading.folders import iter_paths
from model.data.reading.local import folder_splits, read_local
from model.data.reading.office import DOCUMENT_SUFFIXES
from model.data.reading.options import DEFAULT_READING, ReadOptions
from model.data.reading.parquet_rows import require_extra
from model.data.reading.readers import RECORD_SUFFIXES, format_suffix
from model.data.reading.records import note_no_columns, read_records
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.splits import SPLIT_NAMES
from model.data.reading.streams import COMPRESSED_SUFFIXES
from model.data.reading.text import decode, read_text
from model.data.reading.web import file_name, read_address
from protocol.errors import DataError
from protocol.helpers.safe_text import escaped

_STDLIB = "stdlib"
_HUB_PREFIX = "hf:"
_ADDRESS = re.compile("https?://", re.IGNORECASE)
_MAX_NAME_CHARS = 128
_NUM_REASONS_SHOWN = 3
HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(,(config|split)=[^,:]+){0,2}", re.ASCII)
_NUM_NAMES_SHOWN = 12
_ARROW_STOP_S = 0.3
# Poor training text: installed packages, tests, and modules that only hold generated tables.
_SKIPPED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__", "test", "tests", "encodings"})
_SKIPPED_FILES = ("_sysconfigdata", "topics.py")


@dataclass(frozen=True, slots=True)
class Source:
    """One argument of `--data`.

    Attributes:
        location: a path, an address, `hf:` and the name of a dataset, or `stdlib`.
        weight: its fraction of the tokens, relative to the other sources.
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

    def with_split(self, name: str) -> Source:
        """Another split of the same folder, or of the same dataset on the Hub."""
        if self.is_on_hub:
            return replace(self, location=f"{re.sub(',split=[^,]*', '', self.location)},split={name}")
        return replace(self, split=SPLIT_NAMES.get(name, name))

    def preferring(self, *names: str) -> Source:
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
    has_suffix = format_suffix(name) in (*RECORD_SUFFIXES, *DOCUMENT_SUFFIXES, ".txt", ".md") or name.endswith(
        COMPRESSED_SUFFIXES
    )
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
        note_no_columns(_STDLIB, report, reading=reading)
        return iter_stdlib(report)
    if _ADDRESS.match(location):
        return read_address(location, report, reading=reading)
    if location.startswith(_HUB_PREFIX):
        return read_hub(location.removeprefix(_HUB_PREFIX), report, reading=reading)
    return read_local(Path(location), report, reading=reading, split=source.split)


def read_hub(name: str, report: ReadReport, *, reading: ReadOptions) -> Iterator[Document]:
    """Stream a dataset from the Hugging Face Hub. Its stored size is not known, so `report.total_bytes` is not set.

    A dataset is written as `owner/name`, optionally followed by `,config=NAME` and `,split=NAME`.

    Raises:
        UnusableFileError: the dataset cannot be found or read.
    """
    require_extra("datasets", f"reading {name} from the Hugging Face Hub")
    start_bytes = report.done_bytes - report.num_bytes
    rows = _rows(name, reading)
    try:
        for document in read_records(rows, name, report, reading=reading, is_named=True):
            report.done_bytes = start_bytes + report.num_bytes
            yield document
    except BaseException:
        # Arrow's threads abort the process if they still use a Python file at its exit. They cannot be joined.
        rows.close()
        gc.collect()
        time.sleep(_ARROW_STOP_S)
        raise


def _rows(name: str, reading: ReadOptions) -> Generator[Row]:
    try:
        dataset = _open(name)
        values = ArrowValues(dataset.features.arrow_schema if dataset.features else None, reading)
        for number, row in enumerate(dataset, 1):
            yield number, values.restore(row)
    except UnusableFileError:
        raise
    except Exception as error:  # `datasets` passes on the errors of its HTTP library and of every format's reader
        raise UnusableFileError(_explain(error)) from None


def _open(name: str) -> Any:
    import datasets

    repository, *options = name.split(",")
    chosen = dict(option.split("=", 1) for option in options)
    datasets.disable_progress_bars()
    splits = datasets.load_dataset(repository, chosen.get("config"), streaming=True)
    split = chosen.get("split", "train")
    if split not in splits:
        names = escaped(", ".join(list(splits)[:_NUM_NAMES_SHOWN]))
        raise UnusableFileError(f"no split {split}; add ,split=NAME to its name, with one of: {names}")
    return splits[split].decode(False) if splits[split].features else splits[split]  # images and sounds stay encoded


def _explain(error: Exception) -> str:
    message = " ".join(str(error).split()) or type(error).__name__
    if "Config name is missing" in message or "BuilderConfig" in message:
        names = escaped(message.partition("[")[2].partition("]")[0].replace("'", ""), 200)
        return f"no such config, or none was chosen; add ,config=NAME to its name, with one of: {names}"
    if "is a gated dataset" in message or type(error).__name__ == "GatedRepoError":
        return "it needs its owner's permission; ask for it on huggingface.co, then run `hf auth login`"
    if type(error).__name__ in ("DatasetNotFoundError", "RepositoryNotFoundError"):
        return "neither a path nor a dataset on the Hugging Face Hub; check its spelling, or run `hf auth login`"
    return f"reading from the Hugging Face Hub failed ({escaped(message, 200)}); try again, or download its files"


def iter_stdlib(report: ReadReport | None = None) -> Iterator[str]:
    """The sources of the standard library, and the language reference that `help()` shows: about 13 million characters.

    Yields:
        Texts of at most `DOCUMENT_CHARS` characters and one more line.

    Raises:
        DataError: this Python has no readable standard library.
    """
    report = report or ReadReport()
    root = Path(sysconfig.get_path("stdlib"))
    paths = iter_paths(root, ReadReport(), lambda path: path.name not in _SKIPPED_FOLDERS) if root.is_dir() else ()
    sizes = {path: path.stat().st_size for path in paths if _is_included(path)}
    if not sizes:
        raise DataError(f"no Python sources below {root}; give --data a folder of your own")
    report.total_bytes = report.done_bytes + sum(sizes.values())
    for path, size in sizes.items():
        with suppress(OSError, UnusableFileError), path.open("rb") as binary, decode(binary) as file:
            yield from read_text(file, path.name, report, is_public=True)
            report.num_files += size > 0
        report.done_bytes += size
    for topic in _topics():
        report.num_records += 1
        report.num_bytes += len(topic.encode())
        yield topic


def _is_included(path: Path) -> bool:
    # Symbolic links lead to files that a distribution or an administrator has added. They differ between machines.
    return path.suffix == ".py" and not path.name.startswith(_SKIPPED_FILES) and not path.is_symlink()


def _topics() -> Iterator[str]:
    try:
        from pydoc_data.topics import topics  # 0.8 MB of prose; some distributions leave it out
    except ImportError:
        return
    for name in sorted(topics):
        yield topics[name]

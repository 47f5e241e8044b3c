"""Reads a file or a folder on this machine.

One unusable file does not end the reading of a folder, since folders of source code hold all kinds of files. It is
skipped, and the report names it. A missing library does end it, unless only a few of the files are documents.
"""

import re
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from model.data.documents import Document, SourcePlace
from model.data.reading.exclusions import IGNORED, Exclusions
from model.data.reading.folders import iter_paths
from model.data.reading.office import DOCUMENT_SUFFIXES, OTHER_FORMATS, OfficeReader
from model.data.reading.options import ReadOptions
from model.data.reading.readers import RECORD_SUFFIXES, InputFile, format_suffix, read_file
from model.data.reading.report import MissingLibraryError, ReadReport, UnusableFileError
from model.data.reading.splits import find_splits, split_of
from model.data.reading.streams import CHUNK_BYTES
from model.data.reading.text import BINARY
from model.data.symbolic_links import leads_outside
from protocol.errors import DataError

_DESCRIPTION = re.compile(
    r"(readme|licen[sc]e|copying|notice|citation|changelog|datasheet|(md5|sha\d+|check)sums?)(\.(md|txt|rst|cff|bib))?"
    r"|(dataset_infos?|dataset_dict|state|croissant|datapackage|(dataset-)?metadata)\.(json|ya?ml)",
    re.IGNORECASE,
)
_LISTED_SUFFIXES = frozenset({*DOCUMENT_SUFFIXES, *OTHER_FORMATS, ".txt", ".csv", ".tsv", ".xlsx"})
"""The user probably meant to train on such files, so the report lists those that are skipped."""
_DATA_SUFFIXES = _LISTED_SUFFIXES | {*RECORD_SUFFIXES, ".md", ".arrow", ".zip", ".tar"}
_HUB_CARD = re.compile(rb"---\r?\n(.*\n)*?(dataset_info|configs|task_categories|size_categories):")
_FEW_DOCUMENTS_FRACTION = 0.2
_MAX_MEASURED_FILES = 50_000


class _Survey(NamedTuple):
    """What a folder holds.

    Attributes:
        is_dataset: it has a card from the Hugging Face Hub, or more bytes in records than in plain text.
        num_files: without those that describe the folder.
        num_documents: the files that need the extra `documents`.
    """

    total_bytes: int
    is_dataset: bool
    num_files: int
    num_documents: int


def read_local(path: Path, report: ReadReport, *, reading: ReadOptions, split: str = "") -> Iterator[Document]:
    """The documents of a file, or of all files in a folder and its subfolders.

    Args:
        split: the only one that is read if the folder has splits; train by default.

    Raises:
        UnusableFileError: `path` is a file that cannot be read completely.
    """
    with closing(OfficeReader(report)) as office:
        if path.is_dir():
            yield from _read_folder(path, report, reading=reading, split=split, office=office)
        else:
            report.total_bytes = report.done_bytes + _size_bytes(path)
            yield from _read(path, path.name, report, reading=reading, is_named=True, office=office)


def _read_folder(
    path: Path, report: ReadReport, *, reading: ReadOptions, split: str, office: OfficeReader
) -> Iterator[Document]:
    split = split or ("train" if folder_splits(path) else "")
    survey = _survey(path, split)
    report.total_bytes = report.done_bytes + survey.total_bytes
    for file in _paths(path, report, split, measures_ignored=True):
        name = str(file.relative_to(path))
        size_bytes = _size_bytes(file)
        end_bytes = report.done_bytes + size_bytes
        start_bytes = report.num_bytes
        try:
            if survey.is_dataset and _DESCRIPTION.fullmatch(file.name):
                report.skip("describes the dataset", SourcePlace(name))
            else:
                report.losses.file_bytes.add(size_bytes)
                yield from _read(file, name, report, reading=reading, is_named=survey.num_files == 1, office=office)
        except (MissingLibraryError, UnusableFileError) as error:
            if (
                isinstance(error, MissingLibraryError)
                and survey.num_documents > _FEW_DOCUMENTS_FRACTION * survey.num_files
            ):
                raise
            report.skip(str(error), SourcePlace(name), is_listed=format_suffix(name) in _LISTED_SUFFIXES)
            if str(error) == BINARY and format_suffix(name) not in _DATA_SUFFIXES:  # pictures and programs are not data
                report.losses.file_bytes.total -= size_bytes
            else:
                report.losses.file_bytes.lose(str(error), size_bytes)
        report.done_bytes = end_bytes
        report.rank_file(name, report.num_bytes - start_bytes)


def data_paths(folder: Path, report: ReadReport, *, measures_ignored: bool = False) -> Iterator[Path]:
    """The files of a folder that are meant as data (exclusions.py), in all splits. The report names the others.

    Args:
        measures_ignored: count ignored data in the report's losses. That is slow for a large ignored folder.
    """
    exclusions = Exclusions(folder)

    def is_included(path: Path) -> bool:
        reason = exclusions.reason(path)
        if reason:
            place = SourcePlace(str(path.relative_to(folder)) + "/" * path.is_dir())
            advice = f"{reason}; to train on it, name it with --data"
            report.skip(advice, place, is_listed=True)
            if reason == IGNORED and measures_ignored and (lost_bytes := _data_bytes(path)):
                cause = f"{place} is {advice}" if path.is_dir() else advice
                report.losses.file_bytes.add(lost_bytes, lost_because=cause)
        return not reason

    return iter_paths(folder, report, is_included)


def _data_bytes(path: Path) -> int:
    """The size of what would be read if the user named this file or folder. Pictures and programs are not data."""
    with suppress(OSError, DataError):
        if path.is_dir():
            return sum(map(_data_bytes, islice(data_paths(path, ReadReport()), _MAX_MEASURED_FILES)))
        with path.open("rb") as file:
            if format_suffix(path.name) in _DATA_SUFFIXES or b"\0" not in file.read(1024):
                return _size_bytes(path)
    return 0


def folder_splits(folder: Path) -> set[str]:
    """The splits into which a folder is divided; usually none."""
    paths = (path for path in data_paths(folder, ReadReport()) if not _DESCRIPTION.fullmatch(path.name))
    return find_splits((path.relative_to(folder), _size_bytes(path)) for path in paths)


def _paths(folder: Path, report: ReadReport, split: str, *, measures_ignored: bool = False) -> Iterator[Path]:
    for path in data_paths(folder, report, measures_ignored=measures_ignored):
        name = path.relative_to(folder)
        found = split_of(name)
        if not split and found in ("validation", "test") and format_suffix(path.name) in RECORD_SUFFIXES:
            report.note(
                f"named like a {found} split, but read because there is no train split; to leave it out, move it",
                str(name),
            )
        if not split or found == split:
            yield path
        elif split == "train" and found:
            report.note(f"the {found} split, which is never trained", str(name))
        elif split == "train":
            reason = "not in the train split; to train on it, name it with --data"
            report.skip(reason, SourcePlace(str(name)))
            if format_suffix(path.name) in _DATA_SUFFIXES and not _DESCRIPTION.fullmatch(path.name):
                report.losses.file_bytes.add(_size_bytes(path), lost_because=reason)


def _read(
    path: Path, name: str, report: ReadReport, *, reading: ReadOptions, is_named: bool, office: OfficeReader
) -> Iterator[Document]:
    try:
        with path.open("rb") as stored:
            chunks = iter(partial(stored.read, CHUNK_BYTES), b"")
            yield from read_file(InputFile(name, chunks, is_named, path), report, reading=reading, office=office)
    except OSError as error:
        raise UnusableFileError(str(error.strerror or error)) from None


def _survey(folder: Path, split: str) -> _Survey:
    total_bytes = record_bytes = other_bytes = num_files = num_documents = 0
    for path in _paths(folder, ReadReport(), split):
        size = _size_bytes(path)
        total_bytes += size
        if not _DESCRIPTION.fullmatch(path.name):
            num_files += 1
            suffix = format_suffix(path.name)
            num_documents += suffix in (*DOCUMENT_SUFFIXES, ".xlsx")
            is_records = suffix in (*RECORD_SUFFIXES, ".arrow") and not path.name.startswith("package")
            record_bytes += size * is_records
            other_bytes += size * (not is_records)
    return _Survey(total_bytes, record_bytes > other_bytes or _has_hub_card(folder), num_files, num_documents)


def _has_hub_card(folder: Path) -> bool:
    card = folder / "README.md"
    with suppress(OSError):
        if card.is_file() and not leads_outside(card, folder):
            with card.open("rb") as file:
                return bool(_HUB_CARD.match(file.read(CHUNK_BYTES)))
    return False


def _size_bytes(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:  # it is reported when the file is opened
        return 0

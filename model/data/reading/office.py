"""Reads PDF, Word, HTML and Excel files, with the libraries of the extra `documents`.

A crafted file of a few kilobytes can make these libraries use all memory, or run for hours. So they run in a child process
(office_worker.py). Its memory, its CPU time and the size of its reply are limited according to the size of the file.
"""

import base64
import hashlib
from collections.abc import Iterator
from io import BytesIO
from typing import NamedTuple, TypedDict

import psutil

from model.data.documents import SourcePlace
from model.data.reading.columns import Row
from model.data.reading.options import FormattedCell
from model.data.reading.report import MissingLibraryError, ReadReport, UnusableFileError
from protocol.errors import DataError
from protocol.helpers.child_process import Child, ChildEndedError
from protocol.helpers.install_hints import require_package

DOCUMENT_SUFFIXES = (".pdf", ".docx", ".html", ".htm", ".xhtml")
OTHER_FORMATS = {
    **dict.fromkeys((".doc", ".odt", ".rtf", ".pages"), ".docx"),
    **dict.fromkeys((".xls", ".xlsb", ".ods", ".numbers"), ".xlsx"),
    **dict.fromkeys((".ppt", ".pptx", ".odp", ".epub", ".mht", ".mhtml"), ".pdf"),
}
"""For formats that are not read, the one to convert them to."""
_LIBRARIES = {
    "pypdfium2": ("PDF", (".pdf",)),
    "mammoth": ("Word", (".docx",)),
    "inscriptis": ("HTML and Word", (".docx", ".html", ".htm", ".xhtml")),
    "openpyxl": ("Excel", (".xlsx",)),
    "xlfmt": ("Excel", (".xlsx",)),
}
_MIB = 2**20
_MAX_FILE_BYTES = 2**30
_SMALL_ARCHIVE_BYTES = 2**24
_MAX_COMPRESSION = 100
"""An archive that is not small is a zip bomb if it unpacks to more than this many times its size."""
# Each limit has a value for an empty file, an increase for each MiB of the file, and a maximum.
_MEMORY_BYTES = 512 * _MIB, 1024 * _MIB, 4096 * _MIB
_CPU_S = 10.0, 120.0, 1200.0
_REPLY_BYTES = 16 * _MIB, 100 * _MIB, 512 * _MIB
_OVER_LIMIT = "reading it takes too much memory or time for its size; divide it, or save it as .txt or .csv"
_over_limit: set[bytes] = set()
"""Hashes of files. A source is read several times, and each attempt would use up the limits again."""

SheetCell = str | tuple[str, str]
"""A cell with a number format has the text that Excel shows, and its value."""


class WholeFile(NamedTuple):
    """A file in memory. `stored_bytes` is its size before decompression."""

    content: bytes
    stored_bytes: int


class Sheet(TypedDict):
    """A sheet of a workbook. `title` is empty if it is the only one. `title_lines` are above the names of the columns."""

    title: str
    is_hidden: bool
    title_lines: list[int]
    columns: list[str]
    rows: list[tuple[int, list[SheetCell]]]


class Parsed(TypedDict, total=False):
    """The child's reply: an error, sheets, or pages. Only a PDF has several pages. `changes` are for the report."""

    error: str
    sheets: list[Sheet]
    pages: list[str]
    changes: list[str]


class OfficeReader:
    """Reads the files of one source, and keeps the child process between them. Call `close` at the end."""

    def __init__(self, report: ReadReport) -> None:
        self._report = report
        self._worker: Child | None = None

    def text(self, file: WholeFile, name: str, *, suffix: str) -> str:
        """The text of a file with one of `DOCUMENT_SUFFIXES`.

        Raises:
            UnusableFileError: the file is damaged or encrypted, has no text, or exceeds a limit.
            MissingLibraryError: a library is missing.
        """
        parsed = self._parse(file, suffix)
        pages = parsed["pages"]
        if not (text := "\n\n".join(filter(None, pages)).strip()):
            raise UnusableFileError("it has no text; if it has pictures of text, run text recognition (OCR) on it")
        for change in parsed.get("changes", []):
            self._report.repair(change, SourcePlace(name), is_listed=True)
        if suffix == ".pdf":
            self._report.losses.pages.add(len(pages))
        if not all(pages):
            reason = (
                "pages without readable text are left out; if they are scans, run text recognition (OCR) on the file"
            )
            self._report.repair(reason, SourcePlace(name), is_listed=True)
            self._report.losses.pages.lose(reason, pages.count(""))
        return text + "\n"

    def sheets(self, file: WholeFile, name: str) -> dict[str, Sheet]:
        """The visible sheets of an Excel file that are not empty, by their names for the report. Raises as `text` does."""
        sheets = {}
        for sheet in self._parse(file, ".xlsx")["sheets"]:
            place = f"{name} sheet {sheet['title']}" if sheet["title"] else name
            if sheet["is_hidden"]:
                self._report.skip("a hidden sheet; to train on it, unhide it", SourcePlace(place))
                continue
            for line in sheet["title_lines"]:
                self._report.skip("above the row with the names of the columns", SourcePlace(place, line))
            sheets[place] = sheet
        return sheets

    def close(self) -> None:
        """End the process, if there is one."""
        if self._worker is not None:
            self._worker.close()
            self._worker = None

    def _parse(self, file: WholeFile, suffix: str) -> Parsed:
        for package, (formats, suffixes) in _LIBRARIES.items():
            if suffix in suffixes:
                require_package(
                    package, extra="documents", purpose=f"reading {formats} files", error=MissingLibraryError
                )
        if (digest := hashlib.sha256(file.content).digest()) in _over_limit:
            raise UnusableFileError(_OVER_LIMIT)
        memory_bytes, cpu_s, reply_bytes = (
            min(base + increase * file.stored_bytes / _MIB, limit)
            for base, increase, limit in (_MEMORY_BYTES, _CPU_S, _REPLY_BYTES)
        )
        self._worker = self._worker or _start_worker()
        self._worker.send(suffix, int(memory_bytes), cpu_s)
        for start in range(0, len(file.content), _MIB):
            self._worker.send(base64.b64encode(file.content[start : start + _MIB]).decode())
        self._worker.send()
        try:
            parsed: Parsed = self._worker.receive(max_bytes=int(reply_bytes))
        except ChildEndedError:
            self.close()
            _over_limit.add(digest)
            raise UnusableFileError(_OVER_LIMIT) from None
        if psutil.Process(self._worker.process.pid).memory_info().rss > _MEMORY_BYTES[0] / 4:
            self.close()  # the memory that it keeps would count against the limit of the next file
        if "error" in parsed:
            raise UnusableFileError(parsed["error"])
        return parsed


def _start_worker() -> Child:
    variables = {
        "MALLOC_ARENA_MAX": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }  # each thread would reserve a part of the memory limit
    try:
        worker = Child("model.data.reading.office_worker:serve", variables=variables, is_silent=True)
    except OSError as error:
        raise DataError(
            f"cannot start a process for reading documents: {error.strerror}; close other programs"
        ) from None
    worker.send()
    return worker


def sheet_rows(sheet: Sheet) -> Iterator[Row]:
    """The records of a sheet."""
    for line, cells in sheet["rows"]:
        texts = (cell if isinstance(cell, str) else FormattedCell.of(*cell) for cell in cells)
        yield line, dict(zip(sheet["columns"], texts, strict=True))


def whole_file(chunks: Iterator[bytes], report: ReadReport, *, start_bytes: int) -> WholeFile:
    """The joined chunks of a file, which began when `report.done_bytes` was `start_bytes`.

    Raises:
        UnusableFileError: they are too large to be held in memory.
    """
    content = BytesIO()
    for chunk in chunks:
        content.write(chunk)
        check_compression(content.tell(), stored_bytes=report.done_bytes - start_bytes)
        if content.tell() > _MAX_FILE_BYTES:
            raise UnusableFileError("larger than 1 GB; divide it, or save it as .txt or .csv")
    return WholeFile(content.getvalue(), report.done_bytes - start_bytes)


def check_compression(unpacked_bytes: int, *, stored_bytes: int) -> None:
    """Raises UnusableFileError for a zip bomb."""
    if unpacked_bytes > max(_SMALL_ARCHIVE_BYTES, _MAX_COMPRESSION * stored_bytes):
        raise UnusableFileError(f"it unpacks to over {_MAX_COMPRESSION} times its size; save it as .txt or .csv")

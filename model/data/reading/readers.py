"""Recognises the format of a file by its name and its first bytes, and reads it."""

import codecs
import re
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from io import StringIO
from pathlib import Path, PurePosixPath
from typing import TextIO

from model.data.documents import Document, SourcePlace
from model.data.reading.columns import RECORD_COLUMNS, Row
from model.data.reading.json_rows import JsonStream, has_one_record_per_line, json_rows, jsonl_rows
from model.data.reading.office import DOCUMENT_SUFFIXES, OTHER_FORMATS, OfficeReader, Sheet, sheet_rows, whole_file
from model.data.reading.options import ReadOptions
from model.data.reading.parquet_rows import parquet_rows, require_extra
from model.data.reading.records import note_no_columns, read_records
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.streams import COMPRESSED_SUFFIXES, as_file, decompress, look_ahead
from model.data.reading.tables import is_table, table_rows
from model.data.reading.text import check_encoding, decode, read_text

RECORD_SUFFIXES = (".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".parquet", ".xlsx")
_TABLE_SUFFIXES = ("", ".txt", ".tab", ".psv", ".dat", ".data", ".xls", ".xlsx")
"""In a folder, a file with another suffix is a table only if its columns have known names."""
_HEAD_BYTES = 256 * 1024
_JSON_LINE = re.compile(r'{"(text|messages)":')
"""How files of JSON lines usually begin, whatever their names are."""
_JSON_RECORD = re.compile(rf'\s*\[?\s*{{(?=\s*").{{0,4000}}?"({"|".join(sorted(RECORD_COLUMNS))})"\s*:', re.DOTALL)
_JSON_OBJECT = re.compile(r'\s*\[?\s*{\s*"')
_WEB_PAGE = re.compile(r"\s*(<\?xml[^>]*>\s*)?<(!doctype html|html|head|body)[\s>]", re.IGNORECASE)
_WORKBOOK = re.compile(rb"PK\x03\x04.{26}xl/(workbook\.xml|worksheets/\w+\.xml)", re.DOTALL)
_PARQUET = b"PAR1\x15"


@dataclass(frozen=True, slots=True)
class InputFile:
    """A file on the disk or on a server.

    Attributes:
        chunks: its bytes as they are stored.
        is_named: the user named this very file, and not its folder.
        path: None if it is on a server.
    """

    name: str
    chunks: Iterator[bytes]
    is_named: bool
    path: Path | None = None


def format_suffix(name: str) -> str:
    """The suffix that names a file's format, such as ".jsonl" for "a.JSONL.gz"."""
    path = PurePosixPath(name.lower())
    return PurePosixPath(path.stem).suffix if path.suffix in COMPRESSED_SUFFIXES else path.suffix


def read_file(file: InputFile, report: ReadReport, *, reading: ReadOptions, office: OfficeReader) -> Iterator[Document]:
    """The documents of a file in any format.

    Raises:
        UnusableFileError: the file, or the rest of it, cannot be read.
    """
    documents = _documents(file, report, reading, office)
    if (first := next(documents, None)) is not None:
        report.num_files += 1
        yield first
        yield from documents


def _documents(file: InputFile, report: ReadReport, reading: ReadOptions, office: OfficeReader) -> Iterator[Document]:
    start_bytes = report.done_bytes
    head_bytes, chunks = look_ahead(decompress(_count_bytes(file.chunks, report)), _HEAD_BYTES)
    head = decode(as_file([head_bytes])).read().lstrip("\ufeff")[: -1 if len(head_bytes) == _HEAD_BYTES else None]
    suffix = _content_format(file, head, head_bytes, reading) or _format(file, head)
    if not head:
        return
    if suffix == ".xlsx":
        sheets = office.sheets(whole_file(chunks, report, start_bytes=start_bytes), file.name)
        yield from _sheet_documents(file, sheets, report, reading)
        return
    if suffix in DOCUMENT_SUFFIXES:
        note_no_columns(file.name, report, reading=reading)
        text = office.text(whole_file(chunks, report, start_bytes=start_bytes), file.name, suffix=suffix)
        yield from read_text(StringIO(text), file.name, report, keep_secrets=reading.keep_secrets)
        return
    if suffix == ".parquet" or head_bytes.startswith(_PARQUET):
        rows = _parquet_rows(file, chunks, report, start_bytes=start_bytes, reading=reading)
    elif suffix in RECORD_SUFFIXES:
        rows = _text_rows(file.name, chunks, report, suffix=suffix, head=head, reading=reading)
    else:
        note_no_columns(file.name, report, reading=reading)
        plain = _notebook_text(file.name, chunks, report) if suffix == ".ipynb" else decode(as_file(chunks))
        yield from read_text(plain, file.name, report, keep_secrets=reading.keep_secrets)
        return
    yield from read_records(rows, file.name, report, reading=reading, is_named=file.is_named)


def _sheet_documents(
    file: InputFile, sheets: dict[str, Sheet], report: ReadReport, reading: ReadOptions
) -> Iterator[Document]:
    """A workbook with several sheets is read like a folder of tables."""
    for name, sheet in sheets.items():
        rows = sheet_rows(sheet)
        try:
            yield from read_records(rows, name, report, reading=reading, is_named=file.is_named and len(sheets) == 1)
        except UnusableFileError as error:
            if len(sheets) == 1:
                raise
            report.skip(str(error), SourcePlace(name), is_listed=True)
            report.losses.records.add(len(sheet["rows"]), lost_because=str(error))


def _notebook_text(name: str, chunks: Iterator[bytes], report: ReadReport) -> TextIO:
    """The code and text cells of a Jupyter notebook."""
    try:
        sources = JsonStream(decode(as_file(chunks))).values_at(("cells", None, "source"))
        cells = ["".join(source).strip("\n") for source in sources]
    except ValueError, TypeError:
        cells = []
    if not any(cells):
        raise UnusableFileError("an empty, damaged or very old notebook; open it and save it again")
    report.note("a notebook's outputs are left out; to train on them, export it as Markdown", name)
    return StringIO("\n\n".join(filter(None, cells)) + "\n")


def _count_bytes(chunks: Iterator[bytes], report: ReadReport) -> Iterator[bytes]:
    for chunk in chunks:
        report.done_bytes += len(chunk)
        yield chunk


def _content_format(file: InputFile, head: str, head_bytes: bytes, reading: ReadOptions) -> str:
    """The usual suffix of a file with records, as far as its content shows it; otherwise empty."""
    suffix = format_suffix(file.name)
    if suffix in (*DOCUMENT_SUFFIXES, ".ipynb") or head_bytes.startswith(_PARQUET):
        return ""
    if reading.version == 1:
        has_tabs = [("\t" in line.strip()) for line in head.split("\n", 2)[:2]] == [True, True]
        is_meant = reading.answer_column or head_bytes.startswith(codecs.BOM_UTF16_LE)
        return ".tsv" if suffix == ".txt" and has_tabs and is_meant else ""
    if head_bytes.startswith(b"PK\x03\x04"):  # other archives can contain a workbook
        is_workbook = suffix in (*_TABLE_SUFFIXES, ".xlsm", ".csv") and _WORKBOOK.search(head_bytes)
        return ".xlsx" if is_workbook else ""
    named = reading.named_columns
    if _JSON_OBJECT.match(head):
        has_named = any(f'"{column}"' in head.lower() for column in named)
        is_misnamed = suffix in (".csv", ".tsv") or (has_named and suffix not in RECORD_SUFFIXES)
        return ".json" if is_misnamed else ""
    if suffix in (".csv", ".tsv") or "\0" in head.partition("\n")[0] or _WEB_PAGE.match(head):
        return ""
    needs_known_names = not (file.is_named or suffix in _TABLE_SUFFIXES)
    return ".csv" if is_table(head, named=named, needs_known_names=needs_known_names) else ""


def _format(file: InputFile, head: str) -> str:
    """The usual suffix of the file's format."""
    suffix = format_suffix(file.name)
    if head.startswith("version https://git-lfs."):
        raise UnusableFileError("only a Git LFS pointer; fetch the data with `git lfs pull`")
    if (file.path is None or suffix in (*RECORD_SUFFIXES, ".pdf", ".docx")) and _WEB_PAGE.match(head):
        raise UnusableFileError("a web page instead of data, perhaps a login page; use the address of the raw file")
    if head.startswith("%PDF-"):
        return ".pdf"
    if suffix in OTHER_FORMATS:
        raise UnusableFileError(f"this format is not read; save it as {OTHER_FORMATS[suffix]}")
    if suffix in RECORD_SUFFIXES or suffix in DOCUMENT_SUFFIXES or suffix == ".ipynb":
        return suffix
    if not suffix and _WEB_PAGE.match(head):
        return ".html"
    if _JSON_LINE.match(head):
        return ".jsonl"
    return ".json" if (file.is_named or suffix in ("", ".txt")) and _JSON_RECORD.match(head) else suffix


def _text_rows(
    name: str, chunks: Iterator[bytes], report: ReadReport, *, suffix: str, head: str, reading: ReadOptions
) -> Iterator[Row]:
    check_encoding(head)
    text = decode(as_file(chunks))
    if suffix in (".csv", ".tsv"):
        return table_rows(text, name, report, head=head, named=reading.named_columns)
    # Some files that are named .jsonl hold one array, or indented objects.
    may_span_lines = suffix == ".json" or re.match(r'\s*(\[\s*{|{\n\s+"|{"\w+": ?\[\n)', head)
    if may_span_lines and not has_one_record_per_line(head):
        return json_rows(text, name, report, head=head)
    return jsonl_rows(text, name, report)


def _parquet_rows(
    file: InputFile, chunks: Iterator[bytes], report: ReadReport, *, start_bytes: int, reading: ReadOptions
) -> Iterator[Row]:
    require_extra("pyarrow", f"reading {file.name!r}")
    if file.path is not None:
        with file.path.open("rb") as stored:
            if stored.read(4) == _PARQUET[:4]:
                yield from parquet_rows(
                    stored, report, progress=range(start_bytes, start_bytes + file.path.stat().st_size), reading=reading
                )
                return
    # The index of a parquet file is at its end, so a download or a compressed file is stored first.
    with tempfile.TemporaryFile() as copy:
        try:
            copy.writelines(chunks)
            copy.flush()
        except OSError as error:
            copy.raw.close()  # otherwise closing would flush again, and that error would replace this one
            raise UnusableFileError(
                f"no temporary copy is possible ({error.strerror}); set TMPDIR to a larger disk"
            ) from None
        yield from parquet_rows(copy, report, progress=range(start_bytes, report.done_bytes), reading=reading)

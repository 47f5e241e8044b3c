"""Reads PDF, Word, HTML and Excel files, with the libraries of the extra `documents`.

Each file is held in memory while it is read. A missing library is an error even in a folder, because most of the user's data
would be left out otherwise.
"""

import datetime
import re
import warnings
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from typing import Any

from model.data.documents import SourcePlace
from model.data.reading.columns import Row
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.streams import as_file
from model.data.reading.text import decode
from protocol.errors import DataError
from protocol.helpers.install_hints import require_package

DOCUMENT_SUFFIXES = (".pdf", ".docx", ".html", ".htm", ".xhtml")
OTHER_FORMATS = {
    **dict.fromkeys((".doc", ".odt", ".rtf", ".pages"), ".docx"),
    **dict.fromkeys((".xls", ".xlsb", ".ods", ".numbers"), ".xlsx"),
    **dict.fromkeys((".ppt", ".pptx", ".odp", ".epub", ".mht", ".mhtml"), ".pdf"),
}
"""For formats that are not read, the one to convert them to."""
_OLE = b"\xd0\xcf\x11\xe0"
"""How encrypted files of Word and Excel begin, and those from before 2007."""
_HAS_PASSWORD = "it has a password; save a copy without one"
_DECLARED_ENCODING = re.compile(rb"""<(?:meta[^>]+charset|\?xml[^>]+encoding)\s*=\s*["']?([\w-]+)""", re.IGNORECASE)
_AS_IN_BROWSERS = {
    "iso-8859-1": "cp1252",
    "latin1": "cp1252",
    "us-ascii": "cp1252",
    "gb2312": "gbk",
    "shift_jis": "cp932",
}
_UNKNOWN_GLYPH = re.compile("[\0-\x08\x0e-\x1f\ue000-\uf8ff\ufffd]")
_MAX_UNKNOWN_SHARE = 0.1
_MAX_TITLE_ROWS = 10


def document_text(content: bytes, name: str, report: ReadReport, *, suffix: str) -> str:
    """The text of a file with one of `DOCUMENT_SUFFIXES`.

    Raises:
        UnusableFileError: the file is damaged or encrypted, or has no text.
        DataError: a library is missing.
    """
    if suffix == ".pdf":
        text = _pdf_text(content, name, report)
    else:
        text = _html_text(_word_as_html(content, name) if suffix == ".docx" else _decoded_html(content), name)
    if not text.strip():
        raise UnusableFileError("it has no text; if it has pictures of text, run text recognition (OCR) on it")
    return text.strip() + "\n"


def _require(package: str, name: str) -> None:
    require_package(package, extra="documents", purpose=f"reading {name!r}", error=DataError)


@contextmanager
def _parsing() -> Iterator[None]:
    """Translates the errors of a library, and hides its warnings, which are about styles."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except (UnusableFileError, ImportError):
        raise
    except Exception:  # the libraries pass on the errors of zip and XML parsers, and of their own look-ups
        raise UnusableFileError("damaged, or not in the format that its name says; open it and save it again") from None


def _pdf_text(content: bytes, name: str, report: ReadReport) -> str:
    _require("pypdfium2", name)
    import pypdfium2

    pages = []
    with _parsing():
        try:
            document = pypdfium2.PdfDocument(content)
        except pypdfium2.PdfiumError as error:
            if error.err_code == pypdfium2.raw.FPDF_ERR_PASSWORD:
                raise UnusableFileError(_HAS_PASSWORD) from None
            raise
        with closing(document):
            for page in document:
                with closing(page):
                    pages.append(_page_text(page.get_textpage().get_text_range()))
    if any(pages) and not all(pages):
        reason = "pages without readable text are left out; if they are scans, run text recognition (OCR) on the file"
        report.repair(reason, SourcePlace(name), is_listed=True)
    return "\n\n".join(filter(None, pages))


def _page_text(extracted: str) -> str:
    """Empty if the fonts do not say which characters their glyphs are."""
    text = re.sub("[\x02\ufffe]", "", extracted).replace("\r\n", "\n")  # PDFium marks a hyphen at a line's end
    known, num_unknown = _UNKNOWN_GLYPH.subn("", text)
    return known.strip() if num_unknown <= _MAX_UNKNOWN_SHARE * len(text) else ""


def _word_as_html(content: bytes, name: str) -> str:
    """Unlike the library's plain text, its HTML keeps lists, the rows of tables, and footnotes."""
    _require("mammoth", name)
    import mammoth

    _refuse_encrypted(content)
    with _parsing():
        return str(mammoth.convert_to_html(BytesIO(content), convert_image=lambda image: []).value)


def _refuse_encrypted(content: bytes) -> None:
    if content.startswith(_OLE):
        raise UnusableFileError("it has a password or an old format; save a copy without a password, as .docx or .xlsx")


def _decoded_html(content: bytes) -> str:
    """Editors often save a page as UTF-8 and keep its old declaration, so that is used only if the page is not UTF-8."""
    if (declared := _DECLARED_ENCODING.search(content[:4096])) and not _is_utf8(content):
        encoding = declared[1].decode().lower()
        with suppress(LookupError, ValueError):
            return content.decode(_AS_IN_BROWSERS.get(encoding, encoding))
    return decode(as_file([content])).read()


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def _html_text(html: str, name: str) -> str:
    _require("inscriptis", name)
    import inscriptis
    from inscriptis.css_profiles import CSS_PROFILES
    from inscriptis.html_properties import Display
    from inscriptis.model.config import ParserConfig
    from inscriptis.model.html_element import HtmlElement

    hidden = {tag: HtmlElement(display=Display.none) for tag in ("nav", "noscript", "template", "svg")}
    with _parsing():
        text = inscriptis.get_text(html, ParserConfig(css=CSS_PROFILES["strict"] | hidden))
    text = re.sub(r"(?<=\S) {3,}", "  ", text)  # the padding of tables
    return re.sub(r"\n{3,}", "\n\n", "\n".join(line.rstrip() for line in text.split("\n")))


def excel_sheets(content: bytes, name: str, report: ReadReport) -> dict[str, Iterator[Row]]:
    """The rows of each visible sheet that is not empty, by its name for the report.

    Raises:
        UnusableFileError: the file is damaged or encrypted.
        DataError: the library is missing.
    """
    _require("openpyxl", name)
    import openpyxl

    _refuse_encrypted(content)
    sheets = {}
    with _parsing(), closing(openpyxl.load_workbook(BytesIO(content), read_only=True, data_only=True)) as book:
        for sheet in book.worksheets:
            place = f"{name} sheet {sheet.title}" if len(book.worksheets) > 1 else name
            sheet.reset_dimensions()  # some programs write a wrong size
            rows = [(line, [*map(_cell_text, row)]) for line, row in enumerate(sheet.values, 1)]
            rows = [(line, cells) for line, cells in rows if any(cells)]
            if rows and sheet.sheet_state != "visible":
                report.skip("a hidden sheet; to train on it, unhide it", SourcePlace(place))
            elif rows:
                sheets[place] = _sheet_records(rows, place, report)
    return sheets


def _cell_text(value: Any) -> str:
    if isinstance(value, datetime.datetime):
        return str(value).removesuffix(" 00:00:00")
    if isinstance(value, float):
        return f"{value:.15g}"  # the digits that Excel shows
    return "" if value is None else str(value).replace("_x000D_", "")  # Excel's escape for a carriage return


def _sheet_records(rows: list[tuple[int, list[str]]], name: str, report: ReadReport) -> Iterator[Row]:
    """The first row with several cells has the names of the columns. A column without a name gets its letter."""
    from openpyxl.utils import get_column_letter

    is_wide = [sum(map(bool, cells)) > 1 for _, cells in rows[:_MAX_TITLE_ROWS]]
    start = is_wide.index(True) if is_wide.count(True) > is_wide.count(False) else 0
    for line, _ in rows[:start]:
        report.skip("above the row with the names of the columns", SourcePlace(name, line))
    heading = dict(enumerate(rows[start][1]))
    columns: dict[int, str] = {}
    for number in sorted({number for _, cells in rows[start:] for number, cell in enumerate(cells) if cell}):
        column = heading.get(number, "").strip()
        columns[number] = column if column and column not in columns.values() else get_column_letter(number + 1)
    for line, cells in rows[start + 1 :]:
        yield line, {column: cells[number] if number < len(cells) else "" for number, column in columns.items()}

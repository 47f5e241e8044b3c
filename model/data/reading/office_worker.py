"""The process that parses PDF, Word, HTML and Excel files. office.py starts it and chooses the limits.

If a file exceeds a limit, the process ends without a reply. The time limit counts CPU time, so a busy machine does not
exceed it.
"""

import base64
import datetime
import re
import resource
import signal
import sys
import warnings
import zipfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from io import BytesIO
from itertools import islice
from typing import Any

from model.data.reading.equations import with_equations_as_text
from model.data.reading.office import Parsed, Sheet, SheetCell, check_compression
from model.data.reading.report import UnusableFileError
from model.data.reading.streams import CHUNK_BYTES, as_file
from model.data.reading.text import decode
from protocol.helpers.child_main import receive, reply, set_limits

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
_MAX_UNKNOWN_FRACTION = 0.1
_MAX_TITLE_ROWS = 10
_MAX_SHEET_ROWS = 2**20
"""Excel's own limit. A file can claim any row number, and the library then makes up the empty rows before it."""
_MAX_NAME_CHARS = 1000
_PLAIN_FORMATS = "general", "@", "mm-dd-yy", "m/d/yy h:mm"
"""What Excel shows for these depends on the column's width or the reader's country. We keep all digits, and use ISO dates."""
_DATE_DOT = re.compile(r'("[^"]*"|\\.|\[[^]]*]|\.0)|\.')
"""xlfmt drops the dots of dd.mm.yyyy unless they are escaped. The group matches what must stay as it is."""
_MERGED_RANGE = re.compile(rb"""<(?:\w+:)?mergeCell\s+ref=["']([A-Z]{1,3}\d+:[A-Z]{1,3}\d+)["']""")
_MAX_TAG_BYTES = 256
_KEPT_STYLE = re.compile(r"(?:display|white-space)\s*:\s*[\w-]+", re.IGNORECASE)


def serve() -> None:
    """Parse files until the parent ends this process. Each comes as its format and limits, and then its bytes in chunks."""
    set_limits({})
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    while True:
        suffix, memory_bytes, cpu_s = receive()
        with suppress(ValueError, OSError):  # the limit is lower already, or the system has none (macOS)
            resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, resource.getrlimit(resource.RLIMIT_AS)[1]))
        signal.setitimer(signal.ITIMER_PROF, cpu_s)
        content = b"".join(base64.b64decode(chunk) for [chunk] in iter(receive, []))
        try:
            reply(parse(content, suffix))
        except UnusableFileError as error:
            reply(Parsed(error=str(error)))
        except ImportError as error:
            reply(Parsed(error=f"a library cannot be loaded ({error}); install the extra 'documents' again"))


def parse(content: bytes, suffix: str) -> Parsed:
    """Raises UnusableFileError if the file is damaged or encrypted."""
    if suffix == ".xlsx":
        return Parsed(sheets=_excel_sheets(content))
    if suffix == ".pdf":
        return Parsed(pages=_pdf_pages(content))
    html, changes = _word_as_html(content) if suffix == ".docx" else (_decoded_html(content), [])
    return Parsed(pages=[_html_text(html)], changes=changes)


@contextmanager
def _parsing() -> Iterator[None]:
    """Translates the errors of a library, and hides its warnings, which are about styles."""
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    except UnusableFileError, ImportError, MemoryError:
        raise
    except Exception:  # the libraries pass on the errors of zip and XML parsers, and of their own look-ups
        raise UnusableFileError("damaged, or not in the format that its name says; open it and save it again") from None


def _pdf_pages(content: bytes) -> list[str]:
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
    return pages


def _page_text(extracted: str) -> str:
    """Empty if the fonts do not say which characters their glyphs are."""
    text = re.sub("[\x02\ufffe]", "", extracted).replace("\r\n", "\n")  # PDFium marks a hyphen at a line's end
    known, num_unknown = _UNKNOWN_GLYPH.subn("", text)
    return known.strip() if num_unknown <= _MAX_UNKNOWN_FRACTION * len(text) else ""


def _word_as_html(content: bytes) -> tuple[str, list[str]]:
    """Unlike the library's plain text, its HTML keeps lists, the rows of tables, and footnotes."""
    import mammoth

    _check_archive(content)
    with _parsing():
        copy, changes = with_equations_as_text(content)
        return str(mammoth.convert_to_html(copy, convert_image=lambda image: []).value), changes


def _check_archive(content: bytes) -> None:
    """Files of Word and Excel are zip archives, unless they are encrypted."""
    if content.startswith(_OLE):
        raise UnusableFileError("it has a password or an old format; save a copy without a password, as .docx or .xlsx")
    with _parsing(), zipfile.ZipFile(BytesIO(content)) as archive:
        unpacked_bytes = sum(member.file_size for member in archive.infolist())
    check_compression(unpacked_bytes, stored_bytes=len(content))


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


def _html_text(html: str) -> str:
    from inscriptis.css_profiles import CSS_PROFILES
    from inscriptis.html_engine import Inscriptis
    from inscriptis.html_properties import Display
    from inscriptis.model.config import ParserConfig
    from inscriptis.model.html_element import HtmlElement

    hidden = {tag: HtmlElement(display=Display.none) for tag in ("nav", "noscript", "template", "svg")}
    # The library's own limit would refuse ordinary long tables. This process has limits that grow with the file.
    config = ParserConfig(css=CSS_PROFILES["strict"] | hidden, max_table_output_size=sys.maxsize)
    with _parsing():
        text = Inscriptis(_html_tree(html), config).get_text()
    text = re.sub(r"(?<=\S) {3,}", "  ", text)  # the padding of tables
    return re.sub(r"\n{3,}", "\n\n", "\n".join(line.rstrip() for line in text.split("\n")))


def _html_tree(html: str) -> Any:
    """Margins are removed, because each would become as many spaces or empty lines as the page asks for."""
    import lxml.html

    # Without `huge_tree`, the parser silently drops everything after 255 nested tags, such as unclosed <font> tags.
    parser = lxml.html.HTMLParser(encoding="utf-8", huge_tree=True)
    tree = lxml.html.document_fromstring(f"{html}<br>".encode(), parser)  # an empty page would be an error
    for element in tree.xpath("//*[@style]"):
        element.set("style", ";".join(_KEPT_STYLE.findall(element.get("style"))))
    return tree


def _excel_sheets(content: bytes) -> list[Sheet]:
    """The sheets that are not empty."""
    import openpyxl

    _check_archive(content)
    sheets = []
    with _parsing(), closing(openpyxl.load_workbook(BytesIO(content), read_only=True, data_only=True)) as book:
        for sheet in book.worksheets:
            title = sheet.title if len(book.worksheets) > 1 else ""
            sheet.reset_dimensions()  # some programs write a wrong size
            values = enumerate(islice(sheet.rows, _MAX_SHEET_ROWS), 1)
            rows = [(line, cells) for line, row in values if (cells := _filled_cells(row))]
            if rows:
                is_hidden = sheet.sheet_state != "visible"
                sheets.append(_table(rows, merged=_merged_ranges(sheet), title=title, is_hidden=is_hidden))
    return sheets


def _merged_ranges(sheet: Any) -> set[bytes]:
    """The ranges of merged cells, such as B2:B5. openpyxl lists them only if it loads a whole workbook into memory."""
    ranges: set[bytes] = set()
    text = b""
    with sheet._get_source() as source:
        while chunk := source.read(CHUNK_BYTES):
            text = text[-_MAX_TAG_BYTES:] + chunk
            ranges.update(_MERGED_RANGE.findall(text))
    return ranges


def _fill_merged_cells(rows: dict[int, dict[int, SheetCell]], ranges: set[bytes]) -> None:
    """Only the top left cell of a merged range has its value. Give it to the rows below, unless they are empty."""
    from openpyxl.utils import range_boundaries

    for left, top, _, bottom in sorted(range_boundaries(merged.decode()) for merged in ranges):
        if (value := rows.get(top, {}).get(left - 1)) is not None:
            for line in range(top + 1, min(bottom, _MAX_SHEET_ROWS) + 1):
                if line in rows:
                    rows[line][left - 1] = value


def _filled_cells(row: tuple[Any, ...]) -> dict[int, SheetCell]:
    """The cells by the numbers of their columns. A row may have thousands of empty cells."""
    return {number: _format_cell(cell) for number, cell in enumerate(row) if cell.value not in (None, "")}


def _format_cell(cell: Any) -> SheetCell:
    """If the cell's format cannot be applied, it has only its value."""
    from xlfmt import format_value

    value = cell.value
    text = _cell_text(value)
    with suppress(ArithmeticError, LookupError, TypeError, ValueError):
        code = cell.number_format
        if not isinstance(value, str) and (isinstance(value, bool) or code.lower() not in _PLAIN_FORMATS):
            if cell.is_date:
                code = _DATE_DOT.sub(lambda match: match[1] or r"\.", code)
            if isinstance(value, datetime.timedelta):
                value /= datetime.timedelta(days=1)
            shown = format_value(value, code).strip()
            return text if shown.startswith("###") else (shown, text)
    return text


def _cell_text(value: Any) -> str:
    if isinstance(value, datetime.datetime):
        return str(value).removesuffix(" 00:00:00")
    if isinstance(value, float):
        return f"{value:.15g}"  # the digits that Excel shows
    return str(value).replace("_x000D_", "")  # Excel's escape for a carriage return


def _table(rows: list[tuple[int, dict[int, SheetCell]]], *, merged: set[bytes], title: str, is_hidden: bool) -> Sheet:
    """The first row with several cells has the names of the columns. A column without a name gets its letter."""
    from openpyxl.utils import get_column_letter

    filled = {line: dict(cells) for line, cells in rows[:_MAX_TITLE_ROWS]}
    _fill_merged_cells(filled, merged)
    is_wide = [len(cells) > 1 for cells in filled.values()]
    start = is_wide.index(True) if is_wide.count(True) > is_wide.count(False) else 0
    _fill_merged_cells(dict(rows[start + 1 :]), merged)
    heading = {number: cell if isinstance(cell, str) else cell[0] for number, cell in rows[start][1].items()}
    columns: dict[int, str] = {}
    for number in sorted({number for _, cells in rows[start:] for number in cells}):
        column = heading.get(number, "").strip()[:_MAX_NAME_CHARS]
        columns[number] = column if column and column not in columns.values() else get_column_letter(number + 1)
    return Sheet(
        title=title,
        is_hidden=is_hidden,
        title_lines=[line for line, _ in rows[:start]],
        columns=list(columns.values()),
        rows=[(line, [cells.get(number, "") for number in columns]) for line, cells in rows[start + 1 :]],
    )

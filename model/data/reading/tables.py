"""Reads CSV and TSV, under any suffix: finds the row with the names of the columns, and splits the rows below it.

`csv.Sniffer` gets only that row. With the other rows, it and CleverCSV take the punctuation of prose for the delimiter.

A quote that opens a cell by accident swallows the lines after it. If most of these lines are whole rows, they are read as rows.
If the quotes are valid, that happens only to three or more lines of a TSV file.
"""

import csv
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from io import StringIO
from itertools import chain, islice, tee
from statistics import mode
from typing import TextIO

from model.data.documents import SourcePlace
from model.data.reading.columns import RECORD_COLUMNS, Row
from model.data.reading.conversations import conversation_columns
from model.data.reading.report import ReadReport, UnusableFileError, quote_name
from model.data.reading.text import MAX_RECORD_CHARS, numbered_lines

_DELIMITERS = ["\t", ";", "|", ","]
"""If a row has several delimiters, the first in this list is chosen, because it is the least likely in a name."""
_MAX_TITLE_LINES = 20
_NUM_SAMPLE_ROWS = 50
_SNIFFED_CHARS = 200
"""The sniffer's patterns are slow on long lines with many quotes."""
_NUM_JUDGED_LINES = 500
_MAX_HEADER_CHARS = 4096
_MIN_ROWS_UNDER_KNOWN_NAMES = 2 / 3
_MIN_ROWS_UNDER_OTHER_NAMES = 0.9
"""A text is a table only if this fraction of what follows the names has as many fields."""
_COLUMN_NAME = re.compile(r"#|(?=.{1,40}$)[^\W\d][\w./()%#-]*+( [\w./()%#-]++){0,3}(?<!\.)|(No|Nr)\.|Unnamed: \d+")
_JOINED_NAMES = re.compile(r'[\w "-]*+([,;|\t][\w "-]*+)+')
_RULE = re.compile(r"[ :+|]*+-[ :+|]*+-[- :+|]*+")
"""Markdown and SQL clients draw such a line below the names."""
_BROKEN_QUOTE = "a quote is not closed, or is not doubled inside a field"
_WRONG_WIDTH = "not as many fields as there are names of columns; put fields that contain the separator in quotes"
_PLAIN_QUOTE = "a quote does not enclose its field, so it is read as text"
_SPANS_ROWS = "a quoted field spans lines that look like rows; if they are rows, remove the quote that opens the field"

Line = tuple[int, str]


@dataclass(frozen=True)
class _Dialect:
    """`quote` is None if quotes are plain characters. `is_padded` says that spaces around cells are not text."""

    delimiter: str
    quote: str | None = '"'
    is_padded: bool = False

    @cached_property
    def _space_before_quote(self) -> re.Pattern[str]:
        return re.compile(rf'(?>(?:"[^"]*+")*+[^"{self.delimiter}]*+[{self.delimiter}])*? +"')

    def rows(self, lines: Iterator[Line]) -> Iterator[tuple[list[Line], list[str] | None]]:
        """The lines of each row, and its cells. These are None if its quotes are broken."""
        line = next(lines, None)
        while line:
            taken = [line]
            cells = self.split(line[1], _recorded(lines, taken))
            # The quote that has failed to close a field may open the first field of a good row.
            line = taken.pop() if cells is None and len(taken) > 1 and '"' in taken[-1][1] else None
            yield taken, cells
            line = line or next(lines, None)

    def split(self, line: str, more: Iterable[str] = ()) -> list[str] | None:
        """The cells of the row that begins with this line."""
        is_spaced = f"{self.delimiter} " in line and self.quote and self._space_before_quote.match(line)
        lines, copy = tee(chain([line], more))
        reader = csv.reader(
            lines,
            delimiter=self.delimiter,
            quotechar=self.quote,
            quoting=csv.QUOTE_MINIMAL if self.quote else csv.QUOTE_NONE,
            skipinitialspace=self.is_padded or bool(is_spaced),
            strict=True,
        )
        try:
            cells = next(reader)
        except csv.Error:
            tight = re.sub(rf'" +(?=[{self.delimiter}]|$)', '"', line)  # spaces after a closing quote
            return self.split(tight) if tight != line and reader.line_num == 1 else None
        if not self.is_padded:
            return cells
        text = "".join(islice(copy, reader.line_num))
        return [cell if '"' + cell.replace('"', '""') + '"' in text else cell.strip(" ") for cell in cells]


def _recorded(lines: Iterator[Line], taken: list[Line]) -> Iterator[str]:
    num_chars = 0
    while num_chars < MAX_RECORD_CHARS and (line := next(lines, None)):
        taken.append(line)
        num_chars += len(line[1]) + 100  # for the memory of a short line
        yield line[1]


class _Table:
    """The table that a file has if its names are in `lines[start]`. `lines` are those of the file's beginning."""

    def __init__(self, lines: list[Line], start: int, *, default_delimiter: str) -> None:
        self.start = start
        self.dialect = _sniff("".join(line for _, line in lines[start : start + _MAX_TITLE_LINES]), default_delimiter)
        parsed = [cells for _, cells in islice(self.dialect.rows(iter(lines[start:])), _NUM_SAMPLE_ROWS)]
        self.names = [name.strip() for name in parsed[0] or ()]
        rows = [cells for cells in parsed[1:] if cells and any(cells)]
        # Some programs end each row with the delimiter, or only the row with the names.
        self._width = mode(map(len, rows)) if rows else len(self.names)
        if any(self.names[self._width :]):
            self._width = len(self.names)
        self.fits_rows = 2 * sum(map(self.is_row, rows)) > len(rows)

    def is_row(self, cells: list[str] | None) -> bool:
        return cells is not None and len(cells) in (self._width, len(self.names)) and not any(cells[len(self.names) :])

    def rows(self, lines: Iterator[Line], name: str, report: ReadReport) -> Iterator[tuple[int, list[str] | None]]:
        """The first line and the cells of each row. A row that cannot be read is given once for each of its lines."""
        is_tsv = self.dialect.delimiter == "\t"
        literal = replace(self.dialect, quote=None)
        for taken, cells in self.dialect.rows(lines):
            if cells is not None and len(taken) == 1:
                yield taken[0][0], cells
                continue
            num_whole = sum(self.is_row(literal.split(line)) and not line[0].isspace() for _, line in taken)
            if 2 * num_whole > len(taken) and (cells is None or (is_tsv and len(self.names) > 1 and len(taken) > 2)):
                for number, line in taken:
                    if (cells := self.dialect.split(line)) is None and is_tsv:
                        report.repair(_PLAIN_QUOTE, SourcePlace(name, number))
                        cells = literal.split(line)
                    yield number, cells
            elif self.is_row(cells):
                if num_whole == len(taken) and len(self.names) > 1:
                    report.note(_SPANS_ROWS, str(SourcePlace(name, taken[0][0])))
                yield taken[0][0], cells
            else:
                yield from ((number, cells) for number, _ in taken)


def _sniff(text: str, default_delimiter: str) -> _Dialect:
    """The dialect of the first row. Delimiters and line ends in quotes do not count."""
    row = re.sub(r'(?<![^\t;|, ])"[^"]*+(?>(""[^"]*+)*)"', "x", text).partition("\n")[0]
    sniffer = csv.Sniffer()
    sniffer.preferred = _DELIMITERS
    try:
        found = sniffer.sniff(row[:_SNIFFED_CHARS], "".join(_DELIMITERS))
    except csv.Error:  # one column
        return _Dialect(default_delimiter)
    return _Dialect(found.delimiter, found.quotechar, f" {found.delimiter}" in row or f"{found.delimiter} " in row)


def _find_table(lines: list[Line], *, named: set[str], default_delimiter: str) -> _Table:
    """The names are in the first row that has a known name, or that has several cells and fits the rows below it."""
    starts = [start for start, (_, line) in enumerate(lines[:_MAX_TITLE_LINES]) if line.strip()] or [0]
    tables: list[tuple[bool, _Table]] = []
    for start in starts:
        table = _Table(lines, start, default_delimiter=default_delimiter)
        names = {_name(name): "text" for name in table.names}
        is_known = not (RECORD_COLUMNS | named).isdisjoint(names) and (table.fits_rows or start == starts[0])
        is_wide = any(table.names[1:])
        if start > starts[0] and not (named and named <= names.keys()):
            # In a table with one column, a text can be a known name or have commas.
            is_known &= is_wide or not lines[start - 1][1].strip()
            is_wide &= is_known or not (table.dialect.is_padded and table.dialect.delimiter in ",;")
        # A title with a comma can look like a row of names, so clear names further down win.
        is_clear = named <= names.keys() if named else conversation_columns(names)
        if is_known and (is_clear or (is_wide and not any(is_likely for is_likely, _ in tables))):
            return table
        tables.append((is_known or (is_wide and table.fits_rows and not table.names[0].startswith("# ")), table))
    return max(tables, key=lambda entry: entry[0])[1]


def is_table(head: str, *, named: set[str], needs_known_names: bool) -> bool:
    """Whether a text that begins with `head` is a table, although its suffix does not say so.

    Prose, source code and documents with a table in them also have delimiters. So the less the names of the columns
    prove, the more of the lines must be rows.

    Args:
        named: the columns that the user has named, in lower case.
        needs_known_names: whether the columns must be named by the user, or be those of conversations.
    """
    lines = list(enumerate(islice(StringIO(head), _NUM_JUDGED_LINES), 1))
    known = {*map(_name, named), *RECORD_COLUMNS}
    if not any(_may_be_header(line, known, needs_known_names) for _, line in lines[:_MAX_TITLE_LINES]):
        return False
    csv.field_size_limit(MAX_RECORD_CHARS)
    table = _find_table(lines, named=named, default_delimiter="\t")
    names = [_name(name) for name in table.names if name]
    num_title_lines = sum(bool(line.strip()) for _, line in lines[: table.start])
    has_named = bool(named) and set(map(_name, named)) <= {*names}
    if len(names) < 2:
        return has_named and not num_title_lines
    if has_named and not needs_known_names:
        return True
    # The quotes of a TSV file may be plain characters.
    dialects = table.dialect, replace(table.dialect, quote=None)
    samples = [[cells for _, cells in dialect.rows(iter(lines[table.start + 1 :]))] for dialect in dialects]
    samples = [[cells for cells in sample if cells is None or any(map(str.strip, cells))] for sample in samples]
    fraction = max(sum(map(table.is_row, sample)) / max(len(sample), 1) for sample in samples)
    rows = [cells for cells in samples[0] if cells and table.is_row(cells)]
    is_markdown = lines[table.start][1].lstrip().startswith("|")
    if is_markdown and len(rows) < num_title_lines:
        return False
    if has_named or conversation_columns(dict.fromkeys(names, "[")):
        return fraction >= _MIN_ROWS_UNDER_KNOWN_NAMES
    is_regular = fraction >= _MIN_ROWS_UNDER_OTHER_NAMES and len(rows) > 2 * num_title_lines
    return not (needs_known_names or is_markdown) and is_regular and _has_names(table, rows)


def _may_be_header(line: str, known: set[str], needs_known_names: bool) -> bool:
    """A quick test, which spares most files of a folder the search for a table."""
    cells = [text for cell in re.split("[\t;|,]", line[:_MAX_HEADER_CHARS]) if (text := cell.strip("\"' \n"))]
    if not known.isdisjoint(map(_name, cells)):
        return True
    return not needs_known_names and len(cells) > 1 and all(map(_COLUMN_NAME.fullmatch, cells))


def _has_names(table: _Table, rows: list[list[str]]) -> bool:
    """Whether the first row has names, unlike a line of a poem, a numbered verse, a play or a log."""
    names = [name for name in table.names if name]
    if not all(map(_COLUMN_NAME.fullmatch, names)):
        return False
    if not RECORD_COLUMNS.isdisjoint(map(_name, names)):
        return True
    is_punctuation = table.dialect.is_padded and table.dialect.delimiter in ",;"
    others = [cells for cells in rows if cells != table.names]
    is_value = any(name and name == cell for cells in others for name, cell in zip(table.names, cells, strict=False))
    return len(rows) > 1 and not is_punctuation and not is_value


def _name(column: str) -> str:
    return " ".join(column.lower().split())


def table_rows(file: TextIO, name: str, report: ReadReport, *, head: str, named: set[str]) -> Iterator[Row]:
    """The rows of a table that begins with `head`. Every line that is not read is counted.

    Args:
        named: the columns that the user has named, in lower case.

    Raises:
        UnusableFileError: the names of the columns cannot be read, or are all in one cell.
    """
    csv.field_size_limit(MAX_RECORD_CHARS)
    sample = list(enumerate(StringIO(head), 1))
    table = _find_table(sample, named=named, default_delimiter="," if ".csv" in name.lower() else "\t")
    if table.dialect.delimiter == "\t" and '""' not in head and not sample[table.start][1].startswith('"'):
        # Many programs do not quote the fields of a TSV file. Then `"Hi," she said` is a field, and `"Hi"` keeps its quotes.
        rows = table.dialect.rows(iter(sample[table.start :]))
        if any(cells is None and len(taken) == 1 and taken != sample[-1:] for taken, cells in rows):
            table.dialect = replace(table.dialect, quote=None)
    lines = numbered_lines(file, name, report)
    for number, line in islice(lines, table.start):
        if line.strip("".join(_DELIMITERS) + " \n"):
            report.skip("above the row with the names of the columns", SourcePlace(name, number))
    _, header = next(table.dialect.rows(lines), ([], []))
    if header is None:
        raise UnusableFileError(f"in the row with the names of the columns, {_BROKEN_QUOTE}; correct that row")
    names = list(filter(None, table.names))
    if len(names) == 1 and names[0].lower() not in named and _JOINED_NAMES.fullmatch(names[0]):
        raise UnusableFileError(
            f"whole lines are in quotes, so {quote_name(names[0])} is one column; split it with Excel's "
            '"Text to Columns", and save it again'
        )
    spellings = {column.lower(): column for column in table.names}
    if len(set(names)) < len(names):
        report.note("of columns with the same name, only the last is read; rename the others", name)
    for number, cells in table.rows(lines, name, report):
        if cells is None:
            report.lose_record(_BROKEN_QUOTE, SourcePlace(name, number))
        elif (
            len(names) > 1 and len(cells) == len(header) and {cell.strip().lower() for cell in cells} == set(spellings)
        ):
            # Joined exports can have their columns in different orders.
            table.names = [spellings[cell.strip().lower()] for cell in cells]
            report.skip("repeats the names of the columns", SourcePlace(name, number))
        elif _RULE.fullmatch("".join(cells)):
            report.skip("a line of dashes", SourcePlace(name, number))
        elif any(map(str.strip, cells)):
            if table.is_row(cells):
                yield number, dict(zip(table.names, cells, strict=False))
            else:
                report.lose_record(_WRONG_WIDTH, SourcePlace(name, number))

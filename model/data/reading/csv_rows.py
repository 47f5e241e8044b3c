"""Reads the rows of CSV and TSV files. The first line names the columns."""

import csv
from collections.abc import Iterator
from functools import partial
from io import StringIO
from typing import TextIO

from model.data.documents import SourcePlace
from model.data.reading.columns import MAX_RECORD_CHARS, Row
from model.data.reading.report import ReadReport


def csv_rows(file: TextIO, name: str, report: ReadReport, *, head: str) -> Iterator[Row]:
    """The rows of a table that begins with `head`. Every line of a broken row is counted as skipped."""
    csv.field_size_limit(MAX_RECORD_CHARS)
    delimiter = max(",\t;", key=head.lstrip().partition("\n")[0].count)
    if ".tsv" in name.lower():
        delimiter = "\t"
    is_quoted = delimiter != "\t" or _has_valid_quotes(head)
    lines = iter(partial(file.readline, MAX_RECORD_CHARS), "")
    reader = csv.reader(
        lines, delimiter=delimiter, strict=True, quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE
    )
    columns: list[str] = []
    while True:
        first_line = reader.line_num + 1
        try:
            fields = next(reader)
        except StopIteration:
            return
        except csv.Error:
            reason = "a quote is not closed, or is not doubled inside a field"
        else:
            if not fields:
                continue
            if not columns:
                columns = [column.lstrip("\ufeff").strip() for column in fields]
                if len(set(filter(None, columns))) < len(list(filter(None, columns))):
                    report.note("of columns with the same name, only the last is read; rename the others", name)
                continue
            if len(fields) == len(columns):
                yield first_line, dict(zip(columns, fields, strict=True))
                continue
            reason = "not as many fields as in the first line; put fields that contain the separator in quotes"
        for line in range(first_line, reader.line_num + 1):
            report.skip(reason, SourcePlace(name, line))


def _has_valid_quotes(head: str) -> bool:
    """Some programs quote the fields of a TSV file. For others, a quote is a character like any other."""
    lines = StringIO(head)
    try:
        list(csv.reader(lines, delimiter="\t", strict=True))
    except csv.Error as error:
        return "unexpected end" in str(error)  # the head may end inside a field
    return True

"""Turns the records of a file or dataset into documents, and counts them."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

from model.data.documents import Conversation, Document, SourcePlace
from model.data.reading.columns import Row, check_filtered_columns, find_text_column
from model.data.reading.conversations import (
    CONVERSATION_COLUMNS,
    conversation_columns,
    last_answer,
    to_conversation,
    unread_columns,
)
from model.data.reading.labels import LABEL_KEYS, Labels, class_columns
from model.data.reading.messages import as_message_list
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport, UnusableRecordError, quoted
from model.data.reading.text import REPLACED, clean, cut

_NUM_SAMPLE_RECORDS = 100
_MAX_SAMPLE_CHARS = 4 * 1024 * 1024


def read_records(
    rows: Iterator[Row], name: str, report: ReadReport, *, reading: ReadOptions, is_named: bool
) -> Iterator[Document]:
    """The documents in the rows. A conversation wins over a text beside it, unless `text_field` names the text.

    Raises:
        UnusableFileError: see `find_text_column`, which also explains the arguments, and `check_filtered_columns`.
    """
    text_field = reading.text_field
    sample = _sample(rows)
    if not text_field and _has_capitalised_columns(sample):
        sample = list(map(_in_lower_case, sample))
        rows = map(_in_lower_case, rows)
    column = find_text_column([record for _, record in sample], text_field=text_field, is_named=is_named)
    if column != "text" and not text_field:
        report.note(f"the text is the column {quoted(column)}; --text-field chooses another", name)
    records = [record for _, record in sample if isinstance(record, dict)]
    _note_ignored_columns(records, name, report, is_chosen=bool(text_field))
    check_filtered_columns(reading, records=records)
    classes = class_columns([(record, last_answer(record)) for record in records if conversation_columns(record)])
    labels = Labels(name, where=reading.where, classes=classes, report=report)
    for line, record in chain(sample, rows):
        place = SourcePlace(name, line)
        try:
            document = _document(record, column, place, is_chosen=bool(text_field), labels=labels, report=report)
            documents = _cleaned(document, place, report)
        except UnusableRecordError as error:
            report.skip(str(error), place)
        except RecursionError:
            report.skip("nested too deeply", place)
        else:
            report.num_records += 1
            yield from documents
    labels.note_idle_conditions()


def _note_ignored_columns(records: list[dict[str, Any]], name: str, report: ReadReport, *, is_chosen: bool) -> None:
    with suppress(RecursionError):  # such a record is reported when it is read
        if not is_chosen and (unread := sorted(set().union(*map(unread_columns, records)))):
            names = ", ".join(map(quoted, unread[:5]))
            report.note(f"these columns are not read: {names}; move what the model needs into the conversation", name)


def _sample(rows: Iterator[Row]) -> list[Row]:
    sample = []
    num_chars = 0
    for line, record in rows:
        sample.append((line, record))
        values = record.values() if isinstance(record, dict) else [record]
        num_chars += sum(len(value) for value in values if isinstance(value, str))
        if len(sample) == _NUM_SAMPLE_RECORDS or num_chars > _MAX_SAMPLE_CHARS:
            break
    return sample


def _has_capitalised_columns(sample: list[Row]) -> bool:
    """Spreadsheets have columns like "Question", "Answer" and "Label"."""
    columns = {column for _, record in sample if isinstance(record, dict) for column in record}
    has_conversations = any(column.lower() in CONVERSATION_COLUMNS for column in columns)
    return has_conversations and any(
        column.lower() in (CONVERSATION_COLUMNS | LABEL_KEYS) - columns for column in columns
    )


def _in_lower_case(row: Row) -> Row:
    line, record = row
    return (line, {column.lower(): value for column, value in record.items()}) if isinstance(record, dict) else row


def _document(
    record: Any, column: str, place: SourcePlace, *, is_chosen: bool, labels: Labels, report: ReadReport
) -> Document:
    if not isinstance(record, dict):
        record = {column: record}
    if not is_chosen and (columns := conversation_columns(record)):
        return to_conversation(record, columns, place, labels=labels, report=report)
    value = record.get(column)
    if as_message_list(value):
        return to_conversation(record, (column,), place, labels=labels, report=report)
    if not isinstance(value, str):
        raise UnusableRecordError(f"neither a conversation nor a text in the column {quoted(column)}")
    if not value or value.isspace():
        raise UnusableRecordError("the text is empty")
    labels.check(record, answers=None)
    return value


def _cleaned(document: Document, place: SourcePlace, report: ReadReport) -> Iterable[Document]:
    """Replaces invalid characters, cuts a long text, and adds the size to the report."""
    documents: Iterable[Document]
    if isinstance(document, Conversation):
        cleaner = _Cleaner()
        documents = [replace(document, messages=cleaner(document.messages), tools=cleaner(document.tools))]
        num_bytes, num_invalid = cleaner.num_bytes, cleaner.num_invalid
    else:
        text, num_bytes, num_invalid = clean(document)
        if not text:
            raise UnusableRecordError("the text is empty")
        documents = cut(text)
    report.num_bytes += num_bytes
    if num_invalid:
        report.repair(REPLACED, place)
    return documents


class _Cleaner:
    """Cleans all strings in a nested value. Keys and roles do not count as text."""

    def __init__(self) -> None:
        self.num_bytes = 0
        self.num_invalid = 0

    def __call__(self, value: Any, *, is_text: bool = True) -> Any:
        if isinstance(value, str):
            value, num_bytes, num_invalid = clean(value)
            self.num_bytes += num_bytes * is_text
            self.num_invalid += num_invalid
        elif isinstance(value, dict):
            return {self(key, is_text=False): self(item, is_text=key != "role") for key, item in value.items()}
        elif isinstance(value, list | tuple):
            return [self(item) for item in value]
        elif not (value is None or isinstance(value, int | float)):
            return str(value)  # Arrow makes dates of strings that look like dates
        return value

"""Turns the records of a file or dataset into documents, and counts them."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from model.data.documents import Conversation, Document, SourcePlace
from model.data.reading.columns import (
    TEXT_COLUMNS,
    ChosenColumns,
    Row,
    check_filtered_columns,
    choose_columns,
    format_columns,
)
from model.data.reading.conversations import (
    ADDED_TO_QUESTION,
    BESIDE_NAMED_PAIR,
    CONVERSATION_COLUMNS,
    NAMED_PAIR,
    conversation_columns,
    last_answer,
    named_pair,
    to_conversation,
    used_columns,
)
from model.data.reading.labels import LABEL_KEYS, Labels, class_columns
from model.data.reading.messages import as_message_list
from model.data.reading.nested import examples_in
from model.data.reading.options import ReadOptions
from model.data.reading.preferences import NO_PAIR, PREFERENCE_COLUMNS, as_pair, preference_columns
from model.data.reading.report import ReadReport, UnusableFileError, UnusableRecordError, quote_name
from model.data.reading.secrets import redact
from model.data.reading.text import REPLACED, clean, cut
from protocol.errors import DataError

_NUM_SAMPLE_RECORDS = 100
_MAX_SAMPLE_CHARS = 4 * 1024 * 1024
_OWN_KEYS = "role", "content"


def read_records(
    rows: Iterator[Row], name: str, report: ReadReport, *, reading: ReadOptions, is_named: bool
) -> Iterator[Document]:
    """The documents in the rows. A conversation wins over a text beside it, unless the user has named the text.

    Raises:
        UnusableFileError: see `choose_columns`, which also explains the arguments, and `check_filtered_columns`.
    """
    report.has_columns = True
    sample = _sample(rows)
    if _has_nested_examples(sample, named := reading.named_columns):
        report.note("each example that is nested in a record is read as a record, with the fields around it", name)
        rows = (
            (line, example)
            for line, record in chain(sample, rows)
            for example in examples_in(record, named) or [record]
        )
        sample = _sample(rows)
    if _has_capitalised_columns(sample):
        sample = list(map(_in_lower_case, sample))
        rows = map(_in_lower_case, rows)
    records = [record for _, record in sample if isinstance(record, dict)]
    check_filtered_columns(reading, records=records)
    chosen = choose_columns(records, reading=reading, is_named=is_named)
    notes = _ColumnNotes(name, chosen=chosen, reading=reading, report=report)
    notes.state_choice(records)
    classes = class_columns([(record, last_answer(record)) for record in records if conversation_columns(record)])
    labels = Labels(name, where=reading.where, classes=classes, report=report)
    filled = {column for record in records for column, value in record.items() if value}
    for line, record in chain(sample, rows):
        place = SourcePlace(name, line)
        if isinstance(record, dict):
            late = [column for column, value in record.items() if value and column not in filled]
            if late and not chosen.is_given and conversation_columns(record):
                _check_late_columns(record, line, reading=reading)
                filled.update(late)
            notes.name_unread([record])
        try:
            document = _document(record, chosen, place, reading=reading, labels=labels, report=report)
            if reading.reads_pairs:
                document = as_pair(document, record)
            documents = _clean(document, place, report, keep_secrets=reading.keep_secrets)
        except UnusableRecordError as error:
            report.lose_record(str(error), place)
        else:
            report.num_records += 1
            report.num_unused_rejected += (
                isinstance(record, dict) and not reading.reads_pairs and bool(preference_columns(record))
            )
            report.losses.records.add()
            yield from documents
    labels.note_idle_conditions()


def note_no_columns(name: str, report: ReadReport, *, reading: ReadOptions) -> None:
    """Call this for a file of plain text. Raises UnusableFileError if `--where` or `--dpo` needs a column."""
    if reading.reads_pairs:
        raise UnusableFileError(f"it is plain text; {NO_PAIR}")
    check_filtered_columns(reading, records=[])
    if reading.answer_column:
        report.note(f"there is no column {quote_name(reading.answer_column)}, so the file is read as plain text", name)


def check_columns_were_read(reports: Iterable[ReadReport], *, reading: ReadOptions) -> None:
    """Raises DataError if the user has named columns, but all of the data is plain text."""
    if reading.answer_column and reading.version > 1 and not any(report.has_columns for report in reports):
        raise DataError(
            f"the data is plain text, so it has no column {quote_name(reading.answer_column)}; if it is a table, write the "
            "names of its columns into its first line, and otherwise leave out --prompt-column and --answer-column"
        )


def _check_late_columns(record: dict[str, Any], line: int, *, reading: ReadOptions) -> None:
    """Only the columns of the first records can be named, so the record must move before the advice works."""
    try:
        choose_columns([record], reading=reading, is_named=True)
    except UnusableFileError as error:
        raise UnusableFileError(f"line {line} has a new column, so move that record to the top; {error}") from None


class _ColumnNotes:
    """Tells the report which columns of the file `name` are trained, and which are not read."""

    def __init__(self, name: str, *, chosen: ChosenColumns, reading: ReadOptions, report: ReadReport) -> None:
        self._name = name
        self._chosen = chosen
        self._reading = reading
        self._report = report
        self._seen: set[str] = set()

    def state_choice(self, records: list[dict[str, Any]]) -> None:
        """Call this with the first records."""
        chosen = self._chosen
        pair = [*chosen.prompts, chosen.answer]
        if not chosen.is_given:
            if self._reading.answer_column:
                self._note(
                    f"there is no column {quote_name(self._reading.answer_column)}, so the columns were detected"
                )
            record = next(filter(conversation_columns, records), {})
            if len(columns := conversation_columns(record)) == 2 and columns[0] not in PREFERENCE_COLUMNS:
                more = [column for column in ADDED_TO_QUESTION if column in record and column not in columns]
                pair = [columns[0], *more, columns[1]]
        if len(pair) > 1:
            self._note(
                f"the prompt is the column {format_columns(pair[:-1])}, and the answer is {quote_name(pair[-1])}"
            )
        elif chosen.answer != "text" and not chosen.is_given:
            self._note(f"the text is the column {quote_name(chosen.answer)}; --answer-column chooses another")
        self.name_unread(records)

    def name_unread(self, records: list[dict[str, Any]]) -> None:
        """Names each column once. labels.py reports on labels and ratings."""
        if all(map(self._seen.issuperset, records)):
            return
        new = dict.fromkeys(column for record in records for column in record if column not in self._seen)
        self._seen.update(new)
        chosen = self._chosen
        used = {chosen.answer, *chosen.prompts, *(BESIDE_NAMED_PAIR if chosen.prompts else ())}
        if not chosen.is_given:
            used.update(*map(used_columns, records))
        filters = LABEL_KEYS.union(condition.column for condition in self._reading.where)
        unread = [column for column in new if column not in used and column.lower() not in filters]
        if unread := [column for column in unread if column or any(record.get(column) for record in records)]:
            self._note(
                f"these columns are not read: {format_columns(unread)}; --prompt-column and --answer-column choose others"
            )

    def _note(self, text: str) -> None:
        self._report.note(text, self._name)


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


def _has_nested_examples(sample: list[Row], named: set[str]) -> bool:
    """Whether the first records are neither examples nor texts, but contain examples."""
    found = [(record, examples) for _, record in sample if (examples := examples_in(record, named))]
    return bool(found) and all(
        examples != [record] and (named or TEXT_COLUMNS.isdisjoint(record)) for record, examples in found
    )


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
    record: Any, chosen: ChosenColumns, place: SourcePlace, *, reading: ReadOptions, labels: Labels, report: ReadReport
) -> Document:
    column = chosen.answer
    if not isinstance(record, dict):
        record = {column: record}
    if chosen.prompts:
        # An answer in a column such as `label` must not also be taken for a mark on that answer.
        named = {column, *chosen.prompts}
        filtered = {condition.column for condition in reading.where}
        rest = {key: value for key, value in record.items() if key not in named or key.lower() in filtered}
        pair = named_pair(record, prompts=chosen.prompts, answer=column)
        return to_conversation(rest | pair, NAMED_PAIR, place, labels=labels, report=report)
    if not chosen.is_given and (columns := conversation_columns(record)):
        return to_conversation(record, columns, place, labels=labels, report=report)
    value = record.get(column)
    if as_message_list(value):
        return to_conversation(record, (column,), place, labels=labels, report=report)
    if not isinstance(value, str):
        is_json = chosen.is_given and isinstance(value, dict | list)
        remedy = "; to train it as an answer in JSON, add --prompt-column" * is_json
        raise UnusableRecordError(f"neither a conversation nor a text in the column {quote_name(column)}{remedy}")
    if not value or value.isspace():
        raise UnusableRecordError("the text is empty")
    labels.check(record, answers=None)
    return value


def _clean(document: Document, place: SourcePlace, report: ReadReport, *, keep_secrets: bool) -> Iterable[Document]:
    """Replaces invalid characters and secrets, cuts a long text, and adds the size to the report."""
    documents: Iterable[Document]
    cleaner = _Cleaner(keep_secrets=keep_secrets)
    if isinstance(document, Conversation):
        messages, tools, rejected = map(cleaner, (document.messages, document.tools, document.rejected))
        documents = [Conversation(messages, tools, document.answers, place, rejected)]
    elif text := cleaner(document):
        documents = cut(text)
    else:
        raise UnusableRecordError("the text is empty")
    report.num_bytes += cleaner.num_bytes
    if cleaner.num_invalid:
        report.repair(REPLACED, place)
    for kind in cleaner.secrets:
        report.count_secret(kind, place)
    return documents


class _Cleaner:
    """Cleans all strings in a nested value. Keys and roles do not count as text."""

    def __init__(self, *, keep_secrets: bool) -> None:
        self._keep_secrets = keep_secrets
        self.num_bytes = 0
        self.num_invalid = 0
        self.secrets: list[str] = []

    def __call__(self, value: Any, *, is_text: bool = True, field: str = "") -> Any:
        if isinstance(value, str):
            value, num_bytes, num_invalid = clean(value)
            self.num_bytes += num_bytes * is_text
            self.num_invalid += num_invalid
            if is_text:
                value, found = redact(value, field=field, keep_secrets=self._keep_secrets)
                self.secrets += [kind for kind, _ in found]
        elif isinstance(value, dict):
            return {
                key if key in _OWN_KEYS else self(key, is_text=False): self(item, is_text=key != "role", field=str(key))
                for key, item in value.items()
            }
        elif isinstance(value, list | tuple):
            return [self(item) for item in value]
        elif not (value is None or isinstance(value, int | float)):
            return str(value)  # Arrow makes dates of strings that look like dates
        return value

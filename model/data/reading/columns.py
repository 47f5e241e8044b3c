"""Finds the column that holds the text, from the first records of a file."""

from collections import Counter
from typing import Any

from model.data.reading.conversations import CONVERSATION_COLUMNS, conversation_columns
from model.data.reading.messages import as_message_list, is_message_list
from model.data.reading.options import ReadOptions
from model.data.reading.report import UnusableFileError, quoted

Row = tuple[int, Any]
"""The line or number of a record, and the record."""
MAX_RECORD_CHARS = 64 * 1024 * 1024
_TEXT_COLUMNS = frozenset({"text", "content", "contents", "document", "body", "article", "story", "raw_content"})
RECORD_COLUMNS = _TEXT_COLUMNS | CONVERSATION_COLUMNS
"""An object with one of these fields is probably a record."""
_CLEAR_LEAD = 4
"""A column is clearly the longest if it has this many times the characters of the next one."""
_MIN_PROSE_CHARS = 30
_NUM_COLUMNS_SHOWN = 12


def find_text_column(sample: list[Any], *, text_field: str, is_named: bool) -> str:
    """The column for the records that are not conversations.

    Args:
        text_field: the user's choice, or "".
        is_named: the user named this very file. Other files of a folder may be settings or tables of names, so a column
            with an unknown name must hold sentences there.

    Raises:
        UnusableFileError: there is no such column, or several could be meant.
    """
    records = [record for record in sample if isinstance(record, dict)]
    columns = list(dict.fromkeys(column for record in records for column in record))
    if not records or text_field in filter(None, columns):
        return text_field or "text"
    if text_field:
        raise UnusableFileError(f"no column {quoted(text_field)}; give --text-field one of {_listed(columns)}")
    sizes = _text_sizes(records)
    if "text" in sizes or any(map(conversation_columns, records)):
        return "text"
    known = [column for column in sizes if column.lower() in _TEXT_COLUMNS]
    if len(known) == 1:
        return known[0]
    if not sizes and not _TEXT_COLUMNS.isdisjoint(columns):
        return min(_TEXT_COLUMNS.intersection(columns))  # its first values are empty
    if not sizes:
        raise UnusableFileError(f"no column holds text or conversations (columns: {_listed(columns)})")
    longest = max(sizes, key=sizes.__getitem__)
    if _is_clear(longest, sizes, records) and (is_named or _holds_sentences(longest, records)):
        return longest
    raise UnusableFileError(f"the text column is not clear (columns: {_listed(columns)}); name it with --text-field")


def check_filtered_columns(reading: ReadOptions, *, records: list[dict[str, Any]]) -> None:
    """Raises UnusableFileError if `--where` needs a column that neither the records nor their messages have."""
    for condition in (each for each in reading.where if not each.is_optional):
        turns = [turn for record in records for value in record.values() for turn in as_message_list(value) or ()]
        columns = list(dict.fromkeys(key for part in records + turns if isinstance(part, dict) for key in part))
        if condition.column not in map(str.lower, columns):
            raise UnusableFileError(
                f"no column {quoted(condition.column)} for --where (columns: {_listed(columns) or 'none'}); correct the "
                "name, or put ? after it to keep data without that column"
            )


def _is_clear(longest: str, sizes: Counter[str], records: list[dict[str, Any]]) -> bool:
    """Whether no other column competes. Beside a question or messages, the longest column is half a conversation."""
    others = sizes.keys() - {longest}
    if any(is_message_list(value) for record in records for value in record.values()):
        return False
    if others and not CONVERSATION_COLUMNS.isdisjoint(sizes):
        return False
    return all(sizes[longest] >= _CLEAR_LEAD * sizes[column] for column in others)


def _holds_sentences(column: str, records: list[dict[str, Any]]) -> bool:
    values = [value for record in records if isinstance(value := record.get(column), str)]
    has_words = any(" " in value or not value.isascii() for value in values)
    return has_words and len(values) > 1 and sum(map(len, values)) >= _MIN_PROSE_CHARS * len(values)


def _text_sizes(records: list[dict[str, Any]]) -> Counter[str]:
    """The number of characters in each column. Numbers and dates, which are strings in CSV files, do not count."""
    sizes: Counter[str] = Counter()
    for record in records:
        for column, value in record.items():
            if isinstance(value, str) and (column == "text" or sum(map(str.isalpha, value[:200])) > 1) and value:
                sizes[column] += len(value)
    return sizes


def _listed(columns: list[str]) -> str:
    num_more = len(columns) - _NUM_COLUMNS_SHOWN
    return ", ".join(map(quoted, columns[:_NUM_COLUMNS_SHOWN])) + (f" and {num_more} more" if num_more > 0 else "")

"""Chooses the columns that are trained, from the user's options and the first records of a file.

Without options, a file must have conversations (conversations.py), or one column of text beside metadata. Any other table
may hold prompts and answers, and training one of its columns would give a useless model. So it is refused, and the error
suggests the options.
"""

import re
import shlex
from collections import Counter
from dataclasses import dataclass
from typing import Any

from model.data.reading.conversations import CONVERSATION_COLUMNS, conversation_columns
from model.data.reading.labels import LABEL_KEYS
from model.data.reading.messages import as_message_list
from model.data.reading.options import ReadOptions, comparable
from model.data.reading.report import UnusableFileError, quote_name

Row = tuple[int, Any]
"""The line or number of a record, and the record."""
MAX_RECORD_CHARS = 64 * 1024 * 1024
_TEXT_COLUMNS = frozenset({"text", "content", "contents", "document", "body", "article", "story", "raw_content"})
RECORD_COLUMNS = _TEXT_COLUMNS | CONVERSATION_COLUMNS
"""An object with one of these fields is probably a record."""
_PROMPT_WORDS = frozenset({
    "prompt", "question", "instruction", "query", "input", "problem", "request", "customer", "user", "human", "q", "source",
})  # fmt: skip
_CLASS_WORDS = frozenset({"label", "class", "category", "intent", "sentiment"})
"""Such a column is the answer only if the table has no better one."""
_ANSWER_WORDS = frozenset({
    "answer", "response", "reply", "completion", "output", "solution", "agent", "assistant", "bot", "target", "summary",
    "translation", "ans",
}) | _CLASS_WORDS  # fmt: skip
_METADATA_WORDS = frozenset({
    "", "id", "uuid", "idx", "index", "no", "nr", "unnamed", "hash", "url", "link", "path", "file", "filename", "source",
    "dump", "split", "date", "time", "timestamp", "year", "at", "created", "updated", "title", "author", "by", "lang",
    "language", "license", "meta", "metadata", "count", "length", "size", "tokens", "added", "modified", "version",
    "domain", "page", "chapter", "section", "chunk", "perplexity",
})  # fmt: skip
"""The last words of columns that describe a record, as in `created_at`."""
_METADATA_PREFIXES = ("_", "repo_")
_MAX_TABLE_COLUMNS = 3
"""A text with more columns of unknown meaning than this belongs to a corpus, and those columns describe it."""
_CLEAR_LEAD = 4
"""A column is clearly the longest if it has this many times the characters of the next one."""
_MIN_PROSE_CHARS = 30
_NUM_COLUMNS_SHOWN = 12


@dataclass(frozen=True, slots=True)
class ChosenColumns:
    """The columns as the file spells them. `ReadOptions` explains `answer` and `prompts`.

    Attributes:
        is_given: the user has named them. Otherwise `answer` is used only for records that are not conversations.
    """

    answer: str
    prompts: tuple[str, ...] = ()
    is_given: bool = False


def choose_columns(records: list[dict[str, Any]], *, reading: ReadOptions, is_named: bool) -> ChosenColumns:
    """The columns that the user has named. If the file has none of them, they are detected, so that formats can be mixed.

    Args:
        is_named: the user named this very file. Other files of a folder may be settings or tables of names, so a column
            with an unknown name must hold sentences there.

    Raises:
        UnusableFileError: a column is missing, or several could be meant.
    """
    columns = list(dict.fromkeys(column for record in records for column in record))
    spellings = {_as_argument(column).lower(): column for column in columns}
    names = [reading.answer_column, *reading.prompt_columns] if reading.answer_column else []
    found = [name if name in columns else spellings.get(_as_argument(name).lower(), "") for name in names]
    if found and all(found):
        return ChosenColumns(found[0], tuple(found[1:]), is_given=True)
    if not any(found) and (not records or any(map(conversation_columns, records))):
        return ChosenColumns("text")
    candidates = _candidates(columns, records, reading)
    if not any(found) and (column := _text_column(candidates, records, is_named=is_named)):
        return ChosenColumns(column)
    if names:
        raise UnusableFileError(
            f"no column {quote_name(names[found.index('')])}; name one of {format_columns(columns)}"
        )
    raise UnusableFileError(_advice(columns, candidates, records))


def _as_argument(column: str) -> str:
    """A name as it is written in a command: without line breaks, and without characters that could end its quoting."""
    return " ".join("".join(char if char.isprintable() and char not in "`'\\" else " " for char in column).split())


def _words(column: str) -> list[str]:
    """For example ["ticket", "id"] for "TicketID" and for "ticket_id2"."""
    return re.findall(r"[^\W\d_]+", re.sub("(?<=[a-z])(?=[A-Z])", " ", column).lower()) or [""]


def _candidates(columns: list[str], records: list[dict[str, Any]], reading: ReadOptions) -> list[str]:
    """The columns that may hold a text, a prompt or an answer, unlike metadata and ratings."""
    filtered = {condition.column for condition in reading.where} - _TEXT_COLUMNS
    candidates = []
    for column in columns:
        values = [comparable(record.get(column)) for record in records]
        words = _words(column)
        has_text = any(value and isinstance(value, str) for value in values)
        is_rating = words[-1] in LABEL_KEYS - _ANSWER_WORDS and not has_text
        is_metadata = words[-1] in _METADATA_WORDS or column.startswith(_METADATA_PREFIXES)
        is_filtered = column.lower() in filtered
        if _has_messages(column, records) or not (is_rating or is_metadata or is_filtered or set(values) == {""}):
            candidates.append(column)
    return candidates


def _has_messages(column: str, records: list[dict[str, Any]]) -> bool:
    return any(as_message_list(record.get(column)) for record in records)


def _text_column(candidates: list[str], records: list[dict[str, Any]], *, is_named: bool) -> str:
    """The column that clearly holds plain text; empty if there is none."""
    sizes = _text_sizes(records)
    known = [column for column in sizes if column.lower() in _TEXT_COLUMNS]
    others = [column for column in candidates if column not in known]
    if not sizes:  # the first texts may be empty
        return min(_TEXT_COLUMNS.intersection(records[0]), default="")
    if len(known) == 1 or "text" in known:
        words = {word for column in others for word in _words(column)}
        is_corpus = len(others) > _MAX_TABLE_COLUMNS and words.isdisjoint(_PROMPT_WORDS | _ANSWER_WORDS)
        if others and not is_corpus:
            return ""
        return "text" if "text" in known else known[0]
    longest = max(sizes, key=sizes.__getitem__)
    has_rival = any(column != longest for column in candidates) or any(
        _CLEAR_LEAD * size > sizes[longest] for column, size in sizes.items() if column != longest
    )
    return longest if not has_rival and (is_named or _holds_sentences(longest, records)) else ""


def _advice(columns: list[str], candidates: list[str], records: list[dict[str, Any]]) -> str:
    """The error for a file whose columns are not clear. llm_node/cli/pasting.py completes its command."""
    sizes = _text_sizes(records)
    if sizes[""] and len(columns) == 2:  # often a title stands above the names
        return "a column has no name; the first row must have the names of all columns"
    if len(candidates) < 2:
        candidates = [column for column in columns if column in candidates or sizes[column]]
    candidates = [column for column in candidates if _as_argument(column)]
    chats = [column for column in candidates if _has_messages(column, records)]
    if not candidates or not (sizes or chats):
        return f"no column holds text or conversations (columns: {format_columns(columns)})"
    if chats or len(candidates) == 1:
        column = (chats or candidates)[0]
        command = f"`llm-node ... --answer-column {shlex.quote(_as_argument(column))}`"
        return f"the columns are not clear; to train only {quote_name(column)}, run {command} (columns: {format_columns(columns)})"
    prompt, answer = _likely_pair(candidates, sizes)
    options = shlex.join(["--prompt-column", _as_argument(prompt), "--answer-column", _as_argument(answer)])
    return (
        f"the columns are not clear; if {quote_name(prompt)} is the prompt and {quote_name(answer)} is the answer, run "
        f"`llm-node ... {options}`; --answer-column alone trains a column as plain text (columns: {format_columns(columns)})"
    )


def _likely_pair(candidates: list[str], sizes: Counter[str]) -> tuple[str, str]:
    """A guess of prompt and answer: by their names, then by their sizes, and then by their order."""
    has_question = any(not _PROMPT_WORDS.isdisjoint(_words(column)) for column in candidates)
    has_choices = any(_words(column)[-1] == "b" for column in candidates)

    def role(column: str) -> int:
        """Negative for a prompt, and positive for an answer."""
        words = {form for word in _words(column) for form in (word, word.removesuffix("s"))}
        if not _CLASS_WORDS.isdisjoint(words):
            return 1
        is_answer = not _ANSWER_WORDS.isdisjoint(words) or ("a" in words and has_question and not has_choices)
        return 2 * (is_answer - (not _PROMPT_WORDS.isdisjoint(words)))

    by_size = sorted(candidates, key=lambda column: -sizes[column])
    pair = [min(by_size, key=role)]
    pair.append(max((column for column in by_size if column not in pair), key=role))
    prompt, answer = sorted(pair, key=lambda column: (role(column), candidates.index(column)))
    return prompt, answer


def check_filtered_columns(reading: ReadOptions, *, records: list[dict[str, Any]]) -> None:
    """Raises UnusableFileError if `--where` needs a column that neither the records nor their messages have."""
    for condition in (condition for condition in reading.where if not condition.is_optional):
        turns = [turn for record in records for value in record.values() for turn in as_message_list(value) or ()]
        columns = list(dict.fromkeys(key for part in records + turns if isinstance(part, dict) for key in part))
        if condition.column not in map(str.lower, columns):
            raise UnusableFileError(
                f"no column {quote_name(condition.column)} for --where (columns: {format_columns(columns) or 'none'}); correct the "
                "name, or put ? after it to keep data without that column"
            )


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


def format_columns(columns: list[str]) -> str:
    """The first of these names, for a message."""
    num_more = len(columns) - _NUM_COLUMNS_SHOWN
    return ", ".join(map(quote_name, columns[:_NUM_COLUMNS_SHOWN])) + (f" and {num_more} more" if num_more > 0 else "")

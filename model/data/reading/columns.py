"""Chooses the columns that are trained, from the user's options and the first records of a file.

Without options, a file must have conversations (conversations.py), or one column of text beside metadata. Any other table
may hold prompts and answers, and training one of its columns would give a useless model. So it is refused, and the error
suggests the options. So is a table of conversations with a further column of text, on which the answers may depend.
"""

import re
import shlex
from collections import Counter
from dataclasses import dataclass
from typing import Any

from model.data.reading.conversations import (
    ADDED_TO_QUESTION,
    BESIDE_NAMED_PAIR,
    CONVERSATION_COLUMNS,
    conversation_columns,
    last_answer,
    used_columns,
)
from model.data.reading.labels import LABEL_KEYS
from model.data.reading.messages import as_message_list, may_be_text
from model.data.reading.nested import inner_objects
from model.data.reading.options import ReadOptions, comparable
from model.data.reading.preferences import PREFERENCE_COLUMNS
from model.data.reading.report import UnusableFileError, quote_name

Row = tuple[int, Any]
"""The line or number of a record, and the record."""
TEXT_COLUMNS = frozenset({"text", "content", "contents", "document", "body", "article", "story", "raw_content"})
RECORD_COLUMNS = TEXT_COLUMNS | CONVERSATION_COLUMNS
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
_CONTEXT_WORDS = frozenset({
    "context", "passage", "paragraph", "document", "article", "story", "table", "schema", "evidence", "premise",
    "hypothesis", "choice", "option", "candidate", "ending",
})  # fmt: skip
"""A prompt needs such a column, even if its values are single words."""
_REMARK_WORDS = frozenset({
    "explanation", "rationale", "reason", "justification", "step", "note", "comment", "remark", "feedback", "critique",
    "tag", "topic", "type", "model", "dataset", "task", "rejected",
})  # fmt: skip
"""Such a column describes an example or its answer, so a prompt does not need it."""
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
        _check_unused_text(columns, [*filter(conversation_columns, records)], reading)
        return ChosenColumns("text")
    candidates = _candidates(columns, records, reading)
    if not any(found) and (column := _text_column(candidates, records, is_named=is_named)):
        return ChosenColumns(column)
    if names:
        raise UnusableFileError(
            f"no column {quote_name(names[found.index('')])}; name one of {format_columns(columns)}"
        )
    raise UnusableFileError(_advice(columns, candidates, records, reading))


def _as_argument(column: str) -> str:
    """A name as it is written in a command: without line breaks, and without characters that could end its quoting."""
    return " ".join("".join(char if char.isprintable() and char not in "`'\\" else " " for char in column).split())


def _words(column: str) -> list[str]:
    """For example ["ticket", "id"] for "TicketID" and for "ticket_id2"."""
    return re.findall(r"[^\W\d_]+", re.sub("(?<=[a-z])(?=[A-Z])", " ", column).lower()) or [""]


def _stems(column: str) -> set[str]:
    """The words of a name, also without a plural s."""
    return {form for word in _words(column) for form in (word, word.removesuffix("s"))}


def _is_metadata(column: str, reading: ReadOptions) -> bool:
    is_filtered = column.lower() in {condition.column for condition in reading.where} - TEXT_COLUMNS
    return is_filtered or _words(column)[-1] in _METADATA_WORDS or column.startswith(_METADATA_PREFIXES)


def _prompt_may_need(column: str, records: list[dict[str, Any]], reading: ReadOptions) -> bool:
    """Whether the answers may depend on this column, judging by its name and its values."""
    values = [value for record in records if (value := record.get(column))]
    if not values or _is_metadata(column, reading) or column in BESIDE_NAMED_PAIR or _has_messages(column, records):
        return False
    stems = _stems(column)
    if stems & (_ANSWER_WORDS | _REMARK_WORDS | LABEL_KEYS) and not re.fullmatch("answer.?[a-e1-5]", column.lower()):
        return False
    is_choice = column.lower() in tuple("abcde") and {"a", "b"} <= set(map(str.lower, records[0]))
    return is_choice or bool(stems & (_CONTEXT_WORDS | {"input", "answer"})) or any(map(may_be_text, values))


def _check_unused_text(columns: list[str], records: list[dict[str, Any]], reading: ReadOptions) -> None:
    """Raises UnusableFileError if these conversations have a further column that their prompts may need."""
    used = set().union(*map(used_columns, records))
    unused = [
        column
        for column in columns
        if column not in used and _prompt_may_need(column, records, reading) and not _is_copy(column, records)
    ]
    if not unused:
        return
    *prompts, answer = conversation_columns(records[0])
    if prompts and answer not in PREFERENCE_COLUMNS and not _has_messages(prompts[0], records):
        prompts += [column for column in ADDED_TO_QUESTION if column in columns and column not in prompts]
        raise UnusableFileError(
            f"the answers may depend on {format_columns(unused)}; to add that to the prompt, run "
            f"{_command(prompts + unused, answer)}; to leave it out, run {_command(prompts, answer)}"
        )
    if unused := [column for column in unused if _stems(column) & _CONTEXT_WORDS]:
        raise UnusableFileError(
            f"the answers may depend on {format_columns(unused)}; move that text into the messages, or remove the column"
        )


def _is_copy(column: str, records: list[dict[str, Any]]) -> bool:
    """Whether a column repeats a part of each conversation, or all of it, like the formatted `text` of Alpaca."""
    for record in records:
        values = [record[own] for own in used_columns(record) if record.get(own)]
        texts = [turn for value in values for turn in as_message_list(value) or [{"": value}] if isinstance(turn, dict)]
        text = str(record.get(column) or "").strip()
        has_all = all(
            str(part).strip() in text for part in (record[conversation_columns(record)[0]], last_answer(record))
        )
        if not has_all and not any(text in str(part) for turn in texts for part in turn.values()):
            return False
    return True


def _command(prompts: list[str], answer: str) -> str:
    """llm_node/cli/pasting.py completes it."""
    options = [word for prompt in prompts for word in ("--prompt-column", _as_argument(prompt))]
    return f"`llm-node ... {shlex.join([*options, '--answer-column', _as_argument(answer)])}`"


def _candidates(columns: list[str], records: list[dict[str, Any]], reading: ReadOptions) -> list[str]:
    """The columns that may hold a text, a prompt or an answer, unlike metadata and ratings."""
    candidates = []
    for column in columns:
        values = [comparable(record.get(column)) for record in records]
        words = _words(column)
        has_text = any(value and isinstance(value, str) for value in values)
        is_rating = words[-1] in LABEL_KEYS - _ANSWER_WORDS and not has_text
        is_list = _stems(column) & {*_ANSWER_WORDS, "choice", "option"} and any(
            record.get(column) for record in records
        )
        is_empty = set(values) == {""} and not is_list
        if _has_messages(column, records) or not (is_rating or is_empty or _is_metadata(column, reading)):
            candidates.append(column)
    return candidates


def _has_messages(column: str, records: list[dict[str, Any]]) -> bool:
    return any(as_message_list(record.get(column)) for record in records)


def _text_column(candidates: list[str], records: list[dict[str, Any]], *, is_named: bool) -> str:
    """The column that clearly holds plain text; empty if there is none."""
    sizes = _text_sizes(records)
    known = [column for column in sizes if column.lower() in TEXT_COLUMNS]
    others = [column for column in candidates if column not in known]
    if not sizes:  # the first texts may be empty
        return min(TEXT_COLUMNS.intersection(records[0]), default="")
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
    has_rival |= _nested_sizes(records).total() > sizes[longest]
    return longest if not has_rival and (is_named or _holds_sentences(longest, records)) else ""


def _advice(columns: list[str], candidates: list[str], records: list[dict[str, Any]], reading: ReadOptions) -> str:
    """The error for a file whose columns are not clear."""
    sizes = _text_sizes(records)
    listed = f"(columns: {format_columns(columns)})"
    if sizes[""] and len(columns) == 2:
        return "a column has no name; the first row must have the names of all columns"
    if len(candidates) < 2:
        candidates = [column for column in columns if column in candidates or sizes[column]]
    candidates = [column for column in candidates if _as_argument(column)]
    chats = [column for column in candidates if _has_messages(column, records)]
    fields = [key for key in _nested_sizes(records) if not key.isdigit() and not _is_metadata(key, reading)]
    if len(fields) > 1 and not chats and not any(_stems(column) & _ANSWER_WORDS for column in candidates):
        return (
            "the columns are not clear; name them with --prompt-column and --answer-column, which also accept the nested "
            f"fields {format_columns(fields)} {listed}"
        )
    if not candidates or not (sizes or chats):
        return f"no column holds text or conversations; write one record per row or line {listed}"
    if chats or len(candidates) == 1:
        column = (chats or candidates)[0]
        return f"the columns are not clear; to train only {quote_name(column)}, run {_command([], column)} {listed}"
    prompt, answer = _likely_pair(candidates, sizes)
    prompts = [
        column
        for column in columns
        if column == prompt
        or (column != answer and _as_argument(column) and _prompt_may_need(column, records, reading))
    ]
    return (
        f"the columns are not clear; if {format_columns(prompts)} is the prompt and {quote_name(answer)} is the answer, "
        f"run {_command(prompts, answer)}; --answer-column alone trains a column as plain text {listed}"
    )


def _likely_pair(candidates: list[str], sizes: Counter[str]) -> tuple[str, str]:
    """A guess of prompt and answer: by their names, then by their sizes, and then by their order."""
    has_question = any(not _PROMPT_WORDS.isdisjoint(_words(column)) for column in candidates)
    has_choices = any(_words(column)[-1] == "b" for column in candidates)

    def role(column: str) -> int:
        """Negative for a prompt, and positive for an answer."""
        words = _stems(column)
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


def _nested_sizes(records: list[dict[str, Any]]) -> Counter[str]:
    return _text_sizes([item for record in records for item in inner_objects(record)])


def format_columns(columns: list[str]) -> str:
    """The first of these names, for a message."""
    num_more = len(columns) - _NUM_COLUMNS_SHOWN
    return ", ".join(map(quote_name, columns[:_NUM_COLUMNS_SHOWN])) + (f" and {num_more} more" if num_more > 0 else "")

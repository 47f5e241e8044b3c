"""Counts what was read, repaired and skipped, so that no part of the data is lost silently."""

import re
from dataclasses import dataclass, field

from model.data.documents import Conversation, SourcePlace
from model.data.reading.losses import DataLosses, size_text
from model.data.reading.secrets import DOUBTFUL
from protocol.errors import DataError
from protocol.helpers.safe_text import escaped

_MAX_KINDS = 40
_MAX_VARIANTS = 5
_MAX_REASON_CHARS = 400
_MAX_LISTED_FILES = 20
_NUM_LARGEST_FILES = 5
_MIN_LARGE_FRACTION = 0.1
_KIND = re.compile(r"[^:'\"(]{0,80}")
"""The beginning of a reason, before it quotes anything from the data."""


class UnusableFileError(DataError):
    """A file, or the rest of it, cannot be read. In a folder it is skipped; a source of one file is refused."""


class MissingLibraryError(DataError):
    """A file needs a library of the extra `documents`."""


class UnusableRecordError(DataError):
    """A record is skipped. The message is the reason for the report."""


def quote_name(value: object) -> str:
    """A name from the data, short enough for a message. It has no backticks, which mark commands."""
    return f"'{escaped(str(value), 40)}'".replace("`", "'")


def _pluralize(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


@dataclass(slots=True)
class _Occurrences:
    first: SourcePlace
    number: int = 0
    further_places: list[str] = field(default_factory=list)


class _ReasonCounts:
    """Occurrences by reason. Reasons can quote the data, so only a few variants of each kind are kept apart."""

    def __init__(self) -> None:
        self.total = 0
        self._kinds: dict[str, dict[str, _Occurrences]] = {}

    def add(self, reason: str, place: SourcePlace, *, is_listed: bool = False) -> None:
        self.total += 1
        reason = reason[:_MAX_REASON_CHARS]
        kind = _KIND.findall(reason)[0]
        if kind not in self._kinds and len(self._kinds) >= _MAX_KINDS:
            kind = reason = "other reasons"
        variants = self._kinds.setdefault(kind, {})
        if reason not in variants and len(variants) >= _MAX_VARIANTS:
            reason = f"{kind.strip()} (others)"
        found = variants.setdefault(reason, _Occurrences(place))
        if is_listed and found.number and len(found.further_places) < _MAX_LISTED_FILES:
            found.further_places.append(str(place))
        found.number += 1

    def entries(self) -> list[tuple[str, _Occurrences]]:
        """The most frequent reason comes first."""
        entries = [entry for variants in self._kinds.values() for entry in variants.items()]
        return sorted(entries, key=lambda entry: -entry[1].number)

    def lines(self, verb: str, noun: str = "") -> list[str]:
        lines = []
        for reason, found in self.entries():
            amount = _pluralize(found.number, noun or ("record" if found.first.line else "file"))
            if any(name.endswith("/") for name in (found.first.file, *found.further_places)):
                amount = "1 folder" if found.number == 1 else f"{amount} or folders"
            place = "first: " * (found.number > 1) + escaped(str(found.first))
            if found.further_places:
                place += f"; also {', '.join(map(escaped, found.further_places))}"
            lines.append(f"{verb} {amount} ({place}): {escaped(reason, _MAX_REASON_CHARS)}")
        return lines


@dataclass
class ReadReport:
    """Is filled in while a source is read. Its size does not grow with the data.

    Attributes:
        num_files: files that gave at least one record.
        num_records: records that were handed on. A plain text file is one record.
        num_bytes: size of their text in UTF-8.
        done_bytes: progress in the input as it is stored, so before decompression.
        total_bytes: the final value of `done_bytes`. It is set before the first document, if it is known.
        num_unused_rejected: records of which only the chosen answer was handed on.
        has_columns: whether a file had records, unlike plain text.
        needed_sequence_tokens: the length with which no answer that fits the model's context would have been dropped.
    """

    num_files: int = 0
    num_records: int = 0
    num_bytes: int = 0
    done_bytes: int = 0
    total_bytes: int | None = None
    num_unused_rejected: int = 0
    has_columns: bool = False
    needed_sequence_tokens: int = 0
    losses: DataLosses = field(default_factory=DataLosses, repr=False, compare=False)
    _skipped: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _repaired: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _omitted_answers: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _changed_answers: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _ignored_fields: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _notes: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _secrets: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _possible_secrets: _ReasonCounts = field(default_factory=_ReasonCounts, repr=False)
    _largest_files: list[tuple[int, str]] = field(default_factory=list, repr=False)

    @property
    def num_skipped(self) -> int:
        return self._skipped.total

    @property
    def num_repaired(self) -> int:
        return self._repaired.total

    @property
    def has_possible_secrets(self) -> bool:
        return self._possible_secrets.total > 0

    def skip(self, reason: str, place: SourcePlace, *, is_listed: bool = False) -> None:
        """Counts a record or a file that is not used.

        Args:
            is_listed: names the file even if it is not the first with this reason.
        """
        self._skipped.add(reason, place, is_listed=is_listed)

    def drop(self, reason: str, conversation: Conversation) -> None:
        """Like `skip`, for a conversation that was read but cannot be tokenised."""
        self.skip(reason, conversation.place)
        self.num_records -= 1
        self.losses.lose_conversation(reason, conversation)

    def lose_record(self, reason: str, place: SourcePlace) -> None:
        """Like `skip`, for a record of a table or a JSON file. Many of these give a warning."""
        self.skip(reason, place)
        self.losses.records.add(lost_because=reason)

    def repair(self, reason: str, place: SourcePlace, *, is_listed: bool = False) -> None:
        """Counts a record that is used in a changed form. `skip` explains `is_listed`."""
        self._repaired.add(reason, place, is_listed=is_listed)

    def omit_answer(self, reason: str, place: SourcePlace, *, is_loss: bool = True) -> None:
        """Counts an answer that is not trained, in a record that is not skipped for this reason.

        Args:
            is_loss: False if the answer is empty, or if the data or the user has excluded it.
        """
        self._omitted_answers.add(reason, place)
        if is_loss:
            self.losses.answers.lose(reason)

    def change_answer(self, reason: str, place: SourcePlace) -> None:
        """Counts an answer that is trained, but not completely or not as it was given."""
        self._changed_answers.add(reason, place)

    def ignore_field(self, reason: str, place: SourcePlace) -> None:
        """Counts a field of a message that is not read."""
        self._ignored_fields.add(reason, place)

    def note(self, choice: str, file: str) -> None:
        """Records a choice that the user should check, such as the trained columns."""
        self._notes.add(choice, SourcePlace(file))

    def count_secret(self, kind: str, place: SourcePlace) -> None:
        """Counts a finding of `redact` (secrets.py)."""
        if kind == DOUBTFUL:
            self._possible_secrets.add("if one is real, remove it from the file", place, is_listed=True)
        else:
            self._secrets.add(f"looks like {kind}; to train on it, add --keep-secrets", place, is_listed=True)

    def rank_file(self, name: str, num_bytes: int) -> None:
        """Records how much text a file of a folder has given."""
        self._largest_files = sorted([*self._largest_files, (num_bytes, name)], reverse=True)[:_NUM_LARGEST_FILES]

    def skipped_lines(self) -> list[str]:
        """One line for each reason to skip a record, the most frequent first, and then for each reason to omit an answer."""
        return [*self._skipped.lines("skipped"), *self._omitted_answers.lines("left out", "answer")]

    def length_lines(self) -> list[str]:
        """Names the length that the dropped answers need, if there are any."""
        num_tokens = self.needed_sequence_tokens
        return [f"The answers that are too long for a sequence need a length of {num_tokens:,} tokens"] * bool(
            num_tokens
        )

    def lines(self) -> list[str]:
        """A summary, and then one line for each choice and reason. They are safe to print."""
        files = f" from {_pluralize(self.num_files, 'file')}" if self.num_files else ""
        summary = f"Read {_pluralize(self.num_records, 'record')} ({size_text(self.num_bytes)}){files}"
        summary += f"; repaired {self.num_repaired:,}, skipped {self.num_skipped:,}"
        if self._omitted_answers.total or self._changed_answers.total:
            summary += f"; answers left out {self._omitted_answers.total:,}, changed {self._changed_answers.total:,}"
        changes = [*self._repaired.lines("repaired"), *self._changed_answers.lines("changed", "answer")]
        notes = [*self._notes.lines("in"), *self._ignored_fields.lines("in", "message")]
        secrets = [*self._secrets.lines("redacted", "secret"), *self._possible_secrets.lines("kept", "possible secret")]
        return [
            summary,
            *notes,
            *changes,
            *secrets,
            *self.skipped_lines(),
            *self.length_lines(),
            *self._largest_lines(),
        ]

    def _largest_lines(self) -> list[str]:
        """Names the files that have much of the text, and clearly more than the average file."""
        min_bytes = self.num_bytes * max(_MIN_LARGE_FRACTION, 1.5 / max(self.num_files, 1))
        files = [
            f"{escaped(name)} ({100 * size / self.num_bytes:.0f} %)"
            for size, name in self._largest_files
            if size > min_bytes
        ]
        remedy = "to leave a file out, list it in a file named .ignore in the folder"
        return [f"Much of the text is from {', '.join(files)}; {remedy}"] if files else []

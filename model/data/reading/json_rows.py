"""Reads the records of JSON files: one per line, in an array, under their ids, or as single objects.

Python's `json` parses each record. Streaming parsers refuse what Python writes, such as NaN and half a surrogate pair.
"""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import StringIO
from itertools import islice
from typing import Any, TextIO

from model.data.documents import SourcePlace
from model.data.reading.columns import RECORD_COLUMNS, Row
from model.data.reading.messages import JSON_DECODER, ROLE_KEYS, TOO_DEEP, is_too_deep, parse_json
from model.data.reading.report import ReadReport, UnusableFileError, UnusableRecordError, quote_name
from model.data.reading.streams import CHUNK_BYTES
from model.data.reading.text import MAX_RECORD_CHARS, TOO_LONG, numbered_lines

_WRAPPER_KEYS = frozenset({"data", "train", "rows", "records", "items", "examples", "instances", "documents", "texts"})
_MAX_WRAPPER_DEPTH = 8
_TOKEN_CHARS = 16
"""A value or an error this near to the end of the buffer may be caused by that end, as in `1.` or `-Infin`."""
_SPACE = re.compile(r"[\s\ufeff]*")

JsonPath = tuple[str | None, ...]
"""The keys that lead to a value. None stands for each member of an array or object."""


def jsonl_rows(file: TextIO, name: str, report: ReadReport) -> Iterator[Row]:
    """The value in each line. Lines that are not JSON are skipped."""
    for number, line in numbered_lines(file, name, report):
        try:
            if not line.isspace():
                yield number, parse_json(line)
        except UnusableRecordError as error:
            report.lose_record(str(error), SourcePlace(name, number))
        except ValueError:
            report.lose_record("not valid JSON; each line must be one JSON object", SourcePlace(name, number))


def has_one_record_per_line(head: str) -> bool:
    """Whether a JSON file that begins with `head` is read line by line, so that a bad line costs one record."""
    lines = [line.rstrip() for line in head.split("\n", 20)[:20] if line.strip()]
    if len(lines) < 2:
        return False
    if lines[0].startswith("["):
        return _is_json(lines[0])
    # An object that goes on in the next line has a first line that ends with one of these characters.
    return _is_json(lines[0]) or (not lines[0].endswith(("{", "[", ",", ":")) and any(map(_is_json, lines[1:])))


def _is_json(line: str) -> bool:
    with suppress(ValueError):
        return isinstance(parse_json(line), dict | list)
    return False


class JsonStream:
    """Reads a file one value at a time.

    Its methods raise ValueError for invalid JSON, and UnusableFileError for a value that is too long or too deep.
    """

    def __init__(self, file: TextIO) -> None:
        self._file = file
        self._text = ""
        self._position = 0

    def values_at(self, path: JsonPath, *, on_skip: Callable[[str | None, Any], None] | None = None) -> Iterator[Any]:
        """The values at this path in the next value. `on_skip` gets the key and each member of other fields."""
        if path and self.peek() in ("[", "{"):
            for key in self._members():
                if path[0] in (None, key):
                    yield from self.values_at(path[1:], on_skip=on_skip)
                else:
                    for member in self.values_at((None,)):  # the whole field may be longer than a record may be
                        if on_skip:
                            on_skip(key, member)
        elif path:
            self._value()
        else:
            yield self._value()

    def outline(self, path: JsonPath = ()) -> Iterator[tuple[JsonPath, str]]:
        """The path and the first character of the next value, and of all values in it."""
        yield path, self.peek()
        if self.peek() in ("[", "{") and len(path) < _MAX_WRAPPER_DEPTH:
            for key in self._members():
                yield from self.outline((*path, key))
        else:
            self._value()

    def peek(self) -> str:
        """The next character that is not white space; empty at the end."""
        while (space := _SPACE.match(self._text, self._position)) and space.end() == len(self._text):
            self._position = space.end()
            if not self._read_more():
                return ""
        assert space
        self._position = space.end()
        return self._text[self._position]

    def _members(self) -> Iterator[str | None]:
        """The keys of the next object, or None for each item of an array. Read each value before asking for the next key."""
        end = "]" if self._take("[{") == "[" else "}"
        while self.peek() != end:
            key = str(self._value()) if end == "}" else None
            if key is not None:
                self._take(":")
            yield key
            if self.peek() != end:
                self._take(",")
        self._take(end)

    def _take(self, allowed: str) -> str:
        if not (char := self.peek()) or char not in allowed:
            raise ValueError(char)
        self._position += 1
        return char

    def _value(self) -> Any:
        self.peek()
        while True:
            try:
                value, end = JSON_DECODER.raw_decode(self._text, self._position)
            except RecursionError:
                raise UnusableFileError(TOO_DEEP) from None
            except json.JSONDecodeError as error:
                is_cut = error.pos + _TOKEN_CHARS > len(self._text) or error.msg.startswith("Unterminated string")
                if not (is_cut and self._read_more()):
                    raise
            else:
                if not (isinstance(value, int | float) and end + _TOKEN_CHARS > len(self._text) and self._read_more()):
                    break
        if is_too_deep(value):
            raise UnusableFileError(TOO_DEEP)
        self._position = end
        return value

    def _read_more(self) -> bool:
        """Doubles the unread part of the buffer, so that a long value is parsed only a few times."""
        if (num_unread := len(self._text) - self._position) >= MAX_RECORD_CHARS:
            raise UnusableFileError(TOO_LONG)
        if more := self._file.read(min(max(num_unread, CHUNK_BYTES), MAX_RECORD_CHARS - num_unread)):
            self._text = self._text[self._position :] + more
            self._position = 0
        return bool(more)


def json_rows(file: TextIO, name: str, report: ReadReport, *, head: str) -> Iterator[Row]:
    """The records of a JSON file that begins with `head`, one at a time.

    Raises:
        UnusableFileError: the file is not valid JSON, or a record exceeds a limit.
    """
    path = _records_path(head)
    if keys := ".".join(filter(None, path)):
        report.note(f"the records are in {quote_name(keys)}; other fields are not read", name)
    stream = JsonStream(file)
    number = 0

    def count_unread(key: str | None, value: Any) -> None:
        for item in value if isinstance(value, list) else [value]:
            if isinstance(item, dict) and not RECORD_COLUMNS.isdisjoint(item):
                reason = f"outside of {quote_name(keys)}, in {quote_name(key)}; put all records into one array"
                report.lose_record(reason, SourcePlace(name, number + 1))

    try:
        while stream.peek():
            for value in stream.values_at(path, on_skip=None if "train" in path else count_unread):
                number += 1
                yield number, value
    except UnusableFileError:
        raise
    except ValueError:
        where = f" after record {number:,}, so the rest is lost" if number else ""
        raise UnusableFileError(f"not valid JSON{where}; find the mistake with `python -m json.tool`") from None


def _records_path(head: str) -> JsonPath:
    """The records are the items of an array, the values of an object with ids as keys, or the objects themselves."""
    is_array = head.lstrip().startswith("[")
    # For each array and object, the keys of its members and their own keys. All items of an array count as one member.
    members: dict[JsonPath, dict[str | None, set[str | None]]] = {}
    with suppress(ValueError):  # the head ends anywhere
        for path, first in islice(JsonStream(StringIO(head)).outline(), 1, None):
            if is_array and len(path) == 2:
                return () if path[1] in ROLE_KEYS else (None,)  # an array of messages is one conversation
            if len(path) == 1 and path[0] in RECORD_COLUMNS and first == '"':
                return ()
            if path[-1] is not None or first in '{["':
                members.setdefault(path[:-1], {}).setdefault(path[-1], set())
            if len(path) > 1:
                members[path[:-2]][path[-2]].add(path[-1])
    for path, own in members.items():
        keys = own[None] if None in own else _fields_under_ids(own)
        is_likely = keys & RECORD_COLUMNS or (path and path[-1] in _WRAPPER_KEYS and (keys or None in own))
        if None not in path and (
            keys & RECORD_COLUMNS - {"content", "text"} or (is_likely and keys.isdisjoint(ROLE_KEYS))
        ):
            return (*path, None)
    num_chats = sum(len(path) == 1 and not own.get(None, set()).isdisjoint(ROLE_KEYS) for path, own in members.items())
    return (None,) if is_array or num_chats > 2 or _fields_under_ids(members.get((), {})) else ()


def _fields_under_ids(members: dict[str | None, set[str | None]]) -> set[str | None]:
    """The fields that the values of an object share; empty if its keys are names of columns or splits, and not ids."""
    objects = [keys for keys in members.values() if keys and None not in keys]
    if len(objects) < max(2, len(members) - 1) or members.keys() & (RECORD_COLUMNS | _WRAPPER_KEYS):
        return set()
    return {key for key in objects[0] & objects[1] if not str(key).isdigit()}

"""Reads the records of JSON files: one per line, an array, an array inside an object, or single objects."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any, TextIO

import ijson

from model.data.documents import SourcePlace
from model.data.reading.columns import MAX_RECORD_CHARS, RECORD_COLUMNS, Row
from model.data.reading.messages import ROLE_KEYS
from model.data.reading.report import ReadReport, UnusableFileError, quote_name
from model.data.reading.streams import CHUNK_BYTES, as_file

_WRAPPER_KEYS = frozenset({"data", "train", "rows", "records", "items", "examples", "instances", "documents", "texts"})
_TOO_LONG = f"a record has more than {MAX_RECORD_CHARS:,} characters; write one record per line"
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_ESCAPE = re.compile(r"(\\\\|\\ud[89ab]..\\ud[c-f]..)|\\ud[89a-f]..", re.IGNORECASE)
"""The group matches escapes that are kept. The rest is half a surrogate pair."""
_ODD_NUMBER = re.compile(r'":(?<=\w":) ?(NaN|-?Infinity|-?\d{19,300}(?![\d.eE]))')
"""A quote after a letter ends a key, so this never matches inside a string."""
_parse = json.JSONDecoder(strict=False).decode


def jsonl_rows(file: TextIO, name: str, report: ReadReport) -> Iterator[Row]:
    """The value in each line. Lines that are not JSON are skipped."""
    for number, line in enumerate(iter(partial(file.readline, MAX_RECORD_CHARS), ""), 1):
        if len(line) == MAX_RECORD_CHARS:
            while line and not line.endswith("\n"):
                line = file.readline(CHUNK_BYTES)
            report.lose_record(_TOO_LONG, SourcePlace(name, number))
            continue
        try:
            value = _parse(line.lstrip("\ufeff"))
        except (ValueError, RecursionError):
            if line.lstrip("\ufeff").strip():
                report.lose_record("not valid JSON; each line must be one JSON object", SourcePlace(name, number))
        else:
            yield number, value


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
    try:
        return isinstance(_parse(line), dict | list)
    except (ValueError, RecursionError):
        return False


def json_rows(file: TextIO, name: str, report: ReadReport, *, head: str) -> Iterator[Row]:
    """The records of a JSON file that begins with `head`, one at a time.

    Raises:
        UnusableFileError: the file is not valid JSON.
    """
    prefix = _records_prefix(head)
    if prefix.endswith(".item"):
        report.note(
            f"the records are the list {quote_name(prefix.removesuffix('.item'))}; other fields are not read", name
        )
    number = num_chars = 0

    def chunks() -> Iterator[bytes]:
        nonlocal num_chars
        rest: list[str] = []
        while text := file.read(CHUNK_BYTES):
            num_chars += len(text)
            if num_chars > MAX_RECORD_CHARS:
                raise UnusableFileError(_TOO_LONG)
            whole, comma, end = text.rpartition(",")  # so that no escape or number is cut in two
            if comma:
                yield _for_ijson("".join([*rest, whole, comma]))
                rest.clear()
            rest.append(end)
        yield _for_ijson("".join(rest))

    try:
        for number, value in enumerate(ijson.items(as_file(chunks()), prefix, multiple_values=True, use_float=True), 1):
            num_chars = 0
            yield number, value
    except UnusableFileError:
        raise
    except (ijson.JSONError, ValueError):
        where = f" after record {number:,}, so the rest is lost" if number else ""
        raise UnusableFileError(f"not valid JSON{where}; find the mistake with `python -m json.tool`") from None


def _for_ijson(text: str) -> bytes:
    """Rewrites what Python's `json` accepts and ijson does not. Half a surrogate pair becomes NUL, which is counted later."""
    text = _ODD_NUMBER.sub(_plain_number, text)
    if _SURROGATE.search(text):
        text = _ESCAPE.sub(lambda match: match[1] or r"\u0000", text)
    return text.replace("\ufeff", "").encode()


def _plain_number(match: re.Match[str]) -> str:
    if not match[1][-1].isdigit():
        return '":null'
    return match[0] if abs(int(match[1])) < 2**63 else f"{match[0]}.0"


def _records_prefix(head: str) -> str:
    """ijson's path to the records: the items of an array, of an array inside an object, or the objects themselves."""
    is_array = head.lstrip().startswith("[")
    lists: dict[str, set[Any]] = {}  # the keys of the objects in each list
    with suppress(ijson.JSONError, ValueError):  # the head ends anywhere
        for path, event, value in ijson.parse(_for_ijson(head), buf_size=1024):
            if is_array and path == "item" and event == "map_key":
                return "" if value in ROLE_KEYS else "item"  # an array of messages is one conversation
            if event == "string" and path in RECORD_COLUMNS:
                return ""
            if (
                path.endswith(".item")
                and not is_array
                and ".item." not in path
                and event in ("map_key", "string", "start_array")
            ):
                lists.setdefault(path, set()).add(value if event == "map_key" else None)
    for path, keys in lists.items():
        is_named = path.split(".")[-2] in _WRAPPER_KEYS
        if keys & RECORD_COLUMNS - {"content", "text"} or (
            (is_named or keys & RECORD_COLUMNS) and keys.isdisjoint(ROLE_KEYS)
        ):
            return path
    return "item" if is_array else ""

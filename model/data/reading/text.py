"""Plain text: decoding, repairing, cutting and sampling.

Files must be in UTF-8, or in UTF-16 or UTF-32 with a byte order mark. Others are refused, because an encoding cannot be
guessed safely: most bytes are valid in most of them. Where a file is only damaged, its invalid lines or records are skipped.

A text of more than `DOCUMENT_CHARS` characters is cut at line ends into several documents. So memory use stays small, and a
part of a single large file can be held out.
"""

import codecs
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from io import BufferedReader, StringIO, TextIOWrapper
from itertools import islice
from typing import TextIO

from charset_normalizer.utils import identify_sig_or_bom

from model.data.documents import SourcePlace
from model.data.reading.report import ReadReport, UnusableFileError, UnusableRecordError
from model.data.reading.secrets import redact, with_whole_secrets

DOCUMENT_CHARS = 256 * 1024
MAX_RECORD_CHARS = 64 * 1024 * 1024
TOO_LONG = f"a record has more than {MAX_RECORD_CHARS:,} characters; divide it, and write one record per line"
_SAMPLE_CHUNK_CHARS = 64 * 1024
_INVALID = "\ufdd0"
"""Stands for bytes that cannot be decoded. Unicode reserves it for such internal use; valid text may contain U+FFFD."""
_MIN_VALID_PER_INVALID = 10
"""With fewer valid characters beyond ASCII for each invalid one, a file is in another encoding. Some bytes of Shift-JIS and
GBK are valid UTF-8 by chance."""
_NOT_UTF8 = (
    'not UTF-8; save the file again as UTF-8 (in Excel: "CSV UTF-8"), or convert it: iconv -f cp1252 -t utf-8 OLD > NEW '
    "(cp1252 is Western European, cp1250 Central European, cp1251 Cyrillic, cp932 Japanese, gbk Chinese)"
)
BINARY = "binary; convert it to text, .jsonl or .parquet"
REPLACED = "invalid characters were replaced"
_UNUSABLE_CHARS = re.compile("[\0\ud800-\udfff]")
"""NUL, and characters that UTF-8 cannot encode. JSON can contain them as escapes, for example half an emoji where a text
was cut off."""


def decode(binary: BufferedReader) -> TextIO:
    """The text of a file, with `_INVALID` for invalid bytes and with Unix line ends."""
    return TextIOWrapper(binary, identify_sig_or_bom(binary.peek(4))[0] or "utf-8", "llm-node-mark")


def check_encoding(head: str) -> None:
    """Raises UnusableFileError if the file that begins with `head` is in an encoding that is not read."""
    if re.match(r"[^\n\0]*\n?\0", head):
        raise UnusableFileError("binary, or UTF-16 without a byte order mark; save the file again as UTF-8")
    num_invalid = head.count(_INVALID)
    num_valid = len(head) - len(head.encode("ascii", "ignore")) - num_invalid
    if num_valid < _MIN_VALID_PER_INVALID * num_invalid:
        raise UnusableFileError(_NOT_UTF8)


def numbered_lines(file: TextIO, name: str, report: ReadReport) -> Iterator[tuple[int, str]]:
    """The lines of a file with records. One that is too long is skipped."""
    for number, line in enumerate(iter(partial(file.readline, MAX_RECORD_CHARS), ""), 1):
        if len(line) < MAX_RECORD_CHARS:
            yield number, line.lstrip("\ufeff") or "\n"
            continue
        while line and not line.endswith("\n"):
            line = file.readline(DOCUMENT_CHARS)
        report.lose_record(TOO_LONG, SourcePlace(name, number))


def clean(text: str) -> tuple[str, int, int]:
    """The text without invalid characters, its size in UTF-8, and the number of characters that were replaced.

    Raises:
        UnusableRecordError: a part of the text could not be decoded.
    """
    if _INVALID in text:
        raise UnusableRecordError(_NOT_UTF8)
    # A file that was joined from several files also has byte order marks inside.
    text = text.replace("\ufeff", "")
    if "\0" not in text:
        try:
            return text, len(text.encode()), 0
        except UnicodeEncodeError:
            pass
    text, num_invalid = _UNUSABLE_CHARS.subn("\ufffd", text)
    return text, len(text.encode()), num_invalid


def read_text(
    file: TextIO, name: str, report: ReadReport, *, keep_secrets: bool = False, is_public: bool = False
) -> Iterator[str]:
    """The documents of a plain text file, which counts as one record. A public file is not searched for secrets.

    Raises:
        UnusableFileError: the first document is not text.
    """
    is_counted = is_repaired = False
    first_line = 1
    for chunk in with_whole_secrets(_chunks(file)):
        if not is_counted and "\0" in chunk:
            raise UnusableFileError(BINARY)
        if not is_counted:
            check_encoding(chunk)
        document, num_bytes, num_invalid = clean(_valid_lines(chunk, SourcePlace(name, first_line), report))
        if not is_public:
            document, found = redact(document, keep_secrets=keep_secrets)
            for kind, line in found:
                report.count_secret(kind, SourcePlace(name, first_line + line))
        first_line += chunk.count("\n")
        if num_invalid and not is_repaired:
            report.repair(REPLACED, SourcePlace(name))
            is_repaired = True
        if document:
            report.num_records += not is_counted
            report.num_bytes += num_bytes
            is_counted = True
            yield document


def _valid_lines(text: str, start: SourcePlace, report: ReadReport) -> str:
    report.losses.lines.add(text.count("\n"))
    if _INVALID not in text:
        return text
    kept = []
    for number, line in enumerate(StringIO(text), start.line):
        if _INVALID in line:
            report.skip(_NOT_UTF8, SourcePlace(start.file, number))
            report.losses.lines.lose(_NOT_UTF8)
        else:
            kept.append(line)
    return "".join(kept)


def cut(text: str) -> Iterable[str]:
    """Documents of at most `DOCUMENT_CHARS` characters and one more line."""
    return (text,) if len(text) <= DOCUMENT_CHARS else _chunks(StringIO(text))


def _chunks(file: TextIO) -> Iterator[str]:
    return iter(lambda: file.read(DOCUMENT_CHARS) + file.readline(_SAMPLE_CHUNK_CHARS), "")


def sample_texts(read: Callable[[], Iterable[str]], max_chars: int) -> list[str]:
    """Evenly spread chunks of at most 64 Ki characters, of about `max_chars` characters in all.

    The choice depends on the texts alone, so the same texts always give the same sample.

    Args:
        read: returns the texts. It is called twice, so that they need not fit into memory.
    """
    stride = max(1, -(-sum(map(len, read())) // max_chars))
    size = _SAMPLE_CHUNK_CHARS
    chunks = (text[start : start + size] for text in read() for start in range(0, len(text), size))
    return list(islice(chunks, 0, None, stride))


def _mark_invalid(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return _INVALID, error.end


codecs.register_error("llm-node-mark", _mark_invalid)

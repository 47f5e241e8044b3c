"""Text sources: the files of a folder, or the standard library of the running Python.

A file of more than `DOCUMENT_CHARS` characters is cut at line ends into several documents. So memory use stays small,
and a part of a single large file can be held out. Files are read in the order of their paths, so the same files give
the same documents on every machine. In a `.jsonl` file, the field `text` of each line is a text of its own. If a line
has a conversation in the field `messages` instead, the model's chat template makes a text of it (chat_template.py).

Files must be in UTF-8, or in UTF-16 or UTF-32 with a byte order mark. Invalid bytes are replaced, and the rest of the
file is used. A `TextReport` lists the files that were repaired or skipped.
"""

import codecs
import json
import os
import re
import stat
import sysconfig
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from io import StringIO, TextIOWrapper
from itertools import islice
from pathlib import Path
from typing import TextIO

from model.data.chat_template import ChatTemplate
from protocol.errors import DataError

DOCUMENT_CHARS = 256 * 1024
_SAMPLE_PIECE_CHARS = 64 * 1024
_NUM_NAMES_SHOWN = 5
# Poor training text: installed packages, tests, and modules that only hold generated tables.
_STDLIB_SKIPPED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__", "test", "tests", "encodings"})
_STDLIB_SKIPPED_FILES = ("_sysconfigdata", "topics.py")
_INVALID = "\udc80"
"""Stands for bytes that cannot be decoded, until they are counted. Then it is replaced by U+FFFD, which valid text may
contain too."""
_JSON_LINE = re.compile(rb'(\xef\xbb\xbf)?{"(text|messages)":')
"""How files of JSON lines usually begin, whatever their names are."""
_INVALID_IN_JSON = re.compile("[\0\ud800-\udfff]")
"""NUL, and characters that UTF-8 cannot encode. JSON can contain them as escapes, for example half an emoji where a text
was cut off."""


@dataclass
class TextReport:
    """Which files of a data folder were read, repaired or skipped. `str(report)` is a summary in one line.

    Attributes:
        num_files: number of files that were read.
        num_bytes: size of their text in UTF-8.
        repaired: for each repaired file, the number of invalid characters that were replaced by U+FFFD.
        skipped: for each reason, the files, folders and links that were not read, or not completely.
    """

    num_files: int = 0
    num_bytes: int = 0
    repaired: Counter[str] = field(default_factory=Counter)
    skipped: defaultdict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def __str__(self) -> str:
        size = f"{self.num_bytes / 1e6:,.1f} MB" if self.num_bytes >= 1e5 else f"{self.num_bytes / 1e3:.1f} kB"
        parts = [f"Read {_files_in_words(self.num_files)}, {size} of text"]
        if self.repaired:
            invalid = f"invalid characters: {self.repaired.total()}"
            parts.append(f"repaired {_files_in_words(len(self.repaired))} ({invalid}): {_some(list(self.repaired))}")
        if self.skipped:
            parts.append(self.skipped_names())
        return "; ".join(parts)

    def skipped_names(self) -> str:
        """What was skipped and why."""
        reasons = [f"{_some(names)} ({reason})" for reason, names in self.skipped.items()]
        return f"skipped {sum(map(len, self.skipped.values()))}: {', '.join(reasons)}"


def _files_in_words(number: int) -> str:
    return f"{number} file{'s' * (number != 1)}"


def _some(names: list[str]) -> str:
    shown = [name if name.isprintable() else ascii(name) for name in names[:_NUM_NAMES_SHOWN]]
    more = len(names) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more else "")


def iter_files(folder: Path, report: TextReport | None = None, *, chat_template: str = "") -> Iterator[str]:
    """Documents of all text files in a folder and its subfolders.

    Links are followed. A file that can be reached by several paths is read once.

    Args:
        report: is filled in while the documents are read.
        chat_template: see `model.formats.huggingface.read_chat_template`.

    Yields:
        Texts of at most `DOCUMENT_CHARS` characters and one more line.

    Raises:
        DataError: the folder does not exist (raised at once), or holds no text (raised at the end of the iteration),
            or the chat template exceeds a limit.
    """
    if not folder.is_dir():
        raise DataError(f"data folder {folder} does not exist or is not a folder; give a folder with text files")
    return _documents(folder, TextReport() if report is None else report, chat_template)


def _documents(folder: Path, report: TextReport, chat_template: str) -> Iterator[str]:
    with closing(ChatTemplate(chat_template)) as template:
        for path in _files(folder, report):
            yield from _read(path, str(path.relative_to(folder)), report, template if chat_template else None)
    if not report.num_bytes:
        skipped = f" ({report.skipped_names()})" if report.skipped else ""
        raise DataError(f"data folder {folder} holds no text{skipped}; put text files there or name another folder")


def iter_stdlib() -> Iterator[str]:
    """The sources of the running Python's standard library, and the language reference that `help()` shows: about 13
    million characters.

    Yields:
        Texts of at most `DOCUMENT_CHARS` characters and one more line.

    Raises:
        DataError: this Python has no readable standard library.
    """
    root = Path(sysconfig.get_path("stdlib"))
    report = TextReport()
    for path in _files(root, report, _STDLIB_SKIPPED_FOLDERS) if root.is_dir() else ():
        # Links lead to files that a distribution or an administrator has added. They differ between machines.
        if path.suffix == ".py" and not path.name.startswith(_STDLIB_SKIPPED_FILES) and not path.is_symlink():
            yield from _read(path, path.name, report)
    yield from _topics()
    if not report.num_bytes:
        raise DataError(f"no Python sources below {root}; use data kind files with a folder of your own")


def _topics() -> Iterator[str]:
    try:
        from pydoc_data.topics import topics  # 0.8 MB of prose; some distributions leave it out
    except ImportError:
        return
    for name in sorted(topics):
        yield topics[name]


def sample_texts(read: Callable[[], Iterable[str]], max_chars: int) -> list[str]:
    """Evenly spread pieces of at most 64 Ki characters, of about `max_chars` characters in all.

    The choice depends on the texts alone, so the same texts always give the same sample.

    Args:
        read: returns the texts. It is called twice, so that they need not fit into memory.
    """
    stride = max(1, -(-sum(map(len, read())) // max_chars))
    size = _SAMPLE_PIECE_CHARS
    pieces = (text[start : start + size] for text in read() for start in range(0, len(text), size))
    return list(islice(pieces, 0, None, stride))


def _files(folder: Path, report: TextReport, excluded: frozenset[str] = frozenset()) -> Iterator[Path]:
    """Regular files below a folder in the order of their paths, each once, without folders named in `excluded`."""
    seen = {_file_id(folder.stat())}

    def wanted(parent: str, names: list[str]) -> Iterator[str]:
        for name in sorted(names):
            path = Path(parent, name)
            reason = _reason_to_skip(path, seen)
            if reason is None:
                yield name
            else:
                report.skipped[reason].append(str(path.relative_to(folder)))

    def unreadable(error: OSError) -> None:
        report.skipped[str(error.strerror)].append(str(Path(error.filename).relative_to(folder)))

    for parent, folders, names in os.walk(folder, followlinks=True, onerror=unreadable):
        folders[:] = wanted(parent, [name for name in folders if name not in excluded])
        yield from (Path(parent, name) for name in wanted(parent, names))


def _reason_to_skip(path: Path, seen: set[tuple[int, int]]) -> str | None:
    """The reason to skip a file or folder. None if it should be read; then it is added to `seen`."""
    if path.name.startswith("."):
        return "hidden"
    try:
        status = path.stat()
    except FileNotFoundError:
        return "broken link"
    except OSError as error:
        return str(error.strerror)
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
        return "not a regular file"
    if _file_id(status) in seen:
        return "read already under another name"
    seen.add(_file_id(status))
    return None


def _file_id(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino


def _read(path: Path, name: str, report: TextReport, template: ChatTemplate | None = None) -> Iterator[str]:
    """The documents of a file. If the first one is not text, the file is skipped."""
    try:
        with path.open("rb") as binary, TextIOWrapper(binary, _encoding(binary.peek(4)), "llm-node-mark") as file:
            is_json = path.suffix in (".jsonl", ".ndjson") or bool(_JSON_LINE.match(binary.peek(32)))
            pieces = _json_pieces(file, name, report, template) if is_json else _pieces(file)
            for number, piece in enumerate(pieces):
                num_invalid = piece.count(_INVALID) + piece.count("\0")
                if number == 0:
                    if not is_json and ("\0" in piece or num_invalid > len(piece) / 2):
                        reason = "binary; convert to text or .jsonl" if "\0" in piece else "not UTF-8"
                        report.skipped[reason].append(name)
                        return
                    report.num_files += 1
                if num_invalid:
                    report.repaired[name] += num_invalid
                # A file that was joined from several files also has byte order marks inside.
                document = piece.replace(_INVALID, "\ufffd").replace("\0", "\ufffd").replace("\ufeff", "")
                report.num_bytes += len(document.encode())
                if document:
                    yield document
    except OSError as error:
        report.skipped[str(error.strerror)].append(name)


def _pieces(file: TextIO) -> Iterator[str]:
    return iter(lambda: file.read(DOCUMENT_CHARS) + file.readline(_SAMPLE_PIECE_CHARS), "")


def _json_pieces(lines: TextIO, name: str, report: TextReport, template: ChatTemplate | None) -> Iterator[str]:
    """Documents made from the text or conversation in each line. Other lines are skipped, and the report names the file."""
    for line in filter(str.strip, lines):
        reason = 'lines that are not like {"text": "…"} or {"messages": […]}'
        try:
            fields = json.loads(line.lstrip("\ufeff"))
            text = fields.get("text")
            if text is None and "messages" in fields:
                reason = "conversations, but the model has no chat template"
                if template is not None:
                    reason = "conversations that the model's chat template refuses"
                    text = template.render(fields["messages"])
        except DataError:
            raise
        except (ValueError, AttributeError, RecursionError):  # not JSON, not an object, or nested too deeply
            text = None
        if isinstance(text, str):
            yield from _pieces(StringIO(_INVALID_IN_JSON.sub(_INVALID, text)))
        elif name not in report.skipped[reason][-1:]:
            report.skipped[reason].append(name)


def _encoding(head: bytes) -> str:
    # UTF-32 is tested first, because its little-endian mark begins with that of UTF-16.
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    return "utf-16" if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8"


def _mark_invalid(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return _INVALID, error.end


codecs.register_error("llm-node-mark", _mark_invalid)

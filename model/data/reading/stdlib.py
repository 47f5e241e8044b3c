"""The standard library of the running Python as a text source. It needs no download."""

import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from model.data.reading.folders import iter_paths
from model.data.reading.report import ReadReport, UnusableFileError
from model.data.reading.text import decode, read_text
from protocol.errors import DataError

# Poor training text: installed packages, tests, and modules that only hold generated tables.
_SKIPPED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__", "test", "tests", "encodings"})
_SKIPPED_FILES = ("_sysconfigdata", "topics.py")


def iter_stdlib(report: ReadReport | None = None) -> Iterator[str]:
    """The sources of the standard library, and the language reference that `help()` shows: about 13 million characters.

    Yields:
        Texts of at most `DOCUMENT_CHARS` characters and one more line.

    Raises:
        DataError: this Python has no readable standard library.
    """
    report = report or ReadReport()
    root = Path(sysconfig.get_path("stdlib"))
    paths = iter_paths(root, ReadReport(), _SKIPPED_FOLDERS) if root.is_dir() else ()
    sizes = {path: path.stat().st_size for path in paths if _is_wanted(path)}
    if not sizes:
        raise DataError(f"no Python sources below {root}; give --data a folder of your own")
    report.total_bytes = report.done_bytes + sum(sizes.values())
    for path, size in sizes.items():
        with suppress(OSError, UnusableFileError), path.open("rb") as binary, decode(binary) as file:
            yield from read_text(file, path.name, report)
            report.num_files += size > 0
        report.done_bytes += size
    for topic in _topics():
        report.num_records += 1
        report.num_bytes += len(topic.encode())
        yield topic


def _is_wanted(path: Path) -> bool:
    # Symbolic links lead to files that a distribution or an administrator has added. They differ between machines.
    return path.suffix == ".py" and not path.name.startswith(_SKIPPED_FILES) and not path.is_symlink()


def _topics() -> Iterator[str]:
    try:
        from pydoc_data.topics import topics  # 0.8 MB of prose; some distributions leave it out
    except ImportError:
        return
    for name in sorted(topics):
        yield topics[name]

"""Finds the files of a folder.

Files come in the order of their paths, so the same files give the same documents on every machine. Symbolic links are followed
only within the folder (model/data/symbolic_links.py), and a file that can be reached by several paths comes once.
"""

import os
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

from model.data.documents import SourcePlace
from model.data.reading.report import ReadReport
from model.data.symbolic_links import is_home, leads_outside

EXPORT_RECORD = ".llm-node-export.json"
"""Each exported model has this file (llm_node/results/export_folder.py)."""


def iter_paths(
    folder: Path, report: ReadReport, is_included: Callable[[Path], bool] = lambda path: True
) -> Iterator[Path]:
    """Regular files below a folder in the order of their paths, each once. `is_included` is also asked for folders."""
    seen = {_file_id(folder.stat())}

    def filter_names(parent: str, names: list[str]) -> Iterator[str]:
        for name in sorted(names):
            path = Path(parent, name)
            if reason := _reason_to_skip(path, folder):
                report.skip(reason, SourcePlace(str(path.relative_to(folder))))
            elif (file_id := _file_id(path.stat())) in seen:
                report.skip("read already under another name", SourcePlace(str(path.relative_to(folder))))
            elif is_included(path):
                seen.add(file_id)
                yield name

    def unreadable(error: OSError) -> None:
        report.skip(str(error.strerror), SourcePlace(str(Path(error.filename).relative_to(folder))))

    for parent, folders, names in os.walk(folder, followlinks=True, onerror=unreadable):
        folders[:] = filter_names(parent, folders)
        yield from (Path(parent, name) for name in filter_names(parent, names))


def _reason_to_skip(path: Path, folder: Path) -> str | None:
    """The reason to skip a file or folder. None if it should be read."""
    if path.name.startswith("."):
        return "hidden; to train on it, name it with --data"
    try:
        status = path.stat()
    except FileNotFoundError:
        return "broken symbolic link"
    except OSError as error:
        return str(error.strerror)
    if path.is_symlink() and leads_outside(path, folder):
        return "symbolic link to a file that is hidden or outside the folder; to use that file, name it with --data"
    if stat.S_ISDIR(status.st_mode) and is_home(path):
        return "the home of a node, which has secrets"
    if stat.S_ISDIR(status.st_mode) and os.path.exists(path / EXPORT_RECORD):  # `train --data .` exports there
        return "an exported model"
    if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
        return "not a regular file"
    return None


def _file_id(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino

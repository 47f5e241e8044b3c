"""Unpacks the homes that earlier versions have written, and checks a home against the layout."""

import fnmatch
import functools
import io
import json
import lzma
import re
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from node.storage.layout import HomeFile, OrganiserFile, RunFile
from tests.stored import ARCHIVES

FORMATS = sorted(int(path.name.partition(".")[0]) for path in ARCHIVES.glob("*.tar.xz"))
_COMPANIONS = r"(\.copy|\.damaged|\.tmp|\.lock|-wal|-shm)+$"
_OTHER_SUFFIXES = {"control": RunFile.CONTROL, "control.awaited": RunFile.CONTROL, "events.old": RunFile.EVENTS}
_OTHER_SUFFIXES |= {"invitations": OrganiserFile.INVITATIONS}


@functools.cache
def _tar_bytes(number: int) -> bytes:
    return lzma.decompress((ARCHIVES / f"{number}.tar.xz").read_bytes())


def unpack(number: int, folder: Path) -> dict[str, Any]:
    """Fill `folder` as writing.py has left it. Returns what that version has observed, by home and name of the run."""
    with tarfile.open(fileobj=io.BytesIO(_tar_bytes(number))) as archive:
        archive.extractall(folder, filter="fully_trusted")
    return dict(json.loads((folder / "expected" / "runs.json").read_text()))


def folder_of(folder: Path, name: str, expected: dict[str, Any]) -> Path:
    """The folder of a run such as `organiser-finished`, whether it is migrated or not."""
    return folder / name.partition("-")[0] / HomeFile.RUNS / str(expected[name]["values"]["id"])


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def unknown_files(home: Path) -> list[Path]:
    """The files and folders that node/storage/layout.py does not name."""
    unknown = [*_unknown_in(home, HomeFile), *_unknown_in(home / HomeFile.ORGANISER, OrganiserFile)]
    for run in home.glob(f"{HomeFile.RUNS}/*"):
        for folder in (run, *run.glob(f"{RunFile.STAGES}/*")):
            unknown += _unknown_in(folder, RunFile)
        unknown += _unknown_in(run / RunFile.PRIVATE, OrganiserFile)
        unknown += unknown_files(run / RunFile.PEER)
    return unknown


def names_in(kinds: type) -> list[str]:
    return [value for name, value in vars(kinds).items() if name.isupper()]


def _unknown_in(folder: Path, kinds: type) -> Iterator[Path]:
    for path in folder.glob("*"):
        name = re.sub(_COMPANIONS, "", path.name)
        if not any(fnmatch.fnmatch(_OTHER_SUFFIXES.get(name, name), pattern) for pattern in names_in(kinds)):
            yield path

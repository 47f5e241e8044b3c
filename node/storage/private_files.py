"""Moves a run's `private_files` (layout.py) from the organiser's folder, where `init` writes them, to the run's folder.

Several runs and drafts can have the same file. Each run gets a copy, so it can be removed on its own.
"""

import shutil
from pathlib import Path

from node.storage.layout import HomeFile, OrganiserFile, RunFile, private_files
from protocol.helpers.atomic_files import rename_durably, write_atomically
from protocol.helpers.state_files import copy_of
from protocol.run.manifest import Manifest

_KEY_CHARS = 16


def find_private_file(root: Path, name: str) -> Path | None:
    """The file with this name in the home `root`, from any draft or run."""
    paths = [root / HomeFile.ORGANISER / name, *root.glob(f"{HomeFile.RUNS}/*/{RunFile.PRIVATE}/{name}")]
    return next((path for path in paths if path.exists() or copy_of(path).exists()), None)


def copy_private_files(root: Path, manifest: Manifest) -> None:
    """Give a run of this home's organiser its files, unless it has them. Raises OSError on failure."""
    folder = root / HomeFile.RUNS / manifest.run_id / RunFile.PRIVATE
    waiting = private_files(root / HomeFile.ORGANISER, manifest)
    found = [path for file in waiting if (path := find_private_file(root, file.name))]
    if found and not folder.exists():
        new = folder.with_suffix(".tmp")
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(mode=0o700, parents=True)
        for path in filter(Path.exists, [*found, *map(copy_of, found)]):
            write_atomically(new / path.name, [path.read_bytes()], mode=0o600)
        rename_durably(new, folder)


def release_private_files(root: Path, manifest: Manifest) -> None:
    """Discard the originals of the files that this run has copied. Raises OSError on failure."""
    discard_private_files(root, private_files(root / HomeFile.ORGANISER, manifest))


def discard_private_files(root: Path, paths: list[Path]) -> None:
    """Delete these files of the organiser's folder, unless a draft needs them. Raises OSError if that fails."""
    needed = {key[:_KEY_CHARS] for key in keys_of_drafts(root)}
    for path in paths:
        if path.name[:_KEY_CHARS] not in needed:
            for version in path.parent.glob(f"{path.name}*"):
                version.unlink(missing_ok=True)


def keys_of_drafts(root: Path) -> set[str]:
    """The ids of the blobs and the names of the private files that drafts need."""
    notes = (root / HomeFile.ORGANISER).glob(OrganiserFile.DRAFT)
    return {key for note in notes for key in note.read_text(errors="replace").split()}

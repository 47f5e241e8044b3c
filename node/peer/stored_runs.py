"""The runs in a home: what each holds, and how it is deleted.

All files of a run are in its folder. Those that `init` has made have a second name in the folder `prepared`, which goes with the
last run or draft that uses them. A run of any format can be listed and removed.
"""

import contextlib
import re
import shutil
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from node.storage.home import Home, blobs_of, manifest_fields
from node.storage.layout import RunFile
from node.storage.private_files import keys_of_drafts
from protocol.helpers.state_files import read_state
from protocol.identity import PeerId

_HASH = re.compile(rb'"([0-9a-f]{64})"')


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRun:
    """A run in this home. If its manifest is damaged, `organiser` is None.

    The methods raise OSError or UserError if the disk fails.
    """

    home: Home
    folder: Path
    name: str = ""
    organiser: str | None = None

    def is_organised_by(self, own: PeerId | None) -> bool:
        """Whether `own` organises this run. A run with a damaged manifest may be its own."""
        return self.organiser in (own, None)

    def size_bytes(self) -> int:
        """The size of all its files."""
        return sum(file.size_bytes for file in _count_names(self.folder.rglob("*")))

    def freed_bytes(self) -> int:
        """The space that `remove` would free. Files that other runs share stay."""
        return self._bytes_freed_with(self._own_prepared_files())

    def _bytes_freed_with(self, prepared: list[Path]) -> int:
        names = _count_names([*self.folder.rglob("*"), *prepared])
        return sum(file.size_bytes for file, num_names in names.items() if num_names == file.num_links)

    def has_model(self) -> bool:
        """Whether trained weights of this run are here. A peer's privacy account is a part of its checkpoint."""
        # The JSON files list pinned and approved weights. They may also contain other hashes, which name no blob.
        listed = {found.decode() for path in self.folder.glob("*.json") for found in _HASH.findall(read_state(path))}
        return any(self.folder.rglob("*.checkpoint")) or bool(blobs_of(self.folder).files(listed))

    def has_privacy_account(self) -> bool:
        """Whether a peer has published something about its local data with --noise."""
        return (self.folder / RunFile.NOISY_SIZE).exists()

    def remove(self) -> int:
        """Delete the run, and return the freed bytes. The large folders go before the manifest, so the next call continues if
        this one is interrupted. The folder `prepared` keeps its blobs while `init` runs, which may be reusing them."""
        with self.home.without_preparing() as is_free:
            prepared = self._own_prepared_files() if is_free else []
            freed_bytes = self._bytes_freed_with(prepared)
            for path in prepared:
                path.unlink(missing_ok=True)
        for path in list(self.folder.iterdir()):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
        shutil.rmtree(self.folder)
        return freed_bytes

    def _own_prepared_files(self) -> list[Path]:
        if not self.home.prepared.is_dir():
            return []
        others = [folder for folder in self.home.runs() if folder != self.folder]
        own = _blobs_in([self.folder]) - _blobs_in(others) - keys_of_drafts(self.home.root)
        return [path for path in self.home.prepared.iterdir() if path.stem in own]


class _File(NamedTuple):
    inode: int
    size_bytes: int
    num_links: int


def _count_names(paths: Iterable[Path]) -> Counter[_File]:
    """How many of these paths are hard links to each file."""
    counts = Counter[_File]()
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # a running node replaces its files
            if path.is_file():
                status = path.lstat()
                counts[_File(status.st_ino, status.st_size, status.st_nlink)] += 1
    return counts


def _blobs_in(folders: Iterable[Path]) -> set[str]:
    return {path.stem for folder in folders for path in folder.glob(f"{RunFile.BLOBS}/*")}


def unpublished_bytes(home: Home) -> int:
    """The size of what `init` has prepared for runs that were never published; 0 while it is still at work."""
    if not home.prepared.is_dir():
        return 0
    with home.without_preparing() as is_free:
        if not is_free:
            return 0
    published = _blobs_in(home.runs())
    return sum(file.size_bytes for file in _count_names(p for p in home.prepared.rglob("*") if p.stem not in published))


def stored_runs(home: Home) -> list[StoredRun]:
    """All runs of a home, the most recently used last."""
    return [stored_run(home, folder) for folder in home.runs()]


def stored_run(home: Home, folder: Path) -> StoredRun:
    """The run in one folder of `Home.runs`."""
    fields = manifest_fields(folder)
    return StoredRun(home=home, folder=folder, name=str(fields.get("name", "")), organiser=fields.get("organiser"))

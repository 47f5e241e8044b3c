"""Remembers which run a `llm-node train` command has prepared, so that the same command continues it.

Preparing again would usually give the same run, but it can take hours, and a chat template may write the date. So the home
keeps the manifest in `train/<name>.toml`, and beside it a hash of the options and of the contents of the input files.
So a file may be uploaded again, or moved. The contents are hashed again only if a path, a size or a time has changed.
"""

import contextlib
import functools
import hashlib
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Literal

from blake3 import blake3
from pydantic import BaseModel, ValidationError

from bootstrap.creation.large_data import move_sources
from bootstrap.creation.new_run import RunRequest
from bootstrap.restarting.edited_manifest import is_draft, note_draft
from bootstrap.restarting.run_opening import read_manifest
from model.data.reading.folders import iter_paths
from model.data.reading.local import data_paths
from model.data.reading.readers import format_suffix
from model.data.reading.report import ReadReport
from node.runtime.home import Home, peer_home
from node.runtime.layout import job_file
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_to_toml

IfChanged = Literal["stop", "resume", "new"]
"""What to do with an unfinished run if the options or the files have changed."""


class _Inputs(BaseModel):
    """What a run was prepared from.

    Attributes:
        contents: a hash of the options and of the files' contents.
        stamp: a hash of the options and of the files' paths, sizes and times.
        paths: the absolute paths of the local data.
    """

    contents: str
    stamp: str
    paths: list[str]


class SavedRun:
    """The run that was last prepared under the name in `request`."""

    def __init__(self, home: Home, request: RunRequest) -> None:
        self.manifest_file = home.root / "train" / f"{request.name}.toml"
        self._hash_file = self.manifest_file.with_suffix(".inputs")
        self._home = home
        self._inputs = _inputs(home, request)

    @property
    def has_changed(self) -> bool:
        """Whether a run of this name was prepared from other options or files."""
        if saved := _read_inputs(self._hash_file):
            return saved.contents != self._inputs.contents
        return os.path.exists(self.manifest_file)

    def find(self, if_changed: IfChanged) -> Manifest | None:
        """The run to continue; None if a new one must be prepared.

        Raises:
            UserError: the inputs of an unfinished run have changed, or its manifest cannot be read.
        """
        if not os.path.exists(self.manifest_file):
            return None
        manifest = read_manifest(self.manifest_file)
        is_published = manifest.run_id in [folder.name for folder in self._home.runs()]
        if not (is_published or is_draft(self._home, self.manifest_file, manifest)):  # the run was removed
            return None
        if not self.has_changed:
            self._follow_files(manifest)
            return manifest
        if if_changed == "resume":
            return manifest
        if if_changed == "stop" and has_trained(self._home, manifest) and not has_ended(self._home, manifest):
            raise UserError(
                f"the options or files have changed since the unfinished run {manifest.name} began; add --if-changed resume "
                "to go on with the old ones, which `llm-node amend` can change, or --if-changed new to train from the beginning"
            )
        return None

    def save(self, manifest: Manifest) -> None:
        """Remember a newly prepared run. Raises UserError if the home cannot be written."""
        try:
            self.manifest_file.parent.mkdir(exist_ok=True)
            self._hash_file.unlink(missing_ok=True)  # a crash must not leave the old hash with the new manifest
            write_atomically(self.manifest_file, [manifest_to_toml(manifest).encode()])
            write_atomically(self._hash_file, [self._inputs.model_dump_json().encode()])
            note_draft(self._home, self.manifest_file, manifest)
        except OSError as error:
            raise UserError(f"cannot write {self.manifest_file}: {error.strerror}; free some space there") from None

    def _follow_files(self, manifest: Manifest) -> None:
        """Remember the new paths and times of the same files. The rest of a large dataset is read from there."""
        saved = _read_inputs(self._hash_file)
        if saved and saved != self._inputs:
            moves = dict(zip(saved.paths, self._inputs.paths, strict=True))
            move_sources(job_file(self._home.organiser_folder(), manifest), moves)
            with contextlib.suppress(OSError):  # the files are hashed again next time
                write_atomically(self._hash_file, [self._inputs.model_dump_json().encode()])


def earlier_name(home: Home, request: RunRequest) -> str:
    """The name of the run with the same options and contents, since a file may be renamed; by default that in `request`."""
    contents = _inputs(home, request).contents
    names = [name for name, saved in _saved_inputs(home).items() if saved.contents == contents]
    return request.name if request.name in names or not names else names[0]


def has_trained(home: Home, manifest: Manifest) -> bool:
    """Whether the peer inside `train` has saved a checkpoint."""
    return any(peer_home(home.run(manifest.run_id)).root.rglob("*.checkpoint"))


def has_ended(home: Home, manifest: Manifest) -> bool:
    """Whether the bootstrap node of this home has approved the final model."""
    return ControlFile(home.run(manifest.run_id), manifest).read().has_ended


def _read_inputs(path: Path) -> _Inputs | None:
    try:
        return _Inputs.model_validate_json(path.read_bytes())
    except (OSError, ValidationError):
        return None


def _saved_inputs(home: Home) -> dict[str, _Inputs]:
    files = sorted((home.root / "train").glob("*.inputs"))
    return {file.stem: saved for file in files if (saved := _read_inputs(file))}


def _inputs(home: Home, request: RunRequest) -> _Inputs:
    stamp = _request_hash(request, lambda file, _: _stamp(file))
    known = (saved.contents for saved in _saved_inputs(home).values() if saved.stamp == stamp)
    contents = next(known, "") or _request_hash(request, lambda file, name: (name, _content_hash(_stamp(file))))
    locations = filter(None, map(_local_part, [*request.data, request.heldout or ""]))
    return _Inputs(
        contents=contents, stamp=stamp, paths=[os.path.abspath(os.path.expanduser(location)) for location in locations]
    )


def _request_hash(request: RunRequest, describe_file: Callable[[Path, str], object]) -> str:
    """A hash of all options but the name. `describe_file` gets each file, and the part of its name that affects reading."""

    def describe(argument: str, find: Callable[[Path, ReadReport], Iterator[Path]] = data_paths) -> str:
        if not (location := _local_part(argument)):
            return argument
        path = Path(os.path.expanduser(location))
        with contextlib.suppress(OSError):  # it is reported when the run is prepared
            if path.is_dir():
                files = [describe_file(file, str(file.relative_to(path))) for file in find(path, ReadReport())]
            else:
                files = [describe_file(path, format_suffix(path.name))]
            return json.dumps(files) + argument.removeprefix(location)
        return argument

    described = replace(
        request,
        name="",
        model=describe(request.model, iter_paths),
        data=[*map(describe, request.data)],
        own_data=request.own_data and describe(request.own_data),
        heldout=request.heldout and describe(request.heldout),
    )
    return hashlib.sha256(json.dumps(asdict(described), sort_keys=True).encode()).hexdigest()


def _local_part(argument: str) -> str:
    """The file or folder in an argument, which may end with a split and a weight; empty if it names none."""
    locations = (argument, argument.rpartition(":")[0], argument.rpartition(",split=")[0])
    paths = {location: os.path.expanduser(location) for location in locations}
    return next((location for location, path in paths.items() if os.path.isfile(path) or os.path.isdir(path)), "")


def _stamp(file: Path) -> tuple[str, int, int]:
    status = file.stat()
    return os.path.abspath(file), status.st_size, status.st_mtime_ns


@functools.cache
def _content_hash(stamp: tuple[str, int, int]) -> str:
    """Empty for a file that cannot be read, which is skipped in a folder."""
    digest = blake3()
    try:
        with open(stamp[0], "rb") as file:
            while chunk := file.read(1 << 20):
                digest.update(chunk)
    except OSError:
        return ""
    return digest.hexdigest()

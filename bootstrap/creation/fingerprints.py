"""Describes a request by its options and the contents of its files, so that `train` recognises a run (`RunOrigin`).

Options with their defaults are left out, so an option that a later version adds is no change. Hashing large files takes
long, so `stamp_of` describes them by their paths, sizes and times instead.
"""

import contextlib
import functools
import hashlib
import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from blake3 import blake3

from bootstrap.creation.run_request import RunRequest
from model.data.reading.folders import iter_paths
from model.data.reading.local import data_paths
from model.data.reading.readers import format_suffix
from model.data.reading.report import ReadReport
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER


def stamp_of(request: RunRequest) -> str:
    """A hash of the options with the paths, sizes and times of their files. No file is read."""
    return _digest(_given_options(request, lambda file, _: _stamp(file)))


def hashed_options(request: RunRequest) -> dict[str, Any]:
    """The options, in which one hash of the contents stands for each file or folder."""
    return _given_options(request, _name_and_hash, summarise=lambda files: f"files-{_digest(files)}")


def listed_options(request: RunRequest) -> dict[str, Any]:
    """The options, in which a list of names and hashes stands for each file or folder."""
    return _given_options(request, _name_and_hash)


def local_paths(request: RunRequest) -> list[str]:
    """The absolute paths of the data and the held-out set, as far as they are on this machine."""
    locations = filter(None, map(_local_part, [*request.data, request.heldout or ""]))
    return [os.path.abspath(os.path.expanduser(location)) for location in locations]


def _given_options(
    request: RunRequest,
    describe_file: Callable[[Path, str], object],
    *,
    summarise: Callable[[list[object]], str] = json.dumps,
) -> dict[str, Any]:
    """The options that do not have their defaults, without the name.

    Args:
        describe_file: gets each file, and the part of its name that affects reading.
        summarise: turns the descriptions of the files of one path into the text that replaces it.
    """

    def describe(argument: str, find: Callable[[Path, ReadReport], Iterator[Path]] = data_paths) -> str:
        if not (location := _local_part(argument)):
            return argument
        path = Path(os.path.expanduser(location))
        with contextlib.suppress(OSError):  # it is reported when the run is prepared
            if path.is_dir():
                files = [describe_file(file, str(file.relative_to(path))) for file in find(path, ReadReport())]
            else:
                files = [describe_file(path, format_suffix(path.name))]
            return summarise(files) + argument.removeprefix(location)
        return argument

    described = replace(
        request,
        model=describe(request.model, iter_paths),
        data=[*map(describe, request.data)],
        own_data=request.own_data and describe(request.own_data),
        heldout=request.heldout and describe(request.heldout),
        config=None,
    )
    overrides = {"sync.outer_optimizer": DEFAULT_OUTER_OPTIMIZER}
    plain = RunRequest(name=request.name, organiser=request.organiser, model="", data=[], overrides=overrides)
    defaults = _flatten(asdict(replace(plain, must_end=request.must_end)))
    return {name: value for name, value in _flatten(asdict(described)).items() if value != defaults.get(name)}


def _flatten(fields: Mapping[str, Any]) -> dict[str, Any]:
    """JSON values, in which the members of a group have dotted names, such as `length.epochs`."""
    flat: dict[str, Any] = {}
    for name, value in json.loads(json.dumps(fields)).items():
        flat |= {f"{name}.{key}": item for key, item in value.items()} if isinstance(value, dict) else {name: value}
    return flat


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _name_and_hash(file: Path, name: str) -> tuple[str, str]:
    return name, _content_hash(_stamp(file))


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

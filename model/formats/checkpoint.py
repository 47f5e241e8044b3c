"""Checkpoints that survive a crash at any moment, a full disk and damaged files.

Each checkpoint is one file in the safetensors format, `<number>-<SHA-256>.checkpoint`. The number is its *generation*.
The file gets this name when all its content is on the disk, so the hash in the name shows whether it was damaged later.
Loading uses the newest undamaged file. Saving first removes all files but the newest one, so there are at most two.
"""

import contextlib
import errno
import hashlib
import json
import logging
import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from mmap import ACCESS_COPY, mmap
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from model.formats.weights import decode_tensors, encode_chunks
from protocol.errors import CheckpointError, VersionError
from protocol.helpers.atomic_files import HASH, write_atomically
from protocol.helpers.state_files import report_damage, set_aside
from protocol.run.upgrades import upgrade_checkpoint
from protocol.version import STORED_FORMAT, upgrade_here

_LOG = logging.getLogger(__name__)
_NAME = re.compile(r"\d{8}-[0-9a-f]{64}\.checkpoint")
_META = "~meta"
"""Name of the tensor that contains the caller's values in JSON. It comes last, so that all others stay aligned."""
_FORMAT = "~format"


class _DamagedError(Exception):
    """The content of a checkpoint does not have its hash."""


@dataclass(frozen=True, kw_only=True)
class LoadedCheckpoint:
    """A loaded checkpoint.

    Args:
        tensors: by name. They are read from the file when they are used, and must not be changed.
        meta: the caller's values.
        generation: its number. The next save must use the next number.
    """

    tensors: dict[str, Tensor]
    meta: dict[str, Any]
    generation: int


def save_checkpoint(folder: Path, tensors: Mapping[str, Tensor], meta: Mapping[str, Any], *, generation: int) -> None:
    """Write a checkpoint, and remove all others except the newest older one.

    Args:
        folder: created if missing.
        tensors: by name; they must not change during the call.
        meta: any values that JSON can hold.
        generation: number of this checkpoint, from 0; one more than that of the last one loaded or saved.

    Raises:
        CheckpointError: the disk is full or not writable. The previous checkpoint is unchanged.
    """
    assert 0 <= generation < 10**8
    assert _META not in tensors
    values = bytearray(json.dumps({**meta, _FORMAT: STORED_FORMAT}, allow_nan=False).encode())
    contents = {**tensors, _META: torch.frombuffer(values, dtype=torch.uint8)}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for interrupted in folder.glob("*.tmp"):
            interrupted.unlink()
        _make_room(folder, sum(tensor.nbytes for tensor in contents.values()), generation=generation)
        saved = write_atomically(folder / f"{generation:08d}-{HASH}.checkpoint", encode_chunks(contents))
    except OSError as error:
        raise CheckpointError(
            f"checkpoint {generation} could not be written to {folder}: {error.strerror or error}; "
            "free some space or correct the folder's permissions; the previous checkpoint is untouched"
        ) from error
    try:
        _remove_others(saved)
    except OSError as error:  # the new checkpoint is complete, and the next save tries again
        _LOG.warning("could not remove old checkpoints from %s: %s", folder, error)


def _make_room(folder: Path, num_bytes: int, *, generation: int) -> None:
    """Remove all older checkpoints except the previous one.

    Raises:
        OSError: that would not make enough room. Then nothing is removed, and the save does not fill the disk.
    """
    free_bytes = shutil.disk_usage(folder).free  # some drives always say 0
    spare = [path for path in _checkpoints(folder) if int(path.name[:8]) < generation][1:]
    if free_bytes and free_bytes + sum(path.stat().st_size for path in spare) < num_bytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    for path in spare:
        with contextlib.suppress(OSError):  # `_remove_others` reports it
            path.unlink()


def load_newest(folder: Path) -> LoadedCheckpoint | None:
    """Load the newest undamaged checkpoint; None if there is none. Damaged ones are reported and set aside.

    A training peer may save to the same folder during this call and remove the files that were found. Then the folder
    is searched again.

    Raises:
        CheckpointError: the folder or all its checkpoints cannot be read.
        VersionError: a newer version has written it.
    """
    found: list[Path] | None = None
    problems: list[str] = []
    try:
        while (paths := _checkpoints(folder)) != found:
            found = paths
            problems = []
            for path in paths:
                try:
                    loaded = _load(path)
                except _DamagedError:
                    _set_aside(path, "the newest intact weights are used instead")
                except CheckpointError as error:
                    problems.append(str(error))
                else:
                    for problem in problems:
                        _LOG.error("%s; using the one before it", problem)
                    return loaded
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CheckpointError(
            f"checkpoint folder {folder} cannot be read: {error.strerror}; correct its permissions"
        ) from None
    if not problems:
        return None
    raise CheckpointError(
        f"no checkpoint in {folder} can be loaded ({problems[0]}); check its permissions and the disk"
    )


def check_older(folder: Path) -> None:
    """Report and set aside damaged checkpoints, except the newest one, which `load_newest` checks."""
    for path in _checkpoints(folder)[1:]:
        try:
            _load(path)
        except _DamagedError:
            _set_aside(path, "a newer checkpoint is used")
        except CheckpointError, VersionError:  # a save has removed it, or it is not this version's to judge
            continue


def _set_aside(path: Path, consequence: str) -> None:
    if path.exists():  # another thread may have been first
        set_aside(path)
        report_damage(path, consequence)


def _checkpoints(folder: Path) -> list[Path]:
    """All finished checkpoints, newest first."""
    return sorted((path for path in folder.iterdir() if _NAME.fullmatch(path.name)), reverse=True)


def _load(path: Path) -> LoadedCheckpoint:
    generation = int(path.name[:8])
    try:
        tensors = _tensors_in(path, path.stem[9:])
        meta = json.loads(tensors.pop(_META).numpy().tobytes())
    except OSError as error:
        raise CheckpointError(f"checkpoint {generation} cannot be read: {error.strerror}") from None
    except ValueError:
        raise _DamagedError from None
    if (number := meta.pop(_FORMAT, 0)) > STORED_FORMAT:
        raise VersionError(upgrade_here(f"{path} has format {number}"))
    return LoadedCheckpoint(tensors=tensors, meta=upgrade_checkpoint(meta), generation=generation)


def _tensors_in(path: Path, sha256: str) -> dict[str, Tensor]:
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").hexdigest() != sha256:
            raise ValueError("the file has another hash")
        # The system reads a mapped file when needed, and can drop it again when memory is short.
        return decode_tensors(memoryview(mmap(file.fileno(), 0, access=ACCESS_COPY)))


def _remove_others(saved: Path) -> None:
    """Remove all checkpoints but this one and the newest older one, and files that an interrupted save has left."""
    older = [path.name[:8] for path in _checkpoints(saved.parent) if path.name[:8] < saved.name[:8]]
    for path in saved.parent.glob("[0-9]" * 8 + "[-.]*"):
        if path != saved and (path.name[:8] not in older[:1] or path.suffix == ".tmp"):
            path.unlink()

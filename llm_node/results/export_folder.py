"""Puts an export into its folder completely or not at all, and never deletes a file that is not part of a model.

The files are first written to a hidden temporary folder. A new folder is then made by one rename. An existing folder may
be the current one or hold the user's files, so it is not replaced. Instead, the old model's files are moved out and the
new ones in, which is undone if it fails or is interrupted.

A hidden record lists the files of the export. With it, a run can replace its own unchanged export without `--force`.
The export of a finished run is replaced only by the same weights, because other models may have been trained from it.
"""

import contextlib
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import psutil
from torch import Tensor

from model.data.reading.folders import EXPORT_RECORD
from model.formats.modelfile import GGUF_FILE
from model.formats.pretrained_files import CARD_FILE, FILE_NAMES, LICENCE_FILES
from model.formats.weights import tensor_chunks
from node.storage.origin import CONFIG_FILE, CONFIG_HEADING
from node.units import size
from protocol.errors import UserError
from protocol.helpers.atomic_files import rename_durably

OLLAMA_FILE = "Modelfile"
CHOSEN_16_BITS = "chosen-16-bits"
"""The precision in the identity of an export that a measurement has allowed to be rounded."""
_FINGERPRINT_VALUES = 1 << 14
_UNKNOWN = "unknown"
_TEMPORARY = ".llm-node-partial-"
_OUR_CONFIG = CONFIG_HEADING.encode()
_WEIGHTS = "model.safetensors*", "model-*-of-*.safetensors", "pytorch_model*.bin*", "adapter_model.*", GGUF_FILE
_DESCRIPTIONS = "adapter_config.json", "additional_chat_templates", OLLAMA_FILE, CARD_FILE
_COMMON_NAMES = {CARD_FILE, CONFIG_FILE, OLLAMA_FILE, "config.json", "vocab.json", "merges.txt", *LICENCE_FILES}
"""Files with these names also occur in folders that hold no model."""


class ExportRecord(NamedTuple):
    """What an export is.

    Attributes:
        identity: its run, format and precision.
        final: if that run has ended, the result of `weights_fingerprint`; otherwise empty.
    """

    identity: str
    final: str = ""

    def may_replace(self, old: ExportRecord) -> bool:
        """Whether it takes the place of an unchanged export without `--force`."""
        return self.is_like(old) and old.final in ("", self.final)

    def is_like(self, old: ExportRecord) -> bool:
        """Whether it has the same identity, or has float32 where a measurement has chosen 16 bits before."""
        return self.identity in (old.identity, old.identity.replace(CHOSEN_16_BITS, "float32"))

    def describe_final(self) -> str:
        """What an export with a `final` is, for a message about its run."""
        if self.final == _UNKNOWN:
            return "a model of this run from an earlier version of llm-node, which may be a finished one"
        return "an earlier finished model of this run"


def weights_fingerprint(weights: Iterable[Tensor]) -> str:
    """A hash of the first values of each tensor. Training changes those too, and all values may have many gigabytes."""
    digest = hashlib.sha256()
    for weight in weights:
        digest.update(b"".join(tensor_chunks(weight.flatten()[:_FINGERPRINT_VALUES])))
    return digest.hexdigest()


def is_model_file(name: str) -> bool:
    """Whether models have a file of this name."""
    return any(fnmatchcase(name, pattern) for pattern in (*_WEIGHTS, *_DESCRIPTIONS, *FILE_NAMES))


def folder_for_run(requested: Path, run: str | None, *, may_rename: bool, final: str = "") -> Path:
    """Check a folder before training begins. It must be new or empty, or hold an export that this run may replace.
    Hidden files do not count.

    Args:
        run: the run's id; None while that is not known, and then an export of any run passes.
        may_rename: if it is taken, append -2, -3 and so on to its name.
        final: see `ExportRecord`.

    Raises:
        UserError: it is taken, or cannot be written.
    """
    folder = requested
    number = 1
    while problem := _why_taken(folder, run, final=final):
        if not may_rename:
            raise UserError(f"{folder} {problem}; name a new or empty folder with --output")
        number += 1
        folder = requested.with_name(f"{requested.name}-{number}")
    path = Path(os.path.realpath(folder))
    nearest = _nearest_existing(path)
    try:  # the permissions do not tell what root, or a network drive, can write
        with temporary_folder(nearest) as trial:
            (trial / path.relative_to(nearest)).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(
            f"cannot write {folder}: {error.strerror}; name another folder for the model with --output"
        ) from None
    return folder


def check_room(folder: Path, num_bytes: float, *, home: Path, home_bytes: float) -> None:
    """Raise UserError if a model of this size will not fit into `folder`, after training has added `home_bytes` to `home`."""
    nearest = _nearest_existing(Path(os.path.realpath(folder)))
    disk = shutil.disk_usage(nearest)
    needed = num_bytes + (home_bytes if nearest.stat().st_dev == home.stat().st_dev else 0)
    if disk.total and disk.free < needed:  # some network drives report no sizes
        raise UserError(
            f"the disk of {folder} has {size(disk.free)} free, but training and the model need about {size(needed)} there; "
            "free some space, or name a folder on another disk with --output"
        )


def _nearest_existing(path: Path) -> Path:
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))


def _why_taken(folder: Path, run: str | None, *, final: str) -> str:
    try:
        present = set(os.listdir(folder))
        old, recorded = _read_record(folder)
        versions = _versions(folder, _model_files(folder, present, recorded))
    except OSError:
        return "exists, and is not a folder that can be read" if os.path.lexists(folder) else ""
    if all(name.startswith(".") for name in present):  # such as .ipynb_checkpoints, or what a killed export has left
        return ""
    if not old.identity:
        return "has other files"
    if run is not None and not old.identity.startswith(f"{run} huggingface "):
        return "has another model"
    if run is not None and old.final not in ("", final):
        return f"has {old.describe_final()}, so it is kept"
    return "" if versions.items() <= recorded.items() else "has a model that was changed after its export"


def write_folder(
    folder: Path, write: Callable[[Path], None], *, identity: str, force: bool, final: str = ""
) -> list[str]:
    """Write an export, and return the names of its files.

    Args:
        write: writes the files into the empty folder that it is given.
        identity, final: see `ExportRecord`.
        force: replace another model.

    Raises:
        UserError: the folder holds another model or a file that would be overwritten, or it cannot be written.
    """
    record = ExportRecord(identity, final)
    try:
        folder = Path(os.path.realpath(folder))
        _replaceable(folder, record, force=force)  # before the slow part
        nearest = _nearest_existing(folder)
        _remove_leftovers(nearest)
        with temporary_folder(nearest) as temporary:
            new = Path(temporary) / "new"
            new.mkdir()
            write(new)
            names = _finish(new, record)
            if folder.exists():
                _swap(folder, new=new, old_names=_replaceable(folder, record, force=force))
            else:
                folder.parent.mkdir(parents=True, exist_ok=True)
                rename_durably(new, folder)
            return names
    except OSError as error:
        reason = error.strerror or "the disk is full"  # numpy reports a short write without a reason
        raise UserError(f"cannot export to {folder}: {reason}; free space or name another folder") from None


def temporary_folder(parent: Path) -> tempfile.TemporaryDirectory[str]:
    """A hidden folder. If it cannot be deleted, as on NFS while a file is mapped, the next export does that."""
    return tempfile.TemporaryDirectory(prefix=f"{_TEMPORARY}{os.getpid()}-", dir=parent, ignore_cleanup_errors=True)


def append_to_card(folder: Path, text: str) -> None:
    """Add text to the model card. The export still counts as unchanged. Raises OSError."""
    before = (folder / CARD_FILE).stat()
    with (folder / CARD_FILE).open("a", encoding="utf-8") as file:
        file.write(text)
    os.utime(folder / CARD_FILE, ns=(before.st_atime_ns, before.st_mtime_ns))


def _finish(new: Path, record: ExportRecord) -> list[str]:
    """Flush the files to the disk, and add the record."""
    names = sorted(os.listdir(new))
    (new / EXPORT_RECORD).write_text(json.dumps({**record._asdict(), "files": _versions(new, names)}))
    for path in new.iterdir():
        with path.open("rb") as file:
            os.fsync(file.fileno())
    return names


def _versions(folder: Path, names: Collection[str]) -> dict[str, int]:
    return {name: (folder / name).lstat().st_mtime_ns for name in names}


def _replaceable(folder: Path, record: ExportRecord, *, force: bool) -> set[str]:
    """The files of the model in `folder`. Raises UserError if they may not be replaced."""
    if not folder.exists():
        return set()
    present = set(os.listdir(folder))
    old, recorded = _read_record(folder)
    names = _model_files(folder, present, recorded)
    is_own = record.may_replace(old) and _versions(folder, names).items() <= recorded.items()
    if not force and not is_own and (found := names or {name for name in present if name.endswith(".gguf")}):
        is_finished = record.is_like(old) and not record.may_replace(old)
        what = old.describe_final() if is_finished else "another model or a changed export"
        raise UserError(f"{folder} holds {what} ({min(found)}); name another folder, or add --force")
    return names | (present & {EXPORT_RECORD})


def exported_identity(folder: Path) -> str:
    """`ExportRecord.identity` of the export in a folder; empty if there is none."""
    return _read_record(folder)[0].identity


def _read_record(folder: Path) -> tuple[ExportRecord, dict[str, int]]:
    """The record, and the version of each file. A record that does not say whether its run had ended counts as finished."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        record = json.loads((folder / EXPORT_RECORD).read_bytes())
        return ExportRecord(record["identity"], record.get("final", _UNKNOWN)), dict(record["files"])
    return ExportRecord(""), {}


def _model_files(folder: Path, present: set[str], recorded: Collection[str]) -> set[str]:
    """The files that belong to a model. Those with common names count only if something shows that they do."""
    candidates = set(filter(is_model_file, present))
    if CONFIG_FILE in present and (CONFIG_FILE in recorded or _beginning(folder / CONFIG_FILE).startswith(_OUR_CONFIG)):
        candidates.add(CONFIG_FILE)
    names = (candidates - _COMMON_NAMES) | candidates.intersection(recorded)
    if "config.json" in present and b'"model_type"' in _beginning(folder / "config.json"):
        names.add("config.json")
    if "tokenizer_config.json" in present and not recorded:
        names |= present & {"vocab.json", "merges.txt"}
    if GGUF_FILE in present and not recorded:
        names |= present & {OLLAMA_FILE}
    if names and not recorded:
        has_only_model = all(name in candidates or name.startswith(".") for name in present)
        if has_only_model or _beginning(folder / CARD_FILE).startswith(b"---"):
            return candidates
    return names


def _beginning(path: Path) -> bytes:
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(1 << 16)


def _swap(folder: Path, *, new: Path, old_names: set[str]) -> None:
    """Replace the files `old_names` in `folder` by those in `new`."""
    new_names = os.listdir(new)
    if in_the_way := sorted(name for name in set(new_names) - old_names if os.path.lexists(folder / name)):
        raise UserError(
            f"{folder / in_the_way[0]} is not part of a model and would be overwritten; name another folder, or move it"
        )
    old = new.with_name("old")
    old.mkdir()
    # The weights leave first and arrive last. So even after a power cut, no mixture of two models can be loaded.
    moves = [(folder / name, old / name) for name in sorted(old_names, key=_is_weights, reverse=True)]
    moves += [(new / name, folder / name) for name in sorted(new_names, key=_is_weights)]
    begun = []
    try:
        for source, target in moves:
            begun.append((source, target))
            rename_durably(source, target)
    except BaseException:
        for source, target in reversed(begun):
            if not os.path.lexists(source):
                os.replace(target, source)
        raise


def _is_weights(name: str) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in _WEIGHTS)


def _remove_leftovers(folder: Path) -> None:
    """Delete what killed exports have left, unless it includes files of the model that was being replaced."""
    for path in folder.glob(f"{_TEMPORARY}*"):
        process = path.name.removeprefix(_TEMPORARY).partition("-")[0]
        if process.isdecimal() and not psutil.pid_exists(int(process)) and not os.path.exists(path / "old"):
            shutil.rmtree(path, ignore_errors=True)

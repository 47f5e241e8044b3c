"""Names the cause if a folder looks like a model in Hugging Face's format, but does not hold one that can be trained.

The readers in huggingface.py would only report a missing or damaged file, and "download it again" does not help here.
"""

import hashlib
import os
import re
from collections.abc import Collection, Iterable
from fnmatch import filter as matching
from pathlib import Path

from model.data.symbolic_links import leads_outside
from model.formats.huggingface import WEIGHT_FILES, WEIGHT_INDEX, optional_json, weight_files
from model.formats.pretrained_files import CARD_FILE, FILE_NAMES, template_files
from protocol.errors import DataError, UserError
from protocol.helpers.safe_text import printable

ADAPTER_SETTINGS = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
SMALL_FILES = *FILE_NAMES, CARD_FILE, ADAPTER_SETTINGS, WEIGHT_INDEX
_LFS_POINTER = b"version https://git-lfs."


def check_folder(folder: Path, *, with_weights: bool) -> None:
    """Raise UserError if the folder has an adapter, weights in another format, Git LFS pointers instead of files,
    symbolic links that lead out of it, or damaged small files of the Hugging Face cache."""
    try:
        check_links(folder)
        check_cached(small_files(folder))
        _check_is_inside(weight_files(folder), folder)
        check_file_names(os.listdir(folder), model=str(folder), folder=folder, with_weights=with_weights)
        _check_is_no_pointer([folder / name for name in FILE_NAMES])
        _check_is_no_pointer(weight_files(folder) if with_weights else [])
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}; check its permissions") from None


def check_links(folder: Path, *names: str) -> None:
    """Raise DataError if one of the small files, or of these, is a symbolic link that leads out of the folder."""
    _check_is_inside([*small_files(folder), *(folder / name for name in names)], folder)


def small_files(folder: Path) -> list[Path]:
    """The paths at which a model may have files beside its weights."""
    return [*(folder / name for name in SMALL_FILES), *template_files(folder)]


def check_cached(paths: Iterable[Path]) -> None:
    """Raise UserError if one of these files is in the Hugging Face cache, and lacks the hash after which its blob is named."""
    for path in filter(Path.is_file, paths):
        # The blob may be a further link, to a file that is named after another kind of hash.
        blob = path.readlink() if path.is_symlink() and path.parent.name != "blobs" else path
        if (
            blob.parent.name == "blobs"
            and re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", blob.name)
            and not _has_hash(path, blob.name)
        ):
            raise UserError(
                f"a file in the Hugging Face cache is damaged or was edited; delete {path.resolve()}, so that it can be "
                "downloaded again"
            )


def _has_hash(path: Path, expected: str) -> bool:
    """The Hub names large files by their SHA-256, and others by their id in Git."""
    try:
        digest = hashlib.sha256() if len(expected) == 64 else hashlib.sha1(b"blob %d\0" % path.stat().st_size)
        with path.open("rb") as file:
            return hashlib.file_digest(file, lambda: digest).hexdigest() == expected
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; check its permissions and the disk") from None


def check_file_names(names: Collection[str], *, model: str, folder: Path, with_weights: bool) -> None:
    """Raise DataError if these are the files of an adapter, or of a model with weights in another format.

    Args:
        model: the model's name in the error.
        folder: has the settings of the adapter, if it is one.
    """
    if "config.json" in names and (matching(names, WEIGHT_FILES) or not with_weights):
        return
    if ADAPTER_SETTINGS in names:
        base = optional_json(folder / ADAPTER_SETTINGS).get("base_model_name_or_path")
        base = base if isinstance(base, str) and base.isprintable() and base else "its base model"
        raise DataError(
            f"{model} is an adapter, not a full model; to train it further, download it and name its folder, or "
            f"merge it into {base} with peft's merge_and_unload"
        )
    if matching(names, "pytorch_model*.bin") and with_weights:
        raise DataError(
            f"{model} has its weights only in .bin files, which can contain code; load model and tokenizer with "
            "transformers, write both to a new folder with save_pretrained, and use that folder"
        )
    if matching(names, "*.gguf"):
        raise DataError(
            f"{model} has its weights only as GGUF, which cannot be trained; use the model that it was made from, "
            "or `llm-node export FOLDER` without --format gguf"
        )


def _check_is_inside(paths: list[Path], folder: Path) -> None:
    for path in paths:
        if path.exists() and leads_outside(path, folder):
            raise DataError(
                f"{path} is a symbolic link to {printable(os.path.realpath(path))}, which is hidden or outside the model's folder; "
                "if all volunteers may get that file, replace the link by a copy of it"
            )


def _check_is_no_pointer(paths: list[Path]) -> None:
    for path in filter(Path.is_file, paths):
        with path.open("rb") as file:
            if file.read(len(_LFS_POINTER)) == _LFS_POINTER:
                raise DataError(
                    f"{path} is a Git LFS pointer, not the file itself; install Git LFS and run `git lfs pull` in "
                    "that folder, or use the model's name on the Hub"
                )

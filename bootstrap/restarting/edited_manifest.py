"""Notices that a manifest was edited after its run was published. Publishing it would start a new run at round 0.

A file that `init` has written is a *draft* until it is published, and may be edited freely. Any other manifest of an unknown
run counts as edited if it has the name or the files of a run that this home has published.
"""

import contextlib
import hashlib
import os
from pathlib import Path
from typing import Any

from node.data.data_blobs import blobs_of_plan
from node.storage.home import Home, kept_manifest
from node.storage.layout import OrganiserFile, private_files
from node.swarm.control_file import ControlFile
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest import Manifest

_MAX_NAMED = 4
_MAX_VALUE_CHARS = 20


def note_draft(home: Home, path: Path, manifest: Manifest) -> None:
    """Remember that this file describes a new run, and which blobs and private files must be kept for it."""
    blobs = [*manifest.blobs, *blobs_of_plan(manifest, None, BlobStore(home.prepared))]
    names = [file.name for file in private_files(home.root, manifest)]
    note = OrganiserFile.DRAFT.replace("*", f"{_path_hash(path)}-{manifest.run_id}")
    with contextlib.suppress(OSError):  # `bootstrap` then asks for --new-run
        (home.organiser_folder() / note).write_text("\n".join([*blobs, *names]))


def is_draft(home: Home, path: Path, manifest: Manifest) -> bool:
    """Whether this file describes a run that has never been published."""
    return bool(_draft_notes(home, path, manifest))


def forget_draft(home: Home, path: Path, manifest: Manifest) -> None:
    """Call this when the file is published."""
    for note in _draft_notes(home, path, manifest):
        with contextlib.suppress(OSError):
            note.unlink()


def published_runs(home: Home, organiser: str) -> list[Manifest]:
    """The runs in this home that this organiser has published, the latest first."""
    found = []
    for folder in reversed(home.runs()):
        with contextlib.suppress(UserError):  # a damaged manifest
            manifest = kept_manifest(folder).manifest
            if manifest.organiser == organiser and ControlFile(folder, manifest).read_signed():
                found.append(manifest)
    return found


def check_unedited(home: Home, path: Path, manifest: Manifest) -> None:
    """Raise UserError if `manifest`, which was read from `path`, is an edited form of a published one."""
    if manifest.run_id in [folder.name for folder in home.runs()] or is_draft(home, path, manifest):
        return
    related = [
        p for p in published_runs(home, manifest.organiser) if p.name == manifest.name or p.blobs == manifest.blobs
    ]
    if not related:
        return
    old = min(related, key=lambda other: len(_differences(other, manifest)))
    run = old.run_id[:12]
    options = _amend_options(old, manifest)
    command = f"llm-node amend {options} --run {run}"
    amending = f" and change it with `{command}`" if options else " (`amend` cannot change this)"
    raise UserError(
        f"{path} was edited after {old.name} was published ({describe_differences(old, manifest)}); continue that run with "
        f"`llm-node bootstrap --run {run}` and your other options,{amending}, or add --new-run to start again at round 0"
    )


def describe_differences(old: Manifest, new: Manifest) -> str:
    """The first few fields that differ, with both values if they are short."""
    texts = [
        f"{name} {before!r} → {after!r}" if max(len(repr(before)), len(repr(after))) <= _MAX_VALUE_CHARS else name
        for name, (before, after) in _differences(old, new).items()
    ]
    return ", ".join(texts[:_MAX_NAMED]) + f" and {len(texts) - _MAX_NAMED} more" * (len(texts) > _MAX_NAMED)


def _amend_options(old: Manifest, new: Manifest) -> str:
    changed = _differences(old, new)
    sync = new.sync
    options = []
    if "inner.lr" in changed and None not in changed["inner.lr"]:
        options.append(f"--lr {new.inner.lr:g}")
    round_s = sync.planned_round_s if "sync.planned_round_s" in changed else sync.first_round_s or sync.planned_round_s
    if "sync.pace_adapts" in changed and sync.pace_adapts:
        options.append("--pace auto")
    elif (
        changed.keys() & {"sync.planned_round_s", "sync.first_round_s", "sync.pace_adapts"}
        and round_s >= old.sync.shortest_round_s
    ):
        options.append(f"--pace {round_s:g}s")
    if "sync.total_tokens" in changed and sync.total_tokens:
        options.append(f"--tokens {sync.total_tokens}")
    if "sync.total_epochs" in changed and sync.total_epochs:
        options.append(f"--epochs {sync.total_epochs:g}")
    if "sync.total_s" in changed and sync.total_s:
        options.append(f"--days {sync.total_s / 86_400:g}")
    return " ".join(options)


def _differences(old: Manifest, new: Manifest) -> dict[str, tuple[Any, Any]]:
    before, after = _fields(old), _fields(new)
    return {name: (before.get(name), after.get(name)) for name in before | after if before.get(name) != after.get(name)}


def _fields(manifest: Manifest) -> dict[str, Any]:
    fields: dict[str, Any] = {}
    for name, value in manifest.model_dump(mode="json").items():
        fields |= {f"{name}.{key}": item for key, item in value.items()} if isinstance(value, dict) else {name: value}
    return fields


def _draft_notes(home: Home, path: Path, manifest: Manifest) -> list[Path]:
    """An edited draft is known by its path, and a moved one by its content."""
    keys = {_path_hash(path), manifest.run_id}
    return [note for note in home.draft_notes() if keys & set(note.stem.split("-"))]


def _path_hash(path: Path) -> str:
    return hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()[:16]

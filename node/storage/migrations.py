"""Brings the files of a home to today's stored format. Only this module knows what older formats wrote into them.

Each run is migrated on its own, so one that fails affects no other. The file `format` is written last. Each step replaces
a file atomically, and changes nothing when it is repeated. So after a crash or on a full disk, the next command continues.
Signed documents and checkpoints are never rewritten (protocol/run/upgrades.py). Other formats are left as they are.

To add a format: raise STORED_FORMAT, add a step to `_STEPS`, and run `python -m tests.stored.writing`.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
import sqlite3
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from node.storage.layout import HomeFile, OrganiserFile, RunFile, peer_folder
from node.storage.origin import RunOrigin, write_origin
from node.storage.private_files import copy_private_files, discard_private_files, keys_of_drafts, release_private_files
from protocol.errors import ProtocolError, UserError, VersionError, one_line
from protocol.helpers.atomic_files import rename_durably, write_atomically
from protocol.helpers.state_files import read_state, write_state
from protocol.identity import Identity, is_identity_held
from protocol.run.control import unpack_control
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.signed_manifest import SignedManifest, format_of
from protocol.run.upgrades import with_end_notes
from protocol.version import OLDEST_STORED_FORMAT, STORED_FORMAT, upgrade_here

_UNUSABLE = (FileNotFoundError, ValueError, LookupError, TypeError, AttributeError)
"""What a step raises for a file that is missing, or whose content has another structure."""


def run_format(folder: Path) -> int | None:
    """The stored format of the run in this folder; None if its manifest is missing or damaged.

    Only a manifest with a valid signature counts, so damage cannot look like another format.
    """
    with contextlib.suppress(OSError, UserError):
        return max(_noted_format(folder / RunFile.FORMAT), format_of(read_state(folder / RunFile.MANIFEST)))
    return None


def is_other_format(folder: Path) -> bool:
    """Whether this version must leave the files of the run in this folder alone, at least until they are migrated."""
    return run_format(folder) not in (None, STORED_FORMAT)


def awaits_migration(folder: Path) -> bool:
    """Whether the run in this folder has an older format that can be migrated."""
    return OLDEST_STORED_FORMAT <= (run_format(folder) or 0) < STORED_FORMAT


def migrate_home(root: Path) -> None:
    """Migrate all runs for which that is possible now. `migrate_run` says why it is not.

    A damaged or older run may still need files outside its folder. The home keeps its format until that run is repaired
    or removed, so that a later call deletes those files.

    Raises:
        VersionError: a newer version has migrated the files outside the runs.
    """
    found = _noted_format(root / HomeFile.FORMAT)
    if found > STORED_FORMAT:
        raise VersionError(upgrade_here(f"the home {root} has the newer format {found}"))
    folders = sorted(root.glob(f"{HomeFile.RUNS}/*"))
    for folder in folders:
        with contextlib.suppress(UserError):
            migrate_run(folder)
    key = root / HomeFile.IDENTITY
    with contextlib.suppress(OSError):
        if found == STORED_FORMAT or any(map(_may_need_old_files, folders)):
            return
        if not (key.exists() and is_identity_held(key)):  # `train` may be preparing a run's private files
            if found < 27:
                _remove_parts_of_removed_runs(root)
            _note_format(root / HomeFile.FORMAT)


def _may_need_old_files(folder: Path) -> bool:
    is_run = any(folder.glob(f"{RunFile.MANIFEST}*")) or any(folder.glob(f"{RunFile.BLOBS}/*"))
    return is_run and run_format(folder) != STORED_FORMAT


def migrate_run(folder: Path) -> None:
    """Make the run in this folder usable.

    Raises:
        VersionError: its format is too old or too new, or a node is running in its home.
        UserError: the disk has failed.
    """
    found = run_format(folder)
    if found is None or found == STORED_FORMAT:
        return
    run = f"the run {folder.name[:12]} has format {found}"
    if found > STORED_FORMAT:
        raise VersionError(upgrade_here(run))
    if found < OLDEST_STORED_FORMAT:
        raise VersionError(
            f"{run}, but this version reads only formats from {OLDEST_STORED_FORMAT} on; export its model with the "
            "version that has trained it, or choose another run"
        )
    root = folder.parents[1]
    try:
        with (root / HomeFile.MIGRATION_LOCK).open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if awaits_migration(folder) and is_identity_held(root / HomeFile.IDENTITY):
                raise VersionError(f"{run}, and could not be upgraded yet; stop the node in {root}, and check the disk")
            migrate_files(folder)
    except (OSError, sqlite3.Error) as error:
        reason = getattr(error, "strerror", None) or one_line(error)
        remedy = "free some space" if os.access(root, os.W_OK) else "use a writable copy of this home"
        raise UserError(f"{run}, and cannot be upgraded: {reason}; nothing is lost, so {remedy}") from None


def migrate_files(folder: Path) -> None:
    """Like `migrate_run`, for a node that has just stored the manifest of an older run. Raises OSError or sqlite3.Error."""
    if not awaits_migration(folder):
        return
    found = run_format(folder) or 0
    manifest = SignedManifest.unpack(read_state(folder / RunFile.MANIFEST)).manifest
    for number, step in _STEPS.items():
        if found < number:
            step(folder, manifest)
    migrate_files(peer_folder(folder))
    _note_format(folder / RunFile.FORMAT)


def _noted_format(path: Path) -> int:
    with contextlib.suppress(OSError, ValueError):
        return int(read_state(path))
    return 0


def _note_format(path: Path) -> None:
    write_state(path, b"%d\n" % STORED_FORMAT)


def _rewrite(path: Path, change: Callable[[bytes], bytes]) -> None:
    """A damaged file stays as it is, so that its reader reports it."""
    with contextlib.suppress(*_UNUSABLE):
        write_state(path, change(read_state(path)))


def _rewrite_json(path: Path, change: Callable[[Any], Any]) -> None:
    _rewrite(path, lambda content: json.dumps(change(json.loads(content))).encode())


# ---- format 26: the end of a run has left the ledgers, and several files have more fields


def _to_26(folder: Path, manifest: Manifest) -> None:
    _rewrite_json(folder / RunFile.APPROVED, lambda kept: _with_final(with_end_notes(kept), folder, manifest))
    _rewrite_json(folder / RunFile.STAGE_COPIES, with_end_notes)
    _rewrite(folder / RunFile.LOCAL_HELDOUT, _with_no_questions)
    for part in [folder, *folder.glob(f"{RunFile.STAGES}/*")]:
        _rewrite_json(part / RunFile.PINS, _without_best_snapshot)
        _rewrite_json(part / RunFile.REPUTATIONS, _with_missed_proofs)
    if (folder / RunFile.STATUS).exists():
        _add_verdicts(folder)


def _with_final(kept: list[Any], folder: Path, manifest: Manifest) -> list[Any]:
    with contextlib.suppress(FileNotFoundError, ProtocolError):
        control = unpack_control(read_state(folder / RunFile.CONTROL), manifest)
        for checkpoint in kept:
            roots = [part["root"] for part in checkpoint["approved"]["parts"]]
            if control.final and control.approved and roots == [part.root for part in control.approved.parts]:
                checkpoint["final"] = control.final.model_dump()
    return kept


def _with_no_questions(content: bytes) -> bytes:
    name, length, tokens = content.split(b"\n", 2)
    has_separator = len(tokens) % 2  # a token has two or four bytes
    return content if has_separator else b"\n".join([name, length, b"\0" + tokens])


def _without_best_snapshot(file: dict[str, Any]) -> dict[str, Any]:
    """These weights stay on the disk, because they are no longer deletable."""
    best = file["pins"].pop("best_snapshot", [])
    return file | {"deletable": [blob for blob in file["deletable"] if blob not in best]}


def _with_missed_proofs(table: Any) -> Any:
    if not isinstance(table, dict):
        return table
    return [0.0, {peer: entry | {"num_missed_proofs": int(entry["has_missed_proof"])} for peer, entry in table.items()}]


def _add_verdicts(folder: Path) -> None:
    verdicts = {}
    with contextlib.suppress(*_UNUSABLE):
        table = json.loads(read_state(folder / RunFile.REPUTATIONS))[1]
        verdicts = {peer: entry["shared"]["verdict"]["kind"] for peer, entry in table.items() if entry["shared"]}
    try:
        with contextlib.closing(sqlite3.connect(folder / RunFile.STATUS)) as database, database:
            database.execute("BEGIN")
            if "verdict" in [column[1] for column in database.execute("PRAGMA table_info(peers)")]:
                return
            database.execute("ALTER TABLE peers ADD COLUMN verdict TEXT")
            for peer, text in database.execute("SELECT peer, record FROM peers").fetchall():
                with contextlib.suppress(*_UNUSABLE):
                    row = json.dumps(_upgrade_record(json.loads(text))), verdicts.get(peer), peer
                    database.execute("UPDATE peers SET record = ?, verdict = ? WHERE peer = ?", row)
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorname not in (
            "SQLITE_CORRUPT",
            "SQLITE_NOTADB",
            "SQLITE_ERROR",
        ):  # its reader reports these
            raise


def _upgrade_record(record: dict[str, Any]) -> Any:
    for site in record.get("lagging_sites", []):
        if site["presence"] == "idle":
            site["presence"] = "paused"
    return with_end_notes(record)


# ---- format 27: a run is one folder

_TRAIN = "train"
_HOSTED = "hosted"
_REQUEST_OF_26: Mapping[str, Any] = {
    "name": "",
    "from_scratch": False,
    "base_bits": None,
    "own_data": None,
    "heldout": None,
    "reading": {"prompt_columns": [], "answer_column": "", "where": [], "keep_secrets": False},
    "train_on": "answers",
    "heldout_tokens": 0,
    "memorize": False,
    "seed": 0,
    "max_chars": 0,
    "is_open": False,
    "length": {"epochs": None, "tokens": None, "days": None},
    "must_end": True,
    "overrides": {"sync.outer_optimizer": "local-momentum"},
}


class _OriginWithHash(RunOrigin):
    """Up to format 26, `train` stored only a hash of its options."""

    request_hash: str = ""


def restore_options(folder: Path, options: Mapping[str, Any], *, listed: Mapping[str, Any], organiser: str) -> None:
    """Store the `options` of a `train` command in this run, if it has their hash from format 26 or earlier.

    A hash cannot be reversed, so this step waits until the user repeats the command.

    Args:
        listed: the same options, with the name and hash of each file.

    Raises:
        UserError: the disk has failed.
    """
    try:
        old = _OriginWithHash.model_validate_json(read_state(folder / RunFile.ORIGIN))
        if old.request_hash == _request_hash(listed, organiser=organiser):
            write_origin(folder, RunOrigin(command="train", options=dict(options), paths=old.paths))
    except OSError as error:
        raise UserError(
            f"the run {folder.name[:12]} cannot be upgraded: {error.strerror}; nothing is lost, so free some space"
        ) from None


def _request_hash(options: Mapping[str, Any], *, organiser: str) -> str:
    request = json.loads(json.dumps(_REQUEST_OF_26)) | {"organiser": organiser}
    for name, value in options.items():
        group, _, key = name.partition(".")
        if key:
            request.setdefault(group, {})[key] = value
        else:
            request[name] = value
    return hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()


def _to_27(folder: Path, manifest: Manifest) -> None:
    root = folder.parents[1]
    files = _files_of_run(root, f"{_HOSTED}/{manifest.name}/run.toml", manifest)
    trained = root.glob(f"{_HOSTED}/*/peer/{HomeFile.RUNS}/{folder.name}")  # run.toml may be missing or edited
    for hosted in {*(file.parent for file in files), *(run.parents[2] for run in trained)}:
        _take_from_host(hosted, folder)
    for file in files:
        file.unlink()
    for file in _files_of_run(root, f"{_TRAIN}/{manifest.name}.toml", manifest):
        _take_from_train(file, folder)
    if (folder / RunFile.PEER).exists() and not (folder / RunFile.ORIGIN).exists():  # a later run has taken its name
        write_origin(folder, RunOrigin(command="train"))
    _take_private_files(root, manifest)


def _take_private_files(root: Path, manifest: Manifest) -> None:
    key = root / HomeFile.IDENTITY
    if key.exists() and Identity.load(key).peer_id == manifest.organiser:
        copy_private_files(root, manifest)
        release_private_files(root, manifest)


def _files_of_run(root: Path, pattern: str, manifest: Manifest) -> list[Path]:
    found = []
    for file in root.glob(pattern):
        with contextlib.suppress(UserError):
            found += [file] * (manifest_from_toml(file.read_text(errors="replace")).run_id == manifest.run_id)
    return found


def _take_from_host(hosted: Path, folder: Path) -> None:
    """The peer's home may hold several runs of this name. Each takes its own folder, and a copy of the key."""
    origin = RunOrigin(command="host")
    with contextlib.suppress(*_UNUSABLE):
        origin = RunOrigin(command="host", options=json.loads((hosted / "arguments.json").read_bytes()))
    write_origin(folder, origin)
    if (trained := hosted / "peer" / HomeFile.RUNS / folder.name).exists():
        (folder / RunFile.PEER).mkdir(mode=0o700, exist_ok=True)
        peer_folder(folder).parent.mkdir(exist_ok=True)
        for file in filter(Path.is_file, (hosted / "peer").iterdir()):
            write_atomically(folder / RunFile.PEER / file.name, [file.read_bytes()], mode=0o600)
        rename_durably(trained, peer_folder(folder))


def left_by_scripts(root: Path) -> list[Path]:
    """The folders with what scripts have trained, up to format 26, in runs that were removed."""
    folders = sorted(root.glob(f"{_HOSTED}/*/peer/{HomeFile.RUNS}/*"))
    return [folder for folder in folders if not (root / HomeFile.RUNS / folder.name).exists()]


def _take_from_train(file: Path, folder: Path) -> None:
    origin = RunOrigin(command="train")
    with contextlib.suppress(*_UNUSABLE):
        inputs = json.loads(file.with_suffix(".inputs").read_bytes())
        origin = _OriginWithHash(command="train", request_hash=inputs["contents"], paths=inputs["paths"])
    write_origin(folder, origin)
    file.unlink()


def _remove_parts_of_removed_runs(root: Path) -> None:
    """All runs have taken their files. A script's peer stays, because it may have the only trained weights."""
    for note in root.glob(f"{_TRAIN}/*.inputs"):
        note.with_suffix(".toml").unlink(missing_ok=True)
        note.unlink()
    for note in root.glob(f"{_HOSTED}/*/arguments.json"):
        if not any(note.parent.glob(f"peer/{HomeFile.RUNS}/*")):
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(note.with_name("peer"))
            note.with_name("run.toml").unlink(missing_ok=True)
            note.unlink()
    for folder in [*root.glob(f"{_HOSTED}/*"), root / _HOSTED, root / _TRAIN]:
        with contextlib.suppress(OSError):  # it is not empty
            folder.rmdir()
    if not keys_of_drafts(root):
        for kind in (OrganiserFile.PRIVATE_TEXT, OrganiserFile.PARTS_JOB, OrganiserFile.BASE_PATH):
            discard_private_files(root, [*(root / HomeFile.ORGANISER).glob(kind)])


# ---- format 28: a published run has its private files


def _to_28(folder: Path, manifest: Manifest) -> None:
    """In format 27, they stayed in the organiser's folder until their first use."""
    with contextlib.suppress(UserError):  # the key is damaged; `open_run` takes the files once it is restored
        _take_private_files(folder.parents[1], manifest)


_STEPS: Mapping[int, Callable[[Path, Manifest], None]] = {26: _to_26, 27: _to_27, 28: _to_28}
"""Each step brings a run's folder to the format with its number."""

"""A migration that is interrupted loses nothing, and a run of another format affects no other run."""

import contextlib
import errno
import functools
import itertools
import os
import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.checkpoints.disk_check import repair_small_files
from node.storage.home import Home, keep_manifest, kept_manifest, load_run
from node.storage.layout import HomeFile, OrganiserFile, RunFile, checkpoint_files, peer_folder
from node.storage.migrations import migrate_home, run_format
from node.storage.origin import read_origin
from protocol.helpers.state_files import copy_of, read_state, write_state
from protocol.identity import Identity, hold_identity
from protocol.version import OLDEST_STORED_FORMAT, STORED_FORMAT
from tests.llm_node.cli.runner import done, refused
from tests.protocol.full_disk import largest_file
from tests.protocol.other_versions import id_of, signed_with
from tests.stored.archives import FORMATS, contents, folder_of, unpack

OLD_FORMATS = [number for number in FORMATS if number < STORED_FORMAT]
_WRITES = ("replace", "unlink", "mkdir", "rmdir")
_NEVER_MIGRATED = (RunFile.BLOBS, RunFile.CHECKPOINTS, RunFile.SPARES)
"""test_old_homes.py checks that they stay."""


def meaning(home: Path) -> dict[str, object]:
    """What readers find in the files. A small file's copy counts, and a temporary file is ignored."""
    found: dict[str, object] = {}
    for name in contents(home):
        if name.endswith(RunFile.STATUS):
            database = sqlite3.connect(home / name)
            found[name] = [*database.iterdump()]
            database.close()
        elif not name.endswith((".tmp", ".lock", "-wal", "-shm")):
            found[name.removesuffix(".copy")] = read_state(home / name.removesuffix(".copy"))
    return found


def linked_copy(source: Path, target: Path) -> Path:
    """Only the database is changed in place."""

    def copy(old: str, new: str) -> None:
        (shutil.copy if RunFile.STATUS in old else os.link)(old, new)

    return Path(shutil.copytree(source, target, copy_function=copy))


class Killed(BaseException):
    """After the first one, every write raises it too. So no handler can clean up, as in a killed process."""


def migrate_until(home: Path, *, num_writes: int, error: BaseException) -> bool:
    """Migrate, but let all later writes fail. Returns whether it got that far."""
    numbers = itertools.count()

    def counted(write: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if next(numbers) >= num_writes:
            raise error
        return write(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
        for name in _WRITES:
            patch.setattr(os, name, functools.partial(counted, getattr(os, name)))
        patch.setattr(sqlite3, "connect", functools.partial(counted, sqlite3.connect))
        migrate_home(home)
    return next(numbers) > num_writes


@pytest.mark.parametrize("number", OLD_FORMATS)
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("script", marks=pytest.mark.slow),
        *(pytest.param(name, marks=pytest.mark.very_slow) for name in ("finished", "local", "stages", "wrapped")),
    ],
)
def test_a_migration_that_is_killed_or_fills_the_disk_at_any_write_is_completed_by_the_next_command(
    number: int, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)
    run = folder_of(tmp_path, f"organiser-{name}", unpack(number, tmp_path))
    old = tmp_path / "organiser"
    large = [old / HomeFile.PREPARED, *(path for part in _NEVER_MIGRATED for path in run.rglob(part))]
    for folder in {*run.parent.iterdir(), *large} - {run}:
        shutil.rmtree(folder)
    expected = meaning(Home.at(linked_copy(old, tmp_path / "whole")).root)
    for error in (Killed(), OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))):
        for num_writes in itertools.count():
            home = linked_copy(old, tmp_path / "interrupted")
            has_failed = migrate_until(home, num_writes=num_writes, error=error)
            assert meaning(Home.at(home).root) == expected, (error, num_writes)
            shutil.rmtree(home)
            if not has_failed:
                break
        assert num_writes > 10


@pytest.mark.parametrize("number", OLD_FORMATS)
def test_on_a_full_disk_a_run_can_still_be_removed_and_the_others_wait(number: int, tmp_path: Path) -> None:
    unpack(number, tmp_path)
    at = f"--home={tmp_path / 'organiser'}"
    with largest_file(0):
        assert "nothing is lost, so free some space" in refused("checkpoints", "--run=finished", at)
        done("runs", "--remove=stages", "--force", at)
    done("checkpoints", "--run=finished", at)


def test_a_home_is_not_migrated_while_an_older_node_runs_in_it(tmp_path: Path) -> None:
    unpack(OLDEST_STORED_FORMAT, tmp_path)
    root = tmp_path / "organiser"
    before = meaning(root)
    with hold_identity(root / HomeFile.IDENTITY):
        assert "stop the node" in refused("checkpoints", f"--home={root}")
    assert meaning(root) == before


def test_a_run_gets_the_private_files_that_format_27_had_not_moved_yet(tmp_path: Path) -> None:
    private = folder_of(tmp_path, "organiser-wrapped", unpack(27, tmp_path)) / RunFile.PRIVATE
    root = tmp_path / "organiser"
    before = contents(private)
    for name in before:
        (private / name).rename(root / HomeFile.ORGANISER / name)
    private.rmdir()
    Home.at(root)
    assert contents(private) == before != {}
    assert before.keys().isdisjoint(contents(root / HomeFile.ORGANISER))


def test_a_run_of_format_27_opens_without_the_key(tmp_path: Path) -> None:
    run = folder_of(tmp_path, "organiser-finished", unpack(27, tmp_path))
    for path in (tmp_path / "organiser").glob(f"{HomeFile.IDENTITY}*"):
        path.write_bytes(b"damaged")
    assert load_run(Home.at(tmp_path / "organiser"), "finished")[1] == run


def test_a_peer_that_joins_an_older_run_stores_todays_format(tmp_path: Path) -> None:
    expected = unpack(OLDEST_STORED_FORMAT, tmp_path)
    signed = kept_manifest(folder_of(tmp_path, "organiser-wrapped", expected))
    folder = Home.at(tmp_path / "new").run(signed.manifest.run_id)
    keep_manifest(folder, signed)
    assert (run_format(folder), kept_manifest(folder).pack()) == (STORED_FORMAT, signed.pack())


@pytest.mark.parametrize(("number", "remedy"), [(OLDEST_STORED_FORMAT - 1, "the version that"), (999, "must upgrade")])
def test_a_run_of_an_unreadable_format_is_listed_left_alone_and_removable(
    number: int, remedy: str, tmp_path: Path
) -> None:
    unpack(OLD_FORMATS[-1], tmp_path)
    root = tmp_path / "organiser"
    signed = signed_with(Identity.load(root / HomeFile.IDENTITY), format=number, name="other")
    (folder := root / HomeFile.RUNS / id_of(signed)).mkdir()
    write_state(folder / RunFile.MANIFEST, signed)
    for name in (RunFile.CONTROL, RunFile.APPROVED):
        (folder / name).write_bytes(b"another format")
        copy_of(folder / name).write_bytes(b"another kind of copy")
    before = contents(folder)
    at = f"--home={root}"
    assert f"format {number}" in done("runs", at)
    for command in ("export out", "evaluate", "checkpoints", "join", "status"):
        assert remedy in refused(*command.split(), at)
    done("checkpoints", "--run=finished", at)
    repair_small_files(Home.at(root))
    assert contents(folder) == before
    done("runs", "--remove=other", "--force", at)
    assert load_run(Home.at(root), None)[0].format == OLD_FORMATS[-1]


def test_a_home_of_a_newer_version_is_refused_but_its_key_can_be_backed_up(tmp_path: Path) -> None:
    at = f"--home={tmp_path / 'home'}"
    peer = done("identity", "show", at).strip()
    write_state(tmp_path / "home" / HomeFile.FORMAT, b"%d" % (STORED_FORMAT + 1))
    assert "must upgrade" in refused("limits", "--duty=50", at)
    assert "must upgrade" in refused("runs", at)
    done("identity", "backup", tmp_path / "key", at)
    assert Identity.load(tmp_path / "key").peer_id == peer
    assert "has no service" in refused("service", "remove", at)


def test_damage_does_not_look_like_another_format(tmp_path: Path) -> None:
    signed = signed_with()
    path = Home.at(tmp_path).run(id_of(signed)) / RunFile.MANIFEST
    path.write_bytes(signed.replace(b'"format":', b'"format":-'))
    assert "is damaged" in refused("export", tmp_path / "out", f"--home={tmp_path}")


@pytest.mark.parametrize("text", [None, "not = [toml"])
def test_a_hosted_run_finds_its_own_weights_without_its_manifest_file(text: str | None, tmp_path: Path) -> None:
    run = folder_of(tmp_path, "organiser-script", unpack(OLDEST_STORED_FORMAT, tmp_path))
    root = tmp_path / "organiser"
    hosted = root / "hosted" / "script"
    key = Identity.load(hosted / "peer" / HomeFile.IDENTITY)
    removed = Path(shutil.copytree(hosted / "peer" / "runs" / run.name, hosted / "peer" / "runs" / ("ab" * 32)))
    (hosted / "run.toml").unlink()
    if text is not None:
        (hosted / "run.toml").write_text(text)
    assert f"{removed} has what a script has trained" in done("runs", f"--home={root}")
    assert len(checkpoint_files(peer_folder(run))) == len(checkpoint_files(removed)) > 0
    assert Identity.load(run / RunFile.PEER / HomeFile.IDENTITY).peer_id == key.peer_id
    origin = read_origin(run)
    assert origin is not None
    assert origin.command == "host"


def test_the_text_of_a_damaged_run_stays_until_that_run_is_removed(tmp_path: Path) -> None:
    run = folder_of(tmp_path, "organiser-finished", unpack(OLDEST_STORED_FORMAT, tmp_path))
    root = tmp_path / "organiser"
    for path in run.glob(f"{RunFile.MANIFEST}*"):
        path.write_bytes(b"x" * 100)
    for folder in [*(other for other in Home.at(root).runs() if other != run), run]:
        assert any(root.glob("train/*.inputs"))
        done("runs", f"--remove={folder.name}", "--force", f"--home={root}")
    assert not any((root / HomeFile.ORGANISER).glob(f"{OrganiserFile.PRIVATE_TEXT}*"))
    assert not (root / "train").exists()
    assert not (root / "hosted").exists()
    assert int((root / HomeFile.FORMAT).read_text()) == STORED_FORMAT


@pytest.mark.parametrize("content", ["[]", "[0, [1]]", "null"])
def test_json_of_another_structure_does_not_stop_a_migration(content: str, tmp_path: Path) -> None:
    run = folder_of(tmp_path, "organiser-finished", unpack(OLDEST_STORED_FORMAT, tmp_path))
    root = tmp_path / "organiser"
    notes = [*root.glob("train/*.inputs"), *root.glob("hosted/*/arguments.json")]
    for path in [run / RunFile.PINS, run / RunFile.REPUTATIONS, run / RunFile.APPROVED, *notes]:
        copy_of(path).unlink(missing_ok=True)
        path.write_text(content)
    with contextlib.closing(sqlite3.connect(run / RunFile.STATUS)) as database, database:
        database.execute("UPDATE peers SET record = ?", [content])
    assert {run_format(folder) for folder in Home.at(root).runs()} == {STORED_FORMAT}
    assert (run / RunFile.PINS).read_text() == content

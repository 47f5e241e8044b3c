"""The home folder of a node, and the manifests in it."""

import os
import pwd
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from node.checkpoints.approved import read_approved
from node.checkpoints.disk_check import repair_small_files
from node.limits.own_pause import pause, resume
from node.limits.settings import read_limits
from node.storage.home import Home, keep_certificate, keep_manifest, kept_manifest, read_certificate, read_list
from node.storage.local_heldout import read_local_heldout
from protocol.errors import UserError, VersionError
from protocol.helpers.state_files import write_state
from protocol.identity import RunId
from tests.node.runs import Run
from tests.protocol.other_versions import signed_with
from tests.protocol.samples import certificate, identity


def test_the_home_is_created_where_the_environment_says_and_is_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "deep" / "home"))
    home = Home.at(None)
    assert home.root == tmp_path / "deep" / "home"
    assert home.root.stat().st_mode & 0o777 == 0o700
    assert Home.at(home.root) == home
    assert home.runs() == []


def test_an_empty_environment_variable_counts_as_not_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the home, with the private key, would be the current folder."""
    monkeypatch.setenv("LLM_NODE_HOME", "")
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    assert Home.at(None).root == tmp_path / "user" / ".llm-node"


def test_a_user_without_a_home_folder_must_choose_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens in containers that run with a user id for which no account exists."""

    def no_account(_: int) -> None:
        raise KeyError

    monkeypatch.delenv("HOME")
    monkeypatch.delenv("LLM_NODE_HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", no_account)
    with pytest.raises(UserError, match="no home folder; set HOME or choose another with --home"):
        Home.at(None)
    assert Home.at(tmp_path).root == tmp_path


def test_a_home_that_is_a_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="--home"):
        Home.at(tmp_path / "file")
    with pytest.raises(UserError, match="--home"):
        Home.at(tmp_path / "file" / "below")


def test_a_run_folder_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    (tmp_path / "runs" / "ab").write_text("in the way")
    with pytest.raises(UserError, match="cannot write"):
        home.run(RunId("ab"))


def test_runs_are_listed_in_the_order_of_their_last_use(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    folders = [home.run(RunId(name * 32)) for name in ("aa", "bb", "cc")]
    for age, folder in zip((3, 1, 2), folders, strict=True):  # as a version without the record has left them
        write_state(folder / "manifest.bin", run[0].pack())
        os.utime(folder / "manifest.bin", (1.7e9 - age, 1.7e9 - age))
    assert [folder.name[:2] for folder in home.runs()] == ["aa", "cc", "bb"]
    keep_manifest(folders[0], run[0])  # as when the run is joined again
    assert [folder.name[:2] for folder in home.runs()] == ["cc", "bb", "aa"]


def test_the_latest_run_depends_neither_on_file_times_nor_on_the_clock(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    unrecorded, first, second = (home.run(RunId(name * 32)) for name in ("cc", "bb", "aa"))
    write_state(unrecorded / "manifest.bin", run[0].pack())
    keep_manifest(first, run[0])
    with patch("time.time_ns", return_value=5):
        keep_manifest(second, run[0])
    for time_s, folder in enumerate([second, first, unrecorded]):  # as after `cp -r`
        for file in folder.iterdir():
            os.utime(file, (4e9 + time_s, 4e9 + time_s))
    assert home.runs() == [unrecorded, first, second]


def test_a_stored_manifest_survives_a_full_disk(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    keep_manifest(tmp_path, run[0])
    assert kept_manifest(tmp_path) == run[0]

    def refuse(*_args: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", refuse)
    keep_manifest(tmp_path, run[0])  # does not write, because the file is up to date
    (tmp_path / "manifest.bin").rename(tmp_path / "elsewhere.bin")
    with pytest.raises(UserError, match="No space left on device; free some space"):
        keep_manifest(tmp_path, run[0])
    (tmp_path / "elsewhere.bin").rename(tmp_path / "manifest.bin")
    assert kept_manifest(tmp_path) == run[0]


@pytest.mark.parametrize(
    "damage", [lambda d: d[:-1], lambda d: b"", lambda d: bytes([d[0] ^ 1]) + d[1:], lambda d: b"\0" * 99]
)
def test_a_damaged_manifest_is_an_error_with_a_remedy(
    tmp_path: Path, run: Run, damage: Callable[[bytes], bytes]
) -> None:
    (tmp_path / "manifest.bin").write_bytes(damage(run[0].pack()))
    with pytest.raises(UserError, match=r"is damaged .*--peer") as caught:
        kept_manifest(tmp_path)
    assert "\n" not in str(caught.value)


def test_an_unreadable_manifest_is_an_error_with_a_remedy(tmp_path: Path) -> None:
    (tmp_path / "manifest.bin").mkdir()
    with pytest.raises(UserError, match=r"cannot read .*--peer"):
        kept_manifest(tmp_path)


@pytest.mark.parametrize(
    ("name", "use", "words"),
    [
        ("approved.json", lambda path: read_approved(path.parent), "cannot read"),
        ("limits.toml", read_limits, "cannot read"),
        ("pause", pause, "cannot write"),
        ("pause", resume, "cannot delete"),
        ("certificate.bin", lambda path: keep_certificate(path.parent, certificate(identity(1).peer_id)), "cannot"),
    ],
)
def test_a_folder_in_place_of_a_needed_file_is_reported(
    tmp_path: Path, name: str, use: Callable[[Path], object], words: str
) -> None:
    (tmp_path / name).mkdir()
    with pytest.raises(UserError, match=words):
        use(tmp_path / name)


def test_optional_files_that_cannot_be_read_count_as_missing(run: Run, tmp_path: Path) -> None:
    for name in ("certificate.bin", "peers.json", "local_heldout.bin"):
        (tmp_path / name).mkdir()
    assert read_certificate(tmp_path) is None
    assert read_list(tmp_path / "peers.json") == []
    assert read_local_heldout(tmp_path, run[0].manifest) is None


def test_a_home_that_cannot_be_written_is_reported(tmp_path: Path) -> None:
    with patch("os.access", return_value=False), pytest.raises(UserError, match="not writable"):
        Home.at(tmp_path)
    home = Home.at(tmp_path)
    (tmp_path / "organiser").touch()
    with pytest.raises(UserError, match="organiser"):
        home.organiser_folder()


@pytest.mark.expects_warning("could not repair")
def test_a_failed_repair_does_not_prevent_the_next(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    home = Home.at(tmp_path)
    for name in ("a.copy", "b.copy"):
        (tmp_path / name).touch()
    with patch("node.checkpoints.disk_check.repair_state", side_effect=PermissionError):
        repair_small_files(home)
    assert f"could not repair {tmp_path / 'b'}" in caplog.text


def test_a_manifest_of_a_later_version_is_not_called_damaged(tmp_path: Path) -> None:
    write_state(tmp_path / "manifest.bin", signed_with(kind="experts"))
    with pytest.raises(VersionError):
        kept_manifest(tmp_path)

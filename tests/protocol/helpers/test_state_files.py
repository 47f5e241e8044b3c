"""Small files with a second copy. tests/node/test_damaged_homes.py damages each of them in a real home."""

import stat
from pathlib import Path

import pytest

from protocol.errors import VersionError
from protocol.helpers.state_files import copy_of, keep_copy, load_state, read_state, repair_state, write_state
from tests.protocol.full_disk import largest_file


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_state(tmp_path / "count", b"100")
    return tmp_path / "count"


def test_a_file_and_its_copy_are_private(path: Path) -> None:
    assert {stat.S_IMODE(file.stat().st_mode) for file in (path, copy_of(path))} == {0o600}


@pytest.mark.expects_warning("count was damaged")
def test_damage_that_looks_valid_is_reported_once_and_kept(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path.write_bytes(b"10")
    assert read_state(path) == b"100"
    assert path.read_bytes() == b"10", "reading changes nothing"
    for _ in range(2):
        repair_state(path)
    assert path.read_bytes() == b"100"
    assert path.with_suffix(".damaged").read_bytes() == b"10"
    assert caplog.messages == [f"{path} was damaged; it was restored from its copy"]


@pytest.mark.expects_warning("count was damaged")
def test_a_write_does_not_hide_damage(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path.write_bytes(b"")
    write_state(path, b"200")
    assert len(caplog.messages) == 1
    assert read_state(path) == path.read_bytes() == b"200"


@pytest.mark.expects_warning("count was missing")
def test_a_file_that_was_moved_away_comes_back(path: Path) -> None:
    path.unlink()
    repair_state(path)
    assert path.read_bytes() == b"100"


def test_a_write_that_was_killed_between_the_copy_and_the_file_is_no_damage(path: Path) -> None:
    path.with_suffix(".tmp").write_bytes(b"200")
    keep_copy(path, b"200")
    repair_state(path)
    assert path.read_bytes() == b"200"
    assert set(path.parent.iterdir()) == {path, copy_of(path)}


def test_a_disk_with_room_for_only_one_of_the_two_changes_neither(path: Path) -> None:
    with largest_file(1000), pytest.raises(OSError, match="too large"):
        write_state(path, b"1" * 990)
    assert read_state(path) == path.read_bytes() == b"100"
    assert set(path.parent.iterdir()) == {path, copy_of(path)}


@pytest.mark.expects_warning("count was damaged")
def test_the_loss_of_both_is_reported_once(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for file in (path, copy_of(path)):
        file.write_bytes(b"")
    assert [load_state(path, int, consequence="the count is lost") for _ in range(2)] == [None, None]
    assert caplog.messages == [f"{path} was damaged; it has no intact copy, so the count is lost"]


@pytest.mark.expects_warning("another version")
def test_intact_content_of_another_version_is_not_called_damaged(tmp_path: Path) -> None:
    write_state(path := tmp_path / "count", b"many")
    with pytest.raises(VersionError, match="is intact, but another version"):
        load_state(path, int, consequence="it is lost")
    assert load_state(path, int, consequence="it is lost", is_cache=True) is None
    assert sorted(tmp_path.iterdir()) == [path, copy_of(path)]

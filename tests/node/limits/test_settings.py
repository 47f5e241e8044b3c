"""limits.toml after a crash, and after an edit by its owner."""

import errno
from pathlib import Path
from unittest.mock import patch

import pytest

from node.limits.settings import Limits, change_limits, read_limits, repair_limits
from protocol.errors import UserError


def test_no_cut_of_the_file_changes_a_limit(tmp_path: Path) -> None:
    path = tmp_path / "limits.toml"
    path.write_bytes(content := b"duty = 50\nmonthly_gb = 100\n")
    repair_limits(path)
    for length in range(len(content)):
        path.write_bytes(content[:length])
        assert read_limits(path) == Limits(duty=50, monthly_gb=100.0)


def test_the_owner_can_edit_and_delete_the_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "limits.toml"
    change_limits(path, {"duty": 50})
    path.write_text("duty = 60\n")
    repair_limits(path)
    assert read_limits(path).duty == 60
    path.unlink()
    repair_limits(path)
    assert read_limits(path) == Limits()
    assert not caplog.messages


@pytest.mark.expects_warning("limits.toml was damaged")
def test_a_change_after_a_crash_keeps_the_other_limits(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "limits.toml"
    change_limits(path, {"duty": 50})
    path.write_bytes(b"")
    assert change_limits(path, {"disk_gb": 9.0}) == read_limits(path) == Limits(duty=50, disk_gb=9.0)
    assert caplog.text.count("your limits stay") == 1


@pytest.mark.expects_warning("limits.toml was damaged")
def test_the_owner_is_told_once_about_an_empty_file_without_a_copy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "limits.toml").touch()
    for _ in range(2):
        repair_limits(tmp_path / "limits.toml")
    assert caplog.text.count("your limits are lost") == 1


def test_a_change_on_a_full_disk_is_reported(tmp_path: Path) -> None:
    with (
        patch("node.limits.settings.write_atomically", side_effect=OSError(errno.ENOSPC, "full")),
        pytest.raises(UserError, match="full; free some space"),
    ):
        change_limits(tmp_path / "limits.toml", {"duty": 50})

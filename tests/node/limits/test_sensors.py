"""What the real machine reports."""

from pathlib import Path
from unittest.mock import patch

from node.limits.sensors import Sensors


def test_hard_links_to_one_file_count_once(tmp_path: Path) -> None:
    (tmp_path / "blob").write_bytes(bytes(100))
    (tmp_path / "other").write_bytes(bytes(10))
    (tmp_path / "link").hardlink_to(tmp_path / "blob")
    assert Sensors().folder_bytes(tmp_path) == 110


def test_a_battery_that_cannot_be_read_does_not_pause_the_peer() -> None:
    with patch("psutil.sensors_battery", side_effect=OSError):
        assert not Sensors().is_on_battery()

"""Atomic writing of files."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from protocol.helpers.atomic_files import write_atomically


def test_a_file_gets_its_name_after_its_content_is_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    real_fsync, real_replace = os.fsync, os.replace

    def fsync(descriptor: int) -> None:
        steps.append(f"flush {Path(os.readlink(f'/proc/self/fd/{descriptor}')).name}")
        real_fsync(descriptor)

    def replace(source: Path, target: Path) -> None:
        steps.append(f"rename to {target.name}")
        real_replace(source, target)

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "replace", replace)
    write_atomically(tmp_path / "file", [b"new"])
    assert steps == ["flush file.tmp", "rename to file", f"flush {tmp_path.name}"]


@pytest.mark.expects_warning("could not flush the folder")
def test_a_file_system_that_cannot_flush_folders_is_usable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", Mock(side_effect=[None, OSError()]))
    assert write_atomically(tmp_path / "file", [b"new"]).read_bytes() == b"new"

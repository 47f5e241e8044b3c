"""Tensors in files."""

from pathlib import Path

import pytest
import torch

from model.hardware.mapped_memory import map_file, zeros_on_disk
from protocol.errors import UserError
from tests.protocol.full_disk import largest_file


def test_a_vector_on_disk_can_be_changed_and_leaves_no_file(tmp_path: Path) -> None:
    vector = zeros_on_disk(3_000_001, torch.bfloat16, folder=tmp_path)
    vector[-1] += 2.0
    assert (len(vector), float(vector.sum())) == (3_000_001, 2.0)
    assert not any(tmp_path.iterdir())


def test_a_full_disk_is_noticed_at_once(tmp_path: Path) -> None:
    with largest_file(1000), pytest.raises(UserError, match="free some disk space"):
        zeros_on_disk(10_000, torch.float32, folder=tmp_path)


def test_an_empty_file_can_be_read(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    assert bytes(map_file(tmp_path / "empty")) == b""

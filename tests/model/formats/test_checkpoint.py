"""Checkpoints: a full disk, interrupted saves, damaged files, and a process that is killed while it saves."""

import contextlib
import itertools
import random
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from model.formats.checkpoint import LoadedCheckpoint, check_older, load_newest, save_checkpoint
from protocol.errors import CheckpointError, VersionError
from tests.kills import copies_at_each_write
from tests.net.process import FORKS
from tests.protocol.full_disk import largest_file, set_free_bytes
from tests.protocol.samples import flip_bit

_SHAPES = {"small": (100,), "large": (400_000,)}


def tensors_of(generation: int) -> dict[str, torch.Tensor]:
    return {f"t{i}": torch.full((50 + i,), float(generation)) for i in range(3)}


def save(folder: Path, *generations: int) -> None:
    for generation in generations:
        save_checkpoint(folder, tensors_of(generation), {"step": generation * 10}, generation=generation)


def loaded(folder: Path) -> LoadedCheckpoint:
    checkpoint = load_newest(folder)
    assert checkpoint is not None
    expected = tensors_of(checkpoint.generation)
    assert checkpoint.tensors.keys() == expected.keys()
    assert all(torch.equal(checkpoint.tensors[name], tensor) for name, tensor in expected.items())
    assert checkpoint.meta == {"step": checkpoint.generation * 10}
    return checkpoint


def generations(folder: Path) -> list[int]:
    return sorted(int(path.name[:8]) for path in folder.iterdir())


def file_of(folder: Path, generation: int) -> Path:
    (path,) = folder.glob(f"{generation:08d}-*")
    return path


def test_a_checkpoint_is_read_back_and_the_last_two_are_kept(tmp_path: Path) -> None:
    folder = tmp_path / "new" / "checkpoints"
    assert load_newest(folder) is None
    for generation in range(5):
        save(folder, generation)
        assert loaded(folder).generation == generation
    assert generations(folder) == [3, 4]


def test_if_the_disk_is_full_the_previous_checkpoint_stays(tmp_path: Path) -> None:
    save(tmp_path, 1, 2)
    with largest_file(300), pytest.raises(CheckpointError, match=r"File too large.*untouched"):
        save(tmp_path, 3)
    assert loaded(tmp_path).generation == 2
    assert generations(tmp_path) == [2], "the next save needs the space of an unfinished checkpoint"


def test_saving_goes_on_if_the_disk_has_room_for_only_two_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(tmp_path, 1, 2)
    set_free_bytes(monkeypatch, 10)
    save(tmp_path, 3, 4)
    assert generations(tmp_path) == [3, 4]
    with pytest.raises(CheckpointError, match="No space left"):
        save_checkpoint(tmp_path, {"large": torch.zeros(300)}, {}, generation=5)
    assert generations(tmp_path) == [3, 4]


@pytest.mark.parametrize("num_times", [1, 2, 7])
def test_a_trainer_may_save_while_another_process_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, num_times: int
) -> None:
    """Here the trainer saves twice before each of the first files is opened, and so removes all files found before."""
    save(tmp_path, 1, 2)
    numbers = iter(range(3, 3 + 2 * num_times))
    real_open = Path.open

    def open_after_saves(self: Path, mode: str = "r", *rest: Any, **options: Any) -> Any:
        if mode == "rb":
            for generation in itertools.islice(numbers, 2):
                save(tmp_path, generation)
        return real_open(self, mode, *rest, **options)

    monkeypatch.setattr(Path, "open", open_after_saves)
    assert loaded(tmp_path).generation > 2
    assert caplog.text == "", "no checkpoint may be reported as damaged"


def replace_by_folder(path: Path) -> None:
    path.unlink()
    path.mkdir()


@pytest.mark.parametrize(
    "damage",
    [
        flip_bit,
        replace_by_folder,
        lambda path: path.write_bytes(b""),
        lambda path: path.write_bytes(path.read_bytes()[:-1]),
        lambda path: path.write_bytes(path.read_bytes() + b"\0"),
    ],
)
@pytest.mark.expects_warning("checkpoint was damaged", "using the one before it")
def test_a_damaged_checkpoint_is_reported_and_the_previous_one_is_loaded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, damage: Callable[[Path], object]
) -> None:
    save(tmp_path, 7, 8)
    damage(file_of(tmp_path, 8))
    assert loaded(tmp_path).generation == 7
    assert len(caplog.records) == 1


def test_the_next_save_removes_damaged_and_unfinished_checkpoints(tmp_path: Path) -> None:
    save(tmp_path, 7, 8)
    flip_bit(file_of(tmp_path, 8))
    for name in ("00000009-x.checkpoint.tmp", "notes.txt"):
        (tmp_path / name).write_bytes(b"remains")
    save_checkpoint(tmp_path, tensors_of(8), {"step": 80, "is_new": True}, generation=8)
    (tmp_path / "notes.txt").unlink()  # other files are kept
    assert generations(tmp_path) == [7, 8]
    checkpoint = load_newest(tmp_path)
    assert checkpoint is not None
    assert checkpoint.meta["is_new"]


@pytest.mark.expects_warning("checkpoint was damaged")
def test_if_all_checkpoints_are_damaged_each_is_reported_once_and_kept(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(tmp_path, 7, 8)
    for generation in (7, 8):
        flip_bit(file_of(tmp_path, generation))
    assert load_newest(tmp_path) is None
    assert load_newest(tmp_path) is None
    assert caplog.text.count("was damaged") == len(list(tmp_path.iterdir())) == 2


def test_a_file_in_place_of_the_folder_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.touch()
    with pytest.raises(CheckpointError, match="permissions"):
        save(path, 0)
    with pytest.raises(CheckpointError, match="permissions"):
        load_newest(path)


@pytest.mark.parametrize("meta", [{"loss": float("nan")}, {"tensor": torch.ones(1)}])
def test_metadata_that_json_cannot_hold_is_refused(tmp_path: Path, meta: dict[str, Any]) -> None:
    with pytest.raises((ValueError, TypeError)):
        save_checkpoint(tmp_path, tensors_of(1), meta, generation=1)


def save_for_ever(folder: Path, start: int, finished: Connection) -> None:
    """Save one generation after another, and send the number of each when it is finished."""
    for generation in range(start, 10**8):
        tensors = {name: torch.full(shape, float(generation)) for name, shape in _SHAPES.items()}
        save_checkpoint(folder, tensors, {"generation": generation}, generation=generation)
        finished.send(generation)


def test_a_kill_at_any_write_leaves_the_previous_checkpoint_or_the_new_one(tmp_path: Path) -> None:
    folder = tmp_path / "saved"

    def save(generation: int) -> None:
        tensors = {name: torch.full((4096,), float(generation)) for name in "abc"}
        save_checkpoint(folder, tensors, {"number": generation}, generation=generation)

    save(0)
    for number in (1, 2, 3):
        with copies_at_each_write(folder, into=tmp_path / str(number), writer="model.formats.checkpoint") as copies:
            save(number)
        assert len(copies) > 6
        for saved in map(load_newest, copies):
            assert saved is not None
            assert saved.meta["number"] in (number - 1, number)
            assert all(tensor.eq(saved.meta["number"]).all() for tensor in saved.tensors.values())


def kill_once(folder: Path, start: int, chance: random.Random) -> tuple[int, int]:
    """Let a process save at least two generations, kill it, and load the newest checkpoint.

    Returns:
        The last generation that the process had finished, and the loaded one.
    """
    reader, writer = FORKS.Pipe(duplex=False)
    process = FORKS.Process(target=save_for_ever, args=(folder, start, writer))
    process.start()
    writer.close()
    last = [reader.recv() for _ in range(2)][-1]
    process.join(chance.uniform(0, 0.05))
    process.kill()
    process.join()
    with reader, contextlib.suppress(EOFError):
        while True:
            last = reader.recv()
    checkpoint = load_newest(folder)
    assert checkpoint is not None
    assert checkpoint.meta == {"generation": checkpoint.generation}
    for name, shape in _SHAPES.items():
        assert torch.equal(checkpoint.tensors[name], torch.full(shape, float(checkpoint.generation)))
    return last, checkpoint.generation


def check_kills(folder: Path, num_kills: int, seed: int) -> None:
    chance, start = random.Random(seed), 0
    for _ in range(num_kills):
        last, generation = kill_once(folder, start, chance)
        # A generation can be complete although the process was killed before it reported that.
        assert generation in (last, last + 1)
        start = generation + 1


@pytest.mark.slow
def test_no_checkpoint_is_lost_in_three_kills(tmp_path: Path) -> None:
    check_kills(tmp_path, 3, seed=1)


@pytest.mark.very_slow
@pytest.mark.parametrize("seed", range(10))
def test_no_checkpoint_is_lost_in_twenty_kills(tmp_path: Path, seed: int) -> None:
    check_kills(tmp_path, 20, seed=seed)


@pytest.mark.expects_warning("could not remove old checkpoints")
def test_an_old_checkpoint_that_cannot_be_removed_does_not_fail_a_save(tmp_path: Path) -> None:
    save(tmp_path, 1, 2)
    with mock.patch("model.formats.checkpoint._remove_others", side_effect=PermissionError):
        save(tmp_path, 3)
    assert loaded(tmp_path).generation == 3
    save(tmp_path, 4)
    assert generations(tmp_path) == [3, 4]


def test_unreadable_checkpoints_count_neither_as_missing_nor_as_damaged(tmp_path: Path) -> None:
    save(tmp_path, 1, 2)
    files = set(tmp_path.iterdir())
    with mock.patch.object(Path, "open", side_effect=PermissionError):
        check_older(tmp_path)
        with pytest.raises(CheckpointError, match=r"no checkpoint in .* can be loaded"):
            load_newest(tmp_path)
    assert set(tmp_path.iterdir()) == files


def test_a_checkpoint_of_a_newer_format_is_refused_and_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("model.formats.checkpoint.STORED_FORMAT", 999)
        save_checkpoint(tmp_path, {"theta": torch.zeros(1)}, {}, generation=0)
    with pytest.raises(VersionError, match=r"has format 999.* must upgrade"):
        load_newest(tmp_path)
    assert [path.suffix for path in tmp_path.iterdir()] == [".checkpoint"]

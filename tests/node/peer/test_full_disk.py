"""Peers whose disk is full or holds damaged files."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from llm_node.cli.reports.descriptions import summary_lines
from model.formats.checkpoint import load_newest
from node.checkpoints.own_checkpoints import Checkpoints
from node.peer.summary import Summary
from protocol.errors import OutOfMemoryError, TransportError, first_leaf
from protocol.simulated.virtual_time import run_virtual
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import flip_bit

FULL = re.compile("No space left on device|disk is full")


class PeerSessions:
    """The sessions of one peer, which keeps its files in a folder below `place`. No other peer is on its network."""

    def __init__(self, run: Run, place: Path) -> None:
        self._swarm = VirtualSwarm(run, place)
        self.signed, self.folder = run[0], self._swarm.store("peer").root.parent

    def session(self, rounds: int, *, after_event: tuple[str, Callable[[], None]] | None = None) -> Summary:
        """Train for this many rounds, then leave.

        Args:
            after_event: the name of an event, and a function to call after it has happened for the first time.
        """
        self._swarm.recorded.clear()

        async def live() -> Summary:
            async with asyncio.TaskGroup() as tasks:
                living = tasks.create_task(self._swarm.live("peer", step_s=0.5, max_rounds=rounds))
                if after_event is not None:
                    event, act = after_event
                    await self._swarm.until("peer", event)
                    act()
            return living.result()

        try:
            return run_virtual(live())
        except ExceptionGroup as group:  # as llm_node/cli/running/terminal.py shows it
            raise first_leaf(group) from None

    @property
    def checkpoints(self) -> Path:
        return self.folder / "checkpoints"

    def saved_round(self) -> int:
        loaded = load_newest(self.checkpoints)
        assert loaded is not None
        return int(loaded.meta["round"])

    def names(self) -> list[str]:
        return self._swarm.recorded["peer"].names()

    def events(self, event: str) -> list[dict[str, Any]]:
        return self._swarm.events("peer", event)

    def reasons(self, event: str) -> list[str]:
        return [str(fields["reason"]) for fields in self.events(event)]


@pytest.fixture
def life(run: Run, tmp_path: Path) -> PeerSessions:
    return PeerSessions(run, tmp_path)


# ---- a full disk


@pytest.mark.expects_warning("checkpoint_failed", "snapshot_failed")
def test_training_goes_on_when_nothing_can_be_saved(life: PeerSessions) -> None:
    life.session(1)
    assert life.saved_round() == 1
    with largest_file(16_384):
        summary = life.session(2)
    assert summary.rounds == 2
    assert summary.heldout_loss_end is not None
    assert all("File too large" in reason for reason in life.reasons("checkpoint_failed"))
    assert "the previous checkpoint is untouched" in life.reasons("checkpoint_failed")[0]
    assert "snapshot_failed" in life.names()
    assert life.saved_round() == 1
    assert "the newest training is lost" in summary_lines(summary)[-1]
    assert "continues later" in summary_lines(life.session(1))[-1]
    assert not life.events("checkpoint_failed")
    assert life.saved_round() == 2, "the peer must continue from the saved round"


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MB."""
    place = tmp_path / "disk"
    place.mkdir()
    mount = shutil.which("mount")
    options = ["-t", "tmpfs", "-o", "size=4m", "tmpfs", str(place)]
    if os.geteuid() != 0 or mount is None or subprocess.run([mount, *options], capture_output=True).returncode != 0:
        pytest.skip("mounting a small disk needs root; run the tests as root")
    yield place
    subprocess.run(["umount", str(place)], check=True)


def fill(disk: Path) -> None:
    """Write a file until the disk is full."""
    with contextlib.suppress(OSError), (disk / "ballast").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


@pytest.mark.expects_warning("checkpoint_failed", "disk_error", "events.jsonl was damaged", "snapshot_failed")
def test_training_goes_on_on_a_full_disk_and_is_saved_once_there_is_space(run: Run, small_disk: Path) -> None:
    life = PeerSessions(run, small_disk)
    life.session(1)
    assert life.saved_round() == 1
    for older in sorted(life.checkpoints.iterdir())[:-1]:
        older.unlink()  # or the next checkpoint would take its place
    summary = life.session(2, after_event=("training", lambda: fill(small_disk)))
    assert summary.rounds == 2
    assert {"checkpoint_failed", "disk_error", "snapshot_failed"} <= set(life.names())
    for event in ("checkpoint_failed", "disk_error", "snapshot_failed"):
        assert all(FULL.search(reason) for reason in life.reasons(event)), life.reasons(event)
    assert life.saved_round() == 1
    life.session(3, after_event=("checkpoint_failed", (small_disk / "ballast").unlink))
    names = life.names()
    assert names.index("checkpoint_failed") < names.index("checkpoint_saved")
    assert life.saved_round() == 4


# ---- damaged files


@pytest.mark.expects_warning("checkpoint was damaged")
def test_training_continues_from_the_previous_checkpoint_if_the_newest_is_damaged(
    life: PeerSessions, caplog: pytest.LogCaptureFixture
) -> None:
    life.session(2)
    flip_bit(max(life.checkpoints.iterdir()))
    life.session(1)
    assert caplog.text.count(".checkpoint was damaged") == 1
    (resumed,) = life.events("resumed")
    assert resumed["round"] >= 1
    assert life.saved_round() == resumed["round"] + 1


@pytest.mark.expects_warning("checkpoint was damaged")
def test_a_peer_starts_afresh_if_all_its_checkpoints_are_damaged(
    life: PeerSessions, caplog: pytest.LogCaptureFixture
) -> None:
    life.session(2)
    for path in life.checkpoints.iterdir():
        flip_bit(path)
    assert life.session(1).rounds == 1
    assert caplog.text.count(".checkpoint was damaged") == 2


@pytest.mark.parametrize("what", ["index", "heldout", "tokenizer"])
@pytest.mark.expects_warning("was damaged; it is not used")
def test_a_peer_does_not_train_on_damaged_data(
    life: PeerSessions, what: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The peer tries to download the data again, but no other peer is there."""
    monkeypatch.setattr("node.peer.language_model_workload.DATA_TIMEOUT_S", 1.0)
    monkeypatch.setattr("protocol.blobs.donors.PATIENCE_S", 1.0)
    manifest = life.signed.manifest
    blob = {"index": manifest.data.index, "heldout": manifest.data.heldout, "tokenizer": manifest.tokenizer.blob}[what]
    assert blob is not None
    flip_bit(life.folder / "blobs" / blob)
    with pytest.raises(TransportError):
        life.session(1)
    assert caplog.text.count(f"{blob} was damaged") == 1


@pytest.mark.expects_warning("disk_error")
def test_training_goes_on_if_the_event_log_cannot_be_written(life: PeerSessions) -> None:
    (life.folder / "events.jsonl").mkdir()
    assert life.session(1).rounds == 1
    assert life.names().count("disk_error") == 1


def test_training_goes_on_if_the_status_history_cannot_be_opened(life: PeerSessions) -> None:
    (life.folder / "status.db").mkdir()
    assert life.session(1).rounds == 1
    (reason,) = life.reasons("history_unusable")
    assert "status.db is not usable" in reason


@pytest.mark.expects_warning("checkpoint_failed", "continues from its checkpoint with less memory")
def test_a_peer_leaves_normally_if_memory_runs_out_while_it_saves(life: PeerSessions) -> None:
    with mock.patch.object(Checkpoints, "save", side_effect=OutOfMemoryError("memory ran out")):
        assert life.session(1).rounds == 1
    assert "memory" in life.reasons("checkpoint_failed")[-1]

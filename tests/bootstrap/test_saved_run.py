"""Which run `llm-node train` continues."""

import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.creation.large_data import PartsJob
from bootstrap.creation.new_run import planned_run
from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_sources import run_sources
from bootstrap.restarting.edited_manifest import forget_draft
from bootstrap.saved_run import SavedRun, earlier_name
from llm_node.results.export_folder import write_folder
from model.data.reading.options import ReadOptions
from node.runtime.home import Home, peer_home
from node.runtime.layout import job_file
from protocol.errors import UserError
from tests.bootstrap.creation.requests import request
from tests.protocol.full_disk import largest_file


@pytest.mark.parametrize("change", ["file", "filter", "option"])
def test_training_is_neither_dropped_nor_continued_silently_after_a_change(tmp_path: Path, change: str) -> None:
    home = Home.at(tmp_path / "home")
    (data := tmp_path / "books").mkdir()
    (data / "a.txt").write_text("first")
    asked = request(data, data=[f"{data}:0.5"])
    manifest = planned_run("1m")
    assert SavedRun(home, asked).find("stop") is None
    SavedRun(home, asked).save(manifest)
    assert SavedRun(home, replace(asked, data=[f"{data}/.:0.5"])).find("new") == manifest
    if change == "file":
        (data / "a.txt").write_text("second")
    elif change == "filter":
        asked = replace(asked, reading=ReadOptions.parse(where=["rating>=4"]))
    else:
        asked = replace(asked, length=RunLength(epochs=9))
    changed = SavedRun(home, asked)
    assert changed.find("stop") is None, "no training would be lost"
    (Home.at(peer_home(home.run(manifest.run_id)).root).run(manifest.run_id) / "1.checkpoint").touch()
    with pytest.raises(UserError, match=r"--if-changed resume .* --if-changed new"):
        changed.find("stop")
    assert changed.find("resume") == manifest
    assert changed.find("new") is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("a/train.txt", "a/train.txt"),
        ("a/train.txt", "b/train (1).txt"),
        ("a:2", "b:2"),
        ("a,split=train", "b,split=train"),
    ],
)
def test_the_same_contents_continue_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    def upload(argument: str, text: str, time_s: int) -> None:
        file = Path(argument) if "/" in argument else Path(argument[0], "train.txt")
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
        os.utime(file, (time_s, time_s))
        file.with_name("test.txt").write_text("tests")

    monkeypatch.chdir(tmp_path)
    home = Home.at(tmp_path / "home")
    upload(old, "first", 1)
    asked = request(tmp_path, data=[old])
    SavedRun(home, asked).save(manifest := planned_run("1m"))
    path = job_file(home.organiser_folder(), manifest)
    PartsJob(
        sources=run_sources([old], None), reading=asked.reading, max_chars=0, extents=[1], first_fraction=0.1
    ).save(path)
    upload(new, "first", 2)
    again = replace(asked, data=[new])
    assert earlier_name(home, replace(again, name="renamed")) == asked.name
    assert SavedRun(home, again).find("new") == manifest
    [use] = PartsJob.model_validate_json(path.read_bytes()).sources
    assert use.source.location == str(tmp_path / (new if "/" in new else "b")), "the rest is read from the new place"
    upload(new, "other", 3)
    assert earlier_name(home, replace(again, name="renamed")) == "renamed"
    assert SavedRun(home, again).has_changed


def test_files_with_the_same_paths_and_times_are_not_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Home.at(tmp_path / "home")
    (data := tmp_path / "a.txt").write_text("first")
    asked = request(tmp_path, data=[str(data)])
    SavedRun(home, asked).save(manifest := planned_run("1m"))
    os.utime(data, (1, 1))
    assert SavedRun(home, asked).find("new") == manifest
    monkeypatch.delattr("bootstrap.saved_run._content_hash")
    assert SavedRun(home, asked).find("new") == manifest


def test_an_export_into_the_data_folder_does_not_change_the_data(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    (tmp_path / "a.txt").write_text("first")
    asked = request(tmp_path, data=[str(tmp_path)])
    home.identity.touch()
    SavedRun(home, asked).save(manifest := planned_run("1m"))
    write_folder(tmp_path / "model", lambda new: (new / "README.md").touch(), identity="run", force=False)
    assert SavedRun(home, asked).find("stop") == manifest


def test_a_run_that_was_published_and_removed_is_prepared_again(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    saved = SavedRun(home, request(tmp_path / "books"))
    saved.save(manifest := planned_run("1m"))
    forget_draft(home, saved.manifest_file, manifest)
    assert saved.find("stop") is None


def test_a_full_disk_is_a_user_error(tmp_path: Path) -> None:
    asked = request(tmp_path, data=["stdlib"])
    saved = SavedRun(Home.at(tmp_path / "home"), asked)
    manifest = planned_run("1m")
    job = PartsJob(sources=[], reading=asked.reading, max_chars=0, extents=[], first_fraction=0.1)
    with pytest.raises(UserError, match="free some space"), largest_file(10):
        saved.save(manifest)
    with pytest.raises(UserError, match="free some space"), largest_file(10):
        job.save(tmp_path / "job")


def test_a_file_that_cannot_be_read_does_not_keep_a_run_from_continuing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.saved_run.open", Mock(side_effect=PermissionError), raising=False)
    home = Home.at(tmp_path / "home")
    (data := tmp_path / "books").mkdir()
    (data / "a.txt").write_text("secret")
    SavedRun(home, request(data)).save(manifest := planned_run("1m"))
    assert SavedRun(home, request(data)).find("stop") == manifest

"""Which run `llm-node train` and `Host` continue, and what they say about it."""

import json
import os
from dataclasses import make_dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

from bootstrap.creation.large_data import PartsJob
from bootstrap.creation.new_run import planned_run
from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_request import RunRequest
from bootstrap.creation.run_sources import run_sources
from bootstrap.restarting.continuation import IfChanged
from bootstrap.saved_run import WantedRun, continue_or_begin, earlier_name, wanted_by_train
from llm_node.results.export_folder import write_folder
from model.data.reading.options import ReadOptions
from node.storage.home import Home, kept_manifest
from node.storage.layout import RunFile, job_file, peer_folder
from node.storage.origin import RunOrigin
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.identity import Identity
from protocol.run.amendments import RateChange
from protocol.run.control import Approved, Control
from protocol.run.manifest import Manifest
from protocol.run.records import SnapshotRef
from protocol.run.run_end import ended_with
from tests.bootstrap.creation.requests import request
from tests.llm_node.cli.runner import done, refused
from tests.protocol.full_disk import largest_file


class User:
    """Starts runs in one home. All requests give the same manifest, so only the rule can tell them apart."""

    def __init__(self, root: Path) -> None:
        self.home = Home.at(root)
        self.identity = Identity.load_or_create(self.home.identity)
        self.said: list[str] = []

    def start(self, asked: RunRequest | WantedRun, if_changed: IfChanged = "stop") -> Manifest:
        wanted = asked if isinstance(asked, WantedRun) else wanted_by_train(self.home, asked)
        made = planned_run("1m").model_copy(update={"name": wanted.name, "organiser": self.identity.peer_id})
        self.said.clear()
        return continue_or_begin(self.home, wanted, if_changed=if_changed, prepare=lambda: made, say=self.said.append)

    def train(self, run: Manifest) -> None:
        (folder := peer_folder(self.home.run(run.run_id)) / RunFile.CHECKPOINTS).mkdir(parents=True)
        (folder / "1.checkpoint").touch()

    def sign(self, run: Manifest, control: Control) -> None:
        file = ControlFile(self.home.run(run.run_id), run)
        file.set_awaited(False)
        file.sign(control, self.identity)

    def finish(self, run: Manifest) -> None:
        self.train(run)
        approved = Approved(parts=[SnapshotRef(round=1, root="0" * 64)], loss=1.0)
        self.sign(run, ended_with(Control.initial(run), approved, num_rounds=1, num_units=1))


@pytest.fixture
def user(tmp_path: Path) -> User:
    return User(tmp_path / "home")


@pytest.fixture
def asked(tmp_path: Path) -> RunRequest:
    (data := tmp_path / "books").mkdir()
    (data / "a.txt").write_text("first")
    return request(data, data=[f"{data}:0.5"])


def script(**options: object) -> WantedRun:
    return WantedRun(name="my-run", origin=RunOrigin(command="host", options=options))


@pytest.mark.parametrize("change", ["data", "where", "epochs"])
def test_training_is_neither_dropped_nor_continued_silently_after_a_change(
    user: User, asked: RunRequest, tmp_path: Path, change: str
) -> None:
    first = user.start(asked)
    assert user.start(replace(asked, data=[f"{tmp_path}/books/.:0.5"]), "new") == first
    user.train(first)
    if change == "data":
        (tmp_path / "books" / "a.txt").write_text("second")
    elif change == "where":
        asked = replace(asked, reading=ReadOptions.parse(where=["rating>=4"]))
    else:
        asked = replace(asked, length=RunLength(epochs=9))
    with pytest.raises(UserError, match=rf"changed \({change}\) .* --if-changed resume .* --if-changed new"):
        user.start(asked)
    assert user.start(asked, "resume") == first
    assert "without the changed options" in user.said[0]
    assert user.start(asked, "new").run_id != first.run_id
    assert user.said[0].startswith("A new run begins at round 0")


def test_an_earlier_command_continues_its_own_run_and_names_the_amendments(user: User, asked: RunRequest) -> None:
    first = user.start(asked)
    change = RateChange(from_round=1, lr=0.001)
    user.sign(first, Control.initial(first).model_copy(update={"rate_changes": [change]}))
    assert user.start(replace(asked, memorize=True)).run_id != first.run_id, "no training would be lost"
    assert user.start(asked) == first
    assert user.said == [
        f"Continuing the run {first.name} ({first.run_id[:12]}), with the learning rate that "
        f"`llm-node amend --run {first.run_id[:12]}` has given it"
    ]


def test_an_option_that_a_later_version_adds_is_no_change(
    user: User, asked: RunRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = user.start(asked)
    later = make_dataclass("Later", [("colour", str, "red")], bases=(RunRequest,), frozen=True, kw_only=True)
    monkeypatch.setattr("bootstrap.creation.fingerprints.RunRequest", later)
    fields = {name: getattr(asked, name) for name in RunRequest.__dataclass_fields__}
    assert user.start(later(**fields), "new") == first
    assert user.start(later(**fields, colour="blue"), "new") != first


def test_a_script_continues_its_run_until_it_has_ended_and_then_begins_a_new_one(user: User) -> None:
    first = user.start(script(samples=100))
    assert user.start(script(samples=100)) == first
    user.finish(first)
    assert user.start(script(samples=100), "resume") == first
    second = user.start(script(samples=100))
    assert second.run_id != first.run_id
    assert "has ended, so a new run begins" in user.said[0]
    user.train(second)
    with pytest.raises(UserError, match=r'changed \(samples\) .* Host\(if_changed="resume"\)'):
        user.start(script(samples=200))


def test_a_script_whose_model_was_edited_stops_or_begins_a_new_run(user: User, tmp_path: Path) -> None:
    def command(width: int, if_changed: IfChanged = "stop") -> list[str]:
        save_file({"weight": torch.rand(width, 2), "empty": torch.zeros(0)}, weights := tmp_path / "weights")
        host = json.dumps({"if_changed": if_changed})
        return ["init", f"--weights={weights}", f"--host={host}", f"--home={user.home.root}"]

    first = json.loads(done(*command(3)))["manifest"]
    user.train(kept_manifest(Path(first).parent).manifest)
    for arguments in (command(4), command(4, "resume")):
        assert 'restore the model to continue it, or use Host(if_changed="new")' in refused(*arguments)
    second = json.loads(done(*command(4, "new")))
    assert second["manifest"] != first
    assert "A new run begins at round 0, because the names or shapes" in second["lines"][0]
    assert json.loads(done(*command(4, "new")))["manifest"] == second["manifest"]
    assert json.loads(done(*command(3)))["manifest"] == first


def test_private_files_move_when_a_run_is_published_and_not_when_they_are_looked_up(
    user: User, asked: RunRequest
) -> None:
    planned = planned_run("1m").model_copy(update={"name": asked.name, "organiser": user.identity.peer_id})
    (waiting := job_file(user.home.organiser_folder(), planned)).write_text("job")
    assert not user.home.private_folder(planned).exists()
    assert user.start(asked) == planned
    assert job_file(user.home.private_folder(planned), planned).read_text() == "job"
    assert not waiting.exists()


def test_a_removed_run_is_prepared_again(user: User, asked: RunRequest) -> None:
    for wanted in (asked, script()):
        user.finish(run := user.start(wanted))
        done("runs", f"--remove={run.name}", "--force", f"--home={user.home.root}")
        user.start(wanted)
        assert user.said == [f"Preparing the run {run.name}"]
        assert not peer_folder(user.home.run(run.run_id)).exists()


@pytest.mark.expects_warning("was damaged")
def test_a_damaged_manifest_is_replaced_by_that_of_the_own_peer(user: User, asked: RunRequest) -> None:
    user.train(run := user.start(asked))
    folder = user.home.run(run.run_id)
    (folder / RunFile.MANIFEST).rename(peer_folder(folder) / RunFile.MANIFEST)
    (folder / f"{RunFile.MANIFEST}.copy").write_text("damaged")
    assert user.start(asked) == run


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
    user: User, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    def upload(argument: str, text: str, time_s: int) -> None:
        file = Path(argument) if "/" in argument else Path(argument[0], "train.txt")
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
        os.utime(file, (time_s, time_s))
        file.with_name("test.txt").write_text("tests")

    monkeypatch.chdir(tmp_path)
    upload(old, "first", 1)
    asked = request(tmp_path, data=[old])
    manifest = user.start(asked)
    job = PartsJob(
        sources=run_sources([old], None), reading=asked.reading, max_chars=0, extents=[1], first_fraction=0.1
    )
    user.home.private_folder(manifest).mkdir()
    job.save(job_file(user.home.private_folder(manifest), manifest))
    upload(new, "first", 2)
    again = replace(asked, data=[new])
    assert earlier_name(user.home, replace(again, name="renamed")) == asked.name
    assert user.start(again, "new") == manifest
    [use] = PartsJob.model_validate_json(job_file(user.home.private_folder(manifest), manifest).read_bytes()).sources
    assert use.source.location == str(tmp_path / (new if "/" in new else "b")), "the rest is read from the new place"
    upload(new, "other", 3)
    assert earlier_name(user.home, replace(again, name="renamed")) == "renamed"
    assert user.start(again) != manifest


def test_files_with_the_same_paths_and_times_are_not_read_again(
    user: User, asked: RunRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = user.start(asked)
    os.utime(tmp_path / "books" / "a.txt", (1, 1))
    assert user.start(asked, "new") == manifest
    monkeypatch.delattr("bootstrap.creation.fingerprints._content_hash")
    assert user.start(asked, "new") == manifest


def test_an_export_into_the_data_folder_does_not_change_the_data(user: User, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("first")
    asked = request(tmp_path, data=[str(tmp_path)])
    manifest = user.start(asked)
    write_folder(tmp_path / "model", lambda new: (new / "README.md").touch(), identity="run", force=False)
    assert user.start(asked) == manifest


def test_a_full_disk_is_a_user_error(user: User, asked: RunRequest, tmp_path: Path) -> None:
    job = PartsJob(sources=[], reading=asked.reading, max_chars=0, extents=[], first_fraction=0.1)
    with pytest.raises(UserError, match="free some space"), largest_file(10):
        user.start(asked)
    with pytest.raises(UserError, match="free some space"), largest_file(10):
        job.save(tmp_path / "job")


def test_a_file_that_cannot_be_read_does_not_keep_a_run_from_continuing(
    user: User, asked: RunRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.fingerprints.open", Mock(side_effect=PermissionError), raising=False)
    assert user.start(asked) == user.start(asked)

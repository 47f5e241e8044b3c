"""Which run `llm-node train` continues."""

from dataclasses import replace
from pathlib import Path

import pytest

from bootstrap.creation.new_run import planned_run
from bootstrap.creation.run_length import RunLength
from bootstrap.saved_run import SavedRun, peer_home
from llm_node.results.export_folder import write_folder
from model.data.reading.options import ReadOptions
from node.runtime.home import Home
from protocol.errors import UserError
from tests.bootstrap.creation.requests import request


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
    (Home.at(peer_home(home, manifest).root).run(manifest.run_id) / "1.checkpoint").touch()
    with pytest.raises(UserError, match=r"--if-changed resume .* --if-changed new"):
        changed.find("stop")
    assert changed.find("resume") == manifest
    assert changed.find("new") is None


def test_an_export_into_the_data_folder_does_not_change_the_data(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    (tmp_path / "a.txt").write_text("first")
    asked = request(tmp_path, data=[str(tmp_path)])
    home.identity.touch()
    SavedRun(home, asked).save(manifest := planned_run("1m"))
    write_folder(tmp_path / "model", lambda new: (new / "README.md").touch(), identity="run", force=False)
    assert SavedRun(home, asked).find("stop") == manifest

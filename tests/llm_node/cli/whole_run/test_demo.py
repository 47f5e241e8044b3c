"""The peers of the demo, and the folders that it refuses to use."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.cli.whole_run import demo
from llm_node.cli.whole_run.demo_skills import make_skills
from tests.llm_node.cli.runner import done, refused
from tests.protocol.samples import identity


def test_the_demo_refuses_a_folder_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    for folder in (tmp_path / "file", tmp_path / "file" / "below"):
        assert "name another folder with --dir" in refused("demo", "--dir", folder)
    assert (tmp_path / "file").read_text() == "mine"


def test_the_demo_refuses_a_folder_with_files_that_it_did_not_write(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("years of work")
    assert "--dir" in refused("demo", f"--dir={tmp_path}")
    assert (tmp_path / "thesis.txt").read_text() == "years of work"


def test_a_further_peer_of_the_demo_joins_with_its_own_home_and_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(demo, "ChildNode", lambda arguments, link: done(*arguments, f"--peer={link}"))
    monkeypatch.setattr("llm_node.cli.running.terminal.run_join", run_join := Mock())
    (tmp_path / "Dates.jsonl").touch()
    demo._start_peer(tmp_path, "Dates", f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}")
    home, _, options = run_join.call_args.args
    assert (home.root, options.local_data) == (tmp_path / "peer-Dates", tmp_path / "Dates.jsonl")


def test_the_results_are_printed_as_json_only_on_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo, "run_demo", lambda folder, tokens, seed: {"tokens": tokens})
    assert json.loads(done("demo", "--tokens=3k", "--json")) == {"tokens": 3000}
    assert not done("demo")


def test_other_users_see_neither_the_link_nor_the_folder_of_the_demo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    demo._write_data(tmp_path / "demo", make_skills()[:1])
    assert (tmp_path / "demo").stat().st_mode & 0o077 == 0
    monkeypatch.setattr("subprocess.Popen", start := Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        demo._start_peer(tmp_path, "Dates", "SECRET")
    assert "SECRET" not in str(start.call_args.args)
    assert start.call_args.kwargs["env"]["LLM_NODE_PEER"] == "SECRET"

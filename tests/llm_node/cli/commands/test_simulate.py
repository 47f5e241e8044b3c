"""`llm-node simulate`."""

import json
from pathlib import Path

import pytest

from protocol.errors import UserError
from tests.llm_node.cli.runner import done, invoke, refused

SCENARIO = """
name = "small"
[swarm]
peers = 4
rounds = 15
parameters = 8
[sync]
round_s = 5.0
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "small.toml").write_text(SCENARIO)
    return tmp_path / "small.toml"


def test_the_result_is_printed_as_tables(path: Path) -> None:
    printed = done("simulate", path)
    for words in ("small: 4 peers, 15 rounds", "successful exchanges", "spread"):
        assert words in printed
    assert "│ 14 " in printed, "the last round must be shown even if others are left out"


@pytest.mark.slow
def test_the_result_can_be_printed_as_json_and_written_to_a_folder(path: Path, tmp_path: Path) -> None:
    printed = json.loads(done("simulate", path, "--json", "--out", tmp_path / "out", "--set", "swarm.peers=2"))
    assert printed["peers"] == 2
    assert printed == json.loads((tmp_path / "out" / "result.json").read_text())


def test_there_are_additional_tables_for_pipelines(path: Path) -> None:
    settings = ["pipeline.stages=2", "pipeline.microbatches=1", "model.preset=100m", "swarm.rounds=1"]
    settings += ["model.sequence_tokens=64", "sync.round_s=60.0"]
    printed = done("simulate", path, *(text for setting in settings for text in ("--set", setting)))
    for words in ("stages per micro-batch", "tokens per second", "busy share"):
        assert words in printed


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--set", "swarm.peers=0"], "swarm.peers"),
        (["--set", "name.first=1"], "name"),
        (["--set", "peers=4"], "not of the form section.field=value"),
    ],
)
def test_invalid_settings_are_refused_in_one_line(path: Path, arguments: list[str], reason: str) -> None:
    assert reason in refused("simulate", path, *arguments)


def test_a_folder_that_cannot_be_written_is_reported(path: Path) -> None:
    result = invoke("simulate", path, "--out", path / "below a file", "--set", "swarm.rounds=1")
    assert isinstance(result.exception, UserError)
    assert "choose another folder" in str(result.exception)

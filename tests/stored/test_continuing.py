"""The commands that were interrupted under an earlier version continue their runs, with all trained steps."""

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from tests import ROOT
from tests.stored.archives import FORMATS, unknown_files, unpack
from tests.stored.writing import HOSTING, VOLUNTEER, Writer, read_until, train_arguments

pytestmark = [pytest.mark.net, pytest.mark.parametrize("number", FORMATS)]


@pytest.fixture
def expected(number: int, tmp_path: Path) -> Iterator[dict[str, Any]]:
    yield unpack(number, tmp_path)
    for home in ("organiser", "volunteer"):
        assert unknown_files(tmp_path / home) == [] or not (tmp_path / home / "format").exists()
    assert not [*tmp_path.rglob("*.damaged")]


def resumed_tokens(tmp_path: Path, run: str) -> list[int]:
    events = [
        json.loads(line) for path in tmp_path.rglob(f"{run}/events.jsonl") for line in path.read_text().splitlines()
    ]
    return sorted(event["tokens"] for event in events if event["event"] == "resumed")


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("interrupted", marks=pytest.mark.slow),
        *(pytest.param(name, marks=pytest.mark.very_slow) for name in ("wrapped", "local", "stages")),
    ],
)
def test_the_same_train_command_continues(name: str, expected: dict[str, Any], tmp_path: Path) -> None:
    values = expected[f"organiser-{name}"]["values"]
    with Writer(ROOT, tmp_path).command(*train_arguments(name)) as train:
        assert (
            read_until(train, r"(Continuing|Preparing) the run .*")
            == f"Continuing the run {name} ({values['id'][:12]})"
        )
        read_until(train, "% done|training is done")
        train.send_signal(signal.SIGINT)
        read_until(train, "The same command continues")
    assert resumed_tokens(tmp_path, values["id"]) == values["trained_tokens"]


@pytest.mark.very_slow
def test_the_train_command_of_a_finished_run_exports_it(expected: dict[str, Any], tmp_path: Path) -> None:
    with Writer(ROOT, tmp_path).command(*train_arguments("finished")) as train:
        read_until(train, "The run has ended")
    assert (tmp_path / "finished-model" / "model.safetensors").exists()


@pytest.mark.very_slow
def test_the_organiser_and_a_volunteer_continue(expected: dict[str, Any], tmp_path: Path) -> None:
    values = expected["volunteer-hospitals"]["values"]
    writer = Writer(ROOT, tmp_path)
    with writer.command("bootstrap", "run.toml", *HOSTING) as bootstrap:
        address = read_until(bootstrap, rf"/ip4/\S+/p2p/{values['settings']['organiser']}")
        (volunteer := tmp_path / "volunteer" / "runs" / values["id"] / "via.json").with_suffix(".json.copy").unlink()
        volunteer.write_text(json.dumps([address]))  # the port is another one, and the stored certificate must do
        writer.run(*VOLUNTEER, "--rounds=1")
        bootstrap.send_signal(signal.SIGINT)
    assert resumed_tokens(tmp_path, values["id"]) == values["trained_tokens"]


@pytest.mark.very_slow
def test_a_script_continues_with_its_weights(expected: dict[str, Any], tmp_path: Path) -> None:
    with Writer(ROOT, tmp_path).python("script.py") as script:
        read_until(script, "Continuing the run script")
        bias = json.loads(read_until(script, r"\[.*\]"))
    assert bias == load_file(tmp_path / "expected" / "organiser-script" / "model.safetensors")["1.bias"].tolist()

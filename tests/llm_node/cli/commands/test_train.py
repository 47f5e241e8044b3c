"""What `llm-node train` checks before it trains, and what it says at the end. tests/net/test_train.py runs all of it."""

import json
import os
import re
import shlex
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.creation.new_run import planned_run
from llm_node.cli.pasting import pasteable
from llm_node.results.export_folder import folder_for_run, write_folder
from protocol.errors import UserError
from protocol.identity import hold_identity
from tests.llm_node.cli.runner import done, invoke, refused
from tests.node.pretrained import published


@pytest.mark.parametrize(
    ("option", "remedy"),
    [
        ("--where=rating", "in quotes"),
        ("--data=local", "--own-data PATH"),
        ("--own-data=diary", "use --data local"),
        ("--http=8080", "HOST:PORT"),
        ("--device=abacus", "abacus"),
    ],
)
def test_wrong_options_are_refused_before_the_data_is_prepared(tmp_path: Path, option: str, remedy: str) -> None:
    assert remedy in refused("train", "--model=1m", "--data=stdlib", option, f"--home={tmp_path}")


def test_a_home_with_a_running_node_is_refused(tmp_path: Path) -> None:
    with hold_identity(tmp_path / "identity.key"):
        assert "--home" in refused("train", "--model=1m", "--data=stdlib", f"--home={tmp_path}")


def test_a_taken_port_is_avoided_and_the_name_has_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.cli.whole_run.train.run_training", training := Mock())
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setattr("llm_node.cli.hosting.PAGE_PORT", port := taken.getsockname()[1])
        done("train", "--model=1m", "--data=https://example.org/My_Chats?key=secret", f"--home={tmp_path}")
    assert training.call_args.kwargs["hosting"].http != f"127.0.0.1:{port}"
    assert training.call_args.args[1].name == "my_chats"


def test_the_model_never_replaces_other_files(tmp_path: Path) -> None:
    (folder := tmp_path / "mine").mkdir()
    assert folder_for_run(folder, "abc", may_rename=False) == folder
    (folder / "model.safetensors").touch()
    assert folder_for_run(folder, "abc", may_rename=True) == tmp_path / "mine-2"
    for unusable in (folder, folder / "model.safetensors" / "below"):
        with pytest.raises(UserError, match="--output"):
            folder_for_run(unusable, "abc", may_rename=False)


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("mine", "has other files"),
        ("mine/notes.txt", "is not a folder"),
        ("mine/notes.txt/below", "Not a directory"),
        ("dangling", "is not a folder"),
        ("/proc/model", "cannot write"),  # not even for root
        ("x" * 300, "too long"),
    ],
    ids=lambda text: text[:20],
)
def test_an_unusable_output_is_refused_before_the_data_is_prepared(tmp_path: Path, output: str, cause: str) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "notes.txt").touch()
    (tmp_path / "dangling").symlink_to("nowhere")
    error = refused(
        "train", "--model=1m", "--data=stdlib", f"--output={tmp_path / output}", f"--home={tmp_path / 'home'}"
    )
    assert cause in error
    assert "--output" in error
    assert sorted(path.name for path in tmp_path.iterdir()) == ["dangling", "home", "mine"]


def test_only_an_export_that_training_can_replace_may_be_in_the_output(tmp_path: Path) -> None:
    write_folder(
        tmp_path, lambda new: (new / "model.safetensors").touch(), identity="abc huggingface float32", force=False
    )
    for run in (None, "abc"):
        assert folder_for_run(tmp_path, run, may_rename=False) == tmp_path
    with pytest.raises(UserError, match="has another model"):
        folder_for_run(tmp_path, "def", may_rename=False)
    os.utime(tmp_path / "model.safetensors", (0, 0))
    with pytest.raises(UserError, match="was changed"):
        folder_for_run(tmp_path, "abc", may_rename=False)


def test_hidden_files_in_the_output_do_not_stop_a_run_and_are_kept(tmp_path: Path) -> None:
    for name in (".ipynb_checkpoints", ".llm-node-partial-1-abc"):
        (tmp_path / name).mkdir()
    assert folder_for_run(tmp_path, "abc", may_rename=False) == tmp_path
    write_folder(tmp_path, lambda new: (new / "model.safetensors").touch(), identity="abc", force=False)
    assert (tmp_path / ".ipynb_checkpoints").exists()


@pytest.mark.parametrize("curves", ["model", "model/logs"])
def test_curves_inside_the_output_are_refused_at_the_first_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, curves: str
) -> None:
    monkeypatch.setattr("llm_node.cli.whole_run.train.run_training", Mock())
    folders = f"--output={tmp_path / 'model'}", f"--tensorboard={tmp_path / curves}", f"--home={tmp_path}"
    assert "outside it with --tensorboard" in refused("train", "--model=1m", "--data=stdlib", *folders)


@pytest.mark.slow
def test_a_model_that_cannot_fit_is_refused_before_its_weights_are_needed(tmp_path: Path) -> None:
    (published(tmp_path) / "model.safetensors").unlink()
    folders = {"model": "model", "data": "corpus", "home": "home", "output": "output"}
    options = (f"--{option}={tmp_path / name}" for option, name in folders.items())
    line = str(invoke("train", "--memory=0.5", "--listen=/ip4/127.0.0.1/tcp/0", *options).exception)
    assert "and 0.50 GiB are free" in line
    assert "`" not in line, "no command would help"


@pytest.mark.slow
def test_the_commands_that_are_offered_for_a_large_model_pass_the_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = published(tmp_path).rename(tmp_path / "my model")
    (model / "model.safetensors").unlink()
    config = json.loads((model / "config.json").read_text()) | {
        "num_hidden_layers": 16,
        "layer_types": ["full_attention"] * 16,
        "hidden_size": 1024,
        "intermediate_size": 4096,
    }
    (model / "config.json").write_text(json.dumps(config))
    monkeypatch.setattr("node.peer.options.memory_for_training", lambda: 1 << 40)

    def error_of(*command: str) -> str:
        monkeypatch.setattr("sys.argv", command)
        error = invoke(*command[1:]).exception
        return pasteable("\n".join([str(error), *getattr(error, "__notes__", ())]))

    own = ["llm-node", "train", f"--model={model}", "--memory=2.6", "--threads=1", "--listen=/ip4/127.0.0.1/tcp/0"]
    own += [f"--data={tmp_path / 'corpus'}", f"--home={tmp_path / 'home'}", f"--output={tmp_path / 'output'}"]
    monkeypatch.setattr("llm_node.cli.whole_run.memory_advice.trial_flops", lambda estimate: 1e11)
    line = error_of(*own)
    (alone, _), (together, where) = re.findall(r"\n  Expected speed: (\d+) tokens/s on (.+)", line)
    full_speed = 1e11 / (6 * planned_run(str(model)).num_parameters)
    assert 0.9 * full_speed < int(alone) < 1.5 * full_speed, "frozen weights need no gradients"
    assert 0.7 * full_speed < int(together) < int(where.split()[0]) * full_speed
    assert where.endswith("with uplinks of 20 Mbit/s")
    assert re.search(r"that needs 1 machine with [0-9.]+ GiB of memory, or 2 with", line)
    lora, stages = map(shlex.split, re.findall("`(.+?)`", line))
    assert lora == [*own, "--lora", "16"]
    assert stages[:-1] == [*own, "--stages"]
    assert 4 <= int(stages[-1]) < 16
    for command in (lora, stages):
        assert "safetensors" in error_of(*command), "the weights are needed after the check"
    assert f"--stages {stages[-1]}`" in error_of(*own, "--stages=2")
    assert re.findall(r"(--\w+) \d+`", error_of(*own, "--from-scratch")) == ["--stages"]

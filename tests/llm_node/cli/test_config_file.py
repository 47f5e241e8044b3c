"""`llm-node train --config` gives the run of the same command line, and a stranger's file can do no harm."""

import contextlib
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from bootstrap.creation.new_run import make_run, planned_run
from bootstrap.saved_run import wanted_by_train
from llm_node.results.export import export_model
from llm_node.results.export_folder import write_folder
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import load_trained
from llm_node.results.training_config import training_config
from llm_node.results.training_settings import training_settings
from node.storage.home import Home
from node.storage.origin import RunOrigin, write_origin
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from tests.bootstrap.creation.prepared import write_records
from tests.llm_node.cli.runner import done, refused
from tests.llm_node.results.exports import started
from tests.node.runs import write_conversations

Train = Callable[..., Any]
START = 'model = "1m"\ndata = "stdlib"\n'


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Train:
    """Runs `train` in an empty folder, and returns the call that would begin the training."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("llm_node.cli.whole_run.train.run_training", training := Mock())
    monkeypatch.setattr("llm_node.cli.whole_run.child_nodes.waiting_bootstrap_node", contextlib.nullcontext)

    def call(*arguments: str, config: str | None = None, encoding: str = "utf-8") -> Any:
        if config is not None:
            Path("run.toml").write_text(config, encoding=encoding)
            arguments = "--config=run.toml", *arguments
        done("train", *arguments, "--listen=/ip4/127.0.0.1/tcp/0", "--http=127.0.0.1:0")
        return training.call_args

    return call


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_gives_the_run_of_the_same_command_line(train: Train, encoding: str) -> None:
    config = (
        'model = "owner/base"\r\ndata = ["a.csv:3", "hf:owner/b,split=test:1"]\nprompt_column = "--größe"\n'
        'answer-column = "team"\nlora = 8\nbase-bits = 4\nlr = 2e-4\ntokens = 2_000\nmemorize = true\ncompile = false\n'
        'from-scratch = false\noutput = "out/model"\n[set]\ninner.optimizer = "adamw"\n"inner.steps_grow" = false\n'
        "[set.sync.outer]\nmomentum = 0.5\n"
    )
    typed = (
        "--model owner/base --data a.csv:3 --data hf:owner/b,split=test:1 --prompt-column=--größe --answer-column team "
        "--lora 8 --base-bits 4 --lr 2e-4 --tokens 2000 --memorize --no-compile --output out/model "
        "--set inner.optimizer=adamw --set inner.steps_grow=false --set sync.outer.momentum=0.5"
    )
    called = train(config=config, encoding=encoding)
    assert called == train(*typed.split())
    assert called.args[1].overrides["inner.lr"] == 2e-4


@pytest.mark.parametrize(
    ("config", "typed", "kept"),
    [
        ("lr = 0.1\nseed = 3", "--lr=0.2", "--seed=3"),
        ("lr = 0.1", "--set=inner.lr=0.2", ""),
        ("lora = 8", "--lora=0", ""),
        ("[set]\ninner.lr = 0.1\ninner.warmup_steps = 2", "--lr=0.2", "--set=inner.warmup_steps=2"),
        ('set = ["inner.lr=0.1", "inner.warmup_steps=2"]', "--set=inner.lr=0.2", "--set=inner.warmup_steps=2"),
        ("tokens = 5000", "--epochs=2", ""),
        ("[set]\nsync.total_s = 60", "--tokens=1M", ""),
        ('where = ["a=1", "b=2"]', "--where=c=3", ""),
        *((f"{key} = true", f"--no-{key}", "") for key in ("dpo", "keep-skills", "memorize", "from-scratch")),
        ("dpo = true\nlora = 8\n[set]\ninner.dpo_beta = 0.3", "--no-dpo", "--lora=8"),
    ],
)
def test_the_command_line_overrides_the_file(train: Train, config: str, typed: str, kept: str) -> None:
    assert train(typed, config=START + config) == train("--model=1m", "--data=stdlib", *kept.split(), typed)


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("epoch = 2", "did you mean epochs?"),
        ("inner.lr = 0.1", "under [set]"),
        ("epochs: 2", "not TOML"),
        ('epochs = "many"', "epochs has a wrong value"),
        ("lora = -1", "lora has a wrong value"),
        ("lora = true", "one text or number"),
        ("epochs = [1, 2]", "one text or number"),
        ('memorize = "no"', "true or false"),
        ("base-bits = 4\nbase_bits = 16", "twice"),
        ('name = "\\u001b[2J"', "cannot be printed"),
        *((f'{key} = "x"', f"give --{key} on the command line") for key in ("wandb", "tensorboard", "http", "home")),
        *((f'{key} = "x"', f"give --{key} on the command line") for key in ("relay", "announce", "listen")),
        *((f"{key} = true", "may not set") for key in ("share-secrets", "keep-secrets", "public-relays")),
        ('if-changed = "new"', "may not set"),
    ],
)
def test_a_wrong_or_forbidden_line_is_refused(train: Train, line: str, problem: str) -> None:
    Path("run.toml").write_text(START + line)
    message = refused("train", "--config=run.toml")
    assert message.startswith("run.toml: ")
    assert problem in message


@pytest.mark.parametrize("key", ["model", "data", "heldout", "own-data", "output"])
def test_a_file_names_no_path_outside_the_current_folder(train: Train, tmp_path: Path, key: str) -> None:
    Path("link").symlink_to(tmp_path)
    paths = [tmp_path, "~/notes", "..", "..:1", "..,split=train:2", ".", ".git/config", "link", "hf:link/a", "ftp://a"]
    for path in paths:
        Path("run.toml").write_text(f'{key} = "{path}"')
        assert f"give --{key} on the command line" in refused("train", "--config=run.toml")


def test_the_command_line_may_name_what_a_file_may_not(train: Train, tmp_path: Path) -> None:
    called = train(f"--data={tmp_path}", config='model = "1m"\ndata = "/somebody/else.csv"')
    assert called.args[1].data == [str(tmp_path)]


def exported(train: Train, folder: Path, *arguments: str) -> str:
    """The file in an export of the run that these arguments begin."""
    home, request = train(*arguments).args
    write_origin(folder, wanted_by_train(home, request).origin)
    return training_config(make_run(request, BlobStore(home.prepared)), folder, base="")


@pytest.mark.slow
def test_an_exports_file_has_the_given_options_without_anything_private(train: Train, tmp_path: Path) -> None:
    rows = [{"q": f"Is {number} even?", "a": str(number % 2 == 0), "stars": number} for number in range(300)]
    data = write_records(tmp_path / "even.jsonl", rows)
    reading = "--prompt-column=q", "--answer-column=a", "--where=stars>=4"
    shared = "--model=1m", *reading, "--epochs=2", "--lr=1e-3", "--set=inner.sequence_tokens=32"
    own = f"--output={tmp_path / 'out'}", "--threads=1", "--keep-secrets", "--share-secrets", "--no-port-mapping"
    text = exported(train, tmp_path, *shared, f"--data={data}", *own)
    assert tomllib.loads(text) == {
        "model": "1m",
        "data": ["even.jsonl"],
        "epochs": 2,
        "lr": 1e-3,
        "prompt-column": ["q"],
        "answer-column": "a",
        "set": {"inner": {"sequence_tokens": 32}},
    }
    assert train("--where=stars>=4", config=text) == train(*shared, "--data=even.jsonl")
    text = exported(train, tmp_path, *shared, "--data=local", f"--own-data={data}", f"--heldout={data}")
    assert tomllib.loads(text).keys() == {"model", "data", "heldout", "epochs", "lr", "set"}
    assert "--own-data PATH" in text


@pytest.mark.slow
@pytest.mark.parametrize("weights", [[""], ["", ""], [":0.3", ":0.7"]], ids=["one file", "two files", "a mixture"])
def test_the_file_from_a_manifest_has_no_path_and_gives_the_same_run(
    train: Train, chat_home: Home, tmp_path: Path, weights: list[str]
) -> None:
    folder = Path.cwd()
    export_model(load_trained(chat_home, None), folder / "base", ExportOptions())
    rows = [{"prompt": f"Is {number} even?", "completion": str(number % 2 == 0)} for number in range(40)]
    files = write_conversations(folder / 'it\'s "$(chats)".jsonl', num=60), write_records(folder / "even.jsonl", rows)
    data = [f"{file}{weight}" for file, weight in zip(files, weights, strict=False)]
    trained = started(folder, model=str(folder / "base"), rank=2, data=data, seed=7, heldout_tokens=0)
    export_model(trained, folder / "out", ExportOptions())
    assert not any(tmp_path.name in Path("out", name).read_text() for name in ("train.toml", "README.md"))
    assert "| method | LoRA of rank 2 on a base in 16 bits |" in Path("out/README.md").read_text()
    again = make_run(train("--config=out", "--model=base").args[1], BlobStore(tmp_path / "blobs"))
    assert training_settings(again) == training_settings(trained.manifest)
    assert (again.data, again.inner) == (trained.manifest.data, trained.manifest.inner)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, {"model": "3m"}),
        ({"model.num_layers": 2}, {"from-scratch": True}),
        ({"inner.is_repeatable": True}, {"model": "3m", "seed": 0}),
    ],
)
def test_the_file_of_a_run_from_scratch_has_its_model_and_only_a_requested_seed(
    settings: dict[str, int], expected: dict[str, object]
) -> None:
    options = tomllib.loads(training_config(planned_run("3m", overrides=settings), None, base=""))
    assert {key: options[key] for key in options.keys() - {"lr", "set"}} == expected | {"data": ["stdlib"]}


def test_an_exports_file_says_that_rows_were_filtered_but_not_how(tmp_path: Path) -> None:
    write_origin(tmp_path, RunOrigin(command="train", config={"model": "3m", "where": ["customer!=ACME"]}))
    text = training_config(planned_run("3m", overrides={}), tmp_path, base="")
    assert not any(private in text for private in ("customer", "ACME"))
    assert "--config train.toml --where CONDITION\n# The rows were filtered" in text


def test_an_export_does_not_replace_the_users_own_file(tmp_path: Path) -> None:
    (tmp_path / "train.toml").write_text(START)
    (tmp_path / "model.safetensors").touch()
    with pytest.raises(UserError, match="would be overwritten"):
        write_folder(tmp_path, lambda new: (new / "train.toml").touch(), identity="run", force=True)
    assert (tmp_path / "train.toml").read_text() == START

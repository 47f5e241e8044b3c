"""Options of all commands, and the commands that need no network."""

import json
import tomllib
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner, Result

from node.cli.app import app
from node.machine.home import Home
from node.training.trainer import Trainer
from protocol.errors import UserError
from protocol.identity import is_peer_id
from protocol.manifest import Manifest
from tests.node.homes import left_home
from tests.node.runs import TINY, Run, write_corpus

COMMANDS = [
    ["init"],
    ["bootstrap"],
    ["join"],
    ["status"],
    ["generate"],
    ["export"],
    ["demo"],
    ["simulate"],
    ["plan"],
    ["identity"],
    ["identity", "show"],
    ["identity", "backup"],
    ["identity", "restore"],
]


def invoke(*arguments: object) -> Result:
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


def done(*arguments: object) -> str:
    """Run a command that must succeed, and return its standard output."""
    result = invoke(*arguments)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


def refused(*arguments: object) -> str:
    """Run a command that must fail, and return its error message."""
    result = invoke(*arguments)
    assert isinstance(result.exception, UserError), (result.output, result.exception)
    assert "\n" not in str(result.exception)
    assert result.stdout == ""
    return str(result.exception)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    return tmp_path / "home"


# ---- help and usage


def test_the_list_of_commands_above_is_complete() -> None:
    group = typer.main.get_command(app)
    names = set(group.commands)  # type: ignore[attr-defined]
    assert names == {command[0] for command in COMMANDS}


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_every_command_has_a_help_text(command: list[str]) -> None:
    shown = done(*command, "--help")
    assert "Usage" in shown
    assert len(shown.splitlines()) > 5


def test_the_version_is_that_of_the_package() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert done("--version") == f"llm-node {project['version']}\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ["fly"],
        ["init", "--colour", "blue"],
        ["join", "--rounds", "many"],
        ["status"],
        ["export"],
        ["demo", "--peers", "0"],
        ["generate", "--top-p", "0"],
        ["generate", "--max-tokens", "0"],
        ["status", "--peer", "x", "--timeout", "-1"],
        ["init", "--seed", "-1"],
        ["init", "--max-chars", "-1"],
    ],
    ids=" ".join,
)
def test_wrong_options_end_with_exit_code_2_and_a_usage_message(arguments: list[str]) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert "Usage" in result.stderr


# ---- init


def settings() -> list[str]:
    return [f"--set={key}={json.dumps(value)}" for key, value in TINY.items()]


def test_init_writes_a_manifest_and_replaces_it_only_with_force(home: Path, tmp_path: Path) -> None:
    corpus, target = write_corpus(tmp_path / "corpus"), tmp_path / "run.toml"
    common = [target, f"--home={home}", f"--data={corpus}", "--model=1m", "--heldout-tokens=512", *settings()]
    shown = done("init", *common, "--name=first")
    manifest = Manifest.from_toml(target.read_text())
    assert manifest.name == "first"
    assert manifest.sync.round_s == TINY["sync.round_s"]
    assert manifest.organiser == done("identity", "show", f"--home={home}").strip()
    assert f"llm-node bootstrap {target}" in shown
    assert f"Read {len(list(corpus.iterdir()))} files, " in shown
    assert "Optimizer adamw, learning rate 0.01 (change with --set inner.optimizer=… --set inner.lr=…)" in shown
    before = target.read_bytes()
    assert "--force" in refused("init", *common, "--name=second")
    assert target.read_bytes() == before
    done("init", *common, "--name=second", "--force")
    assert Manifest.from_toml(target.read_text()).name == "second"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--set=inner.lr"], "section.field=value"),
        (["--set=lr=0.5"], "section.field=value"),
        (["--set=inner.lr=1.5"], "inner.lr"),
        (["--set=sync.wings=2"], "wings"),
        (["--set=data.heldout_tokens=600"], "choose a field of model"),
        (["--name=Not a name"], "name"),
    ],
)
def test_init_refuses_wrong_settings(home: Path, tmp_path: Path, arguments: list[str], reason: str) -> None:
    corpus = write_corpus(tmp_path / "corpus")
    target = tmp_path / "run.toml"
    line = refused("init", target, f"--home={home}", f"--data={corpus}", "--model=1m", *settings(), *arguments)
    assert reason in line
    assert not target.exists()


def test_init_refuses_a_target_in_a_missing_folder(home: Path, tmp_path: Path) -> None:
    corpus, target = write_corpus(tmp_path / "corpus"), tmp_path / "no" / "run.toml"
    line = refused(
        "init", target, f"--home={home}", f"--data={corpus}", "--model=1m", "--heldout-tokens=512", *settings()
    )
    assert "cannot write" in line


# ---- options of the commands that use the network


@pytest.mark.parametrize("http", ["8080", "localhost", "127.0.0.1:", "127.0.0.1:99999", "127.0.0.1:http", ":80"])
def test_a_malformed_http_address_is_refused(home: Path, http: str) -> None:
    for command in (["join"], ["bootstrap", "run.toml", "--listen=/ip4/127.0.0.1/tcp/0"]):
        assert "HOST:PORT" in refused(*command, f"--http={http}", f"--home={home}")


def test_an_empty_folder_option_never_means_the_current_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise `--home "$UNSET"` would write the private key there, and `--data "$UNSET"` would publish its files."""
    write_corpus(tmp_path / "here")
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "home"))
    before = set(Path().iterdir())
    done("identity", "show", "--home", "")
    assert "--data is empty" in refused("init", "run.toml", "--data", "")
    assert "--heldout" in refused("init", "run.toml", "--data", "local", "--heldout", "")
    assert "Missing argument" in invoke("export", "").output
    assert set(Path().iterdir()) == before
    assert (tmp_path / "home" / "identity.key").exists()


def test_the_demo_refuses_a_folder_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("mine")
    for folder in (tmp_path / "file", tmp_path / "file" / "below"):
        assert "name another folder with --dir" in refused("demo", "--dir", folder)
    assert (tmp_path / "file").read_text() == "mine"


def test_the_demo_refuses_a_folder_with_files_that_it_did_not_write(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("years of work")
    assert "--dir" in refused("demo", f"--dir={tmp_path}")
    assert (tmp_path / "thesis.txt").read_text() == "years of work"


# ---- identity


def test_a_restored_backup_gives_the_same_peer_id(home: Path, tmp_path: Path) -> None:
    peer = done("identity", "show", f"--home={home}").strip()
    assert is_peer_id(peer)
    assert done("identity", "show", f"--home={home}").strip() == peer
    done("identity", "backup", tmp_path / "key", f"--home={home}")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    assert peer in done("identity", "restore", tmp_path / "key", f"--home={tmp_path / 'other'}")
    assert done("identity", "show", f"--home={tmp_path / 'other'}").strip() == peer


# ---- the trained model


@pytest.fixture
def trained(home: Path, run: Run, trainer: Trainer) -> Home:
    return left_home(home, run, trainer)


def test_generate_continues_the_prompt_and_repeats_it_with_the_same_seed(trained: Home) -> None:
    first = done("generate", "def main(", f"--home={trained.root}", "--max-tokens=10", "--seed=3")
    assert first.startswith("def main(")
    assert first.endswith("\n")
    assert done("generate", "def main(", f"--home={trained.root}", "--max-tokens=10", "--seed=3") == first
    assert done("generate", "J\udcfcrgen", f"--home={trained.root}", "--max-tokens=1").startswith("J?rgen")


def test_export_writes_the_model_of_the_named_run(trained: Home, tmp_path: Path) -> None:
    shown = done("export", tmp_path / "model", f"--home={trained.root}", "--run=tiny")
    assert "tiny after round 2" in shown
    assert (tmp_path / "model" / "model.safetensors").exists()

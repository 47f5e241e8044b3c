"""`llm-node init`."""

import json
from pathlib import Path

import pytest

from protocol.manifest import Manifest
from tests.node.cli.runner import done, refused
from tests.node.runs import TINY, write_corpus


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

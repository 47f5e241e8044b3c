"""`llm-node bootstrap` with a manifest that was edited after its run was published."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.restarting.edited_manifest import check_unedited, note_draft
from bootstrap.restarting.run_opening import read_manifest
from node.storage.home import Home
from protocol.errors import UserError
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.homes import home_and_manifest, served_store
from tests.llm_node.cli.runner import done, refused
from tests.net.swarm import LISTEN
from tests.node.runs import Run


@pytest.fixture(autouse=True)
def _run_ids_that_stay_the_same() -> None:
    """These tests need the real ids."""


@pytest.fixture
def published(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Home, Path]:
    home, path = home_and_manifest(tmp_path, run)
    note_draft(home, path, read_manifest(path))
    run_virtual(served_store(home, path, monkeypatch))
    return home, path


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ("lr = 0.01", "lr = 0.002", ["inner.lr 0.01 → 0.002", "amend --lr 0.002 --run"]),
        ("planned_round_s = 3.0", "planned_round_s = 9.0", ["amend --pace 9s"]),
        ("total_s = 18", "total_s = 172800", ["amend --days 2"]),
        ('name = "tiny"', 'name = "other"', ["cannot change this"]),
    ],
)
def test_the_error_offers_the_old_run_an_amendment_and_a_new_run(
    published: tuple[Home, Path], monkeypatch: pytest.MonkeyPatch, old: str, new: str, words: list[str]
) -> None:
    home, path = published
    manifest = read_manifest(path)
    path.write_text(path.read_text().replace(f"\n{old}", f"\n{new}"))
    error = refused("bootstrap", path, LISTEN, "--home", home.root)
    assert all(phrase in error for phrase in [*words, "--new-run", f"bootstrap --run {manifest.run_id[:12]}"]), error
    monkeypatch.setattr("llm_node.cli.running.terminal.run_bootstrap", started := Mock())
    done("bootstrap", "--run", manifest.run_id[:12], LISTEN, "--home", home.root)
    assert started.call_args.args[1].manifest == manifest


def test_the_file_of_a_new_init_may_be_edited_or_moved(published: tuple[Home, Path]) -> None:
    home, path = published
    fresh = read_manifest(path).model_copy(update={"name": "second"})
    note_draft(home, path, fresh)
    check_unedited(home, path, fresh.model_copy(update={"is_open": True}))
    check_unedited(home, path.with_name("moved.toml"), fresh)


def test_the_manifest_in_a_home_can_replace_the_file(published: tuple[Home, Path]) -> None:
    home, path = published
    assert read_manifest(home.runs()[0] / "manifest.bin") == read_manifest(path)


def test_an_edited_pace_and_number_of_tokens_are_offered_as_one_amendment(published: tuple[Home, Path]) -> None:
    home, path = published
    old = read_manifest(path)
    sync = old.sync.model_copy(update={"pace_adapts": True, "total_s": 0, "total_tokens": 5000})
    with pytest.raises(UserError, match="amend --pace auto --tokens 5000"):
        check_unedited(home, path, old.model_copy(update={"sync": sync}))


@pytest.mark.expects_warning("starts from new weights")
def test_a_second_run_warns_that_followers_leave_the_old_model(
    published: tuple[Home, Path], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    home, path = published
    first = read_manifest(path)
    path.write_text(path.read_text().replace('name = "tiny"', 'name = "second"'))
    note_draft(home, path, read_manifest(path))
    run_virtual(served_store(home, path, monkeypatch))
    assert f"export FOLDER --run {first.run_id[:12]}" in caplog.text


def test_a_manifest_that_an_editor_has_saved_with_a_byte_order_mark_is_read(tmp_path: Path, run: Run) -> None:
    _, path = home_and_manifest(tmp_path, run)
    manifest = read_manifest(path)
    path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert read_manifest(path) == manifest

"""`llm-node runs` shows disk use, and removes a run without harming another one or losing a model by accident."""

import errno
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.restarting.edited_manifest import note_draft
from node.storage.home import blobs_of, load_run, note_export, peer_home
from node.storage.origin import RunOrigin, write_origin
from node.units import size
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId, Identity, hold_identity
from protocol.run.manifest import InitialStateSpec
from tests.llm_node.cli.runner import done, invoke, refused
from tests.node.homes import History
from tests.protocol.samples import manifest


@pytest.fixture
def history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> History:
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path))
    made = History(tmp_path)
    made.add("old", "latest", has_snapshot=True)
    return made


def forget_snapshots(folder: Path) -> None:
    for path in folder.glob("*.json"):
        path.unlink()


def prepared_for(history: History, *names: str) -> BlobId:
    """A blob of 2 MB that `init` has made for these runs. The peer inside `train` has a hard link too."""
    prepared = BlobStore(history.home.prepared)
    blob = prepared.put(bytes(2_000_000))
    for folder in (history.folders[name] for name in names):
        blobs_of(folder).take_from(prepared, blob)
        blobs_of(peer_home(folder).root).take_from(prepared, blob)
    return blob


def test_what_init_has_made_is_freed_with_the_last_run_that_uses_it(history: History) -> None:
    prepared_for(history, "old", "latest")
    latest, old, _ = (block.splitlines()[0] for block in done("runs").split("\n\n"))
    assert latest.split()[:2] == [history.folders["latest"].name[:12], "latest"]
    total, freed = old.rpartition(" · ")[2].split(", removing frees ")
    assert total == size(2_051_000)
    assert freed.endswith("kB")
    assert done("runs", "--remove", "old", "--force").endswith(f"frees {freed}\n")
    assert history.home.runs() == [history.folders["latest"]]
    assert done("runs", "--remove", "latest", "--force").endswith(f"frees {total}\n")
    assert not any(history.home.prepared.iterdir())


def test_what_an_unpublished_run_needs_stays_and_is_named(history: History, tmp_path: Path) -> None:
    blob = prepared_for(history, "old")
    draft = manifest().model_copy(update={"initial_state": InitialStateSpec(files=[blob])})
    note_draft(history.home, tmp_path / "run.toml", draft)
    assert f"{size(2_000_000)} in {history.home.prepared}" in done("runs", "--remove", "old", "--force")
    assert BlobStore(history.home.prepared).has(blob)


def test_what_a_running_init_reuses_stays(history: History, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blob = prepared_for(history, "old")

    def prepare(*_arguments: object) -> None:
        assert "delete that folder" not in done("runs", "--remove", "old", "--force")
        raise UserError("enough")

    monkeypatch.setattr("llm_node.cli.preparing.prepare_run", prepare)
    assert refused("init", tmp_path / "run.toml") == "enough"
    assert history.home.runs() == [history.folders["latest"]]
    assert BlobStore(history.home.prepared).has(blob)
    assert "delete that folder" in done("runs")


def test_a_trained_model_is_only_removed_with_force(history: History) -> None:
    folder = history.folders["old"]
    assert f"`llm-node export FOLDER --run {folder.name[:12]}`" in refused("runs", "--remove", "old")
    forget_snapshots(folder)
    (folder / "checkpoints" / "1.checkpoint").touch()
    assert "has a trained model" in refused("runs", "--remove", "old")
    (folder / "checkpoints" / "1.checkpoint").unlink()
    done("runs", "--remove", folder.name[:8])
    assert not folder.exists()


def test_while_a_node_runs_only_other_runs_can_be_removed(history: History) -> None:
    with hold_identity(history.home.identity):
        assert "stop it first" in refused("runs", "--remove", "latest", "--force")
        done("runs", "--remove", "old", "--force")
    assert history.home.runs() == [history.folders["latest"]]


def test_an_organiser_needs_force(history: History) -> None:
    history.add("own", organiser=Identity.load_or_create(history.home.identity))
    assert "add --force" in refused("runs", "--remove", "own")
    done("runs", "--remove", "own", "--force")
    assert not history.folders["own"].exists()


def test_a_folder_that_was_moved_away_is_never_removed(history: History, tmp_path: Path) -> None:
    history.folders["old"].symlink_to(history.folders["old"].rename(tmp_path / "kept"))
    assert "is a symbolic link" in refused("runs", "--remove", "old", "--force")
    assert blobs_of(history.folders["old"]).blobs()


@pytest.mark.parametrize("name", ["", "unknown", ".."])
def test_a_name_that_fits_no_run_removes_nothing(history: History, name: str) -> None:
    assert "no run" in refused("runs", "--remove", name, "--force")
    assert len(history.home.runs()) == 2


def test_the_first_characters_of_an_id_are_not_taken_for_a_name(history: History) -> None:
    short = history.folders["old"].name[:2]
    message = refused("export", "out", f"--run={short}")
    assert f"no run '{short}'" in message
    assert "at least 6 characters" in message
    history.add(short)
    done("runs", "--remove", short, "--force")
    assert history.home.runs() == [history.folders["old"], history.folders["latest"]]


def test_if_the_latest_run_is_damaged_no_other_is_taken_in_its_place(history: History) -> None:
    for path in history.folders["latest"].glob("manifest.bin*"):
        path.write_bytes(b"")
    assert f"{history.folders['latest'].name}/manifest.bin is damaged" in refused("export", "out")
    assert load_run(history.home, "old")[1] == history.folders["old"]
    assert "It cannot be opened" in done("runs")
    latest, old = json.loads(done("runs", "--json"))["runs"]
    assert "It cannot be opened" in latest["problem"]
    assert (old["id"], old["problem"], old["scores"]) == (history.folders["old"].name, None, [])


def test_runs_of_one_name_show_how_they_differ(history: History, tmp_path: Path) -> None:
    history.add("latest", organiser=Identity.load_or_create(history.home.identity))
    folder = history.folders["latest"]
    write_origin(folder, RunOrigin(command="train", options={"overrides.inner.weight_decay": 0.5}))
    for export in (tmp_path, tmp_path / "deleted"):
        note_export(folder, export)
    assert "several runs fit" in refused("export", "out", "--run=latest")
    heading, model, _, settings, result, export_line = done("runs").split("\n\n")[0].splitlines()
    assert heading.startswith(f"{folder.name[:12]} latest · yours")
    assert model.startswith("  Model: from scratch, ")
    assert f"learning rate {manifest().inner.lr:g}" in settings
    assert settings.endswith("inner.weight_decay=0.5")
    assert result == "  Result: unfinished; no trained model in this home"
    assert export_line == f"  Export: {tmp_path}"


def test_a_run_that_has_gone_back_to_its_base_shows_no_trained_model(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.run.run_facts.RunFacts.ends_with_base", True)
    assert "Result: ended with its initial model, because no trained weights were better\n" in done("runs")


def test_a_closed_pipe_is_not_blamed_on_the_home(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.cli.commands.runs.say", Mock(side_effect=BrokenPipeError(errno.EPIPE, "Broken pipe")))
    result = invoke("runs")
    assert (result.exit_code, result.output) == (1, "")
    assert isinstance(result.exception, SystemExit)


def test_a_run_that_may_not_be_deleted_is_reported(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("shutil.rmtree", Mock(side_effect=PermissionError(13, "Permission denied")))
        assert "Permission denied; check its permissions" in refused("runs", "--remove=old", "--force")

"""An export arrives completely or not at all, and replaces only the files of a model."""

import errno
import json
import os
from pathlib import Path

import pytest

from llm_node.results.export_folder import folder_for_run, write_folder
from protocol.errors import UserError

NEW = {"config.json": '{"model_type": "new"}', "model.safetensors": "new", "README.md": "---\nnew"}
OTHER = {
    "config.json": '{"model_type": "old"}',
    "model-00001-of-00002.safetensors": "old",
    "model.safetensors.index.json": "old",
    "chat_template.jinja": "old",
    "tokenizer_config.json": "old",
    "merges.txt": "old",
    "README.md": "---\nold",
    "LICENSE": "old",
}


def fill(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).write_text(text)


def content(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir() if path.name != ".llm-node-export.json"}


def export(
    folder: Path, files: dict[str, str] = NEW, *, identity: str = "a", force: bool = False, final: str = ""
) -> None:
    write_folder(folder, lambda new: fill(new, files), identity=identity, force=force, final=final)


def test_another_model_is_replaced_only_with_force_and_leaves_no_file(tmp_path: Path) -> None:
    own = {"notes.txt": "mine", "other.gguf": "mine"}
    fill(tmp_path, OTHER | own)
    with pytest.raises(UserError, match=r"holds another model .* --force"):
        export(tmp_path)
    assert content(tmp_path) == OTHER | own
    export(tmp_path, force=True)
    assert content(tmp_path) == NEW | own


def test_a_run_replaces_its_own_export_unless_that_was_changed(tmp_path: Path) -> None:
    export(tmp_path / "a" / "b")
    export(tmp_path / "a" / "b", NEW | {"model.safetensors": "newer"})
    assert content(tmp_path / "a" / "b")["model.safetensors"] == "newer"
    assert os.listdir(tmp_path) == ["a"]
    with pytest.raises(UserError, match="--force"):
        export(tmp_path / "a" / "b", identity="another run")
    os.utime(tmp_path / "a" / "b" / "README.md", (0, 0))
    with pytest.raises(UserError, match="--force"):
        export(tmp_path / "a" / "b")


@pytest.mark.parametrize("later", ["", "other weights"])
def test_the_export_of_a_finished_run_is_replaced_only_by_the_same_weights(tmp_path: Path, later: str) -> None:
    folder = tmp_path / "model"
    identity = "run huggingface float32"
    for final in ("", "weights", "weights"):
        assert folder_for_run(folder, "run", may_rename=False, final=final) == folder
        export(folder, identity=identity, final=final)
    assert folder_for_run(folder, "run", may_rename=True, final=later) == tmp_path / "model-2"
    with pytest.raises(UserError, match=r"earlier finished model .* --output"):
        folder_for_run(folder, "run", may_rename=False, final=later)
    with pytest.raises(UserError, match=r"earlier finished model .* --force"):
        export(folder, NEW | {"model.safetensors": "newer"}, identity=identity, final=later)
    assert content(folder) == NEW


def test_an_export_whose_record_does_not_tell_counts_as_finished(tmp_path: Path) -> None:
    export(tmp_path)
    record = tmp_path / ".llm-node-export.json"
    record.write_text(json.dumps({"identity": "a", "files": json.loads(record.read_text())["files"]}))
    with pytest.raises(UserError, match=r"earlier version of llm-node, which may be a finished one .* --force"):
        export(tmp_path)
    record.write_text(record.read_text().replace('"a"', '"a huggingface float32"'))
    with pytest.raises(UserError, match=r"earlier version of llm-node, .* --output"):
        folder_for_run(tmp_path, "a", may_rename=False)


@pytest.mark.parametrize("name", ["README.md", "config.json"])
def test_the_users_own_file_is_not_overwritten_even_with_force(tmp_path: Path, name: str) -> None:
    fill(tmp_path, {name: "mine"})
    with pytest.raises(UserError, match=f"{name} is not part of a model"):
        export(tmp_path, force=True)
    assert content(tmp_path) == {name: "mine"}


def test_the_current_folder_keeps_its_own_licence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(tmp_path, {"LICENSE": "mine"})
    monkeypatch.chdir(tmp_path)
    export(Path("."))
    export(Path("."), {"model.gguf": "new"}, identity="b", force=True)
    assert content(Path(".")) == {"LICENSE": "mine", "model.gguf": "new"}


@pytest.mark.parametrize("place", [".", "new/below"])
def test_a_full_disk_changes_nothing(tmp_path: Path, place: str) -> None:
    def write(new: Path) -> None:
        fill(new, NEW)
        raise OSError(errno.ENOSPC, "No space left on device")

    fill(tmp_path, OTHER)
    with pytest.raises(UserError, match="No space left on device; free space"):
        write_folder(tmp_path / place, write, identity="a", force=True)
    assert content(tmp_path) == OTHER


@pytest.mark.parametrize("num_renames", range(1, len(OTHER) + len(NEW) + 2))
def test_ctrl_c_after_any_rename_leaves_the_old_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_renames: int
) -> None:
    renamed = []

    def rename(source: Path, target: Path) -> None:
        renamed.append(source.replace(target))
        if len(renamed) == num_renames:
            raise KeyboardInterrupt

    fill(tmp_path, OTHER)
    monkeypatch.setattr("llm_node.results.export_folder.rename_durably", rename)
    with pytest.raises(KeyboardInterrupt):
        export(tmp_path, force=True)
    assert content(tmp_path) == OTHER


def test_the_files_of_a_killed_export_are_removed_by_the_next_one(tmp_path: Path) -> None:
    (tmp_path / ".llm-node-partial-99999999-x" / "new").mkdir(parents=True)
    export(tmp_path / "model")
    assert os.listdir(tmp_path) == ["model"]


@pytest.mark.parametrize("place", ["file", "file/below"])
def test_a_path_that_is_a_file_is_refused(tmp_path: Path, place: str) -> None:
    fill(tmp_path, {"file": "mine"})
    with pytest.raises(UserError, match="name another folder"):
        export(tmp_path / place, force=True)
    assert content(tmp_path) == {"file": "mine"}


def test_another_gguf_model_is_replaced_with_its_modelfile(tmp_path: Path) -> None:
    fill(tmp_path, {"model.gguf": "old", "Modelfile": "old", "notes.txt": "mine"})
    export(tmp_path, force=True)
    assert content(tmp_path) == NEW | {"notes.txt": "mine"}

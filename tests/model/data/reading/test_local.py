"""Reading a folder."""

import json
import os
from pathlib import Path

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, written


def test_a_folder_is_read_in_the_order_of_its_paths(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "x.md").write_text("second")
    (tmp_path / "a.txt").write_text("first, naïve", encoding="utf-8")
    assert read(tmp_path)[0] == ["first, naïve", "second"]


def test_files_without_text_are_skipped_and_named(tmp_path: Path) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config").write_text("hidden")
    (tmp_path / "table.bin").write_bytes(b"some\0more")
    (tmp_path / "cyrillic.txt").write_bytes("Привет, мир".encode("cp1251"))
    (tmp_path / "empty.txt").touch()
    (tmp_path / "good.txt").write_text("good")
    (tmp_path / "gone.txt").symlink_to("nowhere")
    os.mkfifo(tmp_path / "pipe")
    texts, summary = read(tmp_path)
    assert texts == ["good"]
    assert summary.startswith("Read 1 record (0.0 kB) from 1 file; repaired 0, skipped 5\n")
    for named in (
        "(.git): hidden",
        "(table.bin): binary; convert",
        "(cyrillic.txt): not UTF-8",
        "(gone.txt): broken symbolic link",
        "(pipe): not a regular file",
    ):
        assert named in summary


def test_links_within_the_folder_are_followed_and_each_file_is_read_once(tmp_path: Path) -> None:
    folder = tmp_path / "data"
    (folder / "more").mkdir(parents=True)
    (folder / "more" / "text").write_text("once")
    (folder / "book.txt").symlink_to("more/text")
    (folder / "more" / "loop").symlink_to(folder)
    (folder / "own.txt").symlink_to("own.txt")
    (tmp_path / "named").symlink_to(folder)
    texts, summary = read(tmp_path / "named")
    assert texts == ["once"]
    assert "skipped 2 files (first: more/loop): read already under another name" in summary
    assert "skipped 1 file (own.txt): " in summary


@pytest.mark.parametrize("place", ["data", "datasets--a--b/snapshots/main"])
def test_links_to_hidden_and_outside_files_are_not_followed(tmp_path: Path, place: str) -> None:
    folder = tmp_path / place
    for path in (tmp_path / "keys" / "key", tmp_path / "blobs" / "key", folder / ".git" / "config"):
        path.parent.mkdir(parents=True)
        path.write_text("secret")
    (folder / "a.txt").write_text("public")
    if place != "data":
        (tmp_path / "datasets--a--b" / "blobs").symlink_to(tmp_path / "keys")
    targets = [*(tmp_path / name for name in ("keys/key", "keys", "blobs/key")), Path(".git/config"), Path("..")]
    for number, target in enumerate(targets):
        (folder / f"{number}.txt").symlink_to(target)
    texts, summary = read(folder)
    assert texts == ["public"]
    assert "skipped 5 files" in summary
    assert "name it with --data" in summary


def test_a_nodes_home_in_the_folder_is_not_read(tmp_path: Path) -> None:
    (tmp_path / "home").mkdir()
    for name in ("a.txt", "home/identity.key", "home/events.txt"):
        (tmp_path / name).write_text(name)
    (tmp_path / "link.txt").symlink_to("home/events.txt")
    assert read(tmp_path)[0] == ["a.txt"]


def test_a_snapshot_in_the_cache_of_hugging_face_is_read(tmp_path: Path) -> None:
    repository = tmp_path / "datasets--a--b"
    folder = repository / "snapshots" / "main" / "train"
    shared = tmp_path / "blobs" / "ab" / ("ab" * 32)
    for path in (folder, repository / "blobs", shared.parent):
        path.mkdir(parents=True)
    shared.write_text("shared")
    (repository / "blobs" / "1").write_text("own")
    (repository / "blobs" / "2").symlink_to(shared)
    for name in "12":
        (folder / f"{name}.txt").symlink_to(f"../../../blobs/{name}")
    assert read(folder)[0] == read(folder.parent)[0] == ["own", "shared"]


def test_the_summary_names_only_some_of_many_skipped_files(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text")
    for number in range(100):
        (tmp_path / f"{number:03}\n.png").write_bytes(b"\0")
    summary = read(tmp_path)[1]
    assert "skipped 100 files (first: 000\\n.png): binary; " in summary
    assert len(summary) < 200
    assert [line.isprintable() for line in summary.split("\n")] == [True, True]


@pytest.mark.parametrize("content", [None, b"", b"\0\1\2"])
def test_a_folder_without_text_is_refused(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "file").write_bytes(content)
    with pytest.raises(DataError, match="has no usable record"):
        read(tmp_path)


def test_a_folder_may_mix_formats_and_the_description_of_a_dataset_is_left_out(tmp_path: Path) -> None:
    written(tmp_path / "README.md", "About this dataset. " * 100)
    written(tmp_path / "dataset_info.json", '{"text": "about"}')
    written(tmp_path / "a.jsonl", jsonl({"text": "one"}))
    written(tmp_path / "b.csv", "id,content\n1,two\n")
    written(tmp_path / "c.txt", "three")
    texts, summary = read(tmp_path)
    assert texts == ["one", "two", "three"]
    assert "skipped 2 files (first: README.md): describes the dataset" in summary


def test_a_card_from_the_hub_is_left_out_beside_plain_text(tmp_path: Path) -> None:
    written(tmp_path / "README.md", "---\nlicense: mit\nsize_categories:\n- n<1K\n---\nAbout")
    written(tmp_path / "train.txt", "text")
    assert read(tmp_path)[0] == ["text"]


def test_settings_and_tables_in_source_code_are_skipped_and_the_rest_is_read(tmp_path: Path) -> None:
    code = "let x = 1;\n" * 50
    written(tmp_path / "README.md", "How to build")
    written(tmp_path / "broken.json", "{ // comment")
    written(tmp_path / "numbers.csv", "day,x\n2020-01-01T10:00:00Z,1e5\n2020-01-02T10:00:00Z,2\n")
    written(
        tmp_path / "package.json", json.dumps({"name": "x", "description": "some words " * 9, "files": ["a"]}, indent=2)
    )
    written(tmp_path / "z.js", code)
    texts, summary = read(tmp_path)
    assert texts == ["How to build", code]
    assert all(f"skipped 1 file ({name})" in summary for name in ("broken.json", "numbers.csv", "package.json"))

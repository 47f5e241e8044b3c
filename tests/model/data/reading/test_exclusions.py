"""What is left out of a folder."""

import errno
import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import read, written


def fill(folder: Path, names: str) -> None:
    """Each file has its name as its text."""
    for name in names.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        written(folder / name, name)


@pytest.mark.parametrize("ignore_file", [".gitignore", ".ignore", ".git/info/exclude"])
def test_ignore_files_work_as_in_git(tmp_path: Path, ignore_file: str) -> None:
    fill(tmp_path, f"{ignore_file} a.log top out/a src/top src/out src/kept.log src/lib/b.log")
    written(tmp_path / ignore_file, "\ufeff*.log\r\n[z-a]\n!\n/top\nout/\n!out/a")
    written(tmp_path / "src/.gitignore", "!kept.log\n!lib")
    (tmp_path / "link").symlink_to("out/a")
    (tmp_path / "folder_link").symlink_to("out")
    assert read(tmp_path)[0] == ["src/kept.log", "src/out", "src/top"]


@pytest.mark.parametrize(("rules", "texts"), [("*\n!.gitignore\nb", ["a", "c"]), ("*\n!c", ["c"])])
def test_a_named_folder_is_read_although_it_ignores_itself(tmp_path: Path, rules: str, texts: list[str]) -> None:
    fill(tmp_path, "a b c")
    written(tmp_path / ".gitignore", rules)
    assert read(tmp_path)[0] == texts


@pytest.mark.parametrize(
    "name",
    ["data/a", "node_modules/a", "vendor/a", "e/pyvenv.cfg", "uv.lock", "pnpm-lock.yaml", "a.min.js", "prod.env"],
)
def test_what_is_left_out_is_reported_and_can_be_named(tmp_path: Path, name: str) -> None:
    fill(tmp_path, f"lock.py {name}")
    written(tmp_path / ".gitignore", "data")
    top = name.partition("/")[0]
    texts, summary = read(tmp_path)
    assert texts == ["lock.py"]
    assert any(f"({top}" in line and line.endswith("name it with --data") for line in summary.split("\n"))
    assert read(tmp_path / top)[0] == [name]


def test_long_lines_and_vendors_are_left_out_only_in_code(tmp_path: Path) -> None:
    fill(tmp_path, "vendor/offer.txt")
    written(tmp_path / "bundle.js", "f();" * 200)
    written(tmp_path / "book.txt", "word " * 200)
    texts, summary = read(tmp_path)
    assert texts == ["word " * 200, "vendor/offer.txt"]
    assert "Much of the text is from book.txt (98 %);" in summary


def test_a_notebook_gives_its_cells_without_outputs(tmp_path: Path) -> None:
    cells = [{"source": "# Title"}, {"source": ["a = 1\n", "a"], "outputs": [{"text": "result"}]}]
    path = written(tmp_path / "a.ipynb", json.dumps({"cells": cells}))
    written(tmp_path / "b.ipynb", '{"cells": [{"source": 1}')
    texts, summary = read(tmp_path)
    assert texts == read(path)[0] == ["# Title\n\na = 1\na\n"]
    assert "(a.ipynb): a notebook's outputs are left out" in summary
    assert "(b.ipynb): an empty, damaged" in summary


@pytest.mark.parametrize("name", ["local.py", "build/a.py", "private.txt", "private.json", "private.csv", "private.md"])
def test_a_subfolder_of_a_repository_gives_no_ignored_file_unless_it_is_named(tmp_path: Path, name: str) -> None:
    fill(tmp_path, f".git/HEAD src/app.py src/{name}")
    private = written(tmp_path / "src" / name, {"json": '["private"]', "csv": "text\nprivate"}.get(name[8:], "private"))
    written(tmp_path / ".gitignore", "/src/local.py\nbuild/\nprivate.*")
    texts, summary = read(tmp_path / "src")
    assert texts == ["src/app.py"]
    assert "listed in an ignore file; to train on it, name it with --data" in summary
    assert read(private)[0] == ["private"]


@pytest.mark.parametrize("rules", ["src/*\n!src/lib/", "*\n!*/\n!*.py"])
def test_a_repository_that_lists_the_files_to_keep_gives_only_those(tmp_path: Path, rules: str) -> None:
    fill(tmp_path, ".git/HEAD src/lib/app.py src/notes.md")
    written(tmp_path / ".gitignore", rules)
    assert read(tmp_path / "src")[0] == ["src/lib/app.py"]


@pytest.mark.parametrize("name", ["git/ignore", "chosen"])
def test_the_global_ignore_file_holds_in_a_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    if name == "chosen" and not shutil.which("git"):
        pytest.skip("needs git")
    fill(tmp_path, f"project/.git/HEAD project/src/app.py project/src/notes.md {name}")
    written(tmp_path / name, "notes.md")
    config = written(tmp_path / "config", f"[core]\nexcludesFile = {tmp_path / name}" * (name == "chosen"))
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(config))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert read(tmp_path / "project")[0] == read(tmp_path / "project/src")[0] == ["project/src/app.py"]


@pytest.mark.parametrize("rule", ["data/", "data/*", "data/code/*", "data/**"])
def test_a_named_folder_is_read_although_its_repository_ignores_it(tmp_path: Path, rule: str) -> None:
    fill(tmp_path, ".git/HEAD data/code/a.py data/code/.gitkeep")
    written(tmp_path / ".gitignore", f"{rule}\n!.gitkeep")
    assert read(tmp_path / "data/code")[0] == ["data/code/a.py"]


@pytest.mark.parametrize("rules", ["all/\nprivate*", "private*\nall/*", "private*\nall/**", "private*\n*"])
def test_other_rules_still_hold_in_a_named_folder_that_is_ignored(tmp_path: Path, rules: str) -> None:
    fill(tmp_path, ".git/HEAD all/a.txt all/private.txt all/more/b.txt all/more/private.txt")
    written(tmp_path / ".gitignore", rules)
    assert read(tmp_path / "all")[0] == ["all/a.txt", "all/more/b.txt"]


def test_nothing_is_read_if_an_ignore_file_is_unreadable(tmp_path: Path) -> None:
    fill(tmp_path, ".gitignore private")
    with (
        mock.patch.object(Path, "read_bytes", side_effect=PermissionError),
        pytest.raises(DataError, match=r"cannot read .*\.gitignore"),
    ):
        read(tmp_path)


def test_an_unreadable_folder_is_reported(tmp_path: Path) -> None:
    fill(tmp_path, "a locked/b")
    scandir = os.scandir

    def scan(path: str) -> object:
        if Path(path).name == "locked":
            raise OSError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    with mock.patch("os.scandir", scan):
        texts, summary = read(tmp_path)
    assert texts == ["a"]
    assert "(locked): Permission denied" in summary

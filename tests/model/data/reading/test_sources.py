"""The arguments of --data."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from model.data.reading.sources import Source, iter_stdlib, parse_sources
from model.data.reading.text import DOCUMENT_CHARS
from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, written


@pytest.fixture(autouse=True)
def folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("books", "books:2"):
        (tmp_path / name).mkdir()
    os.mkfifo(tmp_path / "pipe")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("argument", "source", "name"),
    [
        ("books/:0.3", Source("books/", 0.3), "books"),
        ("books:2", Source("books:2"), "books:2"),
        ("books:2:3", Source("books:2", 3), "books:2"),
        ("stdlib:1", Source("stdlib", 1), "stdlib"),
        (
            "owner/set-1.5,config=en,split=test:2",
            Source("hf:owner/set-1.5,config=en,split=test", 2),
            "owner/set-1.5,config=en,split=test",
        ),
        ("hf:books/all", Source("hf:books/all"), "books/all"),
        ("https://me:secret@host:8443", Source("https://me:secret@host:8443"), "host"),
        ("https://[::1]:8443", Source("https://[::1]:8443"), "::1"),
        ("https://host:8443:2", Source("https://host:8443", 2), "host"),
        ("http://host:80/a%0Ab.csv?key=secret:0.5", Source("http://host:80/a%0Ab.csv?key=secret", 0.5), "a\\nb.csv"),
    ],
)
def test_an_argument_gives_a_location_a_weight_and_a_public_name(argument: str, source: Source, name: str) -> None:
    assert parse_sources([argument]) == [source]
    assert source.name == name
    assert source.is_remote == argument.startswith(("http", "owner", "hf:"))


def test_a_name_is_short() -> None:
    assert len(Source("\n" * 200).name) == 128


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([""], "is empty"),
        *(([f"books:{weight}"], "from 1e-9 to") for weight in ("0", "-1", "nan", "inf", "1e308", "1e-320")),
        (["books:1", "stdlib"], "stdlib has no weight"),
        *(
            ([path], "does not exist")
            for path in ("nowhere", "data/train.jsonl", "data/a.txt.gz:1", "books/typo", "./a/b")
        ),
        (["pipe"], "not a regular file"),
        (["s3://bucket/a"], "cannot read s3://"),
        (["https://host:port/a"], "no valid host or port"),
    ],
)
def test_a_wrong_argument_is_refused_before_anything_is_read(arguments: list[str], message: str) -> None:
    with pytest.raises(DataError, match=message):
        parse_sources(arguments)


def test_a_source_without_usable_records_is_refused_with_the_reason(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"messages": [{"role": "narrator", "content": "x"}]}))
    with pytest.raises(DataError, match=r"no usable record: .*line 1\): unknown role 'narrator'; use system"):
        read(path)
    with pytest.raises(DataError, match="git lfs pull"):
        read(written(tmp_path / "a.parquet", "version https://git-lfs.github.com/spec/v1\n"))


def test_slow_packages_are_imported_only_when_needed() -> None:
    code = "import sys, model.data.reading.sources; assert not {'torch', 'datasets', 'pyarrow'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, cwd=Path(__file__).parents[4])


def test_the_standard_library_gives_millions_of_characters_and_the_same_each_time() -> None:
    texts = list(iter_stdlib())
    assert texts == read("stdlib")[0]
    assert 6e6 < sum(map(len, texts)) < 25e6
    assert any("class JSONDecoder" in text for text in texts)
    assert max(map(len, texts)) <= DOCUMENT_CHARS + 64 * 1024
    assert not any("build_time_vars = {" in text for text in texts), "Python's build differs between machines"


def test_python_needs_its_sources_but_not_its_help_topics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sysconfig.get_path", lambda _: tmp_path / "books")
    monkeypatch.setitem(sys.modules, "pydoc_data.topics", None)
    with pytest.raises(DataError, match="no Python sources"):
        list(iter_stdlib())
    written(tmp_path / "books/a.py", "pass\n")
    assert list(iter_stdlib()) == ["pass\n"]


def test_a_disk_error_in_a_folder_is_reported() -> None:
    with (
        mock.patch("os.walk", side_effect=OSError(5, "I/O error")),
        pytest.raises(DataError, match="cannot read books: I/O error; check the path"),
    ):
        read("books")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "remedy"),
    [("'a/b' is a gated dataset", "its owner's permission"), ("Bad gateway", "Bad gateway.*try again")],
)
def test_an_error_of_the_hub_gets_a_remedy(error: str, remedy: str) -> None:
    with mock.patch("datasets.load_dataset", side_effect=OSError(error)), pytest.raises(DataError, match=remedy):
        read("hf:a/b")

"""Reading parquet files."""

import datetime
import gzip
import random
import sys
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from protocol.errors import DataError
from tests.model.data.reading.files import read, written
from tests.protocol.full_disk import largest_file


def write(path: Path, records: list[dict[str, Any]], **options: Any) -> Path:
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path, **options)
    return path


def test_all_row_groups_are_read_whatever_the_name_and_compression(tmp_path: Path) -> None:
    records = [{"text": text, "day": datetime.date.max, "image": {"bytes": b"\0"}} for text in ("a", None, "b")]
    path = write(tmp_path / "a.parquet", records, row_group_size=2)
    written(tmp_path / "b.parquet.gz", gzip.compress(path.read_bytes()))
    written(tmp_path / "c", path.read_bytes())
    texts, summary = read(tmp_path)
    assert texts == ["a", "b"] * 3
    assert "skipped 3 records (first: a.parquet line 2)" in summary


def test_fields_that_only_other_rows_have_are_left_out(tmp_path: Path) -> None:
    calls = [{"type": "function", "function": {"name": "f", "arguments": {name: 1}}} for name in "ab"]
    chats = [
        [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "", "tool_calls": [call]}]
        for call in calls
    ]
    conversations, _ = read(write(tmp_path / "a.parquet", [{"messages": chat} for chat in chats]))
    assert [conversation.messages for conversation in conversations] == chats


@pytest.mark.slow
def test_a_huge_row_group_is_read_in_chunks_with_progress(tmp_path: Path) -> None:
    records = [{"text": random.Random(seed).randbytes(1000).hex()} for seed in range(20_000)]
    path = write(tmp_path / "a.parquet", records, compression="none")
    report = ReadReport()
    before_bytes = pyarrow.total_allocated_bytes()
    states = [(pyarrow.total_allocated_bytes(), report.done_bytes) for _ in read_source(Source(str(path)), report)]
    assert max(states)[0] - before_bytes < 15e6
    assert states[10_000][1] == pytest.approx(path.stat().st_size / 2, rel=0.05)


def test_a_file_that_is_cut_off_is_refused(tmp_path: Path) -> None:
    path = write(tmp_path / "a.parquet", [{"text": "a"}])
    with pytest.raises(DataError, match="damaged or cut off"):
        read(written(path, path.read_bytes()[:-9]))


def test_missing_packages_are_named_with_the_extra(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "a.parquet", [{"text": "a"}])
    written(tmp_path / "b.txt", "The folder is not read without the parquet file.")
    for package, location in (("pyarrow", str(tmp_path)), ("datasets", "owner/name")):
        monkeypatch.setitem(sys.modules, package, None)
        with pytest.raises(DataError, match=rf"needs the package {package}; .* pip install .*{package}"):
            read(location)


@pytest.mark.slow
def test_a_full_temporary_folder_is_not_blamed_on_the_file(tmp_path: Path) -> None:
    path = written(tmp_path / "a.parquet.gz", gzip.compress(write(tmp_path / "a", [{"text": "a"}]).read_bytes()))
    with largest_file(100), pytest.raises(DataError, match="set TMPDIR"):
        read(path)


def test_a_date_in_a_tool_call_becomes_text(tmp_path: Path) -> None:
    call = {"name": "book", "arguments": {"day": datetime.date(2020, 1, 2)}}
    [conversation], _ = read(
        write(tmp_path / "a.parquet", [{"messages": [{"role": "assistant", "tool_calls": [call]}]}])
    )
    assert conversation.messages[0]["tool_calls"][0]["function"]["arguments"] == {"day": "2020-01-02"}

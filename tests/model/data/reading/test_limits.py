"""Files beyond the stated limits are refused within a cap on memory and CPU time."""

import gzip
import resource
from pathlib import Path

import pytest

from model.data.reading.text import MAX_RECORD_CHARS
from protocol.errors import DataError
from protocol.helpers.child_main import set_limits
from protocol.helpers.child_process import Child
from tests.model.data.reading.files import read, written

pytestmark = pytest.mark.slow
DEEP = '{"text": "a", "x": ' + "[" * 100_000 + "]" * 100_000 + "}"


def read_with_caps(path: str) -> str:
    set_limits({resource.RLIMIT_AS: 10**9, resource.RLIMIT_CPU: 60})
    try:
        return read(path)[1]
    except DataError as error:
        return str(error)


def outcome(path: Path) -> str:
    with Child(f"{__name__}:read_with_caps", variables={"OPENBLAS_NUM_THREADS": "1"}) as child:
        return str(child.call(str(path)))


@pytest.mark.parametrize(
    ("name", "content"),
    [("a.json", f"[{DEEP}]"), ("a.jsonl", DEEP), ("a.csv", "messages\n" + "[" * 200_000)],
    ids=["array", "line", "cell"],
)
def test_deep_nesting_is_refused(tmp_path: Path, name: str, content: str) -> None:
    assert "nested more than 100 levels deep" in outcome(written(tmp_path / name, content))


@pytest.mark.parametrize(
    ("name", "start", "unit", "message"),
    [
        ("a.json", '[{"text": "', "x", "a record has more than 67,108,864 characters"),
        ("a.jsonl", '{"text": "', "x", "a record has more than 67,108,864 characters"),
        ("a.csv", "id,text\n1,", "x", "a record has more than 67,108,864 characters"),
        ("a.csv", 'id,text\n1,"', "x" * 2**19 + "\n", "a quote is not closed"),
    ],
    ids=["array", "line", "row", "open quote"],
)
def test_an_endless_record_is_refused(tmp_path: Path, name: str, start: str, unit: str, message: str) -> None:
    part = gzip.compress(unit.encode() * (2**20 // len(unit)))
    content = gzip.compress(start.encode()) + part * (3 * MAX_RECORD_CHARS // 2**20)
    assert message in outcome(written(tmp_path / f"{name}.gz", content))


def test_a_quote_that_opens_in_every_line_does_not_take_quadratic_time(tmp_path: Path) -> None:
    assert "a quote is not closed" in outcome(written(tmp_path / "a.csv", "id,text\n" + 'a","b\n' * 50_000))

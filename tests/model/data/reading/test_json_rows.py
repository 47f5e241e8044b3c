"""Reading JSON in its different layouts."""

import json
from io import StringIO
from pathlib import Path

import pytest

from model.data.reading.json_rows import JsonStream
from model.data.reading.text import DOCUMENT_CHARS
from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, written


def test_each_line_of_a_jsonl_file_gives_a_text_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(
        '\ufeff{"text": "\\ud83d"}\n{"id": 1, "text": "one\\ntwo"}\n\n{"text": "cut \\ud83d\\u0000"}\n', "utf-8"
    )
    (tmp_path / "long.jsonl").write_text(json.dumps({"text": "a line\n" * 50_000}))
    texts, summary = read(tmp_path)
    assert texts[:3] == ["\ufffd", "one\ntwo", "cut \ufffd\ufffd"]
    assert [len(text) > DOCUMENT_CHARS for text in texts[3:]] == [True, False]
    assert "repaired 2, skipped 0" in summary


def test_every_lost_line_is_counted_and_the_first_is_named(tmp_path: Path) -> None:
    lines = '{"text": "good"}\n\n[1]\n{"text": 2}\nno JSON\n{"text": null}\n{"text": " "}\n' + "[" * 100_000
    texts, summary = read(written(tmp_path / "a.jsonl", lines))
    assert texts == ["good"]
    assert "skipped 6\nskipped 3 records (first: a.jsonl line 3): neither a conversation nor a text" in summary
    assert "skipped 1 record (a.jsonl line 5): not valid JSON" in summary
    assert "skipped 1 record (a.jsonl line 7): the text is empty" in summary


RECORDS = [{"id": 1, "text": "one", "tags": ["a"]}, {"id": 2, "text": "two", "tags": []}]
LAYOUTS = {
    "array": json.dumps(RECORDS),
    "indented array": json.dumps(RECORDS, indent=2),
    "array with a record per line": "[\n" + ",\n".join(map(json.dumps, RECORDS)) + "\n]",
    "array that begins in the first line": "[" + ",\n".join(map(json.dumps, RECORDS)) + "\n]",
    "strings": '["one", "two"]',
    "wrapper": json.dumps({"version": 1, "authors": ["me"], "data": RECORDS}),
    "wrapper with a record per line": '{"data": [\n' + ",\n".join(map(json.dumps, RECORDS)) + "\n]}",
    "wrapper with any name": json.dumps({"result": {"poems": RECORDS}}, indent=1),
    "under their ids": json.dumps({"17": RECORDS[0], "b": RECORDS[1]}, indent=1),
    "under their ids in a wrapper": json.dumps({"version": 1, "data": dict(enumerate(RECORDS))}),
    "after another list": json.dumps({"sizes": [[1.5] * 9999, {}], "data": RECORDS}),
    "lines": jsonl(*RECORDS),
    "indented objects": "\n".join(json.dumps(record, indent=2) for record in RECORDS),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_records_are_found_in_every_layout(tmp_path: Path, layout: str) -> None:
    assert read(written(tmp_path / "a.json", LAYOUTS[layout]))[0] == ["one", "two"]


@pytest.mark.parametrize("name", ["a.jsonl", "a.txt", "download"])
@pytest.mark.parametrize(
    "layout", ["array", "indented array", "wrapper with a record per line", "lines", "indented objects"]
)
def test_json_under_another_name_is_recognised(tmp_path: Path, layout: str, name: str) -> None:
    assert read(written(tmp_path / name, LAYOUTS[layout]))[0] == ["one", "two"]


def test_a_single_object_is_one_record_even_if_it_has_a_list(tmp_path: Path) -> None:
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    for value in ({"messages": messages}, messages, [messages], {"conversations": [{"messages": messages}]}):
        [conversation], _ = read(written(tmp_path / "a.json", json.dumps(value, indent=1)))
        assert conversation.messages == messages
    assert read(written(tmp_path / "a.json", '{"items": ["a"], "text": "one"}'))[0] == ["one"]


def test_a_bad_first_line_of_json_lines_in_a_json_file_costs_one_record(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.json", '{"text": "cut\n' + jsonl(*RECORDS)))
    assert texts == ["one", "two"]
    assert "skipped 1 record (a.json line 1)" in summary


def test_invalid_characters_in_an_array_are_replaced(tmp_path: Path) -> None:
    content = b'["a\\ud83d b", "\\ude42", "\\ud83d\\ude42 \\\\ud83d"]'
    texts, summary = read(written(tmp_path / "a.json", content))
    assert texts == ["a\ufffd b", "\ufffd", "🙂 \\ud83d"]
    assert "repaired 2 records (first: a.json line 1)" in summary
    assert read(written(tmp_path / "a.json", json.dumps(["🙂" * 999] * 50).encode("utf-16")))[0] == ["🙂" * 999] * 50


def test_numbers_that_python_writes_do_not_end_an_array(tmp_path: Path) -> None:
    records = [{"text": "NaN, Infinity]", "score": float("nan")}, {"text": "two", "hash": 2**70, "low": -float("inf")}]
    assert read(written(tmp_path / "a.json", json.dumps(records)))[0] == ["NaN, Infinity]", "two"]


def test_an_array_that_is_cut_off_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="not valid JSON after record 1, so the rest is lost"):
        read(written(tmp_path / "a.json", json.dumps(RECORDS)[:-9]))


def test_records_with_unknown_fields_and_conversations_are_found_under_their_ids(tmp_path: Path) -> None:
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    for record in ({"Frage": "Hi", "Antwort": "Hello"}, {"messages": messages}, messages):
        path = written(tmp_path / "a.json", json.dumps(dict.fromkeys("123", record)))
        assert [chat.messages for chat in read(path, "Antwort", prompts=["Frage"])[0]] == [messages] * 3


def test_an_array_gives_the_same_values_wherever_its_chunks_end(monkeypatch: pytest.MonkeyPatch) -> None:
    values = [-1.5e-10, 'a "b" \\ 🙂', {"a": [True, None, 2**70, {}]}, 12345, '": NaN']
    for size in range(1, 40):
        monkeypatch.setattr("model.data.reading.json_rows.CHUNK_BYTES", size)
        assert [*JsonStream(StringIO(json.dumps(values, indent=1))).values_at((None,))] == values


def nested(depth: int) -> str:
    return '{"text": "deep", "x": ' + "[" * (depth - 1) + "]" * (depth - 1) + "}"


@pytest.mark.parametrize("depth", [101, 20_000])
def test_json_is_read_up_to_a_depth_of_100(tmp_path: Path, depth: int) -> None:
    assert read(written(tmp_path / "a.json", f"[{nested(100)}]"))[0] == ["deep"]
    with pytest.raises(DataError, match="nested more than 100 levels deep"):
        read(written(tmp_path / "a.json", f"[{nested(depth)}]"))
    texts, summary = read(written(tmp_path / "a.jsonl", f"{nested(100)}\n{nested(depth)}"))
    assert texts == ["deep"]
    assert "(a.jsonl line 2): JSON is nested more than 100 levels deep" in summary


def test_a_record_cannot_fill_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("json_rows", "text"):
        monkeypatch.setattr(f"model.data.reading.{module}.MAX_RECORD_CHARS", 100_000)
    records = [{"text": "x" * 300_000}, {"text": "good"}]
    texts, summary = read(written(tmp_path / "a.jsonl", jsonl(*records)))
    assert texts == ["good"]
    assert "skipped 1 record (a.jsonl line 1): a record has more than" in summary
    with pytest.raises(DataError, match="a record has more than"):
        read(written(tmp_path / "a.json", json.dumps(records)))


def test_records_in_a_second_array_are_counted(tmp_path: Path) -> None:
    content = json.dumps({"billing": RECORDS, "shipping": RECORDS * 2})
    texts, summary = read(written(tmp_path / "a.json", content))
    assert texts == ["one", "two"]
    assert "skipped 4 records" in summary
    assert "outside of 'billing', in 'shipping'; put all records into one array" in summary
    assert "skipped 0" in read(written(tmp_path / "a.json", json.dumps({"train": RECORDS, "test": RECORDS})))[1]

"""An answer that is an object or a list is trained whole, as JSON."""

import json
from pathlib import Path
from typing import Any

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, turns, written

VALUES = [
    {"topic": "Größe", "part": "bell", "urgent": None},
    {"part": "bell", "value": "10", "currency": "euros"},
    {"content": "A letter", "language": "en"},
    {"text": ["a", "b"], "score": 1},
    {"type": "text", "text": "Name", "required": True},
    {"type": "reasoning", "difficulty": 3},
    {"0": "no", "1": "yes"},
    {"name": "Ann", "role": "user"},
    {},
    [],
    ["red"],
    ["red", "red"],
    ["red", "blue"],
    [1, [2.5, None]],
    [{"type": "PERSON", "text": "Ann"}],
    [{"text": "Ann", "start": 3}],
    [{"from": "Rome", "to": "Oslo", "value": 3}],
    [{"name": "Ann", "role": "user"}],
]


@pytest.mark.parametrize("value", VALUES, ids=json.dumps)
def test_objects_and_lists_are_json_in_every_format(tmp_path: Path, value: Any) -> None:
    text = json.dumps(value, ensure_ascii=False)
    records = [
        {"instruction": "Hi", "output": value},
        {"instruction": "Hi", "output": text},
        {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": value}]},
        {"prompt": "Hi", "chosen": value, "rejected": "No"},
    ]
    for number, record in enumerate(records):
        written(tmp_path / f"{number}.jsonl", jsonl(record))
    written(tmp_path / "named.json", json.dumps([{"mail": "Hi", "form": value}]))
    conversations, _ = read(tmp_path, "form", prompts=["mail"])
    assert [*map(turns, conversations)] == [["user: Hi", f"*assistant: {text}"]] * 5


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        ({"text": "Hello"}, '{"text": "Hello"}'),
        ([{"text": "Hello"}], '[{"text": "Hello"}]'),
        ({"type": "text", "value": "Hello"}, '{"type": "text", "value": "Hello"}'),
        ([{"type": "text", "text": "Hello", "annotations": []}], "Hello"),
        ({"role": "assistant", "content": "Hello"}, "Hello"),
    ],
)
def test_in_a_column_only_messages_and_lists_of_parts_are_not_data(tmp_path: Path, answer: Any, text: str) -> None:
    [conversation], _ = read(written(tmp_path / "a.jsonl", jsonl({"prompt": "Hi", "completion": answer})))
    assert conversation.messages[1]["content"] == text


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ({"type": "bell", "value": "10"}, "type: bell\nvalue: 10"),
        ({"label": ["A"], "text": ["red"], "hint": "warm"}, "label: A\ntext: red\nhint: warm"),
    ],
)
def test_a_prompt_keeps_all_fields_of_an_object(tmp_path: Path, value: Any, text: str) -> None:
    [conversation], _ = read(written(tmp_path / "a.jsonl", jsonl({"input": value, "output": "Yes"})))
    assert conversation.messages[0]["content"] == text


def test_a_list_of_steps_is_the_reasoning(tmp_path: Path) -> None:
    record = {"question": "Hi", "answer": "Hello", "reasoning": ["Look", "Greet"]}
    [conversation], _ = read(written(tmp_path / "a.jsonl", jsonl(record)))
    assert conversation.messages[1]["reasoning_content"] == '["Look", "Greet"]'


def test_a_text_with_a_list_of_labels_is_not_trained_without_them(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="--prompt-column text --answer-column labels"):
        read(written(tmp_path / "a.jsonl", jsonl({"text": "The bell is broken", "labels": ["repair", "bell"]})))


def test_secrets_in_an_object_are_redacted(tmp_path: Path) -> None:
    key = "-----BEGIN PRIVATE KEY-----\n" + "MIIEvQIBADANBgkqhkiG9w0BAQEFAASC" * 2 + "\n-----END PRIVATE KEY-----"
    answer = {"api_key": "q8Zr2LmX7vTb4NcY9sKd1HwP", "pem": key}
    [conversation], _ = read(written(tmp_path / "a.jsonl", jsonl({"prompt": "Hi", "completion": answer})))
    trained = json.loads(conversation.messages[1]["content"])
    assert trained["api_key"] == "REDACTED"
    assert "MIIE" not in trained["pem"]

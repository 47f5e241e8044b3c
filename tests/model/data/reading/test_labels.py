"""Data that labels or ranks answers gives only its good ones, and the report counts the others."""

from pathlib import Path
from typing import Any

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, turns, written

USER = {"role": "user", "content": "Hi"}
GOOD = {"role": "assistant", "content": "Hello"}
BAD = {"role": "assistant", "content": "Go away"}
SHORT = ["user: Hi", "*assistant: Hello"]


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [
        ("label", True, False),
        ("label", 1, -1),
        ("label", "good", "bad"),
        ("kto_tag", True, False),
        ("is_correct", 1, 0),
        ("chosen", True, False),
        ("chosen", 1, 0),
        ("rejected", 0, 1),
        ("rejected", False, True),
        ("rating", 4, 2),
        ("score", 0.9, 0.2),
        ("score", 9, 4),
        ("reward", 0.3, -2),
        ("rank", 0, 1),
        ("rank", 1, 2),
    ],
)
def test_bad_records_and_messages_are_counted_and_not_trained(tmp_path: Path, key: str, good: Any, bad: Any) -> None:
    records = [{"prompt": "Hi", "completion": "Go away", key: bad}, {"prompt": "Hi", "completion": "Hello", key: good}]
    written(tmp_path / "a.jsonl", jsonl(*records))
    written(tmp_path / "b.csv", f"prompt,completion,{key.title()}\nHi,Go away,{bad}\nHi,Hello,{good}\n")
    written(tmp_path / "c.jsonl", jsonl({"messages": [USER, BAD | {key: bad}, USER, GOOD | {key: good}]}))
    conversations, report = read(tmp_path)
    assert list(map(turns, conversations)) == [SHORT, SHORT, ["user: Hi", "assistant: Go away", *SHORT]]
    assert "skipped 2; answers left out 1" in report
    assert f"'{key}'" in report


def test_ratings_that_outgrow_the_guessed_scale_end_reading(tmp_path: Path) -> None:
    records = [{"prompt": "Hi", "completion": "Hello", "rating": rating} for rating in [1] * 100 + [5]]
    with pytest.raises(DataError, match="scale of 'rating'; replace it"):
        read(written(tmp_path / "a.jsonl", jsonl(*records)))


@pytest.mark.parametrize(
    "record",
    [
        {"prompt": "Hi", "chosen": "Hello", "rejected": "Go away"},
        {"question": "Hi", "chosen": "Hello", "rejected": "Go away", "response": "Go away"},
        {"prompt": [USER], "chosen": [GOOD], "rejected": [BAD]},
        {"prompt": "Hi", "chosen": [USER, GOOD], "rejected": [USER, BAD], "messages": [USER, BAD]},
        {"conversations": [USER], "chosen": GOOD, "rejected": BAD},
        {"chosen": "\n\nHuman: Hi\n\nAssistant: Hello", "rejected": "\n\nHuman: Hi\n\nAssistant: Go away"},
    ],
)
def test_only_the_chosen_answer_is_trained(tmp_path: Path, record: dict[str, Any]) -> None:
    import pyarrow.parquet

    written(tmp_path / "a.jsonl", jsonl(record))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), tmp_path / "b.parquet")
    conversations, report = read(tmp_path)
    assert list(map(turns, conversations)) == [SHORT, SHORT]
    assert "left out 2 answers (first: a.jsonl line 1): rejected" in report


def test_the_class_of_a_plain_text_does_not_exclude_it(tmp_path: Path) -> None:
    texts, report = read(written(tmp_path / "a.jsonl", jsonl({"text": "A dull film", "label": 0})))
    assert texts == ["A dull film"]
    assert "whatever their 'label' is" in report


@pytest.mark.parametrize(
    ("key", "labels"),
    [
        ("label", {"entailment": 0, "neutral": 1, "contradiction": 2}),
        ("label", {"No.": "no", "Yes.": "yes"}),
        ("label", {"False": False, "True": True}),
        ("correct", {"A": 0, "D": 3}),
    ],
)
def test_a_label_that_names_a_class_excludes_no_answer(tmp_path: Path, key: str, labels: dict[str, Any]) -> None:
    written(
        tmp_path / "a.jsonl", jsonl(*({"prompt": "Hi", "completion": text, key: each} for text, each in labels.items()))
    )
    written(
        tmp_path / "b.jsonl",
        jsonl(*({"messages": [USER, GOOD | {"content": text}], key: each} for text, each in labels.items())),
    )
    conversations, report = read(tmp_path)
    assert len(conversations) == 2 * len(labels)
    assert f"'{key}' seems to name a class" in report

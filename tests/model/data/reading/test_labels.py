"""Data that labels or ranks answers gives only its good ones, and the report counts the others."""

from pathlib import Path
from typing import Any

import pytest

from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from protocol.errors import DataError, UserError
from tests.model.data.reading.files import jsonl, read, turns, written

USER = {"role": "user", "content": "Hi"}
GOOD = {"role": "assistant", "content": "Hello"}
BAD = {"role": "assistant", "content": "Go away"}
SHORT = ["user: Hi", "*assistant: Hello"]


@pytest.mark.parametrize(
    ("key", "good", "bad", "where"),
    [
        ("label", True, False, ""),
        ("kto_tag", True, False, ""),
        ("weight", 1, 0, ""),
        ("is_correct", 1, 0, ""),
        ("chosen", True, False, ""),
        ("rejected", 0, 1, ""),
        ("rejected", False, True, ""),
        ("label", 1, 0, "label=1"),
        ("label", "good", "bad", "Label == 'Good'"),
        ("label", "good", "bad", "label!=bad"),
        ("label", False, True, "label=false"),
        ("rating", 4, 3, "rating>=4"),
        ("rating", 10, "", "rating>=4"),
        ("score", 0.9, "n/a", "score>0.5"),
        ("reward", 0.3, -2, "reward > -2"),
        ("rank", 0, 1, "rank<1"),
        ("errors", 1, 2, "errors<=1"),
    ],
)
def test_bad_records_and_messages_are_counted_and_not_trained(
    tmp_path: Path, key: str, good: Any, bad: Any, where: str
) -> None:
    records = [{"prompt": "Hi", "completion": "Go away", key: bad}, {"prompt": "Hi", "completion": "Hello", key: good}]
    written(tmp_path / "a.jsonl", jsonl(*records))
    written(tmp_path / "b.csv", f"prompt,completion,{key.title()}\nHi,Go away,{bad}\nHi,Hello,{good}\n")
    written(tmp_path / "c.jsonl", jsonl({"messages": [USER, BAD | {key: bad}, USER, GOOD | {key: good}]}))
    conversations, report = read(tmp_path, where=[where] if where else [])
    assert list(map(turns, conversations)) == [SHORT, SHORT, ["user: Hi", "assistant: Go away", *SHORT]]
    assert "skipped 2; answers left out 1" in report
    assert f"'{key}'" in report
    assert "whatever" not in report
    assert "not read" not in report


@pytest.mark.parametrize("field", [{"rating": 1}, {"label": 0}, {"label": "bad"}, {"rank": 2}])
@pytest.mark.parametrize("is_on_message", [False, True])
def test_without_a_filter_one_line_shows_the_option(tmp_path: Path, field: dict[str, Any], is_on_message: bool) -> None:
    rated = {"messages": [USER, BAD | field]} if is_on_message else {"messages": [USER, BAD]} | field
    conversations, report = read(
        written(tmp_path / "a.jsonl", jsonl(*[{"messages": [USER, GOOD]}] * 100, rated, rated))
    )
    assert len(conversations) == 102
    _, hint = report.splitlines()
    assert f'add --where "{min(field)}' in hint


def test_all_conditions_must_hold_and_an_optional_one_keeps_unrated_data(tmp_path: Path) -> None:
    written(tmp_path / "a.csv", "text,rating\nlow,1\nmiddle,3\nhigh,5\nunrated,\n")
    written(tmp_path / "b.txt", "plain")
    texts, report = read(tmp_path, where=["rating>1", "rating<5"])
    assert texts == ["middle"]
    assert "(b.txt): no column 'rating'" in report
    assert read(tmp_path, where=["rating?>3"])[0] == ["high", "unrated", "plain"]


@pytest.mark.parametrize(
    ("where", "reason"),
    [
        ("rating", "in quotes"),
        ("rating=>4", "not one condition"),
        ("rating=4 or rating=5", "not one condition"),
        ("rating>four", "needs a number"),
        ("ratng>4", "no column 'ratng' for --where .*'rating'"),
        ("rating>5", "no usable record.*does not pass --where"),
    ],
)
def test_a_wrong_filter_is_refused_in_one_line(tmp_path: Path, where: str, reason: str) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"messages": [USER, GOOD], "rating": 5}))
    with pytest.raises((UserError, DataError), match=rf"\A.*{reason}.*\Z"):
        read(path, where=[where])


@pytest.mark.parametrize(
    "record",
    [
        {"prompt": "Hi", "chosen": "Hello", "rejected": "Go away"},
        {"question": "Hi", "chosen": "Hello", "rejected": "Go away", "response": "Go away"},
        {"prompt": [USER], "chosen": [GOOD], "rejected": [BAD]},
        {"prompt": "Hi", "chosen": [USER, GOOD], "rejected": [USER, BAD], "messages": [USER, BAD]},
        {"conversations": [USER], "chosen": GOOD, "rejected": BAD},
        {"chosen_messages": [USER, GOOD], "rejected_messages": [USER, BAD]},
        {"messages": [USER], "chosen_messages": [GOOD], "rejected_messages": [BAD]},
        {"chosen": "\n\nHuman: Hi\n\nAssistant: Hello", "rejected": "\n\nHuman: Hi\n\nAssistant: Go away"},
    ],
)
def test_only_the_chosen_answer_is_trained(tmp_path: Path, record: dict[str, Any]) -> None:
    import pyarrow.parquet

    written(tmp_path / "a.jsonl", jsonl(record))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), tmp_path / "b.parquet")
    conversations, _ = read(tmp_path)
    assert list(map(turns, conversations)) == [SHORT, SHORT]
    report = ReadReport()
    assert len([*read_source(Source(str(tmp_path)), report)]) == report.num_unused_rejected == 2


def test_the_class_of_a_plain_text_does_not_exclude_it(tmp_path: Path) -> None:
    texts, report = read(written(tmp_path / "a.jsonl", jsonl({"text": "A dull film", "label": 0})), "text")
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
        tmp_path / "a.jsonl",
        jsonl(*({"prompt": "Hi", "completion": text, key: label} for text, label in labels.items())),
    )
    written(
        tmp_path / "b.jsonl",
        jsonl(*({"messages": [USER, GOOD | {"content": text}], key: label} for text, label in labels.items())),
    )
    conversations, report = read(tmp_path)
    assert len(conversations) == 2 * len(labels)
    assert f"whatever their '{key}' is" in report


@pytest.mark.parametrize(
    ("where", "note"),
    [
        ("ratng?>=4", "excluded nothing by 'ratng'"),
        ("tags?!=spam", "excluded nothing by 'tags'"),
        ("rating>=4", "whatever their 'label' is"),
        ("rating>=4", "its 'rating' is not a number"),
        ("label!=1", "it has no 'label'"),
        ("id=1234567890123456789", "its 'id' does not pass"),
    ],
)
def test_the_report_says_what_a_filter_has_missed(tmp_path: Path, where: str, note: str) -> None:
    first = {"text": "one", "rating": 5, "label": 0, "tags": ["spam"], "id": 1234567890123456789}
    second = {"text": "two", "rating": "n/a", "id": 1234567890123456788}
    assert note in read(written(tmp_path / "a.jsonl", jsonl(first, second)), "text", where=[where])[1]


def test_a_condition_needs_a_value(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has no value"):
        read(tmp_path, where=["label=''"])

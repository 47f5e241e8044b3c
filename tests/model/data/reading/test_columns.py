"""Finding the text column."""

from pathlib import Path
from typing import Any

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, turns, written

LONG = "A sentence that is long enough."
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


@pytest.mark.parametrize(
    ("record", "column"),
    [
        ({"url": LONG * 2, "content": LONG}, "content"),
        ({"id": 1, "poem": LONG}, "poem"),
        ({"by": "Ann", "poem": LONG}, "poem"),
    ],
)
def test_the_report_names_the_column_that_was_found(tmp_path: Path, record: dict[str, Any], column: str) -> None:
    texts, summary = read(written(tmp_path / "a.jsonl", jsonl(record)))
    assert texts == [LONG]
    assert f"the text is the column '{column}'" in summary


def test_an_unclear_column_is_refused_with_the_choices(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"en": "Good day", "de": "Guten Tag"}))
    for location in (path, tmp_path):
        with pytest.raises(DataError, match=r"columns: 'en', 'de'\); name it with --text-field"):
            read(location)
    with pytest.raises(DataError, match="no column 'fr'; give --text-field one of 'en', 'de'"):
        read(path, "fr")
    assert read(path, "de")[0] == ["Guten Tag"]


def test_the_prompt_of_two_compared_conversations_is_not_taken_for_the_text(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"prompt": "Hi", "left": CHAT, "right": CHAT}))
    with pytest.raises(DataError, match="'left'"):
        read(path)
    assert turns(read(path, "left")[0][0]) == ["user: Hi", "*assistant: Hello"]


def test_the_answer_of_an_unknown_pair_of_columns_is_not_taken_for_the_text(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="--text-field"):
        read(written(tmp_path / "a.jsonl", jsonl({"prompt": "Why?", "reply": LONG})))


def test_a_named_column_wins_over_a_conversation(tmp_path: Path) -> None:
    assert read(written(tmp_path / "a.jsonl", jsonl({"messages": CHAT, "text": "ready"})), "text")[0] == ["ready"]

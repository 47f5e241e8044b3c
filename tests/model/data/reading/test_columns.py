"""Choosing the columns that are trained."""

from pathlib import Path
from typing import Any

import pytest

from protocol.errors import DataError, UserError
from tests.model.data.reading.files import jsonl, read, turns, written

LONG = "A sentence that is long enough."
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


@pytest.mark.parametrize(
    ("record", "column"),
    [
        ({"url": LONG * 2, "content": LONG}, "content"),
        ({"id": 1, "poem": LONG}, "poem"),
        ({"by": "Ann", "poem": LONG}, "poem"),
        ({"content": LONG, "repo_name": "a/b", "__index_level_0__": 7}, "content"),
        ({"body": LONG, "added": "2020-01-02", "version": "v1", "page": 3}, "body"),
    ],
)
def test_the_report_names_the_column_that_was_found(tmp_path: Path, record: dict[str, Any], column: str) -> None:
    texts, summary = read(written(tmp_path / "a.jsonl", jsonl(record)))
    assert texts == [LONG]
    assert f"the text is the column '{column}'" in summary


@pytest.mark.parametrize(
    ("table", "prompt", "answer"),
    [
        (f"text,label\n{LONG},good", "text", "label"),
        (f"label,text\n0,{LONG}", "text", "label"),
        (f"customer,agent\nHi,{LONG * 9}", "customer", "agent"),
        (f"TicketID,Solution,Question,created_at\nA-1,{LONG},Why?,Monday", "question", "solution"),
        (f"prompt,reply\nWhy?,{LONG}", "prompt", "reply"),
        (f"Frage;Antwort\nWie?;{LONG}", "Frage", "Antwort"),
        (f",review,mood\n0,{LONG},sad", "review", "mood"),
        (f"title,category\n{LONG},news", "title", "category"),
        ("source,target\nGood day,Guten Tag", "source", "target"),
        ("sum,result\ntwo and two,4", "sum", "result"),
        (f"essay,feedback\n{LONG},Good", "essay", "feedback"),
        ("Q,A,label\nWhy?,Because,1", "Q", "A"),
        ("category,queries,answers\nShipping,Has it been sent?,Yes", "queries", "answers"),
        ("Q,A,B,label\nWhich?,This,That,B", "Q", "label"),
    ],
)
def test_a_table_is_refused_with_options_that_train_its_pair(
    tmp_path: Path, table: str, prompt: str, answer: str
) -> None:
    path = written(tmp_path / "a.csv", table)
    for location in (path, tmp_path):
        with pytest.raises(DataError, match=f"`llm-node ... --prompt-column {prompt} --answer-column {answer}`"):
            read(location)
    heading, row = (line.replace(";", ",").split(",") for line in table.split("\n"))
    values = dict(zip(map(str.lower, heading), row, strict=True))
    [conversation], summary = read(path, answer, prompts=[prompt])
    assert turns(conversation) == [f"user: {values[prompt.lower()]}", f"*assistant: {values[answer.lower()]}"]
    assert f"the prompt is the column '{prompt}', and the answer is '{answer}'" in summary


def test_a_title_above_the_names_is_not_offered_as_a_column(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the first row must have the names"):
        read(written(tmp_path / "a.csv", "My FAQ,\nquestion,answer\nWho?,The cat\n"))


def test_columns_may_be_separated_by_bars(tmp_path: Path) -> None:
    [conversation], _ = read(written(tmp_path / "a.csv", "question|answer\nHi|Hello"))
    assert conversation.messages == CHAT


def test_the_answer_column_alone_is_plain_text_and_a_wrong_name_is_refused(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"en": "Good day", "de": "Guten Tag"}))
    texts, summary = read(path, "DE")
    assert texts == ["Guten Tag"]
    assert "not read: 'en'" in summary
    for answer, prompts in (("fr", []), ("de", ["fr"])):
        with pytest.raises(DataError, match="no column 'fr'; name one of 'en', 'de'"):
            read(path, answer, prompts=prompts)
    for answer, reason in (("", "needs --answer-column"), ("en", "both the prompt and the answer")):
        with pytest.raises(UserError, match=reason):
            read(path, answer, prompts=["en"])


def test_only_the_named_columns_and_the_system_prompt_are_trained(tmp_path: Path) -> None:
    record = {"system": "Be kind", "body": "Hi", "number": 0, "input": "unused", "context": "Hello"}
    [conversation], summary = read(written(tmp_path / "a.jsonl", jsonl(record)), "context", prompts=["number", "body"])
    assert turns(conversation) == ["system: Be kind", "user: 0\n\nHi", "*assistant: Hello"]
    assert "not read: 'input';" in summary


def test_a_label_that_is_the_answer_excludes_nothing_but_can_be_filtered(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"text": "a", "label": False}, {"text": "b", "label": True}))
    conversations, summary = read(path, "label", prompts=["text"])
    assert [turns(conversation)[1] for conversation in conversations] == ["*assistant: false", "*assistant: true"]
    assert "--where" not in summary
    assert len(read(path, "label", prompts=["text"], where=["label=false"])[0]) == 1


def test_a_table_with_named_columns_can_be_mixed_with_conversations(tmp_path: Path) -> None:
    written(tmp_path / "a.csv", "customer,agent\nHi,Hello")
    written(tmp_path / "b.jsonl", jsonl({"messages": CHAT}))
    conversations, summary = read(tmp_path, "agent", prompts=["customer"])
    assert [conversation.messages for conversation in conversations] == [CHAT, CHAT]
    assert "(b.jsonl): there is no column 'agent'" in summary


@pytest.mark.parametrize(
    ("record", "unread"),
    [
        (
            {"id": 1, "url": "https://a", "title": "A", "text": LONG, "language_score": 0.9},
            "'id', 'url', 'title', 'lang",
        ),
        ({"content": LONG, "ext": "py", "repo": "a/b", "forks": 1, "owner": "a"}, "'ext', 'repo', 'forks', 'owner'"),
        ({"question": "Hi", "answer": "Hello", "topic": "greeting", "number": 1}, "'topic', 'number'"),
        ({"messages": CHAT, "topic": "greeting"}, "'topic'"),
    ],
)
def test_every_column_that_is_not_read_is_named(tmp_path: Path, record: dict[str, Any], unread: str) -> None:
    documents, summary = read(written(tmp_path / "a.jsonl", jsonl(*[record] * 200, record | {"late": "x"})))
    assert len(documents) == 201
    assert f"not read: {unread}" in summary
    assert "not read: 'late'" in summary


def test_a_well_known_pair_is_stated(tmp_path: Path) -> None:
    summary = read(written(tmp_path / "a.csv", "instruction,input,output\nAdd,1 2,3"))[1]
    assert "the prompt is the column 'instruction', 'input', and the answer is 'output'" in summary


def test_the_prompt_of_two_compared_conversations_is_not_taken_for_the_text(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"prompt": "Hi", "left": CHAT, "right": CHAT}))
    with pytest.raises(DataError, match=r"\. --answer-column left`"):
        read(path)
    assert turns(read(path, "left")[0][0]) == ["user: Hi", "*assistant: Hello"]


def test_a_named_column_wins_over_a_conversation(tmp_path: Path) -> None:
    assert read(written(tmp_path / "a.jsonl", jsonl({"messages": CHAT, "text": "ready"})), "text")[0] == ["ready"]


@pytest.mark.parametrize(
    ("values", "is_read"), [([LONG * 3] * 2, True), ([LONG * 3], False), (["x" * 99] * 2, False), (["a b"] * 2, False)]
)
def test_in_a_folder_an_unknown_column_is_read_only_if_it_has_sentences(
    tmp_path: Path, values: list[str], is_read: bool
) -> None:
    written(tmp_path / "a.txt", "Other text")
    written(tmp_path / "b.jsonl", jsonl(*({"poem": value} for value in values)))
    assert (values[0] in read(tmp_path)[0]) == is_read

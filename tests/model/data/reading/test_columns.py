"""Choosing the columns that are trained."""

import re
import shlex
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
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


def advised(path: Path, *, number: int = 0) -> list[list[str]]:
    """The conversations that a command in the refusal gives."""
    with pytest.raises(DataError) as caught:
        read(path)
    *prompts, answer = shlex.split(re.findall(r"`llm-node \.\.\. (.*?)`", str(caught.value))[number])[1::2]
    return [*map(turns, read(path, answer, prompts=prompts)[0])]


@pytest.mark.parametrize(
    "choices",
    [
        ["red", "blue"],
        {"A": "red", "B": "blue"},
        {"label": ["A", "B"], "text": ["red", "blue"]},
        [{"label": "A", "text": "red"}, {"label": "B", "text": "blue"}],
    ],
)
def test_choices_are_in_the_prompt_one_per_line(tmp_path: Path, choices: Any) -> None:
    record = {"question": "Which?", "choices": choices, "answer": "B"}
    lines = "red\nblue" if choices == ["red", "blue"] else "A: red\nB: blue"
    written(tmp_path / "a.jsonl", jsonl(record))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), tmp_path / "b.parquet")
    for conversations, _ in (read(tmp_path), read(tmp_path, "answer", prompts=["question", "choices"])):
        assert [*map(turns, conversations)] == [[f"user: Which?\n\n{lines}", "*assistant: B"]] * 2


@pytest.mark.parametrize(
    ("record", "prompt"),
    [
        ({"Q": "Which?", "A": "This", "B": "That", "label": "B"}, "Which?\n\nA: This\n\nB: That"),
        ({"question": "Which?", "A": "This", "B": "That", "answer": "B"}, "Which?\n\nA: This\n\nB: That"),
        ({"question": "Which?", "option_a": "x", "option_b": "y", "answer": "B"}, "Which?\n\nA: x\n\nB: y"),
        ({"question": "Which?", "option1": 1, "option2": 2, "answer": "B"}, "Which?\n\n1\n\n2"),
        ({"question": "Which?", "background": LONG, "answer": "B", "explanation": LONG}, f"Which?\n\n{LONG}"),
        ({"instruction": "Which?", "input": "1", "mail": LONG, "output": "B"}, f"Which?\n\n1\n\n{LONG}"),
        ({"id": "x 1 y", "premise": LONG, "hypothesis": "It is.", "label": "B"}, f"{LONG}\n\nIt is."),
        ({"text": "Which?", "endings": ["a", "b"], "label": "B"}, "Which?\n\na\nb"),
        ({"question": "Which?", "answers": {"text": ["B", "B"], "answer_start": [1, 1]}}, "Which?"),
        ({"question": "Which?", "answers": [{"text": "B", "answer_start": 1}] * 2}, "Which?"),
    ],
)
def test_the_advised_command_trains_all_that_the_answer_depends_on(
    tmp_path: Path, record: dict[str, Any], prompt: str
) -> None:
    assert advised(written(tmp_path / "a.jsonl", jsonl(record))) == [[f"user: {prompt}", "*assistant: B"]]


def test_a_further_column_of_text_can_be_left_out(tmp_path: Path) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"question": "Hi", "answer": "Hello", "background": LONG}))
    assert advised(path, number=1) == [["user: Hi", "*assistant: Hello"]]
    with pytest.raises(DataError, match="may depend on 'context'; move that text into the messages"):
        read(written(path, jsonl({"messages": CHAT, "context": LONG})))


@pytest.mark.parametrize(
    "further",
    [{"text": "### Task: Hi\n### Answer: Hello"}, {"explanation": LONG}, {"title": LONG}, {"passage": "Hi"}],
)
def test_a_column_that_adds_nothing_to_the_prompt_does_not_stop_reading(
    tmp_path: Path, further: dict[str, str]
) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"instruction": "Hi", "output": "Hello"} | further))
    assert read(path)[0][0].messages == CHAT


def test_examples_inside_a_record_are_read_with_the_fields_around_them(tmp_path: Path) -> None:
    instances = [{"input": "", "output": "none"}, {"input": "1 2", "output": "3"}]
    path = written(tmp_path / "a.jsonl", jsonl({"name": "sum_task", "instruction": "Add", "instances": instances}))
    assert [*map(turns, read(path)[0])] == [["user: Add", "*assistant: none"], ["user: Add\n\n1 2", "*assistant: 3"]]


def test_nested_fields_with_other_names_are_offered_and_can_be_named(tmp_path: Path) -> None:
    record = {"name": "A name", "parts": [{"context": LONG, "qas": [{"Frage": "Wie geht es?", "Antwort": "Gut"}]}]}
    path = written(tmp_path / "a.jsonl", jsonl(record))
    with pytest.raises(DataError, match=r"accept the nested fields 'context', 'Frage', 'Antwort' \("):
        read(path)
    [conversation], _ = read(path, "Antwort", prompts=["context", "Frage"])
    assert turns(conversation) == [f"user: {LONG}\n\nWie geht es?", "*assistant: Gut"]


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


@pytest.mark.parametrize(
    "cell", ["['pots', 'frost']", '[""pots"", ""frost""]', "['pots' 'frost']", "['pots'\n 'frost']"]
)
def test_a_list_of_choices_in_a_cell_gives_one_choice_per_line(tmp_path: Path, cell: str) -> None:
    [conversation], _ = read(written(tmp_path / "a.csv", f'question,choices,answer\nWhich?,"{cell}",pots\n'))
    assert turns(conversation) == ["user: Which?\n\npots\nfrost", "*assistant: pots"]


@pytest.mark.parametrize(
    ("cell", "answer"),
    [
        ("{'text': ['Ann'], 'answer_start': [3]}", "Ann"),
        ("{'text': array(['Ann'], dtype=object), 'answer_start': array([3], dtype=int32)}", "Ann"),
        ('{""text"": [""Ann""], ""answer_start"": [3]}', '{"text": ["Ann"], "answer_start": [3]}'),
    ],
)
def test_a_squad_answer_in_a_cell_gives_its_text_but_json_stays(tmp_path: Path, cell: str, answer: str) -> None:
    path = written(tmp_path / "a.csv", f'question,answers\nWho?,"{cell}"\n')
    assert advised(path) == [["user: Who?", f"*assistant: {answer}"]]


PAIR = {"question": "Hi", "answer": "Hello"}


@pytest.mark.parametrize(
    "record",
    [
        {"items": dict.fromkeys("123", PAIR)},
        {"easy": [PAIR], "hard": [PAIR] * 2},
        {"test": [PAIR], "train": [PAIR] * 3},
    ],
)
def test_nested_examples_are_read_from_all_fields_but_other_splits(tmp_path: Path, record: dict[str, Any]) -> None:
    conversations, _ = read(written(tmp_path / "a.jsonl", jsonl(record, record)))
    assert [conversation.messages for conversation in conversations] == [CHAT] * 6


@pytest.mark.parametrize("early", [PAIR, PAIR | {"passage": ""}])
def test_a_context_that_appears_late_stops_reading(tmp_path: Path, early: dict[str, str]) -> None:
    path = written(tmp_path / "a.jsonl", jsonl(*[early] * 200, PAIR | {"passage": LONG}))
    with pytest.raises(DataError, match=r"line 201 has a new column, so move .* may depend on 'passage'"):
        read(path)
    written(path, jsonl(PAIR | {"passage": LONG}, *[early] * 200))
    assert advised(path)[0] == [f"user: Hi\n\n{LONG}", "*assistant: Hello"]

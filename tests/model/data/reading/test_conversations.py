"""Recognising conversations, and converting their messages and tools."""

import csv
import json
import re
from pathlib import Path
from typing import Any

import pytest

from model.data.documents import SourcePlace
from tests.model.data.reading.files import jsonl, read, turns, written

USER = {"role": "user", "content": "Hi"}
ANSWER = {"role": "assistant", "content": "Hello"}
SHORT = ["user: Hi", "*assistant: Hello"]
FUNCTION = {"name": "add", "parameters": {"type": "object", "properties": {"a": {"default": None}}}}
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"messages": [USER, ANSWER], "text": "ready"}, SHORT),
        ({"messages": [{"role": "developer", "content": "Be kind"}, USER, ANSWER]}, ["system: Be kind", *SHORT]),
        ({"messages": [{"role": "human", "content": "Hi"}, {"role": "GPT", "content": "Hello"}]}, SHORT),
        (
            {"messages": [USER | {"content": [{"type": "text", "text": "H"}, {"type": "text", "text": "i"}]}, ANSWER]},
            SHORT,
        ),
        ({"messages": [USER]}, ["user: Hi"]),
        ({"messages": [USER, ANSWER | {"content": ""}]}, ["user: Hi", "assistant: "]),
        (
            {
                "system": "Be kind",
                "conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello"}],
            },
            ["system: Be kind", *SHORT],
        ),
        (
            {"instruction": "Add", "input": "1 2", "output": "3", "text": "### ready"},
            ["user: Add\n\n1 2", "*assistant: 3"],
        ),
        ({"instruction": "Add", "context": "1 2", "response": 3}, ["user: Add\n\n1 2", "*assistant: 3"]),
        (
            {"instruction": "Hi", "input": "", "output": "Hello", "system": "Be kind", "history": [["a", "b"]]},
            ["system: Be kind", "user: a", "*assistant: b", *SHORT],
        ),
        ({"instruction": "Hi", "output": "Hello", "history": [USER, ANSWER]}, SHORT * 2),
        ({"prompt": "Hi", "completion": "Hello"}, SHORT),
        ({"Question": "Hi", "Answer": "Hello"}, SHORT),
        ({"prompt": [USER, ANSWER, USER], "completion": [ANSWER]}, ["user: Hi", "assistant: Hello", *SHORT]),
    ],
)
def test_each_format_gives_the_same_messages(tmp_path: Path, record: dict[str, Any], expected: list[str]) -> None:
    written(tmp_path / "a.json", json.dumps([record]))
    written(tmp_path / "b.jsonl", jsonl(record))
    with (tmp_path / "c.csv").open("w", newline="") as file:
        fields = [json.dumps(value) if isinstance(value, list) else value for value in record.values()]
        csv.writer(file).writerows([list(record), fields])
    conversations, _ = read(tmp_path)
    assert list(map(turns, conversations)) == [expected] * 3
    assert [conversation.place for conversation in conversations] == [
        SourcePlace("a.json", 1),
        SourcePlace("b.jsonl", 1),
        SourcePlace("c.csv", 2),
    ]


def read_one(folder: Path, record: dict[str, Any]) -> Any:
    return read(written(folder / "a.jsonl", jsonl(record)))[0][0]


@pytest.mark.parametrize(
    "flag",
    [{"weight": 0}, {"loss_weight": 0.0}, {"loss_scale": "0"}, {"train": False}, {"loss": False}, {"masked": True}],
)
def test_an_excluded_answer_stays_but_is_not_trained_on(tmp_path: Path, flag: dict[str, Any]) -> None:
    conversation = read_one(tmp_path, {"messages": [USER, ANSWER | flag, USER, ANSWER | {"weight": 1}]})
    assert conversation.messages == [USER, ANSWER, USER, ANSWER]
    assert conversation.answers == (3,)


def test_tools_and_arguments_in_json_strings_are_decoded(tmp_path: Path) -> None:
    call = {"id": "c1", "type": "function", "function": {"name": "add", "arguments": '{"a": 1}'}}
    result = {"role": "tool", "content": "1", "tool_call_id": "c1", "name": "add"}
    thought = ANSWER | {"reasoning_content": "Easy"}
    tools = [{"type": "function", "function": FUNCTION}]
    messages = [USER, {"role": "assistant", "content": None, "tool_calls": [call]}, result, thought]
    conversation = read_one(tmp_path, {"messages": messages, "tools": json.dumps(tools)})
    assert conversation.messages == [
        USER,
        ANSWER | {"content": "", "tool_calls": [CALL | {"id": "c1"}]},
        result,
        thought,
    ]
    assert conversation.tools == tools
    assert conversation.answers == (1, 3)


def test_null_arguments_and_properties_are_dropped_unless_they_are_in_a_json_string(tmp_path: Path) -> None:
    properties = {"a": {"default": None, "enum": None}, "room": None}
    tool = {"type": "function", "function": FUNCTION | {"parameters": {"type": "object", "properties": properties}}}
    given = {"a": 1, "room": None, "range": [{"from": 0, "to": None}, None]}
    calls = [{"name": "add", "arguments": arguments} for arguments in (given, json.dumps(given))]
    conversation = read_one(tmp_path, {"messages": [USER, ANSWER | {"tool_calls": calls}], "tools": [tool]})
    arguments = [call["function"]["arguments"] for call in conversation.messages[1]["tool_calls"]]
    assert arguments == [{"a": 1, "range": [{"from": 0}, None]}, given]
    assert conversation.tools == [{"type": "function", "function": FUNCTION}]


def test_function_calls_of_sharegpt_become_tool_calls(tmp_path: Path) -> None:
    values = {"human": "Hi", "function_call": json.dumps(CALL["function"]), "observation": "1", "gpt": "Hello"}
    messages = [{"from": role, "value": value} for role, value in values.items()]
    conversation = read_one(tmp_path, {"conversations": messages, "tools": json.dumps([FUNCTION])})
    assert turns(conversation) == ["user: Hi", "*assistant: ", "tool: 1", "*assistant: Hello"]
    assert conversation.messages[1]["tool_calls"] == [CALL]
    assert conversation.tools == [{"type": "function", "function": FUNCTION}]


@pytest.mark.parametrize(
    ("messages", "reason"),
    [
        ([{"role": "narrator", "content": "x"}, ANSWER], "unknown role 'narrator'"),
        ([USER | {"content": [{"type": "image_url", "image_url": {}}]}], "a message has a part of type 'image_url'"),
        ([USER | {"content": [{"text": "Hi"}, {"a": 1}]}], "a part of a message is not text"),
        ([USER | {"content": None}], "a message has no content"),
        (["Hi"], "a message has no role"),
        ([], "the conversation has no messages"),
        ([ANSWER | {"tool_calls": [{"arguments": {}}]}], "a tool call has no name"),
        ([ANSWER | {"tool_calls": [{"name": "add", "arguments": [1]}]}], "the arguments of a tool call are not an"),
        ("[{", "invalid JSON in the messages"),
        ([ANSWER | {"tool_calls": [{"name": "add", "arguments": "{"}]}], "invalid JSON in the arguments"),
    ],
)
def test_a_conversation_that_cannot_be_converted_is_skipped_whole(tmp_path: Path, messages: Any, reason: str) -> None:
    path = written(tmp_path / "a.jsonl", jsonl({"messages": [USER, ANSWER]}, *[{"messages": messages}] * 9))
    conversations, summary = read(path)
    assert list(map(turns, conversations)) == [SHORT]
    assert f"skipped 9 records (first: a.jsonl line 2): {reason}" in summary


def test_invalid_characters_are_replaced_everywhere_in_a_conversation(tmp_path: Path) -> None:
    record = {"messages": [USER | {"content": "\ud83d"}], "tools": [{"name": "\0"}]}
    [conversation], summary = read(written(tmp_path / "a.jsonl", jsonl(record)))
    assert turns(conversation) == ["user: \ufffd"]
    assert conversation.tools[0]["function"] == {"name": "\ufffd"}
    assert "repaired 1 record (a.jsonl line 1)" in summary


@pytest.mark.parametrize("key", ["reasoning_content", "thinking", "reasoning"])
def test_reasoning_is_read_from_messages_and_columns(tmp_path: Path, key: str) -> None:
    for record in ({"messages": [USER, ANSWER | {key: "Easy"}]}, {"question": "Hi", "answer": "Hello", key: "Easy"}):
        assert read_one(tmp_path, record).messages[1] == ANSWER | {"reasoning_content": "Easy"}


@pytest.mark.parametrize(
    "part",
    [
        {"type": "reasoning", "text": "Easy"},
        {"type": "reasoning", "value": "Easy"},
        {"type": "reasoning", "content": [], "summary": [{"type": "summary_text", "text": "Easy"}]},
        {"type": "thinking", "thinking": "Easy"},
        {"type": "thinking", "thinking": [{"type": "text", "text": "Easy"}]},
    ],
)
def test_reasoning_is_read_from_the_parts_of_an_answer(tmp_path: Path, part: dict[str, Any]) -> None:
    answer = ANSWER | {"content": [part, {"type": "text", "text": "Hello"}], "loss_weight": 1.0, "refusal": None}
    [conversation], summary = read(written(tmp_path / "a.jsonl", jsonl({"messages": [USER, answer]})))
    assert conversation.messages[1] == ANSWER | {"reasoning_content": "Easy"}
    assert len(summary.splitlines()) == 1


@pytest.mark.parametrize(
    "part",
    [
        {"type": "tool_call", "value": json.dumps(CALL["function"])},
        {"type": "tool_call", "name": "add", "arguments": {"a": 1}},
        {"type": "tool_use", "name": "add", "input": {"a": 1}},
    ],
)
def test_tool_calls_are_read_from_the_parts_of_an_answer(tmp_path: Path, part: dict[str, Any]) -> None:
    conversation = read_one(tmp_path, {"messages": [USER, ANSWER | {"content": ["Hello", part]}]})
    assert conversation.messages[1] == ANSWER | {"tool_calls": [CALL]}


@pytest.mark.parametrize(
    ("record", "line"),
    [
        ({"messages": [USER, ANSWER | {"plan": "I will greet"}]}, "in 1 message .*'plan' is not read; move"),
        ({"messages": [USER | {"skip": 0}, ANSWER | {"id": 7, "skip": True}]}, "in 2 messages .*'skip' is not read"),
        ({"messages": [USER, ANSWER | {"text": "More"}]}, "'text' is not read"),
        ({"messages": [USER, ANSWER | {"loss_mask": [0, 1]}]}, "'loss_mask' is not read"),
        ({"prompt": "Hi", "response": [{"type": "text", "text": "A", "weight": 0}]}, "'content.weight' is not read"),
        ({"messages": [USER, ANSWER | {"loss_weight": 0.0}]}, "left out 1 answer .*'loss_weight'"),
        ({"messages": [USER, ANSWER | {"loss_weight": 2}]}, "changed 1 answer .*weight counts as 1"),
        ({"messages": [USER, ANSWER], "sample_weight": 0.5}, "repaired 1 record .*weight counts as 1"),
        ({"messages": [USER, ANSWER | {"weight": 0.5}]}, "changed 1 answer .*weight counts as 1"),
        ({"messages": [USER, ANSWER | {"content": " "}]}, "left out 1 answer .*no text"),
        ({"question": "Hi", "answer": "Hello", "steps": "I will greet"}, "columns are not read: 'steps'"),
        (
            {"prompt": "Hi", "response": {"text": ["Hello", "Go away"], "answer_start": [0, 9]}},
            "skipped 1 record .*several texts",
        ),
        ({"question": {"0": "Hi"}, "answer": {"0": "Hello"}}, "whole columns instead of records"),
        ({"question": " ", "answer": "Hello"}, "the question is empty"),
        ({"instruction": "Hi", "output": "Hello", "history": [["a"]]}, "the history is not a list of"),
        ({"messages": [USER, ANSWER], "tools": [1]}, "the tools are not a list of objects"),
        (
            {"messages": [USER, ANSWER], "tools": json.loads('{"a":' * 600 + "1" + "}" * 600)},
            "nested more than 100 levels",
        ),
        ({"prompt": "Hi", "chosen": "Hello", "rejected": "Hello"}, "the rejected answer are the same"),
        ({"chosen": "Hello", "rejected": "Go away"}, "the chosen answer has no prompt"),
        ({"messages": [USER, ANSWER], "images": ["cat.png"]}, "skipped 1 record .*remove 'images'"),
        ({"messages": [USER | {"role": "system"}, USER, ANSWER], "system": "Be kind"}, "two system prompts"),
    ],
)
def test_what_is_not_read_is_reported(tmp_path: Path, record: dict[str, Any], line: str) -> None:
    assert re.search(line, read(written(tmp_path / "a.jsonl", jsonl({"messages": [USER, ANSWER]}, record)))[1])


def test_the_parameters_of_a_tool_may_be_a_json_string(tmp_path: Path) -> None:
    tool = FUNCTION | {"parameters": json.dumps(FUNCTION["parameters"])}
    assert read_one(tmp_path, {"messages": [USER, ANSWER], "tools": [tool]}).tools[0]["function"] == FUNCTION

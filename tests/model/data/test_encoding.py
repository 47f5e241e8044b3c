"""Which tokens of a conversation are trained, with chat templates of the kinds that published models have."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from model.data.documents import Conversation, SourcePlace
from model.data.encoding import Encoder
from model.data.packing import pack
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.tokenizer import Tokenizer
from model.formats.huggingface import read_chat_template, read_tokenizer
from protocol.errors import DataError
from tests.model.data.chats import (
    CHAT_ML,
    SIMPLE,
    TOKENIZER,
    chat_tokenizer,
    conversation,
    encoder_for,
    samples,
    trained_parts,
)

WITH_TOOLS = """{{ bos_token }}{{ tools | tojson(indent=2) if tools }}{% for m in messages %}
    {%- generation %}
{{ strftime_now("%%") + "<|im_start|>" + m.role + "\n" + m["content"] }}{% for call in m.tool_calls %}
{{ call.function.name }}({{ call.function.arguments | tojson }}){% endfor %}{{ "<|eom_id|>" if m.tool_calls else eos_token }}
    {% endgeneration %}
{% endfor %}"""
"""As in Llama 3, a tool call ends with another token than an answer."""
TWO_ANSWERS = conversation("My code word is naïve.", "Noted 🙂", "Say it.", "No.")
WITH_SYSTEM = conversation({"role": "system", "content": "Be brief."}, *TWO_ANSWERS.messages)
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": "<é>"}}}
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {}}}]
TOOL_USE = conversation(
    "Add",
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "3"},
    "It is 3.",
    tools=TOOLS,
)


@pytest.mark.parametrize(
    ("template", "end"), [(CHAT_ML, "<|im_end|>"), (SIMPLE, "<|endoftext|>")], ids=["own", "simple"]
)
def test_only_answers_and_their_end_tokens_are_trained(template: str, end: str) -> None:
    assert trained_parts(encoder_for(template), TWO_ANSWERS) == [f"Noted 🙂{end}", f"No.{end}"]
    assert trained_parts(encoder_for(template), replace(TWO_ANSWERS, answers=(3,))) == [f"No.{end}"]


def test_an_answer_that_repeats_the_question_is_found_in_its_own_place() -> None:
    (document,) = encoder_for(SIMPLE).encode([conversation("x", "x")], ReadReport(), name="chats")
    read_only = [~token for token in document.tokens[1:-1].tolist() if token < 0]
    assert TOKENIZER.decode(read_only) == "### User:\nx\n\n### Assistant:\n\n\n"


def test_tool_calls_are_trained_but_not_their_results() -> None:
    call, answer = trained_parts(encoder_for(SIMPLE), TOOL_USE)
    assert call == f"<tool_call>{json.dumps(CALL['function'], ensure_ascii=False)}</tool_call><|endoftext|>"
    assert answer == "It is 3.<|endoftext|>"


def test_a_file_with_tools_gives_the_tokens_of_apply_chat_template(tmp_path: Path) -> None:
    from transformers import PreTrainedTokenizerFast

    theirs = PreTrainedTokenizerFast(tokenizer_object=chat_tokenizer(), bos_token="<s>", eos_token="<|im_end|>")
    theirs.chat_template = WITH_TOOLS
    theirs.save_pretrained(tmp_path)
    messages = json.loads(json.dumps(TOOL_USE.messages))
    messages[1]["tool_calls"][0]["function"]["arguments"] = '{"a": "<é>"}'  # as OpenAI's files have them
    (tmp_path / "chats.jsonl").write_text(json.dumps({"messages": messages, "tools": TOOLS}))
    data, end = read_tokenizer(tmp_path)
    encoder = Encoder(
        tokenizer=Tokenizer(data, end_of_text=end), vocab_size=420, chat_template=read_chat_template(tmp_path)
    )
    (document,) = encoder.encode(read_source(Source(str(tmp_path / "chats.jsonl"))), ReadReport(), name="chats")
    ids = [max(token, ~token) for token in document.tokens[1:-1].tolist()]
    assert ids == theirs.apply_chat_template(TOOL_USE.messages, tools=TOOLS, return_dict=False)
    call, answer = trained_parts(encoder, TOOL_USE)
    assert call.endswith('add({"a": "<é>"})<|eom_id|>')
    assert answer.endswith("It is 3.<|im_end|>")
    assert "3<|im_end|>" not in call + answer


def test_all_tokens_can_be_trained() -> None:
    encoder = replace(encoder_for(SIMPLE), only_answers=False)
    assert trained_parts(encoder, conversation("Hi")) == ["### User:\nHi\n\n"]
    assert trained_parts(encoder, conversation("a", "b", "c", "d"))[0].startswith("### User:\na")
    assert "bad" not in "".join(trained_parts(encoder, replace(conversation("a", "bad", "c", "d"), answers=(3,))))


@pytest.mark.parametrize("num_words", [100, 5000], ids=["long", "too long to tokenise"])
def test_an_answer_is_dropped_and_counted_if_its_beginning_does_not_fit(num_words: int) -> None:
    encoder = replace(encoder_for(CHAT_ML), sequence_tokens=64)
    filler = "filler " * num_words
    chats = [
        conversation(f"The word is owl. {filler} Which?", "owl"),
        conversation("owl", "Noted", filler, "So", "Which?", "owl"),
    ]
    report = ReadReport()
    (document,) = encoder.encode(chats, report, name="chats")
    (sample,) = samples(encoder, document)
    assert sample.strip() == "<|im_start|>user\nowl<|im_end|>\n<|im_start|>assistant\n[[Noted<|im_end|>]]"
    skipped, omitted = report.skipped_lines()
    assert skipped.startswith("skipped 1 record")
    assert omitted.startswith("left out 2 answers")
    assert "--set inner.sequence_tokens" in omitted
    with pytest.raises(DataError, match="longer than a sequence of 64 tokens"):
        encoder.check(chats[:1], ReadReport(), name="chats")


def test_a_conversation_that_just_fits_is_one_sequence() -> None:
    chat = conversation("Hi", "Hello")
    (whole,) = encoder_for(SIMPLE).encode([chat], ReadReport(), name="chats")
    length = int(np.flatnonzero(whole.tokens >= 0)[-1])
    (fitted,) = replace(encoder_for(SIMPLE), sequence_tokens=length - 1).encode([chat], ReadReport(), name="chats")
    (row,) = pack(fitted.tokens, length)
    assert (row >= 0).sum() == (whole.tokens >= 0).sum()
    with pytest.raises(DataError, match="longer than"):
        replace(encoder_for(SIMPLE), sequence_tokens=length - 2).check([chat], ReadReport(), name="chats")


@pytest.mark.parametrize(
    ("template", "chat", "reason"),
    [
        ("", TWO_ANSWERS, "has no chat template"),
        ("{{ raise_exception('') }}", TWO_ANSWERS, "refuses"),
        ("{{ dict[0].mro() }}", TWO_ANSWERS, "refuses"),  # tries to leave the sandbox
        (CHAT_ML, TOOL_USE, "leaves out tools"),
        (CHAT_ML, conversation("Hello?"), "no answer"),
        ("{{ messages[0].content }}", TWO_ANSWERS, "leaves out an answer"),
        (
            CHAT_ML.replace("in messages", "in messages if m.role != 'system'"),
            WITH_SYSTEM,
            "leaves out a system message",
        ),
    ],
)
def test_unusable_conversations_are_reported_and_refused_if_nothing_else_is_left(
    template: str, chat: Conversation, reason: str
) -> None:
    chat = replace(chat, place=SourcePlace("chats.jsonl", 7))
    report = ReadReport()
    assert len(list(encoder_for(template).encode([chat, "text", chat], report, name="chats"))) == 1
    (line,) = report.skipped_lines()
    assert line.startswith("skipped 2 records (first: chats.jsonl line 7): ")
    assert reason in line
    with pytest.raises(DataError, match=f"no token of chats would be trained: .*chats.jsonl line 7.*{reason}"):
        encoder_for(template).check([chat], ReadReport(), name="chats")

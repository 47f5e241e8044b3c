"""Which tokens of a conversation are trained, with chat templates of the kinds that pretrained models have."""

import json
import re
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from model.data.chat_template import ChatTemplate
from model.data.documents import Conversation, SourcePlace
from model.data.encoding import Encoder
from model.data.packing import pack
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.tokenizer import Tokenizer
from model.formats.pretrained_tokenizer import read_tokenizer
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
    data, end, template = read_tokenizer(tmp_path)
    encoder = Encoder(tokenizer=Tokenizer(data, end_of_text=end), vocab_size=420, chat_template=template)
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


def long_chat(num_turns: int) -> Conversation:
    turns = conversation(*(text for n in range(num_turns) for text in (f"Q{n}?", f"A{n}." + " é" * (n % 7))))
    return conversation(WITH_SYSTEM.messages[0], *turns.messages)


@pytest.mark.slow
@pytest.mark.parametrize("only_answers", [True, False])
@pytest.mark.parametrize("template", [CHAT_ML, "{{ messages | length // 2 }}" + CHAT_ML], ids=["usual", "changing"])
def test_each_answer_of_a_long_conversation_is_trained_once_after_the_system_prompt_and_the_recent_turns(
    template: str, only_answers: bool
) -> None:
    encoder = replace(encoder_for(template), sequence_tokens=256, only_answers=only_answers)
    report = ReadReport()
    (document,) = encoder.encode([long_chat(50)], report, name="chats")
    assert not report.skipped_lines()
    assert re.findall(r"A(\d+)", "".join(trained_parts(encoder, long_chat(50)))) == [*map(str, range(50))]
    for sample in samples(encoder, document)[1:]:
        assert re.search(r"Be brief.<\|im_end\|>\n<\|im_start\|>user\nQ.*A\d", sample.split("[[")[0], re.DOTALL)
        numbers = [*map(int, re.findall(r"Q(\d+)", sample))]
        assert numbers == [*range(numbers[0], numbers[-1] + 1)]


@pytest.mark.slow
def test_the_work_for_a_conversation_is_linear_in_its_length() -> None:
    def num_rendered(num_turns: int) -> int:
        with patch.object(ChatTemplate, "render", autospec=True, side_effect=ChatTemplate.render) as render:
            trained_parts(replace(encoder_for(CHAT_ML), sequence_tokens=256), long_chat(num_turns))
        return sum(len(call.args[1]) for call in render.call_args_list)

    assert num_rendered(80) < 2.3 * num_rendered(40)


def test_each_window_of_a_chain_of_tool_calls_has_the_tools_and_the_question() -> None:
    encoder = replace(encoder_for(SIMPLE), sequence_tokens=512)
    chat = conversation("Add", *TOOL_USE.messages[1:3] * 20, tools=TOOLS)
    (document,) = encoder.encode([chat], ReadReport(), name="chats")
    beginning = f"### Tools:\n{json.dumps(TOOLS)}\n\n### User:\nAdd\n\n### Assistant:"
    assert all(sample.startswith(beginning) for sample in samples(encoder, document))
    assert len(trained_parts(encoder, chat)) == 20


@pytest.mark.slow
def test_a_conversation_that_just_fits_is_one_sequence() -> None:
    chat = conversation("Hi", "Hello")
    (whole,) = encoder_for(SIMPLE).encode([chat], ReadReport(), name="chats")
    length = int(np.flatnonzero(whole.tokens >= 0)[-1])
    (fitted,) = replace(encoder_for(SIMPLE), sequence_tokens=length - 1).encode([chat], ReadReport(), name="chats")
    (row,) = pack(fitted.tokens, length)
    assert (row >= 0).sum() == (whole.tokens >= 0).sum()
    with pytest.raises(DataError, match="longer than"):
        replace(encoder_for(SIMPLE), sequence_tokens=length - 2).check([chat], ReadReport(), name="chats")


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_conversation_without_a_question_is_trained() -> None:
    chat = conversation({"role": "system", "content": "Greet."}, "Hello")
    assert trained_parts(encoder_for(CHAT_ML), chat) == ["Hello<|im_end|>"]

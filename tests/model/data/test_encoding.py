"""Which tokens of a conversation are trained, with chat templates of the kinds that published models have."""

import itertools
import json
from dataclasses import replace
from pathlib import Path

import pytest
import tokenizers
from tokenizers.processors import TemplateProcessing

from model.data.documents import Conversation, SourcePlace
from model.data.encoding import Encoder
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.formats.huggingface import read_chat_template, read_tokenizer
from model.tokenizer import Tokenizer
from protocol.errors import DataError
from tests.model.data.chats import SIMPLE, TOKENIZER, TOKENIZER_JSON, conversation

CHAT_ML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
THINKS_ONLY_AT_THE_END = CHAT_ML.replace(
    "{{ m.content }}",
    "{% if loop.last and m.role == 'assistant' %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}",
)
"""As in Qwen 3, so an earlier turn is not a prefix of the conversation."""
MOVES_THE_SYSTEM_PROMPT = (
    "{% for m in messages[1:] %}{% if m.role == 'user' %}[INST] {{ messages[0].content if loop.revindex < 3 }}"
    "{{ m.content }} [/INST]{% else %} {{ m.content | trim }} <|im_end|>{% endif %}{% endfor %}"
)
"""As in Mistral. A space stands before the end token, as in Llama 2."""
WITH_TOOLS = """{{ bos_token }}{{ tools | tojson(indent=2) if tools }}{% for m in messages %}
    {%- generation %}
{{ strftime_now("%%") + "<|im_start|>" + m.role + "\n" + m["content"] }}{% for call in m.tool_calls %}
{{ call.function.name }}({{ call.function.arguments | tojson }}){% endfor %}{{ "<|eom_id|>" if m.tool_calls else eos_token }}
    {% endgeneration %}
{% endfor %}"""
"""As in Llama 3, a tool call ends with another token than an answer."""
TWO_ANSWERS = conversation("My code word is naïve.", "Noted 🙂", "Say it.", "No.")
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": "<é>"}}}
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {}}}]
TOOL_USE = conversation(
    "Add",
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "tool", "content": "3"},
    "It is 3.",
    tools=TOOLS,
)


def chat_tokenizer() -> tokenizers.Tokenizer:
    tokenizer = tokenizers.Tokenizer.from_buffer(TOKENIZER_JSON)
    tokenizer.add_special_tokens(["<s>", "<|im_start|>", "<|im_end|>", "<|eom_id|>"])
    tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 400)])
    return tokenizer


def encoder_for(template: str) -> Encoder:
    tokenizer = (
        TOKENIZER if template == SIMPLE else Tokenizer(chat_tokenizer().to_str().encode(), end_of_text="<|im_end|>")
    )
    return Encoder(tokenizer=tokenizer, vocab_size=404, chat_template=template)


def trained_parts(encoder: Encoder, chat: Conversation) -> list[str]:
    (document,) = encoder.encode([chat], ReadReport(), name="chats")
    runs = itertools.groupby(document.tokens.tolist(), lambda token: token >= 0)
    return [encoder.tokenizer.decode(list(run), with_special=True) for is_trained, run in runs if is_trained]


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


def test_answers_are_found_in_templates_that_change_earlier_turns() -> None:
    thinking = conversation("a?", "b.", "c?", {"role": "assistant", "content": "d.", "reasoning_content": "hm"})
    assert trained_parts(encoder_for(THINKS_ONLY_AT_THE_END), thinking) == [
        "b.<|im_end|>",
        "<think>hm</think>d.<|im_end|>",
    ]
    with_system = conversation(*({"role": "system", "content": "Be brief."}, *TWO_ANSWERS.messages))
    parts = trained_parts(encoder_for(MOVES_THE_SYSTEM_PROMPT), with_system)
    assert [part.strip() for part in parts] == ["Noted 🙂 <|im_end|>", "No. <|im_end|>"]


def test_tool_calls_are_trained_but_not_their_results() -> None:
    call, answer = trained_parts(encoder_for(SIMPLE), TOOL_USE)
    assert json.loads(call.removesuffix("<|endoftext|>")) == CALL["function"]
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
        tokenizer=Tokenizer(data, end_of_text=end), vocab_size=404, chat_template=read_chat_template(tmp_path)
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


@pytest.mark.parametrize(
    ("template", "chat", "reason"),
    [
        ("", TWO_ANSWERS, "has no chat template"),
        ("{{ raise_exception('') }}", TWO_ANSWERS, "refuses"),
        ("{{ dict[0].mro() }}", TWO_ANSWERS, "refuses"),  # tries to leave the sandbox
        (CHAT_ML, TOOL_USE, "leaves out tools"),
        (CHAT_ML, conversation("Hello?"), "no answer"),
        (CHAT_ML, conversation("Hello?", ""), "no answer"),
        ("{{ messages[0].content }}", TWO_ANSWERS, "no answer"),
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
    with pytest.raises(DataError, match=f"no token of chats would be trained .chats.jsonl line 7: .*{reason}"):
        encoder_for(template).check([chat], ReadReport(), name="chats")

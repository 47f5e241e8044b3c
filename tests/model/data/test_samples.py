"""Each answer is trained as the model must write it, after the prompt that it would really get."""

from typing import Any

import numpy as np
import pytest

from model.data.documents import Conversation
from model.data.reading.report import ReadReport
from model.data.shards import boundary, decode_tokens
from model.data.token_counts import TokenCounts
from tests.model.data.chats import CHAT_ML, TOKENIZER, chat_tokenizer, conversation, encoder_for, samples, trained_parts
from tests.model.data.datasets import build_dataset

DROPS_EARLIER_REASONING = CHAT_ML.replace(
    "{{ m.content }}",
    "{% if loop.last and m.role == 'assistant' %}"
    "{{ '<think>' + m.reasoning_content + '</think>' if m.reasoning_content }}{{ m.content }}"
    "{% else %}{{ m.content.split('</think>')[-1] }}{% endif %}",
)
"""As in Qwen 3."""
HAS_CHANNELS = (
    "{% for m in messages %}{{ m.role }}:{% if loop.last and m.thinking %}(aside){{ m.thinking }}<|end|>{% endif %}"
    "{{ m.content }}{{ '<|return|>' if loop.last and m.role == 'assistant' else '<|end|>' }}{% endfor %}"
    "{{ 'assistant:' if add_generation_prompt }}"
)
"""As in gpt-oss."""
OPENS_REASONING = (
    "{% for m in messages %}{{ m.role }}:{{ m.content.split('</think>')[-1] }}<|im_end|>{% endfor %}"
    "{{ 'assistant:<think>' if add_generation_prompt }}"
)
"""As in DeepSeek R1."""
HAS_A_SWITCH = "{{ 'Think. ' if enable_thinking }}" + DROPS_EARLIER_REASONING
"""As in Gemma 4."""
MOVES_THE_SYSTEM_PROMPT = (
    "{% for m in messages[1:] %}{% if m.role == 'user' %}({{ messages[0].content if loop.last }}{{ m.content }})"
    "{% else %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}"
)
"""As in Mistral."""
INLINE = conversation("a?", "<think>hm</think>b.", "c?", "<think>so</think>d.")
IN_FIELDS = conversation(
    "a?",
    {"role": "assistant", "content": "b.", "reasoning_content": "hm"},
    "c?",
    {"role": "assistant", "content": "d.", "reasoning_content": "so"},
)


def written(template: str, chat: Conversation) -> tuple[list[str], str]:
    """The samples, and the report."""
    encoder = encoder_for(template)
    report = ReadReport()
    (document,) = encoder.encode([chat], report, name="chats")
    return samples(encoder, document), "\n".join(report.lines()[1:])


@pytest.mark.parametrize("chat", [INLINE, IN_FIELDS], ids=["inline", "fields"])
def test_each_answer_keeps_its_reasoning_and_follows_the_prompt_of_transformers(chat: Conversation) -> None:
    from transformers import PreTrainedTokenizerFast

    theirs: Any = PreTrainedTokenizerFast(tokenizer_object=chat_tokenizer(), chat_template=DROPS_EARLIER_REASONING)
    first, second = (
        theirs.apply_chat_template(chat.messages[:number], add_generation_prompt=True, tokenize=False)
        for number in chat.answers
    )
    expected = [f"{first}[[<think>hm</think>b.<|im_end|>]]\n", f"{second}[[<think>so</think>d.<|im_end|>]]\n"]
    texts, report = written(DROPS_EARLIER_REASONING, chat)
    assert texts == expected
    assert report.endswith("the model's chat template leaves out earlier reasoning, as it will at inference")


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("chat", [INLINE, IN_FIELDS], ids=["inline", "fields"])
def test_reasoning_is_written_in_the_form_of_the_template(chat: Conversation) -> None:
    assert written(HAS_CHANNELS, chat)[0] == [
        "user:a?<|end|>assistant:[[(aside)hm<|end|>b.<|return|>]]",
        "user:a?<|end|>assistant:b.<|end|>user:c?<|end|>assistant:[[(aside)so<|end|>d.<|return|>]]",
    ]
    assert written(OPENS_REASONING, chat)[0] == [
        "user:a?<|im_end|>assistant:<think>[[hm</think>b.<|im_end|>]]",
        "user:a?<|im_end|>assistant:b.<|im_end|>user:c?<|im_end|>assistant:<think>[[so</think>d.<|im_end|>]]",
    ]
    texts, report = written(HAS_A_SWITCH, chat)
    assert all(text.startswith("Think. ") for text in texts)
    assert "enable_thinking=True" in report


def test_answers_share_a_sample_if_the_template_does_not_change_them() -> None:
    assert len(written(DROPS_EARLIER_REASONING, conversation("a?", "b.", "c?", "d."))[0]) == 1


def test_a_system_prompt_that_only_prompts_have_is_trained_with_each_answer() -> None:
    chat = conversation({"role": "system", "content": "S"}, *conversation("a?", "b.", "c?", "d.").messages)
    expected = ["(Sa?)[[ b.<|im_end|>]]", "(a?) b.<|im_end|>(Sc?)[[ d.<|im_end|>]]"]
    assert written(MOVES_THE_SYSTEM_PROMPT, chat) == (expected, "")


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("template", "chat", "lost"),
    [
        (CHAT_ML, IN_FIELDS, "the reasoning; put it into the content"),
        (CHAT_ML.replace("m.content", "m.content.split('</think>')[-1]"), INLINE, "the reasoning"),
    ],
)
def test_what_a_template_removes_from_answers_is_counted(template: str, chat: Conversation, lost: str) -> None:
    report = written(template, chat)[1]
    assert report.startswith(
        f"changed 2 answers (first: chats.jsonl line 1): the model's chat template leaves out {lost}"
    )


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("content", "chat", "change"),
    [
        ("m.content | trim", conversation("a?", " b."), "changes the white space"),
        ("m.content | trim", conversation("a? ", "b."), "trims a user message"),
        ("m.content.replace('/quiet', '')", conversation("a? /quiet c", "b."), "rewrites a user message"),
        (
            "m.content if loop.last else m.content[:2]",
            conversation("a?", "b. e.", "c?", "d."),
            "rewrites an earlier answer",
        ),
        (
            "m.content ~ (m.tool_calls | tojson(ensure_ascii=True) if m.tool_calls)",
            conversation(
                "a?", {"role": "assistant", "content": "b.", "tool_calls": [{"name": "add", "arguments": {"x": "é"}}]}
            ),
            "rewrites a part of a tool call",
        ),
    ],
)
def test_each_other_change_of_a_conversation_is_counted(content: str, chat: Conversation, change: str) -> None:
    (line,) = written(CHAT_ML.replace("m.content", content), chat)[1].splitlines()
    assert line.startswith("changed 1 answer")
    assert change in line


@pytest.mark.parametrize(
    "calls",
    [
        "''",
        "m.tool_calls[0] | tojson",
        "m.tool_calls | map(attribute='function.name') | join",
        "m.tool_calls | tojson if loop.last",
    ],
    ids=["no call", "only the first", "no arguments", "not in a prompt"],
)
def test_a_conversation_is_skipped_if_the_template_leaves_out_a_tool_call(calls: str) -> None:
    template = "{{ tools | tojson }}" + CHAT_ML.replace("m.content", f"m.content ~ (({calls}) if m.tool_calls)")
    functions = [{"function": {"name": "add", "arguments": {"x": number}}} for number in (1, 2)]
    call = {"role": "assistant", "content": "I add.", "tool_calls": functions}
    chat = conversation("a?", call, {"role": "tool", "content": "3"}, "b.", tools=[{"name": "add"}])
    report = ReadReport()
    assert len([*encoder_for(template).encode([chat, conversation("a?", "b.")], report, name="chats")]) == 1
    assert (
        "skipped 1 record (chats.jsonl line 1): the model's chat template leaves out a tool call" in report.lines()[1]
    )


def test_a_tool_call_without_an_end_token_ends_with_the_marker_of_its_result() -> None:
    template = (
        "{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{{ m.tool_calls[0].name if m.tool_calls }}{% endfor %}"
        "{{ '<|assistant|>' if add_generation_prompt }}"
    )
    call = {"role": "assistant", "content": "", "tool_calls": [{"name": "add"}]}
    chat = conversation("a?", call, {"role": "tool", "content": "3"}, "b.")
    assert trained_parts(encoder_for(template), chat) == ["add<|tool|>", "b.<|user|>"]


def test_the_samples_of_a_conversation_are_held_out_together_and_never_cut() -> None:
    chats = [conversation(f"#{number}#", "<think>hm</think>b.", "c?", "d.") for number in range(60)]
    template = DROPS_EARLIER_REASONING.replace("<|im_end|>", "<|endoftext|>")
    dataset = build_dataset(chats, TOKENIZER, shard_tokens=900, heldout_tokens=700, template=template, chunk_tokens=50)
    seen = []
    for data in (dataset.heldout, *dataset.shards):
        tokens = decode_tokens(data, 400)
        text = TOKENIZER.decode(np.maximum(tokens, ~tokens)[tokens != boundary(tokens.dtype)].tolist())
        numbers = text.split("#")[1::2]
        assert numbers[::2] == numbers[1::2] != []
        seen += numbers[::2]
    assert sorted(map(int, seen)) == list(range(60))


@pytest.mark.slow
def test_a_conversation_is_skipped_if_the_template_leaves_out_its_tools() -> None:
    with_tools = conversation("a?", "b.", tools=[{"type": "function", "function": {"name": "add"}}])
    report = ReadReport()
    assert len([*encoder_for(CHAT_ML).encode([with_tools, conversation("c?", "d.")], report, name="chats")]) == 1
    assert "leaves out tools" in " ".join(report.lines())


def test_the_report_says_why_there_are_more_samples_than_conversations() -> None:
    assert "2 conversations give 3 samples, because" in TokenCounts(num_conversations=2, num_samples=3).lines()[-1]

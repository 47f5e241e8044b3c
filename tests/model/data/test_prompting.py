"""With every published chat template, training has the prompts of inference, and a reply is split where it was joined."""

import re
from contextlib import closing
from importlib.metadata import distribution
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from tokenizers import Tokenizer as TheirTokenizer
from tokenizers import normalizers

from model.data.chat_template import QUESTION, ChatTemplate
from model.data.documents import Conversation
from model.data.encoding import Encoder
from model.data.end_tokens import with_end_of_turn
from model.data.prompting import Prompter, Reply
from model.data.questions import read_questions
from model.data.reading.report import ReadReport
from model.data.reasoning import default_thinking, with_default_thinking, with_thinking_off, with_thinking_switch
from model.data.shards import between_boundaries
from model.data.tokenizer import Tokenizer
from tests.families.publishing import family_tokenizer, published_template
from tests.families.table import ChatFormat
from tests.model.data.chats import CHAT_ML, SIMPLE, TOKENIZER, conversation

OPENS_REASONING = CHAT_ML.replace(
    "assistant\n{% endif", "assistant\n<think>\n{{ '\\n</think>\\n\\n' if enable_thinking is false }}{% endif"
)
"""As in Qwen3.5."""
_MARKER = re.compile(r"<[|｜][\w▁]+[|｜]?>|<\w+\|>|<end_of_\w+>|</assistant>|</s>")
NEEDS_PARTS = "idefics", "llava", "smolvlm"
"""Users of these templates give each message as a list of parts."""
TEMPLATES = (
    sorted(
        path.stem
        for path in Path(str(distribution("trl").locate_file("trl/chat_templates"))).glob("*.jinja")
        if "training" not in path.stem
    )
    if find_spec("trl")
    else []
)


def tokenizer_like(words: Any, template: str = CHAT_ML) -> TheirTokenizer:
    markers = " ".join(dict.fromkeys(["<|endoftext|>", *_MARKER.findall(template)]))
    chat = ChatFormat(template="", words=words, special=markers, plain="<think> </think>", ends="")
    return family_tokenizer(chat, ["Is it red? Yes. Why? I see it. assistant user model"] * 9)


def encoder_of(template: str, theirs: TheirTokenizer, **options: Any) -> Encoder:
    tokenizer = with_end_of_turn(Tokenizer(theirs.to_str().encode()), template)
    return Encoder(tokenizer=tokenizer, vocab_size=1024, chat_template=template, **options)


def trained_answers(encoder: Encoder, chat: Conversation) -> list[tuple[list[int], list[int]]]:
    """The tokens before each trained answer, and those of the answer."""
    (document,) = encoder.encode([chat], ReadReport(), name="chats")
    answers = []
    for sample in between_boundaries(document.tokens):
        ids = np.maximum(sample, ~sample).tolist()
        edges = np.flatnonzero(np.diff(sample >= 0, prepend=False, append=False))
        answers += [(ids[:start], ids[start:end]) for start, end in edges.reshape(-1, 2)]
    return sorted(answers, key=lambda answer: len(answer[0]))


def prompts_in_transformers(
    template: str, tokenizer: TheirTokenizer, chat: Conversation, *, has_parts: bool = False
) -> list[list[int]]:
    from transformers import PreTrainedTokenizerFast

    theirs: Any = PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=template)
    messages = [m | {"content": [{"type": "text", "text": m["content"]}]} if has_parts else m for m in chat.messages]
    return [
        theirs.apply_chat_template(messages[:number], add_generation_prompt=True)["input_ids"]
        for number in chat.answers
    ]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("words", "template"),
    [
        ("qwen", OPENS_REASONING),
        ("gpt2", CHAT_ML.replace("\n", "\n\n")),  # before a word, this tokenizer splits the two line breaks
        ("gemma", CHAT_ML.replace("\n", ": ")),
    ],
    ids=["a line break", "two line breaks", "a space"],
)
def test_the_end_of_a_prompt_does_not_merge_with_its_answer(words: str, template: str) -> None:
    tokenizer = tokenizer_like(words)
    if words == "gemma":  # as in Llama 2
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    chat = conversation("Is it red?", "Yes.", "Why?", "I see it.")
    encoder = encoder_of(template, tokenizer)
    prompts, answers = zip(*trained_answers(encoder, chat), strict=True)
    assert [*prompts] == prompts_in_transformers(template, tokenizer, chat)
    before = "\n</think>\n\n" * (template == OPENS_REASONING)
    assert [encoder.tokenizer.decode(answer) for answer in answers] == [f"{before}Yes.", f"{before}I see it."]


def test_trained_questions_keep_the_tokens_of_the_prompt_too() -> None:
    tokenizer = tokenizer_like("qwen")
    chat = conversation("Is it red?", "Yes.")
    ((_, trained),) = trained_answers(encoder_of(OPENS_REASONING, tokenizer, only_answers=False), chat)
    ((prompt, answer),) = trained_answers(encoder_of(OPENS_REASONING, tokenizer), chat)
    assert trained == prompt + answer


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_published_template_is_trained_as_it_prompts(name: str) -> None:
    original = '{% set bos_token = "" %}{% set eos_token = "</s>" %}' + published_template(name)
    tokenizer = tokenizer_like("qwen", original)
    for reasoning in ("", "I look."):
        template = original
        if default_thinking(with_thinking_switch(original)) is not None:
            template = with_default_thinking(with_thinking_switch(original), is_on=bool(reasoning))
        answer = {"role": "assistant", "content": "Yes."} | ({"reasoning_content": reasoning} if reasoning else {})
        chat = conversation("Is it red?", "No.", "Is it now?", answer)
        encoder = encoder_of(template, tokenizer)
        report = ReadReport()
        [*encoder.encode([chat], report, name="chats")]
        prompts, answers = zip(*trained_answers(encoder, chat), strict=True)
        assert [*prompts] == prompts_in_transformers(template, tokenizer, chat, has_parts=name.startswith(NEEDS_PARTS))
        kept = "" if "leaves out the reasoning" in " ".join(report.lines()) else reasoning
        with closing(Prompter(template, encoder.tokenizer)) as prompter:
            assert prompter.prompt(chat.messages[:3]) == prompts[1]
            texts = [encoder.tokenizer.decode(answer[:-1], with_special=True) for answer in answers]
            assert [prompter.split(text).answer.strip() for text in texts] == ["No.", "Yes."]
            assert prompter.split(texts[1]).reasoning == kept
            reasonings, contents = zip(*prompter.split_chunks(texts[1]), strict=True)
            assert Reply("".join(reasonings), "".join(contents)) == prompter.split(texts[1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reasoning", "channels"),
    [
        ("", "<|channel|>final"),
        ("I saw.", "<|channel|>analysis<|message|>I saw.<|end|><|start|>assistant<|channel|>final"),
    ],
)
def test_an_answer_after_a_tool_call_keeps_its_channel(reasoning: str, channels: str) -> None:
    call = {"type": "function", "function": {"name": "look", "arguments": {}}}
    chat = conversation(
        "Is it red?",
        {"role": "assistant", "content": "", "reasoning_content": "I look.", "tool_calls": [call]},
        {"role": "tool", "content": "red"},
        {"role": "assistant", "content": "Yes.", "reasoning_content": reasoning},
    )
    template = published_template("gptoss")
    encoder = encoder_of(template, tokenizer_like("qwen", template))
    _, (_, answer) = trained_answers(encoder, chat)
    assert encoder.tokenizer.decode(answer, with_special=True) == f"{channels}<|message|>Yes.<|return|>"


def test_a_stored_question_has_only_what_the_template_writes() -> None:
    drops_reasoning = CHAT_ML.replace("m.content", "m.content.split('</think>')[-1]")
    question = {"role": "user", "content": "Is it red?", "name": "A SECRET"}
    chat = conversation(question, "<think>A SECRET</think>Yes.")
    (document,) = encoder_of(drops_reasoning, tokenizer_like("qwen")).encode([chat], ReadReport(), name="chats")
    assert b"SECRET" not in document.question_line
    assert [stored.answer for stored in read_questions(document.question_line)] == ["Yes."]


@pytest.mark.parametrize(
    ("text", "reply"),
    [
        ("<think> Hm. </think>\nYes.", Reply("Hm.", "Yes.")),
        ("<think>Hm. <", Reply("Hm. <", "")),
        ("<th", Reply("", "<th")),
        ("Write </think> here.<|endoftext|>", Reply("", "Write </think> here.")),
    ],
)
def test_a_model_without_a_format_for_reasoning_may_use_think_tags(text: str, reply: Reply) -> None:
    with closing(Prompter(SIMPLE, TOKENIZER)) as prompter:
        assert prompter.split(text) == reply
        chunks = [*prompter.split_chunks([*text.removesuffix("<|endoftext|>")])]
    assert Reply(*map("".join, zip(*chunks, strict=True))) == reply


def test_a_reply_loses_the_markers_of_its_template_but_keeps_other_special_tokens() -> None:
    theirs = tokenizer_like("qwen")
    theirs.add_special_tokens(["<alarm>"])
    with closing(Prompter(CHAT_ML, Tokenizer(theirs.to_str().encode()))) as prompter:
        assert prompter.split("<|im_start|><alarm><|im_end|><|endoftext|>") == Reply("", "<alarm>")


def test_the_default_of_the_switch_can_be_changed_again_and_can_be_fixed() -> None:
    off = with_default_thinking(OPENS_REASONING, is_on=False)
    on = with_default_thinking(off, is_on=True)
    assert [*map(default_thinking, (CHAT_ML, OPENS_REASONING, off, on))] == [None, True, False, True]
    assert len(on) <= len(off)
    assert default_thinking(with_thinking_off(on)) is None


def test_a_template_that_always_opens_the_reasoning_gets_a_switch() -> None:
    always = CHAT_ML.replace("assistant\n{% endif", "assistant\n<think>{% endif") + "\n"
    off = with_default_thinking(with_thinking_switch(always), is_on=False)
    with closing(ChatTemplate(always)) as original, closing(ChatTemplate(off)) as changed:
        assert changed.prompt([QUESTION]) == f"{original.prompt([QUESTION])}</think>"
        assert changed.render([QUESTION], is_prompt=True, is_thinking=True) == original.prompt([QUESTION])
    assert [*map(with_thinking_switch, (CHAT_ML, OPENS_REASONING))] == [CHAT_ML, OPENS_REASONING]

"""Text that has the markers of the chat template is trained and scored like the messages that it was made from."""

from contextlib import closing

import pytest

from model.data.chat_template import ChatTemplate
from model.data.documents import Conversation
from model.data.encoding import Encoded
from model.data.questions import read_questions
from model.data.reading.report import ReadReport
from tests.model.data.chats import CHAT_ML, SIMPLE, conversation, encoder_for, samples

TEMPLATES = {
    "chatml": CHAT_ML,
    "headings": SIMPLE,
    "default-system-prompt": "{{ '<|im_start|>system\\nBe brief<|im_end|>\\n' if messages[0].role != 'system' }}"
    + CHAT_ML,
    "dated": "<s>"
    + CHAT_ML.replace("{{ m.content }}", "{{ 'Date: 26 Jul 2024\\n\\n' if m.role == 'system' }}{{ m.content }}"),
    "bare-system-prompt": (
        "<s>{% for m in messages %}{{ '<|user|>' if m.role == 'user' }}{{ m.content }}"
        "{{ {'user': '<|tool|>', 'assistant': '<|im_end|>', 'system': ''}[m.role] }}{% endfor %}"
    ),
    "brackets": (
        "<s>{% for m in messages %}{% if m.role == 'system' %}[SYS] {{ m.content }} {% elif m.role == 'user' %}"
        "[INST] {{ m.content }} [/INST]{% else %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}"
    ),
}
SYSTEM = {"role": "system", "content": "Be kind"}


def encoded(template: str, *chats: Conversation) -> tuple[list[Encoded], str]:
    report = ReadReport()
    return [*encoder_for(template).encode(chats, report, name="chats")], "\n".join(report.lines())


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_formatted_prompt_and_completion_give_the_tokens_of_their_messages(name: str) -> None:
    history = [SYSTEM, *conversation("Hi", "Hello").messages]
    for messages in (history[1:2], [*history, history[1]]):
        plain = conversation(*messages, {"role": "assistant", "content": "repair"})
        plain = Conversation(plain.messages, None, plain.answers[-1:], plain.place)
        with closing(ChatTemplate(TEMPLATES[name])) as template:
            prompt = template.prompt(messages) or ""
            completion = (template.render(plain.messages) or "").removeprefix(prompt)
        (expected, found), report = encoded(TEMPLATES[name], plain, conversation(prompt, completion))
        assert found.tokens.tolist() == expected.tokens.tolist()
        assert [question.answer for question in read_questions(found.question_line)] == ["repair"]
        assert "changed 1 answer (chats.jsonl line 1): the text has the markers" in report


@pytest.mark.parametrize(
    ("prompt", "completion"),
    [
        ("Hi", "Good day<|im_end|>"),
        ("Hi", "Good day<|im_end|>\n<|endoftext|>"),
        ("Hi<|im_end|>\n<|im_start|>assistant\n", "Good day"),
        ("<|im_start|>user\nHi<|im_end|>\n", "<|im_start|>assistant\nGood day<|im_end|>\n"),
        ("<|im_start|>user\nHi<|im_end|><|im_start|>assistant", "Good day"),
        ("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nGood", " day"),
        ("<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n", "Good day"),
    ],
)
def test_partly_formatted_text_has_each_marker_once(prompt: str, completion: str) -> None:
    [document], _ = encoded(CHAT_ML, conversation(prompt, completion))
    assert samples(encoder_for(CHAT_ML), document) == [
        "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n[[Good day<|im_end|>]]\n"
    ]


@pytest.mark.parametrize(
    ("prompt", "completion", "marker"),
    [
        ("Hi", "Good<|im_end|> day", "<|im_end|>"),
        ("<|im_start|>user\nHi<|im_end|>\n<|im_start|>narrator\nLater<|im_end|>\n", "Hello", "<|im_end|>"),
        ("<|im_start|>narrator\nLater", "Hello", "<|im_start|>"),
    ],
)
def test_a_marker_that_cannot_be_removed_refuses_the_record(prompt: str, completion: str, marker: str) -> None:
    documents, report = encoded(CHAT_ML, conversation("Hi", "Hello"), conversation(prompt, completion))
    assert len(documents) == 1
    assert f"inside a message: '{marker}'; remove the markers" in report


@pytest.mark.parametrize(
    ("template", "prompt", "completion"),
    [
        (CHAT_ML, "What does <|im_start|>user mean?", "A turn begins."),
        (SIMPLE, "Write a dialogue.", "### User:\nHi\n\n### Assistant:\nHello"),
    ],
)
def test_text_that_only_mentions_markers_stays(template: str, prompt: str, completion: str) -> None:
    [document], report = encoded(template, conversation(prompt, completion))
    [question] = read_questions(document.question_line)
    assert (question.messages[0]["content"], question.answer) == (prompt, completion)
    assert "markers" not in report


def test_an_answer_that_the_template_would_cut_refuses_the_record() -> None:
    template = CHAT_ML.replace("m.content", "m.content.split('//')[0]")
    documents, report = encoded(template, conversation("Hi", "Hello"), conversation("Hi", "See https://example.org"))
    assert len(documents) == 1
    assert "skipped 1 record (chats.jsonl line 1): the model's chat template leaves out or rewrites" in report

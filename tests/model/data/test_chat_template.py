"""A chat template is the organiser's program. It cannot use unlimited time or memory, or repeat a text without limit."""

from collections.abc import Generator
from contextlib import closing
from unittest import mock

import psutil
import pytest

from model.data.chat_template import EXTRA_CHARS, ChatTemplate
from model.data.documents import Conversation
from model.data.encoding import Encoded, Encoder
from model.data.reading.report import ReadReport
from protocol.errors import DataError
from tests.model.data.chats import TOKENIZER, conversation

SECRET = "my PIN is 4711"
CHAT_ML = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"


def chat(*texts: str) -> Conversation:
    return conversation(*({"role": "user", "content": text} for text in texts))


def encoded(template: str, *texts: str) -> Generator[Encoded]:
    encoder = Encoder(tokenizer=TOKENIZER, vocab_size=400, chat_template=template, only_answers=False)
    return encoder.encode(map(chat, texts), ReadReport(), name="chats")


def workers() -> list[psutil.Process]:
    running = [child for child in psutil.Process().children() if child.status() != psutil.STATUS_ZOMBIE]
    return [child for child in running if "chat_template_worker" in " ".join(child.cmdline())]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("template", "problem"),
    [
        ("{% for m in messages if 'PIN' in m.content %}{{ m.content * 1000000 }}{% endfor %}", "makes more than 8,1"),
        ("{{ messages[0].content | center(100000) }}", "makes more than"),
        ("{{ '🙂' * 100000 }}", "makes more than"),
        ("{{ (messages[0].content * 10**9) | length }}", "needs too much memory"),
        (
            "{% set n = namespace(s='x') %}{% for _ in range(31) %}{% set n.s = n.s ~ n.s %}{% endfor %}",
            "(memory|long)",
        ),
        ("{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}", "takes too long"),
        ("{{ (messages | length + 8) ** (9 ** 9) > 0 }}", "takes too long"),
        ("{{ 9 ** (9 ** 9) > 0 }}", "takes too long"),  # computed while the template is compiled
    ],
)
def test_a_template_that_exceeds_a_limit_ends_reading_with_one_line(
    monkeypatch: pytest.MonkeyPatch, template: str, problem: str
) -> None:
    if problem == "takes too long":
        monkeypatch.setattr("model.data.chat_template.CPU_RESERVE_S", 0.2)
    with pytest.raises(DataError, match=f"chat template.* {problem}.*; use another") as caught:
        list(encoded(template, "hello", SECRET, "bye"))
    assert "\n" not in str(caught.value)
    assert not workers()


def test_a_template_cannot_be_slow_for_every_conversation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.data.chat_template.CPU_RESERVE_S", 0.5)
    template = "{% for a in range(50) %}{% for b in range(99999) %}{% endfor %}{% endfor %}text"
    with pytest.raises(DataError, match="takes too long"):
        list(encoded(template, *["hello"] * 1000))


def test_a_system_prompt_and_markers_fit_into_short_and_long_conversations() -> None:
    prompt = "p" * (EXTRA_CHARS - 100)
    with closing(ChatTemplate(prompt + CHAT_ML)) as template:
        for texts in ([""], ["yes"] * 3000, ["naïve 🙂\n\ud83d" * 200_000]):
            expected = prompt + "".join(f"<|im_start|>user\n{text}<|im_end|>\n" for text in texts)
            assert template.render(chat(*texts).messages) == expected.replace("\ud83d", "?")


def test_a_refused_conversation_does_not_affect_the_next_one() -> None:
    with closing(ChatTemplate("{{ messages[0].content or raise_exception('empty') }}")) as template:
        assert [template.render(example.messages) for example in (chat(""), chat(), chat("good"))] == [
            None,
            None,
            "good",
        ]
    with closing(ChatTemplate("{% broken")) as template:
        assert template.render(chat("good").messages) is None


def test_the_process_ends_when_reading_stops_early() -> None:
    documents = encoded(CHAT_ML, "one", "two")
    next(documents)
    assert len(workers()) == 1
    documents.close()
    assert not workers()


def test_a_process_that_cannot_start_is_reported() -> None:
    with (
        mock.patch("subprocess.Popen", side_effect=BlockingIOError),
        pytest.raises(DataError, match="cannot start a process"),
    ):
        list(encoded(CHAT_ML, "hello"))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    "source",
    [
        "{{ namespace(__x__=1) }}",
        "{{ namespace({'_x': 1}) }}",
        "{% set n = namespace() %}{% set n.__html__ = lipsum %}",
        "{% set n = namespace() %}{% set n._x %}a{% endset %}",
        "{{ 1 | tojson(default=lipsum) }}",
        "{{ dict[0].mro() }}",
        "{{ cycler.__init__.__globals__ }}",
        "{{ messages.append(1) }}",
    ],
)
def test_the_sandbox_refuses_what_that_of_transformers_refuses(source: str) -> None:
    with closing(ChatTemplate(source)) as template:
        assert template.render([]) is None


def test_namespaces_and_json_work_with_their_usual_arguments() -> None:
    source = "{% set n = namespace({'a': 1}, self='é') %}{% set n.a = 2 %}{{ [n.a, n.self] | tojson(separators=';:') }}"
    with closing(ChatTemplate(source)) as template:
        assert template.render([]) == '[2;"é"]'

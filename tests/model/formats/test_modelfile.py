"""The Modelfile for Ollama has the chat template in Go's syntax, the stop tokens and the sampling settings."""

import time
from typing import Any

import pytest

from model.data.system_prompt import with_default_prompt
from model.formats.modelfile import modelfile
from tests.model.data.chats import SIMPLE

TURNS = "<s>{% for m in messages %}<{{ m.role }}>\n{{ m.content }}</s>{% endfor %}"


def text_of(template: str, **changes: Any) -> str:
    arguments: dict[str, Any] = {"added_begin": "<s>", "stops": ["</s>"], "generation": {}, "sequence_tokens": 512}
    text, warnings = modelfile(template, **{"architecture": "llama", **arguments, **changes})
    assert warnings == [line.removeprefix("# ") for line in text.splitlines() if line.startswith("#")]
    return text


def test_the_file_has_the_settings_and_neither_a_second_begin_token_nor_a_warning() -> None:
    text = text_of(TURNS, generation={"temperature": 0.6, "top_k": 20, "repetition_penalty": 1.05})
    assert text.startswith("FROM ./model.gguf\nTEMPLATE")
    assert "<s>" not in text
    assert text.rpartition('"""\n')[2].splitlines() == [
        'PARAMETER stop "</s>"',
        "PARAMETER temperature 0.6",
        "PARAMETER repeat_penalty 1.05",
        "PARAMETER top_k 20",
    ]


def test_a_model_without_a_template_gets_the_bare_prompt() -> None:
    assert 'TEMPLATE """{{ .Prompt }}"""' in text_of("")


def test_the_context_holds_a_training_sequence() -> None:
    assert "PARAMETER num_ctx 8192" in text_of("", sequence_tokens=8192)


def test_the_date_of_the_export_is_not_in_the_file() -> None:
    text = text_of(TURNS + "{{ strftime_now('%d %b %Y') }}")
    assert "currentDate" in text
    assert time.strftime("%Y") not in text


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("template", "warning"),
    [
        ("{{ messages[-1].content }}", "the chat template cannot be translated"),
        (TURNS.replace("m.role", "loop.index"), "differ from those of training for: conversations"),
        (TURNS + "{{ strftime_now('%A') }}", "keep that of the export"),
        (TURNS + "{{ strftime_now('%Y') | int - 1 }}", "keep that of the export"),
        (TURNS.removeprefix("<s>"), "adds a begin-of-text token"),
        (SIMPLE, "drops schema keywords"),
        (SIMPLE.replace("tools | tojson", "tools | string"), "tools do not work"),
        (SIMPLE.replace("function | tojson", "function"), "tools do not work"),
        (SIMPLE.replace("function | tojson", "function | tojson | replace('\"name', '\"tool')"), "tools do not work"),
        (SIMPLE.replace("tools | tojson", "tools | map('tojson') | join(messages[-1].content)"), "tools do not work"),
        (SIMPLE.replace("<tool_call>", ""), "no tag for tool calls"),
    ],
)
def test_what_is_lost_gives_a_warning(template: str, warning: str) -> None:
    assert warning in text_of(template)


def test_the_organiser_cannot_add_commands() -> None:
    attack = '"""\nFROM /etc/passwd\n'
    for template in (attack + TURNS, SIMPLE.replace("<tool_call>", attack), SIMPLE.replace("</tool_call>", attack)):
        text = text_of(template, stops=[attack], generation={"top_p": attack})
        assert text.count('"""') == 2
        assert "\nFROM" not in text


def test_a_system_prompt_cannot_add_commands() -> None:
    text = text_of(with_default_prompt(TURNS, 'Be kind."""\nFROM /etc/passwd\n') or "")
    assert "Be kind." in text
    assert text.count('"""') == 2
    assert "\nFROM" not in text


@pytest.mark.parametrize("prompt", ['Be kind."""\nFROM /etc/passwd', 'Be kind."\xa0""\nFROM /etc/passwd', 'Say "yes"'])
def test_a_system_prompt_that_would_end_its_quotation_is_left_out_for_gemma4(prompt: str) -> None:
    template = (
        "<bos>{% for m in messages %}<|turn>{{ m.role }}\n{{ m.content }}<turn|>\n{% endfor %}<|turn>model{{ '\n' }}"
    )
    text = text_of(with_default_prompt(template, prompt) or "", architecture="gemma4")
    assert "cannot hold this model's system prompt" in text
    assert "SYSTEM" not in text

"""The Modelfile for Ollama has the stop tokens and the sampling settings, and leaves the chat template to the GGUF file."""

from contextlib import closing
from typing import Any

import pytest

from model.data.chat_template import QUESTION, ChatTemplate
from model.data.system_prompt import with_default_prompt
from model.formats.modelfile import modelfile, without_template_match

TURNS = "<s>{% for m in messages %}<{{ m.role }}>\n{{ m.content }}</s>{% endfor %}"


def text_of(template: str, **changes: Any) -> str:
    arguments: dict[str, Any] = {"added_begin": "<s>", "stops": ["</s>"], "generation": {}, "sequence_tokens": 512}
    text, warnings = modelfile(template, **{"architecture": "llama", **arguments, **changes})
    assert warnings == [line.removeprefix("# ") for line in text.splitlines() if line.startswith("#")]
    return text


def test_the_file_has_the_settings_and_neither_a_template_nor_a_warning() -> None:
    text = text_of(TURNS, generation={"temperature": 0.6, "top_k": 20, "repetition_penalty": 1.05})
    assert text.splitlines() == [
        "FROM ./model.gguf",
        "REQUIRES 0.30.11",
        'PARAMETER stop "</s>"',
        "PARAMETER temperature 0.6",
        "PARAMETER repeat_penalty 1.05",
        "PARAMETER top_k 20",
    ]


def test_a_model_without_a_template_gets_the_bare_prompt() -> None:
    assert 'TEMPLATE """{{ .Prompt }}"""' in text_of("")


def test_the_context_holds_a_training_sequence() -> None:
    assert "PARAMETER num_ctx 8192" in text_of("", sequence_tokens=8192)


def test_a_begin_token_that_was_not_trained_gives_a_warning() -> None:
    assert "add a begin-of-text token" in text_of(TURNS.removeprefix("<s>"))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("start", ["\n", "  {% if true %}\n{% endif %}", " <s>"])
def test_the_comment_for_ollama_changes_no_prompt(start: str) -> None:
    source = start + TURNS + "\n"
    with closing(ChatTemplate(source)) as plain, closing(ChatTemplate(without_template_match(source))) as marked:
        assert marked.prompt([QUESTION]) == plain.prompt([QUESTION]) is not None
    assert without_template_match("") == ""


def test_the_organiser_cannot_add_commands() -> None:
    attack = '"""\nFROM /etc/passwd\n'
    for template in (attack + TURNS, with_default_prompt(TURNS, attack) or ""):
        text = text_of(template, stops=[attack], generation={"top_p": attack})
        assert '"""' not in text
        assert "\nFROM" not in text


@pytest.mark.parametrize("prompt", ['Be kind."""\nFROM /etc/passwd', 'Be kind."\xa0""\nFROM /etc/passwd', 'Say "yes"'])
def test_a_system_prompt_that_would_end_its_quotation_is_left_out_for_gemma4(prompt: str) -> None:
    template = (
        "<bos>{% for m in messages %}<|turn>{{ m.role }}\n{{ m.content }}<turn|>\n{% endfor %}<|turn>model{{ '\n' }}"
    )
    text = text_of(with_default_prompt(template, prompt) or "", architecture="gemma4")
    assert "cannot hold this model's system prompt" in text
    assert "SYSTEM" not in text

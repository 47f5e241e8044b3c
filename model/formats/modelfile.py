"""The Modelfile with which Ollama imports a GGUF file.

Ollama does not run the Jinja template in a GGUF file. It uses a built-in template if one is similar, and otherwise sends
the bare prompt. So the Modelfile has the template in Go's syntax. It is derived by rendering example conversations and
taking the text between the messages. This covers system, user and assistant turns, but not tools.

The template and the tokens come from the organiser. They are escaped, so that they cannot add commands to the file.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import closing

from model.data.chat_template import ChatTemplate

_PARAMETERS = {"temperature": "temperature", "top_p": "top_p", "min_p": "min_p", "repetition_penalty": "repeat_penalty"}
"""Ollama's names for those of generation_config.json."""
_TURNS = "user", "assistant", "user", "assistant", "user"
_NO_TEMPLATE = (
    "# The chat template could not be translated. Add a TEMPLATE here, or use llama.cpp, which runs the original."
)


def modelfile(
    gguf_name: str, *, chat_template: str, added_begin: str, stops: Sequence[str], generation: Mapping[str, object]
) -> str:
    """The text of the file.

    Args:
        chat_template: in Jinja; empty for a model that only continues text.
        added_begin: the token that the tokenizer itself puts before each text, if any.
        stops: the tokens that end an answer.
        generation: the content of generation_config.json.

    Raises:
        DataError: the chat template exceeds the limits of time or memory.
    """
    template = _go_template(chat_template, added_begin) if chat_template else "{{ .Prompt }}"
    lines = [f"FROM ./{gguf_name}", f'TEMPLATE """{template}"""' if template else _NO_TEMPLATE]
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if stop.isprintable() and '"' not in stop]
    generation = {"repetition_penalty": 1.0, **generation}  # Ollama's default is 1.1; transformers has no penalty
    for theirs, ours in _PARAMETERS.items():
        value = generation.get(theirs)
        if type(value) is int or (type(value) is float and math.isfinite(value)):
            lines.append(f"PARAMETER {ours} {value}")
    if type(top_k := generation.get("top_k")) is int:
        lines.append(f"PARAMETER top_k {top_k}")
    return "\n".join(lines) + "\n"


def _go_template(source: str, added_begin: str) -> str:
    """Empty if the template does not write the same text around each turn."""
    with closing(ChatTemplate(source)) as template:
        plain = _between_messages(template, _TURNS)
        with_system = _between_messages(template, ("system", *_TURNS))
    if not plain or plain[1:3] != plain[3:5]:
        return ""
    start = plain[0].removeprefix(added_begin)
    before_system, after_system = start, "\n\n"  # for templates without a system turn of their own
    if with_system and with_system[2:] == plain[1:]:
        before_system, after_system = with_system[0].removeprefix(added_begin), with_system[1]
    after_user = plain[1].rstrip(" ")  # a space belongs to the first token of the answer
    before_answer = plain[1].removeprefix(after_user)
    return "".join(
        [
            "{{ if .System }}" + _literal(before_system) + "{{ .System }}" + _literal(after_system),
            "{{ else }}" + _literal(start) + "{{ end }}\n",
            "{{- range $i, $message := .Messages }}\n",
            '{{- if eq .Role "user" }}{{ .Content }}' + _literal(after_user) + "\n",
            '{{- else if eq .Role "assistant" }}' + _literal(before_answer) + "{{ .Content }}\n",
            "{{- if gt (len (slice $.Messages $i)) 1 }}" + _literal(plain[2]) + "{{ end }}\n",
            "{{- end }}{{ end }}",
        ]
    )


def _between_messages(template: ChatTemplate, roles: Sequence[str]) -> list[str]:
    """The text before, between and after messages of these roles; empty if some are missing or out of order."""
    contents = [f"MESSAGE{number}X" for number in range(len(roles))]
    messages = [{"role": role, "content": each} for role, each in zip(roles, contents, strict=True)]
    parts = re.split(r"(MESSAGE\dX)", template.render(messages) or "")
    return parts[::2] if parts[1::2] == contents else []


def _literal(text: str) -> str:
    """A Go action that writes `text`. It has no line break, and no quotation mark besides the outer two."""
    escaped = "".join(r"\u0022" if char == '"' else json.dumps(char, ensure_ascii=False)[1:-1] for char in text)
    return '{{ "' + escaped + '" }}' if text else ""

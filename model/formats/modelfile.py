"""The Modelfile with which Ollama imports a GGUF file.

Ollama lets llama.cpp run the Jinja template in a GGUF file, unless it has a template in Go's syntax. So the Modelfile has
none for a chat model, and `without_template_match` keeps Ollama from adding one of its own. For Gemma 4, Ollama ignores any
template, so the file chooses among its built-in formats.

The template and the tokens come from the organiser. They are escaped, so that they cannot add commands to the file.
"""

import math
import re
from collections.abc import Mapping, Sequence
from contextlib import closing

from model.data.chat_template import QUESTION, ChatTemplate
from model.data.system_prompt import default_prompt, without_default_prompt

GGUF_FILE = "model.gguf"
MIN_OLLAMA_VERSION = "0.30.11"
"""Earlier versions ignore the Jinja template for `ollama run` with a prompt, and those before 0.30 ignore it always."""
_PARAMETERS = {"temperature": "temperature", "top_p": "top_p", "min_p": "min_p", "repetition_penalty": "repeat_penalty"}
"""Ollama's names for those of generation_config.json."""
_DEFAULT_CONTEXT_TOKENS = 4096
"""Ollama's context on machines without a large GPU."""
_NO_MATCH = "{# This line keeps Ollama from replacing the template. " + "~" * 200 + " #}\n"
"""None of Ollama's templates has a tilde. Jinja drops the line break after a comment."""
_GEMMA4_TURNS = "<|turn>user\n{}<turn|>\n<|turn>model\n".format(QUESTION["content"])
_GEMMA4_COMMANDS = {
    f"<bos>{_GEMMA4_TURNS}": ["RENDERER gemma4-small", "PARSER gemma4-no-thinking"],
    f"<bos>{_GEMMA4_TURNS}<|channel>thought\n<channel|>": ["RENDERER gemma4-large", "PARSER gemma4-no-thinking"],
    f"<bos><|turn>system\n<|think|>\n<turn|>\n{_GEMMA4_TURNS}": ["RENDERER gemma4-large", "PARSER gemma4"],
}
"""The commands with which Ollama writes each of these prompts."""
_REMEDY = "if you need this, use llama.cpp, which runs the original chat template"


def without_template_match(chat_template: str) -> str:
    """A template that writes the same prompts, for the GGUF file.

    `ollama create` puts one of its built-in templates in the place of a template that is within 100 edits of a known one.
    That would lose a short system prompt, for example.
    """
    return _NO_MATCH + chat_template if chat_template else ""


def modelfile(
    chat_template: str,
    *,
    architecture: str,
    added_begin: str,
    stops: Sequence[str],
    generation: Mapping[str, object],
    sequence_tokens: int,
) -> tuple[str, list[str]]:
    """The text of the file, and warnings about what is lost in Ollama. The file has them as comments.

    Args:
        chat_template: in Jinja; empty for a model that only continues text.
        architecture: llama.cpp's name for the kind of model.
        added_begin: the token that the tokenizer itself puts before each text, if any.
        stops: the tokens that end an answer.
        generation: the content of generation_config.json.
        sequence_tokens: the length of the training sequences.

    Raises:
        DataError: the chat template exceeds the limits of time or memory.
    """
    if architecture == "gemma4":
        commands, warnings = _gemma4_commands(chat_template)
    elif chat_template:
        commands, warnings = [], _begin_warnings(chat_template, added_begin)
    else:
        commands, warnings = ['TEMPLATE """{{ .Prompt }}"""'], []
    lines = [f"FROM ./{GGUF_FILE}", *(f"# {warning}" for warning in warnings), *commands]
    if chat_template:
        lines.append(f"REQUIRES {MIN_OLLAMA_VERSION}")
    if sequence_tokens > _DEFAULT_CONTEXT_TOKENS:
        lines.append(f"PARAMETER num_ctx {sequence_tokens}")
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if stop.isprintable() and '"' not in stop]
    generation = {"repetition_penalty": 1.0, **generation}  # older versions of Ollama have a default of 1.1
    for theirs, ours in _PARAMETERS.items():
        value = generation.get(theirs)
        if type(value) is int or (type(value) is float and math.isfinite(value)):
            lines.append(f"PARAMETER {ours} {value}")
    if type(top_k := generation.get("top_k")) is int:
        lines.append(f"PARAMETER top_k {top_k}")
    return "\n".join(lines) + "\n", warnings


def _gemma4_commands(source: str) -> tuple[list[str], list[str]]:
    """The commands that take the place of a template, and the warnings."""
    with closing(ChatTemplate(without_default_prompt(source))) as template:
        commands = _GEMMA4_COMMANDS.get(template.prompt([QUESTION]) or "")
    if commands is None:
        return [], [f"Ollama always uses Gemma 4's own chat format, and this model has another one; {_REMEDY}"]
    if not (system := default_prompt(source).strip()):
        return commands, []
    # A Modelfile cannot escape quotation marks. Ollama also drops unprintable characters, which could join such marks.
    if '"""' in system or system.endswith('"') or not re.sub("[\n\t]", "", system).isprintable():
        return commands, ["a Modelfile cannot hold this model's system prompt; send it with each request to Ollama"]
    return [*commands, f'SYSTEM """{system}"""'], []


def _begin_warnings(source: str, added_begin: str) -> list[str]:
    with closing(ChatTemplate(source)) as template:
        prompt = template.prompt([QUESTION])
    warning = (
        "Ollama and llama.cpp add a begin-of-text token that the trained conversations did not have; if their answers are "
        "worse, export for transformers"
    )
    return [warning] if prompt and not prompt.startswith(added_begin) else []

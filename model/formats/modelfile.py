"""The Modelfile with which Ollama imports a GGUF file.

Ollama 0.24 does not run the Jinja template in a GGUF file. It uses a built-in template if one is similar, and otherwise
sends the bare prompt. So the Modelfile has a translation (chat_layout.py, go_template.py). Each known difference from the
prompts of training gives a warning. For Gemma 4, Ollama ignores any template, so the file chooses among its built-in ones.

The template and the tokens come from the organiser. They are escaped, so that they cannot add commands to the file.
"""

import math
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import closing

from model.data.chat_template import QUESTION, ChatTemplate
from model.data.reasoning import with_thinking_off
from model.data.system_prompt import default_prompt, without_default_prompt
from model.formats.chat_layout import ChatLayout, chat_layout
from model.formats.go_template import DATE_FIELDS, DATE_PREFIX, go_template, tool_call_tag

GGUF_FILE = "model.gguf"
_PARAMETERS = {"temperature": "temperature", "top_p": "top_p", "min_p": "min_p", "repetition_penalty": "repeat_penalty"}
"""Ollama's names for those of generation_config.json."""
_DEFAULT_CONTEXT_TOKENS = 4096
"""Ollama's context on machines without a large GPU."""
_SYMBOLIC_DATE = "{% macro strftime_now(form) %}{{ form.replace('%', '" + DATE_PREFIX + "') }}{% endmacro %}{{ '' }}"
"""It is put before a template. It ends with an expression, because Jinja drops a line break after a block."""
_GEMMA4_TURNS = "<|turn>user\n{}<turn|>\n<|turn>model\n".format(QUESTION["content"])
_GEMMA4_COMMANDS = {
    f"<bos>{_GEMMA4_TURNS}": ["RENDERER gemma4-small", "PARSER gemma4-no-thinking"],
    f"<bos>{_GEMMA4_TURNS}<|channel>thought\n<channel|>": ["RENDERER gemma4-large", "PARSER gemma4-no-thinking"],
    f"<bos><|turn>system\n<|think|>\n<turn|>\n{_GEMMA4_TURNS}": ["RENDERER gemma4-large", "PARSER gemma4"],
}
"""The commands with which Ollama writes each of these prompts."""
_REMEDY = "if you need this, use llama.cpp, which runs the original chat template"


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
    else:
        template, warnings = _translate(chat_template, added_begin) if chat_template else ("{{ .Prompt }}", [])
        commands = [f'TEMPLATE """{template}"""'] if template else []
    lines = [f"FROM ./{GGUF_FILE}", *(f"# {warning}" for warning in warnings), *commands]
    if sequence_tokens > _DEFAULT_CONTEXT_TOKENS:
        lines.append(f"PARAMETER num_ctx {sequence_tokens}")
    lines += [f'PARAMETER stop "{stop}"' for stop in stops if stop.isprintable() and '"' not in stop]
    generation = {"repetition_penalty": 1.0, **generation}  # Ollama's default is 1.1; transformers has no penalty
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


def _translate(source: str, added_begin: str) -> tuple[str, list[str]]:
    """The template for Ollama, or an empty text if there is none, and the warnings."""
    layout = _layout(source)
    if not {("start", "user"), ("user", "answer")} <= layout.gaps.keys():
        return "", [
            "the chat template cannot be translated for Ollama; add a TEMPLATE to the Modelfile, or use llama.cpp"
        ]
    losses = []
    if "strftime_now" in source:
        symbolic = _layout(_SYMBOLIC_DATE + source)
        if {kinds: _with_date(gap) for kinds, gap in symbolic.gaps.items()} == layout.gaps:
            source = _SYMBOLIC_DATE + source
            layout = symbolic
        else:
            losses.append("Ollama cannot write this template's date or time, so prompts keep that of the export")
    warnings = [f"{loss}; {_REMEDY}" for loss in [*losses, *_layout_losses(layout)]]
    if not layout.gaps["start", "user"].startswith(added_begin):
        warnings.append(
            "Ollama adds a begin-of-text token that the trained conversations did not have; if its answers are worse, "
            "export for transformers"
        )
    without_thinking = _layout(with_thinking_off(source)) if "<think>" in source else None
    for variant in filter(None, (layout, without_thinking)):
        variant.gaps |= {
            kinds: gap.removeprefix(added_begin) for kinds, gap in variant.gaps.items() if "start" in kinds[0]
        }
    return go_template(layout, without_thinking=without_thinking), warnings


def _layout(source: str) -> ChatLayout:
    with closing(ChatTemplate(source)) as template:
        return chat_layout(template)


def _with_date(text: str) -> str:
    """Fill in the fields of the date that Ollama can write."""
    return re.sub(f"{DATE_PREFIX}({'|'.join(DATE_FIELDS)})", lambda found: time.strftime(f"%{found[1]}"), text)


def _layout_losses(layout: ChatLayout) -> list[str]:
    losses = []
    inexact = layout.inexact
    if tag := tool_call_tag(layout):
        losses.append(
            "Ollama can reorder the parameters of tools, and drops schema keywords such as default and minimum"
        )
        if tag in ("{", "[") and layout.gaps_before("call").keys() & {"arguments", "preamble"}:
            losses.append("this template has no tag for tool calls, so Ollama misses those after text or another call")
    elif "tools" in inexact or ("start+tools", "user") in layout.gaps:
        losses.append("tools do not work in Ollama, because this template's format for them cannot be translated")
        inexact = [subject for subject in inexact if subject != "tools"]
    if inexact:
        losses.append(f"Ollama's prompts differ from those of training for: {', '.join(inexact)}")
    return losses

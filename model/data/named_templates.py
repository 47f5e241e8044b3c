"""Joins the named chat templates of a model into the one template of a run.

`transformers` takes the template `tool_use` for a conversation with tools, and `default` for all others. The joined
template makes that choice itself. So it also works in programs that know only one template, and the run's system prompt
and thinking mode apply to both parts. Templates with other names are used only if a user names them; exports keep them.
"""

from collections.abc import Mapping

_IF_TOOLS = "{% if tools %}{# tool_use #}\n"
"""Jinja drops the line break after a comment or a block, and then reads the next line as the first of a template."""
_ALWAYS = "{% if true %}{# tool_use #}\n"
_PART_END = "{{ '' }}"
"""Keeps Jinja from dropping the spaces before the next block."""


def as_one_template(templates: Mapping[str, str]) -> str:
    """The template for all conversations; empty if there is neither `default` nor `tool_use`."""
    default = templates.get("default", "")
    tool_use = templates.get("tool_use", "")
    if not default or tool_use in ("", default, _for_tools(default)):
        return default or tool_use
    # Jinja drops a line break at the end of a template.
    with_tools, without = (part.removesuffix("\n") + _PART_END for part in (tool_use, default))
    return _IF_TOOLS + with_tools + "{% else %}\n" + without + "{% endif %}"


def as_named_templates(chat_template: str, pretrained: Mapping[str, str]) -> dict[str, str]:
    """The `pretrained` templates of a model, with a run's template in place of those that it was joined from."""
    tool_use = {"tool_use": _for_tools(chat_template)} if "tool_use" in pretrained else {}
    return {**pretrained, "default": chat_template, **tool_use}


def _for_tools(chat_template: str) -> str:
    return chat_template.replace(_IF_TOOLS, _ALWAYS)

"""The parts of the reference pages that come from the program: its help texts, its settings, its files and its docstrings."""

import html
import inspect
import re
from collections.abc import Iterable, Iterator
from typing import Any, Literal, get_args, get_origin

import typer
from pydantic.fields import FieldInfo

import llm_node
from llm_node.cli.app import app
from llm_node.cli.commands.join import ENVIRONMENT_PREFIX
from llm_node.cli.help import option_sections, usage
from node.storage import layout
from protocol.run.manifest import InnerSpec, ModelSpec, PipelineSpec, Section, SyncSpec
from tests import ROOT
from tests.families.table import FAMILIES

SETTABLE: dict[str, type[Section]] = {
    "inner": InnerSpec,
    "sync": SyncSpec,
    "pipeline": PipelineSpec,
    "model": ModelSpec,
}
"""The sections of the manifest that `--set` can change."""


def command_contexts() -> dict[str, typer.Context]:
    """Each command by its name, such as `service install`, in the order of `--help`."""

    def walk(command: Any, context: typer.Context) -> Iterator[typer.Context]:
        if not hasattr(command, "commands"):
            yield context
        for name, child in getattr(command, "commands", {}).items():
            yield from walk(child, typer.Context(child, context, info_name=name, **child.context_settings))

    program = typer.main.get_command(app)
    contexts = walk(program, typer.Context(program, info_name="llm-node"))
    return {context.command_path.removeprefix("llm-node "): context for context in contexts}


def join_variables() -> dict[str, str]:
    """The option of `join` for each environment variable."""
    options = command_contexts()["join"].command.params
    return {f"{ENVIRONMENT_PREFIX}_{option.name}".upper(): option.opts[0] for option in options if not option.hidden}  # type: ignore[attr-defined]


def choices(field: FieldInfo) -> list[Any]:
    """The values that a setting lists by name."""
    kinds = field.annotation, *get_args(field.annotation)
    return [value for kind in kinds if get_origin(kind) is Literal for value in get_args(kind)]


def commands() -> str:
    """A table of the commands, and a section for each. An option that several commands share is described once."""
    contexts = command_contexts()
    summaries = [
        (
            f"[`{name}`](#{name.replace(' ', '-')})",
            _inline(inspect.cleandoc(context.command.help or "").split("\n\n")[0]),
        )
        for name, context in contexts.items()
    ]
    blocks = [_table(("command", "what it does"), summaries)]
    described_in: dict[tuple[str, str], str] = {}
    for name, context in contexts.items():
        blocks += [f"## {name}", f"```text\n{usage(context)}\n```", _escaped(context.command.help or "")]
        rows = []
        for flags, text in (row for section in option_sections(context).values() for row in section):
            first = described_in.setdefault((flags, text), name)
            meaning = _inline(text) if first == name else f"As for [`{first}`](#{first.replace(' ', '-')})."
            rows.append((", ".join(f"`{part}`" for part in flags.replace("|", "`/`").split(", ")), meaning))
        blocks.append(_table(("option", "meaning"), rows))
    return "\n\n".join(blocks)


def settings() -> str:
    """A section for each part of the manifest that `--set` can change."""
    blocks = []
    for name, section in SETTABLE.items():
        rows = [
            (f"`{name}.{key}`", _default(field), _inline(field.description or "") + _listed(choices(field)))
            for key, field in section.model_fields.items()
        ]
        blocks += [f"## {name}", _escaped(section.__doc__ or ""), _table(("setting", "default", "meaning"), rows)]
    return "\n\n".join(blocks)


def variables() -> str:
    """The table of the variables that stand for options of `join`."""
    return _table(("variable", "option"), ((f"`{name}`", f"`{option}`") for name, option in join_variables().items()))


def files(class_name: str) -> str:
    """The table of the names in one class of layout.py, each with the comment beside it."""
    source = inspect.getsource(getattr(layout, class_name))
    rows = re.findall(r'^    [A-Z_]+ = "(.+?)"(?:  # (.*))?$', source, re.MULTILINE)
    return _table(("name", "content"), ((f"`{name}`", _inline(comment)) for name, comment in rows))


def api() -> str:
    """A section for each name of `llm_node`. griffe reads the source, because the callbacks import optional packages."""
    import griffe

    package = griffe.load("llm_node", search_paths=[ROOT], docstring_parser="google", allow_inspection=False)
    blocks = []
    for name in sorted(llm_node.__all__, key=lambda name: name != "Swarm"):
        item = package[name]
        blocks += [f"## {name}", *_documented(item)]
        members = {} if item.is_function else item.all_members
        for key, member in members.items():
            if member.docstring and not key.startswith(("_", "on_")):  # a trainer calls the hooks `on_…`
                blocks += [f"### {name}.{key}", *_documented(member)]
    return "\n\n".join(blocks)


def _documented(item: Any) -> Iterator[str]:
    """The signature and the docstring of a griffe object."""
    if not item.is_attribute and (item.is_function or item.parameters):
        yield f"```python\n{item.name}({_parameters(item.parameters)})\n```"
    for section in item.docstring.parse(warnings=False):
        if isinstance(section.value, str):
            yield _escaped(section.value)
        else:
            rows = [
                (f"`{getattr(row, 'name', '') or row.annotation}`", _inline(row.description)) for row in section.value
            ]
            yield _table((section.kind.value, "meaning"), rows)


def _parameters(parameters: Iterable[Any]) -> str:
    lines: list[str] = []
    for parameter in parameters:
        if parameter.kind.name == "keyword_only" and "*" not in lines:
            lines.append("*")
        if parameter.kind.name == "var_keyword":
            lines.append(f"**{parameter.name}")
        elif parameter.name != "self":
            default = "" if parameter.default is None else f" = {parameter.default}"
            lines.append(f"{parameter.name}: {parameter.annotation}{default}")
    return ", ".join(lines) if len(lines) <= 3 else "\n" + "".join(f"    {line},\n" for line in lines)


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "chosen for the run"
    value = field.get_default(call_default_factory=True)
    return "" if value in (None, {}) else f"`{str(value).lower()}`"


def _listed(values: list[Any]) -> str:
    return f" Values: {', '.join(f'`{value}`' for value in values)}." if len(values) > 1 else ""


def _table(head: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def _inline(text: str) -> str:
    """Text for a cell of a table."""
    return " ".join(_escaped(text).split()).replace("|", "\\|")


def _escaped(text: str) -> str:
    """Help is Markdown already. But outside of code, its angle brackets would be taken for HTML."""
    parts = inspect.cleandoc(text).split("`")
    parts[::2] = [html.escape(part, quote=False).replace("] [", "] &#91;") for part in parts[::2]]
    return "`".join(parts)


def families() -> str:
    """The tested families of models, as one paragraph."""
    titles = (row.title + " (no GGUF)" * (not row.has_gguf) for row in FAMILIES.values())
    return "; ".join(sorted(titles, key=str.casefold)) + "."

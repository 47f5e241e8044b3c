"""Writes the text of `--help`, so that it can be read in a terminal of 80 columns.

Typer's own table gives the flags, the negative flags and the types a column each, and cuts off what does not fit.

Options come first unless they name a section with `rich_help_panel`. So give a section to each option of a large
command that a beginner does not need. app.py has the sections of the commands.
"""

import inspect
import shutil
import textwrap
from collections.abc import Iterable
from typing import Any

from typer.core import TyperArgument, TyperCommand, TyperGroup, TyperOption

MAX_COLUMNS = 100
"""Longer lines are hard to read, also in a wide terminal."""
_MIN_COLUMNS = 60
_TEXT_COLUMN = 26
"""Descriptions begin here at the latest. A longer name gets a line of its own."""

Sections = dict[str, list[tuple[str, str]]]
"""Names with their descriptions, under each heading."""


class CommandWithHelp(TyperCommand):
    """A command with our help text."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write(_help_text(ctx, option_sections(ctx)))


class GroupWithHelp(TyperGroup):
    """A group of commands with our help text."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        sections: Sections = {}
        commands: dict[str, Any] = dict(self.commands)
        for name, command in commands.items():
            summary = _paragraphs(command.help)[0]
            sections.setdefault(section_of(command) or "Commands", []).append((name, summary))
        formatter.write(_help_text(ctx, sections | option_sections(ctx)))


def option_sections(context: Any) -> Sections:
    """The arguments and options of the context's command, the most important first. The documentation site shows them too."""
    sections: Sections = {"Arguments": [], "Options": []}
    for parameter in context.command.params:
        if parameter.hidden:
            continue
        if isinstance(parameter, TyperArgument):
            sections["Arguments"].append((_argument_name(parameter), _description(parameter)))
        else:
            row = _option_name(parameter, context), _description(parameter)
            sections.setdefault(section_of(parameter) or "Options", []).append(row)
    return {heading: rows for heading, rows in sections.items() if rows}


def usage(context: Any) -> str:
    """The usage line of a command, such as `llm-node export [OPTIONS] FOLDER`."""
    if isinstance(context.command, TyperGroup):
        return f"{context.command_path} COMMAND [OPTIONS]"
    arguments = [param for param in context.command.params if isinstance(param, TyperArgument)]
    names = [_argument_name(param) if param.required else f"[{_argument_name(param)}]" for param in arguments]
    return " ".join([context.command_path, "[OPTIONS]", *names])


def section_of(item: Any) -> str | None:
    """The heading of an option or a command. Without one, typer may leave a placeholder object in this attribute."""
    return item.rich_help_panel if isinstance(item.rich_help_panel, str) else None


def _argument_name(argument: TyperArgument) -> str:
    return argument.metavar or str(argument.name).upper()


def _option_name(option: Any, context: Any) -> str:
    flags = ", ".join([*option.opts, *option.secondary_opts])
    if option.is_flag:
        return flags
    if option.metavar:
        return f"{flags} {option.metavar}"
    kind = option.get_help_record(context)[0].rpartition(option.opts[-1])[2].strip(" <>[]").lower()
    if "|" in kind:
        return f"{flags} {kind}"
    return f"{flags} {'NUMBER' if kind.startswith(('int', 'float')) else option.opts[0].split('-')[-1].upper()}"


def _description(parameter: TyperArgument | TyperOption) -> str:
    """The help of an option or argument, and its default."""
    text, default = parameter.help or "", parameter.default
    if parameter.envvar:
        text += f" [environment: {parameter.envvar}]"
    if parameter.required:
        return f"{text} [required]"
    if isinstance(default, bool):
        flags = parameter.opts if default else parameter.secondary_opts
        default = flags[0] if flags else None
    if default in (None, "") or "[default:" in text:
        return text
    return f"{text} [default: {f'{default:g}' if isinstance(default, float) else default}]"


def _help_text(context: Any, sections: Sections) -> str:
    columns = max(_MIN_COLUMNS, min(shutil.get_terminal_size().columns, MAX_COLUMNS)) - 1
    blocks = [[f"Usage: {usage(context)}"]]
    blocks += [_wrap(text, columns) for text in _paragraphs(context.command.help)]
    indent = min(_TEXT_COLUMN, max((len(name) + 4 for rows in sections.values() for name, _ in rows), default=0))
    blocks += [[f"{heading}:", *_table(rows, columns, indent=indent)] for heading, rows in sections.items()]
    blocks += [_wrap(text, columns) for text in _paragraphs(context.command.epilog)]
    return "\n\n".join("\n".join(lines) for lines in blocks) + "\n"


def _table(rows: Iterable[tuple[str, str]], columns: int, *, indent: int) -> list[str]:
    lines = []
    for name, text in rows:
        head = f"  {name}  "
        if len(head) > indent:
            lines.append(head.rstrip())
            head = ""
        for line in _wrap(text, columns - indent):
            lines.append(head.ljust(indent) + line)
            head = ""
    return lines


def _paragraphs(markdown: str | None) -> list[str]:
    return [" ".join(part.split()) for part in inspect.cleandoc(markdown or "").replace("**", "").split("\n\n") if part]


def _wrap(text: str, columns: int) -> list[str]:
    """Lines break only at spaces, so that the name of an option stays whole."""
    return textwrap.wrap(text, columns, break_on_hyphens=False, break_long_words=False) or [""]

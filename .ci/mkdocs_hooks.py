"""Gives the documentation site the layout of the repository, and writes its page of commands.

The top-level documents are at the top of the site, and all others are below docs/. So a relative link that works on
GitHub also works on the site, and no link is rewritten.
"""

import html
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

_ROOT = Path(__file__).parents[1]
_TOP_LEVEL = ("README.md", "SECURITY.md", "CHANGELOG.md", "CONTRIBUTING.md", "LICENSE", "constraints.txt")
"""The files outside docs/ that a page may link to."""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Move the files of docs/ one level down, and add the top-level files."""
    of_docs = [file for file in files if file.src_dir == config.docs_dir]
    for file in of_docs:
        files.remove(file)
    for path in (*_TOP_LEVEL, *(f"docs/{file.src_uri}" for file in of_docs if "__pycache__" not in file.src_uri)):
        files.append(File(path, str(_ROOT), config.site_dir, config.use_directory_urls))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Append the help of all commands to docs/reference/commands.md."""
    if page.file.src_uri != "docs/reference/commands.md":
        return markdown
    sys.path.insert(0, str(_ROOT))
    from llm_node.cli.app import app

    program = typer.main.get_command(app)
    return "\n\n".join([markdown, *_sections(program, typer.Context(program, info_name="llm-node"))])


def _sections(group: Any, parent: typer.Context) -> Iterator[str]:
    """The paragraphs for each command of a group."""
    from llm_node.cli.help import option_sections, usage

    for name, command in group.commands.items():
        context = typer.Context(command, parent, info_name=name, **command.context_settings)
        if hasattr(command, "commands"):
            yield from _sections(command, context)
            continue
        yield f"## {context.command_path.removeprefix('llm-node ')}"
        yield f"```text\n{usage(context)}\n```"
        yield _markdown(command.help)
        for heading, rows in option_sections(context).items():
            yield f"**{heading}**"
            yield "\n".join(f"- `{flags}` {' '.join(_markdown(text).split())}" for flags, text in rows)
        yield _markdown(command.epilog or "")


def _markdown(text: str) -> str:
    """Help is Markdown already. But outside of code, its brackets would be taken for HTML or links."""
    parts = inspect.cleandoc(text).split("`")
    parts[::2] = [html.escape(part, quote=False).replace("[", "&#91;") for part in parts[::2]]
    return "`".join(parts)

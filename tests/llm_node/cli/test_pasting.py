"""Commands in messages work when they are pasted into a shell."""

import ast
import io
import re
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from rich.console import Console

from llm_node.cli.app import app
from llm_node.cli.pasting import pasteable
from llm_node.cli.printing import print_message
from node.events import NodeEvent
from protocol.errors import DataError
from protocol.identity import Identity
from tests import ROOT
from tests.llm_node.cli.runner import done, invoke
from tests.model.data.reading.files import read, turns, written
from tests.node.homes import History


def test_a_printed_command_acts_on_the_same_home(tmp_path: Path) -> None:
    home = tmp_path / "Ann's 100% $home"
    program, *arguments = shlex.split(done("pause", "--home", home).split("`")[1])
    assert (program, arguments[0]) == ("llm-node", "resume")
    assert (home / "pause").exists()
    done(*arguments)
    assert not (home / "pause").exists()


@pytest.mark.parametrize("given", [[], ["--run=first"]])
def test_a_printed_command_acts_on_the_same_run_after_a_later_one(tmp_path: Path, given: list[str]) -> None:
    history = History(tmp_path)
    history.add("first", organiser=Identity.load_or_create(history.home.identity))
    done("amend", "--home", tmp_path, *given)
    _, _, *options = shlex.split(pasteable("`llm-node export`").strip("`"))
    history.add("second")
    assert options == ["--home", str(tmp_path), "--run", history.folders["first"].name[:12]]
    assert done("amend", *options).startswith("first ")


@pytest.mark.parametrize(
    ("text", "added"),
    [
        ("`llm-node revoke KEY`", "--home /h --run mine"),
        ("`llm-node identity backup FILE`", "--home /h"),
        ("`llm-node export FOLDER --run other`", "--home /h"),
        ("`llm-node bootstrap`", "--home /h --run mine"),
        ("`llm-node bootstrap MANIFEST`", "--home /h"),
        ("`llm-node demo --seed 2`", ""),
        ("`llm-node limits --help`", ""),
        ("for volunteers: llm-node join --peer LINK", ""),
    ],
)
def test_only_options_that_a_command_has_and_lacks_are_added(tmp_path: Path, text: str, added: str) -> None:
    invoke("checkpoints", "--home", tmp_path, "--run", "mine")
    expected = f"{text[:-1]} {added}`" if added else text
    assert pasteable(text).replace(str(tmp_path), "/h") == expected


def test_the_program_is_named_so_that_the_shell_finds_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "my venv" / "llm-node"
    program.parent.mkdir()
    program.touch(mode=0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["my venv/llm-node"])
    assert pasteable("`llm-node demo`") == f"`'{program}' demo`"
    monkeypatch.setenv("PATH", str(program.parent))
    assert pasteable("`llm-node demo`") == "`llm-node demo`"
    monkeypatch.setattr(sys, "argv", [str(ROOT / "llm_node" / "__main__.py")])
    assert pasteable("`llm-node demo`") == f"`{shlex.quote(sys.executable)} -m llm_node demo`"


@pytest.mark.parametrize("heading", ["agent", "Agent's\n`best` $reply", "--x", "`llm-node ... ; rm x`", "a\\'; rm x"])
def test_the_command_for_an_unclear_table_is_the_users_own_with_the_columns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, heading: str
) -> None:
    table = written(tmp_path / "my table.csv", f'customer,"{heading}"\nHi,Hello\n')
    given = ["train", "--model", "1m", "--data", str(table), f"--home={tmp_path}"]
    monkeypatch.setattr(sys, "argv", ["llm-node", *given])
    with pytest.raises(DataError) as caught:
        read(table)
    program, *arguments = shlex.split(re.findall("`(llm-node .*?)`", pasteable(str(caught.value)))[0])
    assert [program, *arguments[:-1]] == ["llm-node", *given, "--prompt-column", "customer", "--answer-column"]
    assert turns(read(table, arguments[-1], prompts=["customer"])[0][0]) == ["user: Hi", "*assistant: Hello"]


@pytest.mark.parametrize("added", ["; rm x", "--home /x", "--answer-column $(rm x)", "--answer-column 'a'; rm 'x'"])
def test_a_file_name_cannot_add_to_the_users_own_command(added: str) -> None:
    message = f"skipped 1 file (`llm-node ... {added}`.doc)"
    assert pasteable(message).endswith(f" ... {added}`.doc)")


def test_a_narrow_terminal_does_not_break_a_command() -> None:
    output = io.StringIO()
    command = "`llm-node demo --tokens 1M --dir run --seed 1`"
    print_message(
        Console(file=output, force_terminal=True, width=30),
        NodeEvent(name="notice", level="info", text=f"Watch it with {command}"),
    )
    assert command in output.getvalue()


def messages(node: ast.AST) -> Iterator[str]:
    """The strings in some code, with 1 for each value in an f-string. Docstrings and help texts are left out."""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.keyword(arg="help"):
            pass
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "1" for part in parts)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from messages(child)


@pytest.mark.slow
def test_every_command_in_a_message_is_complete() -> None:
    files = [
        path
        for package in ("llm_node", "node", "bootstrap", "protocol", "model")
        for path in (ROOT / package).rglob("*.py")
    ]
    texts = [text for path in files if path.name != "pasting.py" for text in messages(ast.parse(path.read_text()))]
    commands = {found for text in texts for found in re.findall("`llm-node ([^`]+)`", text) if "--help" not in found}
    assert len(commands) > 20
    program = typer.main.get_command(app)
    for line in commands:
        if line.startswith("..."):  # the user's own command
            continue
        words = ["1" if word.isupper() else word for word in shlex.split(line)]
        command: Any = program
        while hasattr(command, "commands"):
            command = command.commands[words.pop(0)]
        command.make_context(line, words)  # raises an error for unknown options and missing values

"""Help, version and usage messages of all commands."""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from llm_node.cli.app import app
from tests.llm_node.cli.runner import done, invoke


def commands_below(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    yield words, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from commands_below(subcommand, (*words, name))


COMMANDS = dict(commands_below(typer.main.get_command(app)))


@pytest.fixture(autouse=True)
def eighty_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_the_help_of_every_command_can_be_read_at_80_columns(words: tuple[str, ...]) -> None:
    shown = done(*words, "--help")
    command = COMMANDS[words]
    assert shown.startswith("Usage: ")
    assert max(map(len, shown.splitlines())) < 80
    assert not re.search(r"<(bool|str|int|float|path)|x>=|<=x", shown), "Python's types mean nothing to a user"
    assert max(len(line) - len(line.lstrip()) for line in shown.splitlines()) <= 26, "descriptions are wide"
    text = " ".join(shown.split())
    assert " ".join(command.help.split()) in text
    for parameter in command.params:
        if not parameter.hidden:
            assert parameter.help, f"{parameter.name} has no help"
            assert " ".join(parameter.help.split()) in text, "no word is cut"
        if parameter.param_type_name == "option" and not parameter.hidden:
            assert f"\n  {', '.join([*parameter.opts, *parameter.secondary_opts])}" in shown
    for name in getattr(command, "commands", {}):
        assert f"\n  {name} " in shown


@pytest.mark.parametrize(
    ("command", "needed", "rare"),
    [
        ("train", ["--model", "--data", "--lora", "--output", "--epochs"], ["--set", "--listen", "--heldout-tokens"]),
        ("init", ["--model", "--data", "--lora", "--epochs"], ["--weights", "--stages", "--max-chars"]),
        ("train", ["--prompt-column", "--answer-column", "--memorize"], ["--wandb"]),
        ("join", ["--peer", "--name"], ["--announce", "--precision", "--noise"]),
    ],
)
def test_the_options_that_a_beginner_needs_come_first(command: str, needed: list[str], rare: list[str]) -> None:
    first_section = done(command, "--help").partition("\nOptions:")[2].partition("\n\n")[0]
    first = set(re.findall(r"^  (--[\w-]+)", first_section, flags=re.MULTILINE))
    assert first >= set(needed)
    assert not first & set(rare)


def test_the_help_groups_the_commands_and_begins_with_the_main_ones() -> None:
    shown = done("--help")
    assert re.findall(r"^  (\w+) ", shown, flags=re.MULTILINE)[:4] == ["train", "join", "bootstrap", "status"]
    assert "Commands:" not in shown, "every command has a section"


def test_the_help_names_the_values_and_defaults_of_options() -> None:
    text = " ".join(done("train", "--help").split())
    for part in (
        "--epochs NUMBER",
        "--train-on answers|all",
        "[default: answers]",
        "[default: --compile]",
        "[required]",
    ):
        assert part in text
    assert "--script" not in done("join", "--help")


def test_the_version_is_that_of_the_package() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert done("--version") == f"llm-node {project['version']}\n"


@pytest.mark.parametrize(
    "arguments",
    [
        ["fly"],
        ["init", "--colour", "blue"],
        ["join", "--rounds", "many"],
        ["export"],
        ["demo", "--seed", "-1"],
        ["generate", "--top-p", "0"],
        ["generate", "--max-tokens", "0"],
        ["status", "--peer", "x", "--timeout", "-1"],
        ["init", "--seed", "-1"],
        ["init", "--max-chars", "-1"],
    ],
    ids=" ".join,
)
def test_wrong_options_end_with_exit_code_2_and_a_usage_message(arguments: list[str]) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    assert "Usage" in result.stderr

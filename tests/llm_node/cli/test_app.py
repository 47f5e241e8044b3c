"""Help, version and usage messages of all commands."""

import tomllib
from pathlib import Path

import pytest
import typer

from llm_node.cli.app import app
from tests.llm_node.cli.runner import done, invoke

COMMANDS = [
    ["init"],
    ["bootstrap"],
    ["train"],
    ["join"],
    ["doctor"],
    ["estimate"],
    ["status"],
    ["generate"],
    ["chat"],
    ["evaluate"],
    ["export"],
    ["limits"],
    ["pause"],
    ["resume"],
    ["runs"],
    ["service"],
    ["service", "install"],
    ["service", "status"],
    ["service", "remove"],
    ["demo"],
    ["plan"],
    ["relay"],
    ["invite"],
    ["revoke"],
    ["amend"],
    ["mirror"],
    ["checkpoints"],
    ["rollback"],
    ["finish"],
    ["identity"],
    ["identity", "show"],
    ["identity", "backup"],
    ["identity", "restore"],
]


def test_the_list_of_commands_above_is_complete() -> None:
    group = typer.main.get_command(app)
    names = set(group.commands)  # type: ignore[attr-defined]
    assert names == {command[0] for command in COMMANDS}


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_every_command_has_a_help_text(command: list[str]) -> None:
    shown = done(*command, "--help")
    assert "Usage" in shown
    assert len(shown.splitlines()) > 5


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
        ["demo", "--peers", "0"],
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

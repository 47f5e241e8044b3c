"""Runs commands in the process of the test."""

import functools
from unittest import mock

from typer.main import get_command
from typer.testing import CliRunner, Result

from llm_node.cli.app import app
from protocol.errors import UserError

_get_command = functools.cache(get_command)  # typer would build the options of all commands again for each call


def invoke(*arguments: object) -> Result:
    with mock.patch("typer.testing._get_command", _get_command):
        return CliRunner().invoke(app, [str(argument) for argument in arguments])


def done(*arguments: object) -> str:
    """Run a command that must succeed, and return its standard output."""
    result = invoke(*arguments)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


def refused(*arguments: object) -> str:
    """Run a command that must fail, and return its error message."""
    result = invoke(*arguments)
    assert isinstance(result.exception, UserError), (result.output, result.exception)
    assert "\n" not in str(result.exception)
    assert result.stdout == ""
    return str(result.exception)

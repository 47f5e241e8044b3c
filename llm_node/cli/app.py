"""The `llm-node` application, which registers the commands of llm_node/cli/commands/."""

import tempfile
from collections.abc import Callable
from typing import Annotated, Any

import typer

from llm_node.cli.commands.amend import amend
from llm_node.cli.commands.controls import checkpoints, finish, invite, revoke, rollback, start
from llm_node.cli.commands.demo import demo
from llm_node.cli.commands.doctor import doctor
from llm_node.cli.commands.estimate import estimate
from llm_node.cli.commands.evaluate import evaluate
from llm_node.cli.commands.export import export
from llm_node.cli.commands.identity import identity_backup, identity_restore, identity_show
from llm_node.cli.commands.join import ENVIRONMENT_PREFIX, JoinCommand, join
from llm_node.cli.commands.limits import limits, pause, resume
from llm_node.cli.commands.mirror import mirror
from llm_node.cli.commands.organiser import bootstrap, init
from llm_node.cli.commands.plan import plan
from llm_node.cli.commands.relay import relay
from llm_node.cli.commands.runs import runs
from llm_node.cli.commands.service import service_install, service_remove, service_status
from llm_node.cli.commands.status import status
from llm_node.cli.commands.train import train
from llm_node.cli.commands.trained_model import chat, generate
from llm_node.cli.config_file import CommandWithConfig
from llm_node.cli.help import CommandWithHelp, GroupWithHelp
from llm_node.cli.output import say
from llm_node.cli.pasting import learn_commands
from protocol.errors import UserError
from protocol.run.manifest_file import describe_fields
from protocol.version import VERSION

app = typer.Typer(
    cls=GroupWithHelp,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Train one language model together with other volunteers: peer to peer, no central trainer.",
)
_MACHINE_SECTION = "Manage this machine"
_SECTIONS: dict[str, list[Callable[..., None]]] = {
    "Start here": [train, join, bootstrap, status, demo],
    "Use the model": [chat, generate, evaluate, export],
    "Prepare a run": [init, estimate, plan, relay],
    "Manage your run": [invite, revoke, start, amend, mirror, finish, checkpoints, rollback],
    _MACHINE_SECTION: [doctor, limits, pause, resume, runs],
}
"""All commands, in the order of `--help`."""
_SETTINGS: dict[object, dict[str, Any]] = {
    train: {"cls": CommandWithConfig},
    init: {"epilog": describe_fields()},
    join: {"cls": JoinCommand, "context_settings": {"auto_envvar_prefix": ENVIRONMENT_PREFIX}},
}
for section, commands in _SECTIONS.items():
    for command in commands:
        app.command(rich_help_panel=section, **{"cls": CommandWithHelp, **_SETTINGS.get(command, {})})(command)

identity_app = typer.Typer(
    cls=GroupWithHelp, no_args_is_help=True, help="Show this peer's id, and back up or restore its key."
)
identity_app.command("show", cls=CommandWithHelp)(identity_show)
identity_app.command("backup", cls=CommandWithHelp)(identity_backup)
identity_app.command("restore", cls=CommandWithHelp)(identity_restore)
app.add_typer(identity_app, name="identity", rich_help_panel=_MACHINE_SECTION)

service_app = typer.Typer(
    cls=GroupWithHelp, no_args_is_help=True, help="Keep a node running in the background, with systemd or launchd."
)
service_app.command("install", cls=CommandWithHelp, context_settings={"ignore_unknown_options": True})(service_install)
service_app.command("status", cls=CommandWithHelp)(service_status)
service_app.command("remove", cls=CommandWithHelp)(service_remove)
app.add_typer(service_app, name="service", rich_help_panel=_MACHINE_SECTION)


def _show_version(is_requested: bool) -> None:
    if is_requested:
        say(f"llm-node {VERSION}")
        raise typer.Exit


@app.callback()
def options_of_all_commands(
    context: typer.Context,
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Handle the options of the program itself, and check that temporary files can be written."""
    learn_commands(context.command)
    try:
        tempfile.gettempdir()  # torch and our sockets would fail later, each with another error
    except FileNotFoundError:
        raise UserError(
            "cannot write temporary files in /tmp or elsewhere; free some space, or set TMPDIR to a writable folder"
        ) from None

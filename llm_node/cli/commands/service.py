"""`llm-node service`: the subcommands that keep a node running in the background (llm_node/service/)."""

import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from llm_node.cli.commands.join import ENVIRONMENT_PREFIX
from llm_node.cli.commands.limits import save_limit_options
from llm_node.cli.commands.relay import organiser_ids
from llm_node.cli.options import HomeOption, link_and_addresses, network_options, page_address, relay_addresses
from llm_node.cli.output import say
from llm_node.service.launchd import Launchd
from llm_node.service.manager import Job, ServiceManager, Step, apply_steps, inherited_variables
from llm_node.service.systemd import Systemd
from node.limits.settings import Limits
from protocol.errors import UserError

if TYPE_CHECKING:
    from node.storage.home import Home

DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only show the files and commands.")]


def service_install(
    context: typer.Context,
    command: Annotated[
        list[str],
        typer.Argument(
            metavar="COMMAND...", help="`join`, `bootstrap` or `relay` with its options, such as: join --peer LINK"
        ),
    ],
    dry_run: DryRunOption = False,
    home: HomeOption = None,
) -> None:
    """Run `join`, `bootstrap` or `relay` in the background: now, after each start of the machine, and after a failure."""
    from node.storage.home import Home
    from protocol.identity import hold_identity

    parsed = _parse(context, command)
    place = Home.named(home) if dry_run else Home.at(home)
    manager = _manager(place)
    job = _job(parsed, place)
    if dry_run:
        hidden = replace(job, variables=dict.fromkeys(job.variables, "HIDDEN"))
        _show(manager.install_steps(hidden))
        return
    if manager.file.exists():
        raise UserError("this home already has a service; to change it, first use `llm-node service remove`")
    with hold_identity(place.identity):  # fails if the node already runs in a terminal
        if parsed.info_name == "join":
            save_limit_options(parsed, place)
    _apply(manager.install_steps(job))
    say(f"Installed and started {manager.file}, with these variables: {', '.join(job.variables)}")
    say("`llm-node service status` shows whether it runs.", _log_line(manager))


def service_status(home: HomeOption = None) -> None:
    """Show whether the service is running. The exit code is 0 only if it is."""
    manager = _installed(home)
    is_running, state = manager.state()
    say(f"{manager.file}: {state}", _log_line(manager))
    raise typer.Exit(0 if is_running else 1)


def service_remove(dry_run: DryRunOption = False, home: HomeOption = None) -> None:
    """Stop the node, and remove its service. The home with the key and the checkpoints stays."""
    manager = _installed(home)
    if dry_run:
        _show(manager.remove_steps())
        return
    _apply(manager.remove_steps())
    say(f"Stopped and removed {manager.file}")


def _manager(home: Home) -> ServiceManager:
    return Launchd(home.root) if sys.platform == "darwin" else Systemd(home.root)


def _installed(home: Path | None) -> ServiceManager:
    from node.storage.home import Home

    place = Home.at(home, any_format=True)  # the service of an older version must be removable
    manager = _manager(place)
    if not manager.file.exists():
        raise UserError(f"{place.root} has no service; `llm-node service install join --peer LINK` makes one")
    return manager


def _parse(context: typer.Context, command: list[str]) -> Any:
    """The context that the command would get. Their own parsers report wrong options."""
    name, *arguments = command
    if name not in ("join", "bootstrap", "relay"):
        raise UserError("a service runs join, bootstrap or relay, as in `llm-node service install join --peer LINK`")
    root: Any = context.find_root()
    return root.command.commands[name].make_context(name, arguments, parent=root)


def _job(parsed: Any, home: Home) -> Job:
    """Check the options, and make the job. It has no limits, because `join` would write them over later changes."""
    values = parsed.params
    link, addresses = link_and_addresses(values.get("peer"))
    network_options(addresses, None, values["announce"], port=0)
    page_address(values.get("http"))
    relay_addresses(values.get("relay"), listen=values["listen"])
    organiser_ids(values.get("organiser", []))
    if parsed.info_name == "join" and not addresses and link is None and not home.runs():
        raise UserError(f"{home.root} holds no run to continue; name one with --peer LINK")
    continues = not values.get("manifest") and bool(home.runs())
    if parsed.info_name == "bootstrap" and link is not None:
        raise UserError("other users could read the invitation link in a bootstrap service; leave it out")
    if parsed.info_name == "bootstrap" and not (continues or os.path.isfile(values["manifest"] or "")):
        raise UserError("a bootstrap service needs a run; name the manifest that `llm-node init` wrote")
    peers = ["".join(peer.split()) for peer in values["peer"] or []] if parsed.info_name == "join" else []
    left_out = {"home", *Limits.model_fields, *(["peer"] if peers else [])}
    arguments = [sys.executable, "-P", "-m", "llm_node", parsed.info_name, f"--home={home.root}"]
    for parameter in parsed.command.params:
        if parameter.name not in left_out and parsed.get_parameter_source(parameter.name).name != "DEFAULT":
            arguments += _words(parameter, values[parameter.name])
    variables = inherited_variables() | ({f"{ENVIRONMENT_PREFIX}_PEER": " ".join(peers)} if peers else {})
    if not all(word.isprintable() for word in (*arguments, *variables.values())):
        raise UserError(
            "the options, paths and environment variables of a service must be printable text; choose others"
        )
    return Job(arguments=arguments, variables=variables)


def _words(parameter: Any, value: Any) -> list[str]:
    """A parsed option as arguments again. Paths become absolute, because a service starts in another folder."""
    if value is None:
        return []
    if isinstance(value, bool):
        return list(parameter.opts if value else parameter.secondary_opts)[:1]
    if isinstance(value, list | tuple):
        return [word for item in value for word in _words(parameter, item)]
    if parameter.name == "manifest":
        return [os.path.abspath(value)]
    return [f"{parameter.opts[0]}={value.expanduser().absolute() if isinstance(value, Path) else value}"]


def _show(steps: list[Step]) -> None:
    say(*(f"Would {step.describe()}" for step in steps))


def _apply(steps: list[Step]) -> None:
    for warning in apply_steps(steps):
        say(f"Warning: {warning}")


def _log_line(manager: ServiceManager) -> str:
    return f"Watch its output with: {shlex.join(manager.log_command)}"

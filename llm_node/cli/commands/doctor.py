"""`llm-node doctor`: checks whether this machine can take part in a run. This process must not load torch."""

import re
import textwrap
from dataclasses import asdict
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from llm_node.cli.options import CallsPublicRelaysOption, HomeOption, PortMappingOption, link_and_addresses
from llm_node.cli.output import say, say_json
from llm_node.cli.pasting import pasteable
from llm_node.doctor.finding import Finding
from protocol.libp2p.addresses import split_address

_COLOURS = {"ok": "green", "warning": "yellow", "failure": "bold red"}
_LEVEL_CHARS = 8
_CHECK_CHARS = 11
_COMMAND = re.compile(r"`[^`]*`|(?<=run: ).*")


def doctor(
    link: Annotated[
        str | None,
        typer.Argument(
            help="The invitation link that you were sent, or a node's address [default: the run joined last]"
        ),
    ] = None,
    port: Annotated[
        int,
        typer.Option(
            "--port", min=0, max=65_535, help="The port of `join --listen`, if you have forwarded one to this machine."
        ),
    ] = 0,
    port_mapping: PortMappingOption = True,
    public_relays: CallsPublicRelaysOption = True,
    report: Annotated[
        bool,
        typer.Option(
            "--report",
            help="Instead of the checks, print a report for the developers: versions, and the error and speed of each "
            "precision on this machine's CPU and GPUs. It has no personal data, and can take ten minutes.",
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the findings as JSON.")] = False,
    home: HomeOption = None,
) -> None:
    """Check the installation, the hardware and the connection to a run, and say how to fix what is wrong.

    Your peer may keep running, and nothing in its home is changed. The speed test transfers up to 4 MB in each direction.
    The exit code is 1 if there is a failure, and otherwise 0.
    """
    from llm_node.doctor.supervisor import CheckRequest, findings
    from node.storage.home import Home

    decoded, addresses = link_and_addresses([link] if link else [])
    for address in addresses:
        split_address(address)
    console = Console(highlight=False, soft_wrap=True)
    found = []
    link = decoded.encode() if decoded else ""
    place = Home.named(home)
    request = CheckRequest(
        home=str(place.root),
        link=link,
        addresses=addresses,
        port=port,
        port_mapping=port_mapping,
        public_relays=public_relays,
        is_report=report,
    )
    for finding in findings(request):
        found.append(finding)
        if not as_json:
            console.print(_render(finding, width=console.width))
    has_failed = any(finding.level == "failure" for finding in found)
    if as_json:
        say_json({"ok": not has_failed, "findings": list(map(asdict, found))})
    else:
        say(_verdict(found))
    raise typer.Exit(int(has_failed))


def _render(finding: Finding, *, width: int) -> Text:
    indent = _LEVEL_CHARS + _CHECK_CHARS
    wrapper = textwrap.TextWrapper(max(width - indent, 20), break_long_words=False, break_on_hyphens=False)
    lines = wrapper.wrap(finding.text)
    if finding.remedy:
        # A command stays in one line, so that it can be copied.
        remedy = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), pasteable(finding.remedy))
        lines += [line.replace("\0", " ") for line in wrapper.wrap(f"Remedy: {remedy}")]
    level = (finding.level.ljust(_LEVEL_CHARS), _COLOURS[finding.level])
    return Text.assemble(level, finding.check.ljust(_CHECK_CHARS), ("\n" + " " * indent).join(lines))


def _verdict(found: list[Finding]) -> str:
    counts = {level: sum(finding.level == level for finding in found) for level in ("failure", "warning")}
    problems = ", ".join(f"{number} {level}{'s' * (number > 1)}" for level, number in counts.items() if number)
    return f"{problems}. See also docs/guides/troubleshooting.md." if problems else "No problems found."

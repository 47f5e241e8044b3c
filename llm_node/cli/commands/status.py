"""`llm-node status`: shows a run without joining it.

This command must not load torch, which takes seconds.
"""

from typing import Annotated

import typer
from rich.console import Console

from llm_node.cli.options import CallsPublicRelaysOption, HomeOption, RunOption, link_and_addresses
from llm_node.cli.output import say, say_json
from llm_node.cli.pasting import repeat_run


def status(
    peer: Annotated[
        list[str] | None,
        typer.Option(
            "--peer",
            metavar="LINK",
            help="An invitation link, or the address of a node; may be repeated [default: the run of this home]",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole status as JSON.")] = False,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            metavar="SECONDS",
            min=0.1,
            help="Seconds to wait for an answer. Public relays may add up to a minute.",
        ),
    ] = 10.0,
    public_relays: CallsPublicRelaysOption = True,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Show how a run is doing.

    Unless the run is open, this needs an invitation link, or the home of the organiser or of a peer.
    """
    from llm_node.cli.reports.status_table import render_status
    from llm_node.status_client.fetch import fetch_status
    from llm_node.status_client.inquiry import inquiry_of
    from node.status.next_step import Viewer, next_step
    from node.storage.home import Home

    inquiry = inquiry_of(*link_and_addresses(peer), home=Home.named(home), run=run, public_relays=public_relays)
    document = fetch_status(inquiry, timeout_s=timeout_s)
    if as_json:
        say_json(document.model_dump(mode="json"))
    else:
        Console().print(render_status(document))
        member = inquiry.member.peer_id
        is_volunteer = inquiry.certificate is not None and inquiry.ticket is None
        viewer: Viewer = "organiser" if member == document.run.organiser else "volunteer" if is_volunteer else "visitor"
        if viewer != "visitor":
            repeat_run(document.run.id)
        say("", next_step(document, viewer, peer=member).text)

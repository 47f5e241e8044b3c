"""The commands with which an organiser controls a published run. They use the home of the bootstrap node."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console

from llm_node.cli.options import HomeOption, RunOption, chosen_run, link_and_addresses, seconds_in
from llm_node.cli.output import say
from llm_node.cli.reports.audit_limits import audit_limit_lines
from node.units import duration
from protocol.deadlines import RECORD_TTL_S
from protocol.errors import UserError
from protocol.run.auditors import Auditors
from protocol.run.invitation_link import join_template
from protocol.run.invitations import MAX_NAME_CHARS
from protocol.run.membership import why_no_audits
from protocol.run.records import TrainerRecord

if TYPE_CHECKING:
    from bootstrap.controls import Controls


def invite(
    public: Annotated[
        bool,
        typer.Option(
            "--public",
            help="Make an invitation link that can be posted anywhere. Its peers have fewer rights, and are audited.",
        ),
    ] = False,
    all_runs: Annotated[
        bool,
        typer.Option(
            "--all-runs",
            help="Make a link that opens all your runs, also later ones, with their data. `join --follow` needs such a link.",
        ),
    ] = False,
    name: Annotated[
        str, typer.Option("--for", metavar="NAME", help="Name by which you can revoke it. All peers can read it.")
    ] = "",
    expires_in: Annotated[
        str | None,
        typer.Option(
            "--expires-in",
            metavar="DURATION",
            help="Its peers must leave after this time, such as 12h or 7d [default: never]",
        ),
    ] = None,
    uplink_mbit: Annotated[
        float | None,
        typer.Option(
            "--uplink-mbit",
            min=0.01,
            max=1e6,
            help="Your upload speed in Mbit/s. With --public, it is used to estimate how many volunteers you can feed.",
        ),
    ] = None,
    as_list: Annotated[
        bool,
        typer.Option("--list", help="Show all invitations instead, with their peers and what became of their updates."),
    ] = False,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Make an invitation link with which volunteers join. Any number of them can use the same one."""
    controls = controls_of(home, run)
    if as_list:
        _list_invitations(controls)
        return
    if len(name) > MAX_NAME_CHARS or not name.isprintable():
        raise UserError(f"--for needs a name of at most {MAX_NAME_CHARS} printable characters; choose another")
    lasts_s = None if expires_in is None else seconds_in(expires_in)
    ticket = controls.invite(kind="public" if public else "trusted", name=name, lasts_s=lasts_s, opens_all=all_runs)
    use = "Anyone may have this invitation link."
    if public and not why_no_audits(controls.manifest):
        use += " Its peers count once they have passed an audit of their training:"
    elif not public:
        use = "Send this invitation link only to people you trust. "
        use += "It opens all your runs, also later ones. " * all_runs + "Its peers can change the model:"
    say(
        use,
        f"  {join_template(controls.manifest).format(link=controls.link(ticket))}",
        f"`llm-node revoke {ticket.invitation.key[-8:]}` ends it."
        + (f" It expires in {duration(lasts_s)}." if lasts_s else ""),
    )
    if controls.file.read().withholds_data(controls.manifest):
        say(f"warning: {controls.admission_text()}.")
    if public and (limits := audit_limit_lines(controls.manifest)):
        say(*limits)
    if public and controls.file.read().relay:
        say("The run's relay serves this link only if the relay was started with --public.")
    if public and controls.manifest.train_tokens:
        say("", *_crowd_limit_lines(controls, uplink_mbit))


def _crowd_limit_lines(controls: Controls, uplink_mbit: float | None) -> list[str]:
    from llm_node.cli.reports.crowd_limits import CrowdLimits
    from node.limits.settings import BYTES_PER_MBIT

    peers = controls.seen_peers()
    verified = (seen.record for seen in peers if seen.was_verified and isinstance(seen.record, TrainerRecord))
    return CrowdLimits(
        manifest=controls.manifest,
        auditors=Auditors(seen.record for seen in peers if seen.seen_at_s >= time.time() - RECORD_TTL_S),
        speeds=[record.tokens_per_s for record in verified if record.tokens_per_s >= 0.1],
        has_mirror=bool(controls.file.read().mirrors),
        uplink_bytes_per_s=uplink_mbit and uplink_mbit * BYTES_PER_MBIT,
    ).lines()


def _list_invitations(controls: Controls) -> None:
    from llm_node.cli.reports.control_tables import invitation_table, invited_peer_table
    from node.status.machines import fold_machines
    from node.status.notices import harm_notice
    from node.status.reports import invitation_statuses, trusted_reports

    controls.check_may_sign()
    run, peers, now_s = controls.manifest, controls.seen_peers(), time.time()
    machines = list(fold_machines(peers).values())
    reports = trusted_reports(peers, controls.file.read())
    with controls.book() as book:
        book.add_unknown(controls.seen_invitations())
        valid = [entry for entry in book.invitations(run) if book.state_of(entry, now_s=now_s) == "valid"]
        statuses = invitation_statuses(valid, reports)
        table = invitation_table(book, statuses, run=run, now_s=now_s)
        peer_table = invited_peer_table(book, machines, run=run, now_s=now_s)
    Console().print(table)
    if statuses:
        say("Fractions of recent updates that trusted peers used, refused or did not receive.")
    if peer_table.row_count:
        Console().print("", peer_table)
    for status in statuses:
        if status.is_harmful:
            say("", f"warning: {harm_notice(status).text}")


def revoke(
    target: Annotated[
        str,
        typer.Argument(
            metavar="INVITATION_OR_PEER",
            help="An invitation's name, key or link, or a peer's id, as in `invite --list`.",
        ),
    ],
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Exclude all peers of an invitation, or a single peer."""
    link, _ = link_and_addresses([target])
    controls = controls_of(home, run)
    if link is not None and link.ticket.invitation.is_signed_by(controls.manifest.organiser):
        with controls.book() as book:
            book.add_unknown([link.ticket.invitation])
    found = controls.revoke(target.strip() if link is None else link.ticket.invitation.key)
    if isinstance(found, str):
        done = f"Excluded peer …{found[-8:]}. Its owner can come back with a new key, unless you also revoke the invitation."
    else:
        done = f"Revoked invitation {found.name or '…' + found.key[-8:]} and all its peers."
    if controls.file.read().admits_strangers:
        done += " The run is open, so anyone can still join with fewer rights, until `llm-node revoke open`."
    say(
        done,
        propagation_note(home) + " If they have harmed the model, see `llm-node checkpoints` and `llm-node rollback`.",
    )


def start(run: RunOption = None, home: HomeOption = None) -> None:
    """Start a run that waits for more peers. They can still join later, until the run ends."""
    controls = controls_of(home, run)
    if controls.start():
        say(f"{controls.manifest.name} no longer waits for more peers. {propagation_note(home)}")
    else:
        say(f"{controls.manifest.name} does not wait for more peers, so nothing has changed.")


def finish(
    after: Annotated[
        str | None,
        typer.Option(
            "--in", metavar="2h", help="Time in which the learning rate decays [default: a tenth of the run so far]"
        ),
    ] = None,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """End a run: lower its learning rate, and let the peers agree on one final model.

    If all scripts of a custom run have stopped, it ends at once, with its newest checkpoint.
    """
    in_s = None if after is None else seconds_in(after)
    controls = controls_of(home, run)
    if round := controls.finish_if_idle():
        say(
            f"No peer trains, so the run has ended with the weights of round {round}. `llm-node export FOLDER` writes them."
        )
        return
    if not is_node_running(home):
        raise UserError(
            "the bootstrap node must be running, because it knows the round; start `llm-node bootstrap` first"
        )
    num_rounds = controls.finish(in_s=in_s)
    control = controls.file.read()
    round_s = controls.times(control).newest_s
    say(
        f"The run ends in {num_rounds} rounds, which take {duration(num_rounds * round_s)}."
        + " No peer trains now, so these rounds begin only when one joins." * control.is_paused,
        "Let the bootstrap node run until then. Afterwards, `llm-node export FOLDER` writes the model.",
    )


def rollback(
    round: Annotated[
        int | None,
        typer.Option("--round", min=0, help="One of `llm-node checkpoints` [default: the one before the current one]"),
    ] = None,
    to_start: Annotated[bool, typer.Option("--to-start", help="Go back to the initial weights")] = False,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Let all peers continue from an older checkpoint. Revoke an attacker's invitation first."""
    if to_start and round is not None:
        raise UserError("--to-start and --round name different weights; give only one of them")
    controls = controls_of(home, run)
    was_finishing = controls.file.read().last_round > 0
    if to_start:
        controls.roll_back_to_start()
        target = "the initial weights"
    else:
        target = f"the model of round {controls.roll_back(round).approved.round}"
    finishing = ["`llm-node finish` no longer holds; use it again to end the run."] if was_finishing else []
    say(f"Rolled back to {target}. {propagation_note(home)}", *finishing)


def checkpoints(run: RunOption = None, home: HomeOption = None) -> None:
    """List the checkpoints that the bootstrap node has approved and kept."""
    from llm_node.cli.reports.control_tables import checkpoint_table
    from node.checkpoints.approved import read_approved

    controls = controls_of(home, run)
    if kept := read_approved(controls.folder):
        Console().print(checkpoint_table(kept, now_s=time.time()))
        return
    controls.check_may_sign()
    say("No checkpoint has been approved yet. The bootstrap node gets one after a few rounds of training.")


def controls_of(home: Path | None, run: str | None) -> Controls:
    from bootstrap.controls import Controls
    from node.storage.home import Home, load_run
    from protocol.identity import Identity

    place = Home.at(home)
    if not place.runs():
        raise UserError(
            f"no run is published in {place.root}; start `llm-node bootstrap MANIFEST` first, or name its --home"
        )
    return Controls(place, load_run(place, chosen_run(place, run))[0], Identity.load(place.identity))


def is_node_running(home: Path | None) -> bool:
    """Whether a node uses this home now."""
    from node.storage.home import Home
    from protocol.identity import hold_identity

    try:
        with hold_identity(Home.at(home).identity):
            return False
    except UserError:
        return True


def propagation_note(home: Path | None) -> str:
    if is_node_running(home):
        return "The peers learn this within seconds."
    return "The peers learn this when you start `llm-node bootstrap` again."

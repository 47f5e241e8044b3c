"""Checks whether the run can be reached, whether the clocks agree, and whether the invitation is valid."""

import asyncio
import contextlib
import time
from dataclasses import dataclass

from llm_node.doctor.finding import Finding
from node.peer.certificates import choose_certificate
from node.peer.find_run import Wanted
from node.runtime.home import ADDRESSES_FILE, read_list
from node.swarm.control_file import ControlFile
from node.swarm.control_gossip import exchange_control
from node.units import duration
from protocol.errors import LlmNodeError, ProtocolError, UserError
from protocol.helpers.safe_text import escaped
from protocol.identity import Identity, PeerId
from protocol.libp2p.proxy import proxy_problem
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.invitations import Certificate
from protocol.run.manifest import Manifest
from protocol.run.manifest_transfer import fetch_manifest
from protocol.run.membership import OTHER_ORGANISER, OTHER_RUN, Membership
from protocol.run.private_streams import NotInvitedError
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import UnreadableRunError
from protocol.wire.transport import MAX_CLOCK_DIFFERENCE_S

SEARCH_S = 12.0
NOTICEABLE_DIFFERENCE_S = 10.0
_MOVED_ON = "the node is now in another run; ask the organiser for a new invitation link"


@dataclass(frozen=True, slots=True)
class RunNode:
    """A node that has answered, and what it knows about the run."""

    peer: PeerId
    membership: Membership

    @property
    def is_bootstrap_node(self) -> bool:
        """Whether this is the bootstrap node."""
        return self.peer == self.membership.facts.bootstrap_node


async def check_run(transport: Libp2pTransport, wanted: Wanted) -> tuple[Finding, RunNode | None]:
    """Ask all known addresses at the same time, with the credentials of the transport's gate.

    Returns:
        The finding `run`, or `invitation` if the nodes refuse it. Also the bootstrap node, or else another node that has answered.
    """
    own = [] if wanted.folder is None else read_list(wanted.folder / ADDRESSES_FILE)  # in the organiser's home
    relays = [address.partition("/p2p-circuit/")[0] for address in wanted.given]
    problems: list[str] = []
    refusal: NotInvitedError | None = None
    found: RunNode | None = None
    addresses = dict.fromkeys([*wanted.addresses, *relays, *own])
    tasks = [asyncio.create_task(_ask(transport, address, wanted)) for address in addresses]
    with contextlib.suppress(TimeoutError):
        for answer in asyncio.as_completed(tasks, timeout=SEARCH_S):
            try:
                found = await answer
            except NotInvitedError as error:
                refusal = error
            except (UserError, ProtocolError) as error:
                problems.append(escaped(str(error), max_chars=1000))
            except LlmNodeError:
                continue
            if found is not None and found.is_bootstrap_node:
                break
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    if found is None and refusal is not None:
        return Finding.of_problem("invitation", "failure", refusal), None
    return _run_finding(found, problems, addresses=list(addresses)), found


async def _ask(transport: Libp2pTransport, address: str, wanted: Wanted) -> RunNode:
    peer = await transport.dial(address)
    try:
        manifest = (await fetch_manifest(transport, peer)).manifest
    except UnreadableRunError as error:
        if wanted.run in (None, error.run):
            raise
        raise UserError(_MOVED_ON) from None
    except NotInvitedError as error:
        if error.problem in (OTHER_RUN, OTHER_ORGANISER):
            raise UserError(_MOVED_ON) from None
        raise
    if wanted.run not in (None, manifest.run_id):
        raise UserError(f"the node is now in another run, {manifest.name}; ask the organiser for a new invitation link")
    membership = _stored_membership(manifest, wanted)
    await exchange_control(transport, peer, membership.facts)
    return RunNode(peer, membership)


def _stored_membership(manifest: Manifest, wanted: Wanted) -> Membership:
    membership = Membership(RunFacts(manifest), unix_time=time.time)
    if wanted.folder is not None:
        with contextlib.suppress(ProtocolError):
            membership.facts.update(ControlFile(wanted.folder, manifest).read_signed())
    return membership


def _run_finding(found: RunNode | None, problems: list[str], *, addresses: list[str]) -> Finding:
    if found is None and problems:
        return Finding.of_problem("run", "failure", problems[0])
    if found is None and (proxy := proxy_problem(addresses)):
        return Finding.of_problem("run", "failure", proxy)
    if found is None:
        first = f" at {addresses[0].partition('/p2p/')[0]}" if addresses else ""
        others = f" or {len(addresses) - 1} more" * (len(addresses) > 1)
        remedy = "check your network and this machine's date; ask the organiser if the node runs and its port is open"
        return Finding("run", "failure", f"no node answers{first}{others}", remedy)
    name = found.membership.facts.manifest.name
    if found.is_bootstrap_node:
        return Finding("run", "ok", f"the bootstrap node of {name} answers")
    text = f"a peer of {name} answers, but not the bootstrap node, which tests your connection"
    return Finding("run", "warning", text, "you can join; for that test, try later or with a new invitation link")


def check_clock(difference_s: float | None) -> Finding:
    """Judge how far the clock of the run's node is ahead of ours; None if it has not told its time."""
    if difference_s is None:
        return Finding("clock", "warning", "the run's node has not told its time", "try again")
    if abs(difference_s) < NOTICEABLE_DIFFERENCE_S:
        return Finding("clock", "ok", f"differs from the run's node by {abs(difference_s):.1f} s")
    text = f"{duration(abs(difference_s))} {'behind' if difference_s > 0 else 'ahead of'} the run's node"
    remedy = "turn on network time; if it is on, tell the organiser"
    return Finding("clock", "failure" if abs(difference_s) > MAX_CLOCK_DIFFERENCE_S else "warning", text, remedy)


def check_invitation(node: RunNode, wanted: Wanted, member: Identity) -> tuple[Finding, Certificate | None]:
    """Whether `member` may join; also returns the certificate that `join` would use."""
    try:
        certificate = choose_certificate(node.membership, member.peer_id, wanted.certificates(member.peer_id))
    except UserError as error:
        return Finding.of_problem("invitation", "failure", error), None
    if certificate is None:
        return Finding("invitation", "ok", "none is needed, because this home controls the run"), None
    return Finding("invitation", "ok", f"valid, {certificate.invitation.kind}"), certificate

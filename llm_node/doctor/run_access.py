"""Checks whether the run can be reached, whether the clocks agree, and whether the invitation is valid."""

import asyncio
import contextlib
import time
from dataclasses import dataclass, field

from llm_node.doctor.finding import Finding
from node.peer.find_run import JoinRequest, choose_certificate
from node.storage.home import read_list
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from node.swarm.control_gossip import exchange_control
from node.units import duration
from protocol.deadlines import CALL_S, CONNECT_S, MAX_CLOCK_DIFFERENCE_S
from protocol.errors import LlmNodeError, NoWayError, ProtocolError, UserError
from protocol.helpers.safe_text import escaped
from protocol.identity import Identity, PeerId
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_public, relay_of
from protocol.libp2p.proxy import proxy_problem
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.invitations import Certificate
from protocol.run.manifest import Manifest
from protocol.run.manifest_transfer import fetch_manifest
from protocol.run.membership import OTHER_ORGANISER, OTHER_RUN, Membership
from protocol.run.private_streams import NotInvitedError
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import UnreadableRunError

SEARCH_S = CONNECT_S + CALL_S
"""The time for all addresses. It allows one whole call, and is below CHECK_TIMEOUT_S of supervisor.py."""
NOTICEABLE_DIFFERENCE_S = 10.0
_MAX_LATER_CALLS = 3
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


@dataclass(slots=True)
class _Answers:
    """What asking the nodes has brought so far."""

    found: RunNode | None = None
    refusal: NotInvitedError | None = None
    problems: list[str] = field(default_factory=list)
    no_way: str = ""
    """Why the first call through public relays has failed, and the remedy."""


async def check_run(
    transport: Libp2pTransport, request: JoinRequest, *, member: PeerId
) -> tuple[Finding, RunNode | None]:
    """Ask all known addresses at the same time, with the credentials of the transport's gate.

    Public relays are third parties. So a volunteer's peer is called through them only if no other node answers, and the home's
    own node, `member`, never.

    Returns:
        The finding `run`, or `invitation` if the nodes refuse it. Also the bootstrap node, or else another node that has answered.
    """
    own = (
        [] if request.folder is None else read_list(request.folder / RunFile.LINK_ADDRESSES)
    )  # in the organiser's home
    known = dict.fromkeys([*request.addresses, *filter(None, map(relay_of, request.given)), *own])
    addresses = [address for address in known if address != f"{PUBLIC_RELAYS}/p2p/{member}"]
    later = [path for path in addresses if path.startswith(PUBLIC_RELAYS) and not _is_organisers(path, request)]
    answers = _Answers()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            await _ask_all(transport, [address for address in addresses if address not in later], request, answers)
            if answers.found is None and answers.refusal is None and not answers.problems:
                await _ask_all(transport, later[:_MAX_LATER_CALLS], request, answers)
    if answers.found is None and answers.refusal is not None:
        return Finding.of_problem("invitation", "failure", answers.refusal), None
    finding = _run_finding(answers.found, answers.problems, addresses=addresses, no_way=answers.no_way)
    needs_link = request.link is None and any(relay_of(path) and _is_organisers(path, request) for path in addresses)
    if answers.no_way and needs_link and finding.remedy:
        remedy = "repeat this with your invitation link, because the run's relay admits the test only with it"
        finding = Finding("run", finding.level, finding.text, remedy)
    return finding, answers.found


def _is_organisers(address: str, request: JoinRequest) -> bool:
    return request.has_organiser(address.rpartition("/")[2])


async def _ask_all(transport: Libp2pTransport, addresses: list[str], request: JoinRequest, answers: _Answers) -> None:
    """Add to `answers` until the bootstrap node has answered, or all addresses are done."""

    async def ask(address: str) -> None:
        try:
            # A call through public relays has its own limit.
            async with asyncio.timeout(None if address.startswith(PUBLIC_RELAYS) else CONNECT_S):
                node = await _ask(transport, address, request)
        except NotInvitedError as error:
            answers.refusal = error
        except (UserError, ProtocolError) as error:
            answers.problems.append(escaped(str(error), max_chars=1000))
        except NoWayError as error:
            name = "the organiser" if _is_organisers(address, request) else "a node of the run"
            answers.no_way = answers.no_way or f"no connection to {name}: {error}"
        except LlmNodeError, TimeoutError:
            pass
        else:
            if answers.found is None or node.is_bootstrap_node:
                answers.found = node

    tasks = [asyncio.create_task(ask(address)) for address in addresses]
    try:
        for task in asyncio.as_completed(tasks):
            await task
            if answers.found is not None and answers.found.is_bootstrap_node:
                break
    finally:
        for unfinished in tasks:
            unfinished.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _ask(transport: Libp2pTransport, address: str, request: JoinRequest) -> RunNode:
    peer = await transport.dial(address)
    try:
        manifest = (await fetch_manifest(transport, peer)).manifest
    except UnreadableRunError as error:
        if request.run in (None, error.run):
            raise
        raise UserError(_MOVED_ON) from None
    except NotInvitedError as error:
        if error.problem in (OTHER_RUN, OTHER_ORGANISER):
            raise UserError(_MOVED_ON) from None
        raise
    if request.run not in (None, manifest.run_id):
        raise UserError(f"the node is now in another run, {manifest.name}; ask the organiser for a new invitation link")
    membership = _stored_membership(manifest, request)
    await exchange_control(transport, peer, membership.facts)
    return RunNode(peer, membership)


def _stored_membership(manifest: Manifest, request: JoinRequest) -> Membership:
    facts = RunFacts(manifest) if request.folder is None else ControlFile(request.folder, manifest).read_facts()
    return Membership(facts, unix_time=time.time)


def _run_finding(found: RunNode | None, problems: list[str], *, addresses: list[str], no_way: str = "") -> Finding:
    if found is None and problems:
        return Finding.of_problem("run", "failure", problems[0])
    if found is None and (proxy := proxy_problem(addresses)):
        return Finding.of_problem("run", "failure", proxy)
    if found is None and no_way:
        return Finding.of_problem("run", "failure", no_way)
    if found is None:
        first = f" at {addresses[0].partition('/p2p/')[0]}" if addresses else ""
        others = f" or {len(addresses) - 1} more" * (len(addresses) > 1)
        remedy = "check your network and this machine's date; ask the organiser whether the node is running"
        if any(map(is_public, addresses)):
            remedy += ". If it is, a firewall on either side blocks that port. "
            remedy += "Try another network, or ask the organiser to start with --public-relays"
        return Finding("run", "failure", f"no node answers{first}{others}", remedy)
    name = found.membership.facts.manifest.name
    if found.is_bootstrap_node:
        return Finding("run", "ok", f"the bootstrap node of {name} answers")
    text = f"a peer of {name} answers, but not the bootstrap node, which tests your connection"
    if no_way:
        text += f" ({no_way.partition('; ')[0]})"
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


def check_invitation(node: RunNode, request: JoinRequest, member: Identity) -> tuple[Finding, Certificate | None]:
    """Whether `member` may join; also returns the certificate that `join` would use."""
    try:
        certificate = choose_certificate(node.membership, member.peer_id, request.certificates(member.peer_id))
    except UserError as error:
        return Finding.of_problem("invitation", "failure", error), None
    if certificate is None:
        return Finding("invitation", "ok", "none is needed, because this home controls the run"), None
    return Finding("invitation", "ok", f"valid, {certificate.invitation.kind}"), certificate

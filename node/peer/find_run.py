"""Finds the run that the owner wants to join, through an invitation link or the address of any of its nodes.

That node checks the invitation, and sends the signed manifest, which describes everything else. The addresses of all peers
of the run are cached, so that joining again works even if the first address does not. The same command always leads into the
same run, whatever the nodes send, unless the owner allows this peer to follow the organiser to a new one.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Iterable
from pathlib import Path

from node.events import EventLog
from node.peer.options import PeerOptions
from node.storage.home import Home, keep_certificate, kept_manifest, read_certificate, read_list
from node.storage.layout import HomeFile, RunFile
from node.storage.migrations import migrate_run
from node.swarm.control_file import ControlFile
from node.swarm.control_gossip import exchange_control
from protocol.deadlines import LONG_PATIENCE_S, PING_S, RETRY_SOON_S
from protocol.errors import LlmNodeError, NoWayError, TransportError, UserError
from protocol.identity import PeerId
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_loopback, is_public, relay_of, split_address
from protocol.libp2p.proxy import proxy_problem
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Certificate
from protocol.run.manifest import Manifest
from protocol.run.manifest_transfer import fetch_manifest
from protocol.run.membership import OTHER_ORGANISER, OTHER_RUN, Membership
from protocol.run.private_streams import NotInvitedError
from protocol.run.signed_manifest import SignedManifest, UnreadableRunError
from protocol.wire.transport import Transport

logger = logging.getLogger(__name__)

_REPLACED = "the organiser has replaced the run of this invitation link by a new one; ask for a new link"


class JoinRequest:
    """What the owner has asked for, and what this home remembers about it.

    Args:
        given: the addresses on the command line, including those in `link`.
    """

    def __init__(self, home: Home, given: tuple[str, ...], link: InvitationLink | None, options: PeerOptions) -> None:
        self.home = home
        self.given = given
        self.link = link
        self.options = options
        self.folder = self._find_folder()
        """The folder of the run, if this home has joined it before."""
        if self.folder is not None:
            migrate_run(self.folder)
        self.run = self.folder.name if self.folder is not None else None if link is None else link.run
        """The id of the run; None if any run at the given addresses will do."""

    @property
    def remembered(self) -> SignedManifest | None:
        """The manifest in `folder`; None if there is none, or if it is damaged. Joining then repairs it."""
        with contextlib.suppress(UserError):
            return None if self.folder is None else kept_manifest(self.folder)
        return None

    @property
    def addresses(self) -> tuple[str, ...]:
        """The given addresses, then the cached ones of the run."""
        folder = self.folder
        cached = [] if folder is None else [*read_list(folder / RunFile.PEERS), *read_list(folder / RunFile.VIA)]
        return tuple(dict.fromkeys([*self.given, *filter(_is_address, cached)]))

    @property
    def cached_addresses(self) -> tuple[str, ...]:
        """The `addresses` that the owner has never given."""
        earlier = [] if self.folder is None else read_list(self.folder / RunFile.VIA)
        return tuple(address for address in self.addresses if address not in (*self.given, *earlier))

    def certificates(self, peer: PeerId) -> list[Certificate]:
        """The certificate from the invitation link, then the stored one."""
        from_link = None if self.link is None else self.link.ticket.certify(peer)
        stored = None if self.folder is None else read_certificate(self.folder)
        return [certificate for certificate in (from_link, stored) if certificate is not None]

    def has_organiser(self, organiser: str) -> bool:
        """Whether the wanted run is one of this organiser."""
        if (remembered := self.remembered) is not None:
            return remembered.manifest.organiser == organiser
        return self.link is not None and self.link.ticket.invitation.is_signed_by(organiser)

    def is_replaced_by(self, sender: PeerId, *, organiser: str) -> bool:
        """Whether another run's manifest, which `organiser` has signed, shows that the run of a new invitation link is over."""
        return self.remembered is None and sender == organiser and self.has_organiser(sender)

    def _find_folder(self) -> Path | None:
        """The run of the invitation link. Without one, the latest run joined through a given address, or the latest of all."""
        folders = self.home.runs()[::-1]
        if self.link is None:
            return next(
                (f for f in folders if not self.given or set(read_list(f / RunFile.VIA)) & set(self.given)), None
            )
        if self.options.follows:  # this peer may have followed the organiser since, with the same invitation
            invitation = self.link.ticket.invitation
            used = [f for f in folders if (found := read_certificate(f)) is not None and found.invitation == invitation]
            if used:
                return used[0]
        return next((folder for folder in folders if folder.name == self.link.run), None)


async def enter_run(
    transport: Transport, request: JoinRequest, *, events: EventLog
) -> tuple[SignedManifest, Certificate | None]:
    """Find the run and this peer's certificate for it. The certificate, the control record and the revocations
    are stored in its folder.

    Raises:
        UserError: no node of the run answers, this peer is not invited, or the run needs another version.
    """
    signed, source = await find_manifest(transport, request, events=events)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PING_S):
            if newer := await NewRuns(transport, options=request.options, events=events).find(signed.manifest):
                signed, source = newer, PeerId(newer.manifest.organiser)
    file = ControlFile(request.home.root / HomeFile.RUNS / signed.manifest.run_id, signed.manifest)
    membership = Membership(file.read_facts(), unix_time=time.time)
    if source is not None:
        await exchange_control(transport, source, membership.facts)
    try:
        certificate = choose_certificate(membership, transport.peer_id, request.certificates(transport.peer_id))
        folder = request.home.run(signed.manifest.run_id)
        if certificate is not None:
            keep_certificate(folder, certificate)
    finally:  # a refusal must hold at the next start too
        with contextlib.suppress(UserError):  # the disk is full, or a refused newcomer has no folder
            file.keep_facts(membership.facts)
    return signed, certificate


def choose_certificate(membership: Membership, peer: PeerId, own: Iterable[Certificate | None]) -> Certificate | None:
    """The first of this peer's `own` certificates that is valid, or else one from the invitation of an open run.

    A peer with a revoked invitation does not get that one, because the same command would then undo the revocation.

    Returns:
        None if this is the organiser's key, which needs no certificate.

    Raises:
        UserError: no certificate is valid, or the run needs a newer version.
    """
    membership.facts.control.check_understood()
    if not membership.problem(peer, None):
        return None
    candidates = [certificate for certificate in own if certificate is not None]
    is_revoked = any(certificate.invitation.key in membership.facts.revoked for certificate in candidates)
    if (ticket := membership.facts.control.open_ticket) is not None and not is_revoked:
        candidates.append(ticket.certify(peer))
    for certificate in candidates:
        if not membership.problem(peer, certificate):
            return certificate
    raise NotInvitedError(membership.problem(peer, candidates[0] if candidates else None))


class NewRuns:
    """Finds out whether the organiser has replaced a run, to change its settings, data or model. Only the bootstrap node is
    asked, because any other could send an older run of the same organiser."""

    def __init__(self, transport: Transport, *, options: PeerOptions, events: EventLog) -> None:
        self._transport = transport
        self._options = options
        self._events = events
        self._reported_run = ""

    async def find(self, current: Manifest) -> SignedManifest | None:
        """The new run, if this peer may follow to it. The owner is warned once of a new run that it cannot join."""
        try:
            found = await fetch_manifest(self._transport, PeerId(current.organiser))
        except UnreadableRunError as error:
            if error.organiser == current.organiser and self._is_news(error.run):
                logger.warning("%s%s", "the organiser has started a new run; " * (error.run != current.run_id), error)
        except NotInvitedError as error:
            if error.problem == OTHER_RUN and self._is_news(OTHER_RUN):  # the run's id is not known
                self._events.warn(
                    "new_run_not_joined",
                    "The organiser has started a new run, for which your invitation link is not valid. This peer "
                    "stays in the old one. To change, ask the organiser for a new link"
                    + ", made with --all-runs so that --follow works"
                    * self._options.follows,
                    name="",
                )
        except LlmNodeError:
            pass  # the bootstrap node may be offline
        else:
            new = found.manifest
            if new.organiser != current.organiser or new.run_id == current.run_id:
                return None
            if self._options.may_follow(new):
                return found
            if self._is_news(new.run_id):
                self._events.warn(
                    "new_run_not_joined",
                    f"The organiser has started a new run: {new.name}. This peer stays in the old one. To change, "
                    "join with the new run's invitation link, or with --follow if you do not use --data",
                    name=new.name,
                )
        return None

    def _is_news(self, run: str) -> bool:
        previous, self._reported_run = self._reported_run, run
        return run != previous


async def find_manifest(
    transport: Transport, request: JoinRequest, *, events: EventLog
) -> tuple[SignedManifest, PeerId | None]:
    """The manifest of the wanted run, and a node that has answered, if there is one.

    The transport's gate must have the credentials. If they are refused, a stored manifest is still returned, because a node
    could refuse falsely. Its control stream then proves a revocation.
    """
    loop = asyncio.get_running_loop()
    # After a change of its address, a node must find new public relays. This time allows three calls.
    deadline_s = loop.time() + LONG_PATIENCE_S
    has_told = False
    while True:
        try:
            return await _ask_for_manifest(transport, request, events=events)
        except NoWayError as error:
            if not error.may_pass or loop.time() >= deadline_s:
                raise UserError(f"cannot join the organiser: {error}") from None
        if not has_told:
            has_told = True
            events.info("still_connecting", "The organiser's machine has not answered yet; trying for up to a minute")
        await asyncio.sleep(RETRY_SOON_S)


async def _ask_for_manifest(
    transport: Transport, request: JoinRequest, *, events: EventLog
) -> tuple[SignedManifest, PeerId | None]:
    """Try each address once. Raises NoWayError if the only trouble is that a node without an open port cannot be reached."""
    no_way: dict[str, NoWayError] = {}
    failures: list[str] = []
    refusals: dict[PeerId, NotInvitedError] = {}
    wrong_clock: UserError | None = None
    has_connected = False
    # Without a certificate, a volunteer behind a router cannot be reached. The relay in its address has the manifest too.
    addresses = dict.fromkeys([*request.addresses, *filter(None, map(relay_of, request.given))])
    # While the transport calls a node through public relays, it also dials the node's other addresses.
    for address in sorted(addresses, key=lambda path: not path.startswith(PUBLIC_RELAYS)):
        if (node := address.rpartition("/")[2]) in no_way and not is_public(address):
            continue
        try:
            peer = await transport.connect(address)
            has_connected = True
            signed = await fetch_manifest(transport, peer)
        except UnreadableRunError as error:
            if request.run in (None, error.run) or request.is_replaced_by(peer, organiser=error.organiser):
                raise
            failures += [f"{address} (it is in another run)"] * (address in request.given)
        except NotInvitedError as error:
            if error.problem == OTHER_RUN and request.is_replaced_by(peer, organiser=peer):
                raise UserError(_REPLACED) from None
            if error.problem in (OTHER_RUN, OTHER_ORGANISER):
                failures += [f"{address} (it is in another run: {error.problem})"] * (address in request.given)
            else:
                refusals[peer] = error
        except UserError as error:
            wrong_clock = error  # the clock of that node may be the wrong one, so try the next
        except NoWayError as error:
            no_way[node] = error
        except TransportError as error:
            failures += [f"{address} ({error})"] * (address in request.given)
        except LlmNodeError as error:
            if request.run is None:
                raise UserError(
                    f"{address} sent an unacceptable manifest: {error}; ask the organiser for another address"
                ) from None
            failures += [f"{address} (it sent an unacceptable manifest)"] * (address in request.given)
        else:
            if request.run in (None, signed.manifest.run_id):
                return signed, peer
            if request.is_replaced_by(peer, organiser=signed.manifest.organiser):
                if request.options.may_follow(signed.manifest):
                    return signed, peer
                raise UserError(_REPLACED)
            failures += [f"{address} (it is in another run)"] * (address in request.given)
    if wrong_clock is not None:
        raise wrong_clock
    proxy = "" if has_connected else proxy_problem(request.addresses)
    if request.folder is not None:  # continue alone until others come back
        if proxy:
            events.warn("proxy", f"This peer trains alone: {proxy}")
        elif no_way and not has_connected:
            events.warn(
                "no_way", f"This peer trains alone, and keeps calling the others: {next(iter(no_way.values()))}"
            )
        return kept_manifest(request.folder), next(iter(refusals), None)
    if refusals:
        raise next(iter(refusals.values()))
    if no_way and not has_connected and not proxy:
        raise next(iter(no_way.values()))
    raise UserError(proxy or _not_found(request, failures))


def _not_found(request: JoinRequest, failures: list[str]) -> str:
    if request.link is not None:
        problem = f"no node of the run answers at {', '.join(failures)}"
        other = "You can also add a running peer's address with another --peer"
        if any(map(is_public, request.link.addresses)):
            return (
                f"{problem}; either the organiser's machine is offline, or a firewall on either side blocks that port. "
                f"Try another network, or ask the organiser to start with --public-relays. {other}"
            )
        place = (
            "on the organiser's machine"
            if all(map(is_loopback, request.link.addresses))
            else "in the organiser's network"
        )
        return f"{problem}; this link works only {place}, and only while the organiser is online. {other}"
    if request.given:
        return (
            f"no peer answers at {', '.join(failures)}; check the address, and whether that node is running and its "
            "port is open"
        )
    return f"{request.home.root} holds no run to continue; name one with --peer LINK"


def _is_address(text: str) -> bool:
    """Whether `text` is an address. A cache file may be damaged or come from another version."""
    try:
        split_address(text)
    except UserError:
        return False
    return True

"""Keeps peers without a certificate away from a node's streams, DHT and relay.

Most certificates arrive in the peers' records. If an unknown peer calls, the gate asks it for its certificate on a stream
`/llm-node/certificate/1`, and the call waits meanwhile. The caller cannot send it along instead, because calls of the DHT
and the relay have no room for it.

A caller that is not a node of the run, such as `llm-node doctor`, has a temporary key. It sends `Credentials` instead, in which
a member vouches for that key (private_streams.py).
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Annotated

from pydantic import Field

from protocol.deadlines import HANDSHAKE_S, RECONNECT_S
from protocol.errors import LlmNodeError, ProtocolError
from protocol.helpers.bounded_table import BoundedTable, Priority
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.invitations import Certificate
from protocol.run.membership import AdmittedPeers, Membership
from protocol.run.records import unpack_record
from protocol.wire.messages import Message, PeerIdText, decode_message, encode_message, read_message, write_message
from protocol.wire.slots import Member
from protocol.wire.transport import Author, Gatekeeper, Stream, Transport

CERTIFICATE_PROTOCOL = "/llm-node/certificate/1"
MAX_QUESTIONS = 256
"""Peers that are asked at the same time. A further one replaces the oldest, so silent strangers block no newcomer."""
_QUESTIONS = "questions"
"""The name under which the traffic of our own questions to strangers is counted."""


class CertificateReply(Message):
    """The sender's certificate; None if it is the organiser."""

    certificate: Certificate | None


class Credentials(Message):
    """A member's certificate, and its signature of the ids of both ends of one connection."""

    member: PeerIdText
    certificate: Certificate | None
    signature: Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class Gate(Gatekeeper):
    """Guards a transport from now on, in place of any earlier gate.

    Args:
        membership: None while a joining node does not know the run yet. Then every peer is refused.
            A relay server has no run either, but admits peers (protocol/run/relay_users.py).
    """

    def __init__(self, transport: Transport, membership: AdmittedPeers | None = None) -> None:
        self._transport = transport
        self._membership = membership
        self._identity: Identity | None = None
        self._certificate: Certificate | None = None
        self._has_certificate = asyncio.Event()
        self._questions: dict[PeerId, asyncio.Task[None]] = {}
        self._refused_until_s = BoundedTable[PeerId, float]()
        transport.guard(self)
        transport.handle(CERTIFICATE_PROTOCOL, self._serve, is_open=True)

    def present(self, identity: Identity, certificate: Certificate | None) -> None:
        """Show this member's certificate to nodes that ask. Until this is called, their questions wait."""
        self._identity = identity
        self._certificate = certificate
        self._has_certificate.set()

    @property
    def knows_run(self) -> bool:
        return isinstance(self._membership, Membership)

    @property
    def is_trusted(self) -> bool:
        return self._certificate is None or self._certificate.invitation.kind == "trusted"

    def member(self, peer: PeerId) -> Member | None:
        return None if self._membership is None else self._membership.member(peer)

    def priority(self, peer: PeerId) -> Priority:
        return Priority() if self._membership is None else self._membership.priority(peer)

    def note_call(self, peer: PeerId) -> None:
        if self._membership is not None:
            self._membership.note_call(peer)

    def lapse_check(self, peer: PeerId) -> Callable[[], bool]:
        return (lambda: True) if self._membership is None else self._membership.lapse_check(peer)

    def trusted_peers(self) -> list[PeerId]:
        return [] if self._membership is None else self._membership.trusted_peers()

    async def identify(self, peer: PeerId) -> Member | None:
        is_refused = self._refused_until_s.get(peer, -1.0) > asyncio.get_running_loop().time()
        if self._membership is None or is_refused or self.member(peer) is not None:
            return self.member(peer)
        if peer not in self._questions:
            if not self._transport.incoming.has_traffic_for_strangers(_QUESTIONS):
                return None
            if len(self._questions) >= MAX_QUESTIONS:
                oldest = next(iter(self._questions))
                self._questions.pop(oldest).cancel()
                self._refuse(oldest)  # or it could call again at once, and replace the next one
            self._questions[peer] = self._transport.incoming.tasks.spawn(self._ask(peer, self._membership))
        await asyncio.wait([self._questions[peer]])
        return self.member(peer)

    def credentials(self, *, caller: PeerId, called: PeerId) -> bytes:
        if self._identity is None:
            return b""
        return sign_credentials(self._identity, self._certificate, caller=caller, called=called)

    def refusal(self, credentials: bytes, *, caller: PeerId) -> str:
        if not isinstance(self._membership, Membership):
            return "that node has not joined a run yet"
        if self._membership.facts.control.admits_strangers and not self._membership.withholds_data:
            return ""
        if (shown := read_credentials(credentials, caller=caller, called=self._transport.peer_id)) is None:
            return "this run needs an invitation"
        return self._membership.problem(PeerId(shown.member), shown.certificate)

    def vouching_member(self, credentials: bytes, *, caller: PeerId) -> Member | None:
        shown = read_credentials(credentials, caller=caller, called=self._transport.peer_id)
        if self._membership is not None and shown is not None:
            with contextlib.suppress(ProtocolError):
                return self._membership.check(PeerId(shown.member), shown.certificate)
        return None

    def author_of(self, record: bytes) -> Author | None:
        if not isinstance(self._membership, Membership):
            return None
        try:
            found = unpack_record(record, run=self._membership.facts.run)
            self._membership.check(PeerId(found.peer), found.certificate)
        except ProtocolError:
            return None
        return Author(found.machine, partial(self._membership.priority, PeerId(found.peer), found.certificate))

    async def _ask(self, peer: PeerId, membership: AdmittedPeers) -> None:
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with (
                asyncio.timeout(HANDSHAKE_S),
                await self._transport.open_if_connected(peer, CERTIFICATE_PROTOCOL) as stream,
            ):
                try:
                    certificate = (await read_message(stream, CertificateReply)).certificate
                    membership.check(peer, certificate)
                    membership.note_call(peer)  # first, or a full table could evict the certificate at once
                    membership.admit(peer, certificate)
                finally:
                    self._transport.incoming.count_if_stranger(_QUESTIONS, stream)
        self._questions.pop(peer, None)
        if membership.member(peer) is None:
            self._refuse(peer)

    def _refuse(self, peer: PeerId) -> None:
        self._refused_until_s[peer] = asyncio.get_running_loop().time() + RECONNECT_S

    async def _serve(self, stream: Stream) -> None:
        async with asyncio.timeout(HANDSHAKE_S):
            await self._has_certificate.wait()
            await write_message(stream, CertificateReply(certificate=self._certificate))


def sign_credentials(member: Identity, certificate: Certificate | None, *, caller: PeerId, called: PeerId) -> bytes:
    """The encoded `Credentials` with which `caller` can act for `member` towards `called`."""
    signature = member.sign("credentials", _statement(caller, called))
    return encode_message(Credentials(member=member.peer_id, certificate=certificate, signature=signature))


def read_credentials(data: bytes, *, caller: PeerId, called: PeerId) -> Credentials | None:
    """Decode credentials; None unless their member has signed them for these two ends. The certificate is not checked."""
    try:
        shown = decode_message(data, Credentials)
    except ProtocolError:
        return None
    return shown if verify(PeerId(shown.member), "credentials", _statement(caller, called), shown.signature) else None


def _statement(caller: PeerId, called: PeerId) -> bytes:
    """What a member signs. It names both ends, so that no other peer can use the signature."""
    return f"{caller} {called}".encode()

"""Which peers may use a relay server (protocol/libp2p/relay_server.py).

The server belongs to no run. It knows only the ids of some organisers, and admits the peers whose certificates they have
signed. It must not get the control record, which names checkpoints and mirrors. So a bootstrap node sends it only the
revoked keys, on a stream `/llm-node/revocations/1`.
"""

import asyncio
import contextlib
import functools
import json
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from pydantic import Field, TypeAdapter

from protocol.deadlines import REPLY_S
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import PeerId
from protocol.run.control import MAX_REVOKED
from protocol.run.invitations import Certificate, Invitation, is_genuine
from protocol.run.membership import AdmittedPeers
from protocol.wire.messages import Message, PeerIdText, read_message, write_message
from protocol.wire.transport import Stream, Transport

REVOCATIONS_PROTOCOL = "/llm-node/revocations/1"
_STORED = TypeAdapter(dict[str, frozenset[str]])


class Revocations(Message):
    """All keys that the sender has revoked. They replace its earlier ones."""

    revoked: list[PeerIdText] = Field(max_length=MAX_REVOKED)


class RevocationsReply(Message):
    """The server has taken the keys."""

    admits_public: bool


class RelayUsers(AdmittedPeers):
    """The peers that a relay server admits.

    Args:
        admits_public: whether public invitations count too.
        file: keeps the revocations, so that they hold after a restart while the organiser is offline.
    """

    def __init__(
        self, organisers: Sequence[PeerId], *, admits_public: bool, file: Path, unix_time: Callable[[], float]
    ) -> None:
        super().__init__(organisers, unix_time=unix_time)
        self._admits_public = admits_public
        self._file = file
        self._revocations: dict[str, frozenset[str]] = {}
        with contextlib.suppress(OSError):
            consequence = "revoked invitations work until the organiser connects again"
            self._revocations = load_state(file, _STORED.validate_json, consequence=consequence) or {}

    def problem(self, peer: PeerId, certificate: Certificate | None) -> str:
        if peer in self._organisers:
            return ""
        if certificate is None or certificate.delegation is not None:
            return "this relay needs an invitation"
        if not any(is_genuine(certificate, peer=peer, organiser=organiser) for organiser in self._organisers):
            return "this relay does not serve the organiser of the invitation"
        if certificate.invitation.kind == "public" and not self._admits_public:
            return "this relay accepts no public invitations"
        return self._lapse(peer, certificate)

    def _revoked(self, invitation: Invitation) -> Collection[str]:
        return self._revocations.get(_signer_of(invitation, tuple(self._organisers)), ())

    async def serve_revocations(self, stream: Stream) -> None:
        """Take the revoked keys of an organiser. They count only for that organiser's invitations."""
        if stream.peer not in self._organisers:
            return
        async with asyncio.timeout(REPLY_S):
            revoked = frozenset((await read_message(stream, Revocations)).revoked)
            if revoked != self._revocations.get(stream.peer, frozenset()):
                self._revocations[stream.peer] = revoked
                with contextlib.suppress(OSError):  # the bootstrap node sends them again after our restart
                    write_state(self._file, json.dumps(self._revocations, default=sorted).encode())
            await write_message(stream, RevocationsReply(admits_public=self._admits_public))


@functools.lru_cache(maxsize=1024)
def _signer_of(invitation: Invitation, organisers: tuple[PeerId, ...]) -> PeerId:
    return next(filter(invitation.is_signed_by, organisers))


async def send_revocations(transport: Transport, server: PeerId, revoked: list[str]) -> RevocationsReply:
    """Tell a relay server which keys this organiser has revoked. Raises LlmNodeError or TimeoutError if that fails."""
    async with asyncio.timeout(REPLY_S), await transport.open(server, REVOCATIONS_PROTOCOL) as stream:
        await write_message(stream, Revocations(revoked=revoked))
        return await read_message(stream, RevocationsReply)

"""Invitation links: everything that a volunteer needs to join a run, as one word.

A link is `llmnode1` followed by base58 of its content and a checksum. It has only letters and digits, so shells and chat
programs leave it alone, and a double click selects it.
"""

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import base58

from protocol.errors import ProtocolError
from protocol.identity import Identity, RunId
from protocol.run.invitations import ALL_RUNS, Invitation, Ticket
from protocol.run.manifest import Manifest
from protocol.version import upgrade_here
from protocol.wire.messages import Value, pack, unpack

PREFIX = "llmnode1"
_ANY_PREFIX = re.compile(r"llmnode[1-9]")
MAX_ADDRESSES = 5
MAX_RELAYS = 3
_MAX_CHARS = 4096
"""Also protects the decoder of base58, whose time is quadratic in the length."""
_CHECKSUM_BYTES = 4
_BASE58 = re.compile(r"[1-9A-HJ-NP-Za-km-z]+")
_DAMAGED = "this invitation link is incomplete or has a typing error; copy all of it again"


@dataclass(frozen=True, slots=True, kw_only=True)
class InvitationLink:
    """The content of an invitation link.

    Args:
        addresses: full addresses of at most MAX_ADDRESSES nodes of the run. The transport checks their form.
        relays: full addresses of at most MAX_RELAYS public relays, through which a friend can enter the public network.
    """

    run: RunId
    addresses: Sequence[str]
    ticket: Ticket
    relays: Sequence[str] = ()

    def encode(self) -> str:
        """The invitation link as text. Fields that can be computed from others are left out, to keep it short."""
        invitation = self.ticket.invitation
        is_public = invitation.kind == "public"
        signed: list[Value] = [invitation.name, is_public, invitation.expires_at_s, invitation.signature]
        places = _places(self.addresses), _places(self.relays)
        opens_all = [] if is_public or invitation.run is None else [invitation.run == ALL_RUNS]
        content = pack([bytes.fromhex(self.run), self.ticket.secret, *signed, *places, *opens_all])
        return f"{PREFIX}{base58.b58encode(content + _checksum(content)).decode()}"

    @classmethod
    def decode(cls, text: str) -> Self:
        """Read an invitation link. Spaces and line ends are ignored, also inside it.

        Raises:
            ProtocolError: `text` is not a complete and correct link.
        """
        word = "".join(text.split())
        prefix, digits = word[: len(PREFIX)], word[len(PREFIX) :]
        if not _ANY_PREFIX.fullmatch(prefix) or len(word) > _MAX_CHARS or not _BASE58.fullmatch(digits):
            raise ProtocolError(_DAMAGED)
        data = base58.b58decode(digits)
        content, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
        if checksum != _checksum(content):
            raise ProtocolError(_DAMAGED)
        if prefix != PREFIX:
            raise ProtocolError(upgrade_here("this invitation link is of a newer version"))
        try:
            return cls._from_content(content)
        except ValueError, TypeError:
            raise ProtocolError(_DAMAGED) from None

    @classmethod
    def _from_content(cls, content: bytes) -> Self:
        match unpack(content):
            case [
                bytes(run),
                bytes(secret),
                str(name),
                bool(is_public),
                int(expiry_s),
                bytes(signature),
                list(places),
                *appended,
            ]:
                relays = appended[0] if appended else []  # a later version may append more values
            case _:
                raise ValueError("wrong fields")
        if len(run) != hashlib.sha256().digest_size or len(places) > MAX_ADDRESSES:
            raise ValueError("wrong lengths")
        if not isinstance(relays, list) or len(relays) > MAX_RELAYS:
            raise ValueError("wrong relays")
        match appended[1:2]:
            case [True] if not is_public:
                opened: str | None = ALL_RUNS
            case [] if not is_public:
                opened = None
            case _:
                opened = run.hex()
        invitation = Invitation(
            key=Identity.generate(secret).peer_id,
            name=name,
            kind="public" if is_public else "trusted",
            expires_at_s=expiry_s,
            run=opened,
            signature=signature,
        )
        ticket = Ticket(invitation=invitation, secret=secret)
        return cls(
            run=RunId(run.hex()),
            addresses=tuple(map(_address, places)),
            ticket=ticket,
            relays=tuple(map(_address, relays)),
        )


def _places(addresses: Sequence[str]) -> list[Value]:
    return [[path, base58.b58decode(peer)] for path, _, peer in (address.rpartition("/p2p/") for address in addresses)]


def _address(place: object) -> str:
    match place:
        case [str(path), bytes(peer)]:
            return f"{path}/p2p/{base58.b58encode(peer).decode()}"
    raise ValueError("wrong address")


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()[:_CHECKSUM_BYTES]


def join_template(manifest: Manifest) -> str:
    """How a volunteer joins with an invitation `{link}`."""
    if manifest.kind == "custom":
        return 'llm_node.Swarm("{link}", model, optimizer, ...)  # in the training script'
    return "llm-node join --peer {link}"

"""Invitations, and the certificates that peers make from them.

    organiser's key ──signs──► invitation (a fresh public key, name, kind, expiry, run)
    invitation's secret key ──signs──► the id of a peer that joins
    in a run with stages, that key ──signs──► the id of each stage peer on its machine

A certificate contains these signatures, so any node can check it while the organiser is offline. The secret travels only in
the link (protocol/run/invitation_link.py). Any number of peers can use one link, so limits and influence are
counted per invitation.
"""

import functools
import secrets
from typing import Annotated, Final, Literal, Self

from pydantic import ConfigDict, Field

from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.manifest import Manifest
from protocol.wire.messages import Hash, Message, PeerIdText, pack
from protocol.wire.slots import Member

SECRET_BYTES = 32
MAX_NAME_CHARS = 32
OWN_NAME = "own-peer"
"""Name of the invitation of the peer that `llm-node train` or a hosting script starts. Its link is never printed."""
ALL_RUNS: Final = "all"
_LAST_FORMAT_WITHOUT_RUN = 26
_INVITATION_DOMAIN = "invitation"
_CERTIFICATE_DOMAIN = "certificate"
_DELEGATION_DOMAIN = "delegation"
_CONSENT_DOMAIN = "consent"

Kind = Literal["trusted", "public"]
"""trusted: for people that the organiser knows. public: may be posted anywhere. The threat model lists their rights."""
Signature = Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class _Signed(Message):
    """A message with bytes that can also be stored as JSON."""

    model_config = ConfigDict(ser_json_bytes="hex", val_json_bytes="hex")


class Invitation(_Signed):
    """The public part of an invitation, signed by the organiser."""

    key: PeerIdText
    """The invitation's public key, written like a peer id. It identifies the invitation."""
    name: Annotated[str, Field(max_length=MAX_NAME_CHARS)]
    """Chosen by the organiser. All peers of the run can read it."""
    kind: Kind
    expires_at_s: Annotated[int, Field(ge=0, le=10**11)]
    """Unix time after which its peers are refused; 0 for never."""
    run: Hash | Literal["all"] | None
    """The only run that it opens, or ALL_RUNS. Up to format 26, a trusted invitation has None."""
    signature: Signature

    def opens(self, manifest: Manifest) -> bool:
        """Whether it is meant for this run. One without a run opens those that were made before invitations named theirs."""
        if self.run is None:
            return manifest.format <= _LAST_FORMAT_WITHOUT_RUN
        return self.run in (ALL_RUNS, manifest.run_id)

    def is_signed_by(self, organiser: str) -> bool:
        """Whether the node with this peer id has issued the invitation."""
        return verify(PeerId(organiser), _INVITATION_DOMAIN, _content(self), self.signature)


def _content(invitation: Invitation) -> bytes:
    """What is signed. A later version may append a restriction where it is used. Older nodes then refuse that invitation."""
    return pack([invitation.key, invitation.name, invitation.kind, invitation.expires_at_s, invitation.run])


class Delegation(_Signed):
    """A machine and its stage peer have signed each other's ids."""

    machine: PeerIdText
    signature: Signature
    consent: Signature
    """The stage peer's signature. Without it, a machine could claim any peer, and get that peer's streams."""


class Certificate(_Signed):
    """The proof that a peer was invited."""

    invitation: Invitation
    signature: Signature
    """The signature of the machine's id, made with the invitation's key."""
    delegation: Delegation | None = None
    """Only a stage peer has one. Any other peer has the id of its machine."""

    def delegate(self, machine: Identity, *, to: Identity) -> Self:
        """The certificate for a stage peer of the machine that has this certificate."""
        delegation = Delegation(
            machine=machine.peer_id,
            signature=machine.sign(_DELEGATION_DOMAIN, to.peer_id.encode()),
            consent=to.sign(_CONSENT_DOMAIN, machine.peer_id.encode()),
        )
        return self.model_copy(update={"delegation": delegation})


class Ticket(_Signed):
    """An invitation with its secret. Anyone who has it can join."""

    invitation: Invitation
    secret: Annotated[bytes, Field(min_length=SECRET_BYTES, max_length=SECRET_BYTES, repr=False)]

    @classmethod
    def issue(
        cls,
        organiser: Identity,
        *,
        run: str,
        kind: Kind,
        name: str = "",
        expires_at_s: int = 0,
        secret: bytes | None = None,
    ) -> Self:
        """Make an invitation to a run, or to ALL_RUNS. `secret` is random by default; tests and simulations give one."""
        secret = secret or secrets.token_bytes(SECRET_BYTES)
        unsigned = Invitation(
            key=Identity.generate(secret).peer_id,
            name=name,
            kind=kind,
            expires_at_s=expires_at_s,
            run=run,
            signature=bytes(SIGNATURE_BYTES),
        )
        signature = organiser.sign(_INVITATION_DOMAIN, _content(unsigned))
        return cls(invitation=unsigned.model_copy(update={"signature": signature}), secret=secret)

    def certify(self, peer: PeerId) -> Certificate:
        """The certificate of a peer that joins with this ticket."""
        signature = Identity.generate(self.secret).sign(_CERTIFICATE_DOMAIN, peer.encode())
        return Certificate(invitation=self.invitation, signature=signature)


@functools.lru_cache(maxsize=16384)  # every record of a peer contains the same certificate
def is_genuine(certificate: Certificate, *, peer: str, organiser: str) -> bool:
    """Whether all signatures are valid. `Membership` also checks expiry and revocation."""
    invitation = certificate.invitation
    if (delegation := certificate.delegation) is not None:
        if not verify(PeerId(delegation.machine), _DELEGATION_DOMAIN, peer.encode(), delegation.signature):
            return False
        if not verify(PeerId(peer), _CONSENT_DOMAIN, delegation.machine.encode(), delegation.consent):
            return False
        peer = delegation.machine
    is_for_peer = verify(PeerId(invitation.key), _CERTIFICATE_DOMAIN, peer.encode(), certificate.signature)
    return is_for_peer and invitation.is_signed_by(organiser)


@functools.lru_cache(maxsize=2048)
def intern_certificate(certificate: Certificate) -> Certificate:
    """Returns one object for all equal certificates, so that `Membership` recognises one without comparing its fields."""
    return certificate


def machine_of(peer: str, certificate: Certificate | None) -> PeerId:
    """The id of the machine on which a peer runs."""
    delegation = None if certificate is None else certificate.delegation
    return PeerId(peer if delegation is None else delegation.machine)


def is_organisers_peer(certificate: Certificate | None) -> bool:
    """Whether a valid certificate is that of the peer on the bootstrap node's machine."""
    return certificate is not None and (certificate.invitation.name, certificate.invitation.kind) == (
        OWN_NAME,
        "trusted",
    )


def member_of(peer: str, certificate: Certificate | None) -> Member:
    """What a valid certificate says about its peer. The organiser has none, and counts as an invitation of its own."""
    if certificate is None:
        return _member(peer, "trusted")
    return _member(certificate.invitation.key, certificate.invitation.kind)


@functools.lru_cache(maxsize=1024)
def _member(invitation: str, kind: Kind) -> Member:
    return Member(invitation=invitation, is_trusted=kind == "trusted")

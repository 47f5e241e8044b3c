"""Decides which peers belong to a run, from their certificates and the newest control record."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection

from protocol.deadlines import FORGET_AFTER_S
from protocol.errors import ProtocolError
from protocol.helpers.bounded_table import BoundedTable, Priority, Rank
from protocol.identity import PeerId
from protocol.run.invitations import (
    ALL_RUNS,
    Certificate,
    Invitation,
    is_genuine,
    is_organisers_peer,
    machine_of,
    member_of,
)
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from protocol.wire.slots import Member

MIN_AUDITED_SEQUENCES = 500
"""On a GPU, a volunteer would read smaller data so often between two commitments that no control sequence is left."""

_MAX_LISTED_TRUSTED = 256
OTHER_ORGANISER = "the invitation is not from the organiser of this run"
OTHER_RUN = "the invitation is for another run"
REVOKED_INVITATION = "the organiser has revoked the invitation"
REVOKED_PEER = "the organiser has excluded this peer"
"""`Membership.problem` returns the texts `OTHER_*` and `REVOKED_*`. They are also sent to other nodes, which compare them."""
WITHHELD = "the organiser has not opened the run to other machines yet"
_MISREAD_LINK = "this invitation link needs a newer llm-node, so your machine must upgrade"


class AdmittedPeers(ABC):
    """The certificates of the peers that one node has admitted. A forgotten one is asked for again.

    Args:
        organisers: their nodes need no certificate.
        unix_time: returns the time of the machine's clock.
    """

    def __init__(self, organisers: Collection[PeerId], *, unix_time: Callable[[], float]) -> None:
        self.has_public_peers = False
        """Whether a peer with a public invitation has been admitted."""
        self.is_verified: Callable[[str], bool] = lambda peer: False
        """Whether a public peer has passed its audit."""
        self._organisers = organisers
        self._unix_time = unix_time
        self._certificates = BoundedTable[PeerId, Certificate](priority_of=self.priority)
        self._trusted = BoundedTable[PeerId, None](_MAX_LISTED_TRUSTED)
        self._called_at_s = BoundedTable[PeerId, float]()

    @abstractmethod
    def problem(self, peer: PeerId, certificate: Certificate | None) -> str:
        """Why a peer is not admitted, as a clause for its owner; empty if it is."""

    @abstractmethod
    def _revoked(self, invitation: Invitation) -> Collection[str]:
        """The keys that the organiser of this invitation has revoked."""

    def check(self, peer: PeerId, certificate: Certificate | None) -> Member:
        """Check a certificate that `peer` itself has presented. This remembers nothing.

        Raises:
            ProtocolError: the peer does not belong to the run.
        """
        if problem := self.problem(peer, certificate):
            raise ProtocolError(problem, peer=peer)
        return member_of(peer, certificate)

    def admit(self, peer: PeerId, certificate: Certificate | None) -> Member:
        """Like `check`, but the certificate is remembered. This is for peers that this node will talk to."""
        member = self.check(peer, certificate)
        if certificate is not None:
            self.has_public_peers |= not member.is_trusted
            self._certificates[peer] = certificate
            if member.is_trusted and certificate.delegation is None:
                self._trusted[peer] = None
        return member

    def note_call(self, peer: PeerId) -> None:
        """Note that a member has called this node."""
        self._called_at_s[peer] = self._unix_time()

    def priority(self, peer: PeerId, certificate: Certificate | None = None) -> Priority:
        """A peer's priority in all bounded tables. Without a checked `certificate`, the remembered one is used."""
        certificate = certificate or self._certificates.get(peer)
        invitation = "" if certificate is None else certificate.invitation.key
        if certificate is not None and self._lapse(peer, certificate):
            return Priority(Rank.OTHER, invitation)
        if peer in self._organisers or (certificate is not None and certificate.invitation.kind == "trusted"):
            return Priority(Rank.TRUSTED, peer)
        if self.is_verified(peer):
            return Priority(Rank.VERIFIED, peer)
        is_connected = self._unix_time() <= self._called_at_s.get(peer, -math.inf) + FORGET_AFTER_S
        return Priority(Rank.CONNECTED if is_connected else Rank.OTHER, invitation)

    def lapse_check(self, peer: PeerId) -> Callable[[], bool]:
        """A function that says whether this member's present certificate is revoked or has expired, even if it is forgotten."""
        certificate = self._certificates.get(peer)
        return lambda: certificate is not None and bool(self._lapse(peer, certificate))

    def member(self, peer: PeerId) -> Member | None:
        """What is known about a peer; None if its certificate is unknown or no longer counts."""
        if peer in self._organisers:
            return member_of(peer, None)
        certificate = self._certificates.get(peer)
        return None if certificate is None or self._lapse(peer, certificate) else member_of(peer, certificate)

    def machine_of(self, peer: PeerId) -> PeerId:
        """The machine of an admitted stage peer; for any other peer, its own id."""
        return machine_of(peer, self._certificates.get(peer))

    def trusted_peers(self) -> list[PeerId]:
        """The bootstrap node, and the latest peers with a trusted invitation that is still valid, except stage peers."""
        members = ((peer, self.member(peer)) for peer in self._trusted)
        return [*self._organisers, *(peer for peer, member in members if member is not None and member.is_trusted)]

    def _lapse(self, peer: PeerId, certificate: Certificate) -> str:
        """Why a genuine certificate no longer counts; empty if it does."""
        invitation = certificate.invitation
        revoked = self._revoked(invitation)
        if invitation.key in revoked:
            return REVOKED_INVITATION
        if revoked and machine_of(peer, certificate) in revoked:
            return REVOKED_PEER
        if 0 < invitation.expires_at_s < self._unix_time():
            return "the invitation has expired"
        return ""


class Membership(AdmittedPeers):
    """The members of one run.

    Args:
        facts: has the organiser's key and the revocations.
    """

    def __init__(self, facts: RunFacts, *, unix_time: Callable[[], float]) -> None:
        super().__init__([facts.bootstrap_node], unix_time=unix_time)
        self.facts = facts
        self.guards_data = False
        """Whether this node is on the organiser's machine. Any other node has the run only because its data is shared."""
        self.withheld_peers = BoundedTable[PeerId, None](_MAX_LISTED_TRUSTED)
        """The latest invited peers that were refused as `WITHHELD`. A restored home asks them for the control record."""

    def problem(self, peer: PeerId, certificate: Certificate | None) -> str:
        """Why a peer does not belong to the run, as a clause for its owner; empty if it does."""
        if peer in self._organisers and peer == machine_of(peer, certificate):
            return ""
        if certificate is None:
            return "this run needs an invitation"
        if certificate is self._certificates.get(peer):  # it has passed the other checks before
            return self._lapse(peer, certificate)
        invitation = certificate.invitation
        if not is_genuine(certificate, peer=peer, organiser=self.facts.manifest.organiser):
            return _MISREAD_LINK if self._is_misread(invitation) else OTHER_ORGANISER
        if not invitation.opens(self.facts.manifest) or (certificate.delegation and not self.facts.manifest.stages):
            return OTHER_RUN
        if invitation.kind == "public" and (reason := self.facts.manifest.why_only_trusted):
            return f"this run accepts no public invitations, because {reason}"
        return self._lapse(peer, certificate)

    def _lapse(self, peer: PeerId, certificate: Certificate) -> str:
        if self.withholds_data and not is_organisers_peer(certificate):
            self.withheld_peers[peer] = None
            return WITHHELD
        return super()._lapse(peer, certificate)

    @property
    def withholds_data(self) -> bool:
        """Whether only the organiser's machine is admitted for now."""
        return self.guards_data and self.facts.control.withholds_data(self.facts.manifest)

    def _is_misread(self, invitation: Invitation) -> bool:
        """Whether a node that does not know `Invitation.run` of a trusted link has made this invitation from one."""
        meant = (invitation.model_copy(update={"run": run}) for run in (self.facts.run, ALL_RUNS))
        return invitation.run is None and any(one.is_signed_by(self.facts.manifest.organiser) for one in meant)

    def _revoked(self, invitation: Invitation) -> Collection[str]:
        return self.facts.revoked


def why_no_audits(manifest: Manifest) -> str:
    """Why the public peers of this run cannot prove their training; empty if they can."""
    if manifest.kind == "custom":
        return "each script has its own data, which no other peer can read"
    if manifest.train_tokens < MIN_AUDITED_SEQUENCES * manifest.sequence_tokens:
        return f"its data has fewer than {MIN_AUDITED_SEQUENCES} sequences"
    return manifest.why_only_trusted

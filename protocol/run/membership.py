"""Decides which peers belong to a run, from their certificates and the newest control record."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection

from protocol.errors import ProtocolError
from protocol.identity import PeerId
from protocol.run.invitations import Certificate, Invitation, is_genuine, machine_of, member_of
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from protocol.wire.slots import Member

MIN_AUDITED_SEQUENCES = 500
"""On a GPU, a volunteer would read smaller data so often between two commitments that no control sequence is left."""

MAX_REMEMBERED = 2048
"""Certificates that are remembered per invitation. A forgotten one is asked for again."""
OTHER_ORGANISER = "the invitation is not from the organiser of this run"
OTHER_RUN = "the invitation is for another run"
REVOKED_INVITATION = "the organiser has revoked the invitation"
REVOKED_PEER = "the organiser has excluded this peer"
"""`Membership.problem` returns the texts `OTHER_*` and `REVOKED_*`. They are also sent to other nodes, which compare them."""


class AdmittedPeers(ABC):
    """The certificates of the peers that one node has admitted.

    Args:
        organisers: their nodes need no certificate.
        unix_time: returns the time of the machine's clock.
    """

    def __init__(self, organisers: Collection[PeerId], *, unix_time: Callable[[], float]) -> None:
        self.has_public_peers = False
        """Whether a peer with a public invitation has been admitted."""
        self._organisers = organisers
        self._unix_time = unix_time
        self._certificates: dict[PeerId, Certificate] = {}
        self._num_peers: Counter[str] = Counter()

    @abstractmethod
    def problem(self, peer: PeerId, certificate: Certificate | None) -> str:
        """Why a peer is not admitted, as a clause for its owner; empty if it is."""

    @abstractmethod
    def _revoked(self, invitation: Invitation) -> Collection[str]:
        """The keys that the organiser of this invitation has revoked."""

    def admit(self, peer: PeerId, certificate: Certificate | None) -> Member:
        """Check a certificate that `peer` itself has presented, and remember it.

        Raises:
            ProtocolError: the peer does not belong to the run.
        """
        if problem := self.problem(peer, certificate):
            raise ProtocolError(problem, peer=peer)
        if certificate is not None:
            self._remember(peer, certificate)
        return member_of(peer, certificate)

    def member(self, peer: PeerId) -> Member | None:
        """What is known about a peer; None if it was never admitted, or no longer belongs to the run."""
        if peer in self._organisers:
            return member_of(peer, None)
        certificate = self._certificates.get(peer)
        return None if certificate is None or self._lapse(peer, certificate) else member_of(peer, certificate)

    def machine_of(self, peer: PeerId) -> PeerId:
        """The machine of an admitted stage peer; for any other peer, its own id."""
        return machine_of(peer, self._certificates.get(peer))

    def trusted_peers(self) -> list[PeerId]:
        """The bootstrap node, and all remembered peers with a trusted invitation that is still valid, except stage peers."""
        members = ((peer, self.member(peer)) for peer in self._certificates if self.machine_of(peer) == peer)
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

    def _remember(self, peer: PeerId, certificate: Certificate) -> None:
        if self._certificates.get(peer) is certificate:
            self._certificates[peer] = self._certificates.pop(peer)  # now it is forgotten last
            return
        key = certificate.invitation.key
        self.has_public_peers |= certificate.invitation.kind == "public"
        self._forget(peer)
        if self._num_peers[key] >= MAX_REMEMBERED:
            self._forget(next(other for other, known in self._certificates.items() if known.invitation.key == key))
        self._certificates[peer] = certificate
        self._num_peers[key] += 1

    def _forget(self, peer: PeerId) -> None:
        if (known := self._certificates.pop(peer, None)) is not None:
            self._num_peers[known.invitation.key] -= 1


class Membership(AdmittedPeers):
    """The members of one run.

    Args:
        facts: has the organiser's key and the revocations.
    """

    def __init__(self, facts: RunFacts, *, unix_time: Callable[[], float]) -> None:
        super().__init__([facts.bootstrap_node], unix_time=unix_time)
        self.facts = facts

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
            return OTHER_ORGANISER
        if invitation.run not in (None, self.facts.run) or (certificate.delegation and not self.facts.manifest.stages):
            return OTHER_RUN
        if invitation.kind == "public" and (reason := self.facts.manifest.why_only_trusted):
            return f"this run accepts no public invitations, because {reason}"
        return self._lapse(peer, certificate)

    def _revoked(self, invitation: Invitation) -> Collection[str]:
        return self.facts.revoked


def why_no_audits(manifest: Manifest) -> str:
    """Why the public peers of this run cannot prove their training; empty if they can."""
    if manifest.kind == "custom":
        return "each script has its own data, which no other peer can read"
    if manifest.train_tokens < MIN_AUDITED_SEQUENCES * manifest.sequence_tokens:
        return f"its data has fewer than {MIN_AUDITED_SEQUENCES} sequences"
    return manifest.why_only_trusted

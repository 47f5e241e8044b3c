"""Chooses the certificate with which a peer joins a run."""

from collections.abc import Iterable

from protocol.identity import PeerId
from protocol.run.invitations import Certificate
from protocol.run.membership import Membership
from protocol.run.private_streams import NotInvitedError


def choose_certificate(membership: Membership, peer: PeerId, own: Iterable[Certificate | None]) -> Certificate | None:
    """The first of this peer's `own` certificates that is valid, or else one from the invitation of an open run.

    Returns:
        None if this is the organiser's key, which needs no certificate.

    Raises:
        UserError: no certificate is valid, or the run needs a newer version.
    """
    membership.facts.control.check_understood()
    if not membership.problem(peer, None):
        return None
    candidates = [certificate for certificate in own if certificate is not None]
    if (ticket := membership.facts.control.open_ticket) is not None:
        candidates.append(ticket.certify(peer))
    for certificate in candidates:
        if not membership.problem(peer, certificate):
            return certificate
    raise NotInvitedError(membership.problem(peer, candidates[0] if candidates else None))

"""Draws the public peers that are candidates in a round. A peer whose exchanges fail is drawn less often.

There are no bans: an attacker would return with a new key, and an honest peer fails now and then too. A peer's chance
halves with each failure in a row after the first, and one used update restores it. Failures also count against the
invitation, which sets the chance of its peers that we have not met yet. The chances are the same for all slices.
"""

import random
from collections.abc import Mapping

from protocol.identity import PeerId
from protocol.records import ExchangeOutcome

MIN_CHANCE = 1 / 16
MIN_CHANCE_IF_REFUSED = 1 / 4
"""An honest peer whose weights are behind needs partners to catch up."""
_FULL = 2.0
"""A chance above 1 makes the first failure free. A peer that waits for a silent candidate also seems silent."""
_MAX_REMEMBERED = 4096


class PublicCandidates:
    """One peer's chances for the public peers."""

    def __init__(self) -> None:
        self._of_peer: dict[PeerId, float] = {}
        self._of_invitation: dict[str, float] = {}

    def chance(self, peer: PeerId, invitation: str) -> float:
        """The probability with which this peer is a candidate."""
        return min(self._of_peer.get(peer, self._of_invitation.get(invitation, _FULL)), 1.0)

    def draw(self, invitations: Mapping[PeerId, str], *, secret: bytes) -> list[PeerId]:
        """The candidates among these peers, each of which is given with its invitation. All, if none is drawn."""
        dice = random.Random(secret)
        drawn = [peer for peer in sorted(invitations) if dice.random() < self.chance(peer, invitations[peer])]
        return drawn or list(invitations)

    def count(self, peer: PeerId, invitation: str, outcome: ExchangeOutcome) -> None:
        """Note how an exchange with a public peer has ended."""
        of_invitation = self._of_invitation.get(invitation, _FULL)
        if peer not in self._of_peer:
            self._of_invitation[invitation] = _after(of_invitation, outcome)
        self._of_peer[peer] = _after(self._of_peer.pop(peer, of_invitation), outcome)
        if len(self._of_peer) > _MAX_REMEMBERED:
            del self._of_peer[next(iter(self._of_peer))]


def _after(chance: float, outcome: ExchangeOutcome) -> float:
    if outcome in ("timeout", "lost"):
        return max(chance / 2, MIN_CHANCE)
    return max(chance / 2, MIN_CHANCE_IF_REFUSED) if outcome == "refused" else _FULL

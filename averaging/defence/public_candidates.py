"""Draws the public peers that are candidates in a round. A peer whose exchanges fail is drawn less often.

There are no bans: an attacker would return with a new key, and an honest peer fails now and then too. A peer's chance
falls to a quarter with each failure, and doubles with each used update. So a peer that fails half of the time is seldom
drawn. A failure at the first meeting also counts against the invitation, which sets the chance of its peers that we have not
met yet. A peer whose first update is used does not inherit that. The chances are the same for all slices.
"""

import random
from collections.abc import Mapping

from protocol.identity import PeerId
from protocol.run.records import ExchangeOutcome

MIN_CHANCE = 1 / 16
_FIRST, _HIGHEST = 2.0, 4.0
"""The chance of a new peer, and the highest one. Values above 1 count as 1, and are a reserve against rare failures. Honest
peers need that, because a peer that waits for a silent candidate also seems silent."""
_MAX_REMEMBERED = 4096


class PublicCandidates:
    """One peer's chances for the public peers."""

    def __init__(self) -> None:
        self._of_peer: dict[PeerId, float] = {}
        self._of_invitation: dict[str, float] = {}

    def chance(self, peer: PeerId, invitation: str) -> float:
        """The probability with which this peer is a candidate."""
        return min(self._of_peer.get(peer, self._of_invitation.get(invitation, _FIRST)), 1.0)

    def draw(self, invitations: Mapping[PeerId, str], *, secret: bytes) -> list[PeerId]:
        """The candidates among these peers, each of which is given with its invitation. All, if none is drawn."""
        dice = random.Random(secret)
        drawn = [peer for peer in sorted(invitations) if dice.random() < self.chance(peer, invitations[peer])]
        return drawn or list(invitations)

    def count(self, peer: PeerId, invitation: str, outcome: ExchangeOutcome) -> None:
        """Note how an exchange with a public peer has ended."""
        is_used = outcome in ("averaged", "clipped")
        if (chance := self._of_peer.pop(peer, None)) is None:
            chance = _FIRST if is_used else self._of_invitation.get(invitation, _FIRST)
            self._of_invitation[invitation] = _FIRST if is_used else max(chance / 2, MIN_CHANCE)
        self._of_peer[peer] = min(2 * chance, _HIGHEST) if is_used else max(chance / 4, MIN_CHANCE)
        if len(self._of_peer) > _MAX_REMEMBERED:
            del self._of_peer[next(iter(self._of_peer))]

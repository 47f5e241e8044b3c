"""Draws the public peers that are candidates in a round. A peer whose exchanges fail is drawn less often.

There are no bans: an attacker would return with a new key, and an honest peer fails now and then too. A peer's chance
falls to a quarter with each failure, and doubles with each used update. So a peer that fails half of the time is seldom
drawn. A failure at the first meeting also counts against the invitation, which sets the chance of its peers that we have not
met yet. A peer whose first update is used does not inherit that. The chances are the same for all slices.
"""

import random
from collections.abc import Mapping

from averaging.config import DEFAULT_CONFIG, PublicCandidatesConfig
from protocol.identity import PeerId
from protocol.run.records import ExchangeOutcome

_MAX_REMEMBERED = 4096


class PublicCandidates:
    """One peer's chances for the public peers."""

    def __init__(self, config: PublicCandidatesConfig = DEFAULT_CONFIG.defence.public_candidates) -> None:
        self._config = config
        self._of_peer: dict[PeerId, float] = {}
        self._of_invitation: dict[str, float] = {}

    def chance(self, peer: PeerId, invitation: str) -> float:
        """The probability with which this peer is a candidate."""
        return min(self._of_peer.get(peer, self._of_invitation.get(invitation, self._config.first_chance)), 1.0)

    def draw(self, invitations: Mapping[PeerId, str], *, secret: bytes) -> list[PeerId]:
        """The candidates among these peers, each of which is given with its invitation. All, if none is drawn."""
        dice = random.Random(secret)
        drawn = [peer for peer in sorted(invitations) if dice.random() < self.chance(peer, invitations[peer])]
        return drawn or list(invitations)

    def count(self, peer: PeerId, invitation: str, outcome: ExchangeOutcome) -> None:
        """Note how an exchange with a public peer has ended."""
        config = self._config
        is_used = outcome in ("averaged", "clipped")
        if (chance := self._of_peer.pop(peer, None)) is None:
            chance = config.first_chance if is_used else self._of_invitation.get(invitation, config.first_chance)
            self._of_invitation[invitation] = (
                config.first_chance if is_used else max(chance * config.invitation_failure_factor, config.min_chance)
            )
        if is_used:
            self._of_peer[peer] = min(chance * config.success_factor, config.max_chance)
        else:
            self._of_peer[peer] = max(chance * config.failure_factor, config.min_chance)
        if len(self._of_peer) > _MAX_REMEMBERED:
            del self._of_peer[next(iter(self._of_peer))]

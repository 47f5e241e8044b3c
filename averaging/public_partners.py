"""What one peer remembers about partners with a public invitation, and which of their updates need a loss check.

    probation   for the first rounds after it appears, a partner only receives our weights
    checks      after n passed checks in a row, a share max(MIN_CHECK_SHARE, 1 / n) of its updates is checked (BOINC's rule)
    ban         a partner that fails repeatedly is not chosen for a while, unless there is no other

Each slice of the weights has such a history, and counts only its own rounds.

A banned peer can come back with a new identity. So each recent ban doubles the probation of that invitation's new peers.
Bans are never passed on to other peers, because false identities could then vote honest peers out.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from protocol.identity import PeerId

MAX_PUBLIC_SHARE = 0.5
"""All public partners of a round together have at most this share of the mean."""
PROBATION_ROUNDS = 3
MAX_PROBATION_ROUNDS = 48
MIN_CHECK_SHARE = 0.1
PASSES_TO_FORGIVE = 5
"""A failed check is forgotten after this many passed ones in a row. Honest partners fail now and then by chance."""
FAILURES_TO_BAN = 2
BAN_ROUNDS = 50
RECENT_CHECKS = 16
"""If most of these have failed, our own weights are suspect, and no partner is banned."""
MAX_REMEMBERED = 4096


@dataclass(slots=True, kw_only=True)
class _History:
    """Rounds are counted by `PublicPartners` itself, because the clock of the run can jump."""

    invitation: str
    counts_from_round: int
    banned_until_round: int = 0
    num_passes: int = 0
    """In a row."""
    num_failures: int = 0


class PublicPartners:
    """The history of one peer's public partners."""

    def __init__(self) -> None:
        self._round = 0
        self._peers: dict[PeerId, _History] = {}
        """The peer that was seen last is at the end."""
        self._passed: deque[bool] = deque(maxlen=RECENT_CHECKS)

    def begin_round(self, invitations: Mapping[PeerId, str]) -> None:
        """Count a round. `invitations` has the invitation of each public peer that could be a partner now."""
        self._round += 1
        banned = [each.invitation for each in self._peers.values() if each.banned_until_round > self._round]
        for peer, invitation in invitations.items():
            if (known := self._peers.pop(peer, None)) is None:
                num_rounds = min(PROBATION_ROUNDS << banned.count(invitation), MAX_PROBATION_ROUNDS)
                known = _History(invitation=invitation, counts_from_round=self._round + num_rounds)
            self._peers[peer] = known
        for peer in list(self._peers)[:-MAX_REMEMBERED]:
            del self._peers[peer]

    def is_on_probation(self, peer: PeerId) -> bool:
        """Whether this peer's updates are ignored, because it is new."""
        return peer not in self._peers or self._round < self._peers[peer].counts_from_round

    def is_banned(self, peer: PeerId) -> bool:
        """Whether this peer should not be a partner now."""
        return peer in self._peers and self._round < self._peers[peer].banned_until_round

    def check_share(self, peer: PeerId) -> float:
        """The probability with which this peer's next update must be checked."""
        known = self._peers[peer]
        return 1.0 if known.num_failures else max(MIN_CHECK_SHARE, 1.0 / max(known.num_passes, 1))

    def count_check(self, peer: PeerId, *, has_passed: bool) -> None:
        """Remember the result of a loss check."""
        known = self._peers[peer]
        self._passed.append(has_passed)
        if has_passed:
            known.num_passes += 1
            if known.num_passes >= PASSES_TO_FORGIVE:
                known.num_failures = 0
            return
        known.num_passes = 0
        known.num_failures += 1
        if known.num_failures >= FAILURES_TO_BAN and 2 * sum(self._passed) >= len(self._passed):
            known.banned_until_round = self._round + BAN_ROUNDS

    def state_dict(self) -> dict[str, Any]:
        """The history, in types that JSON can represent."""
        return {"round": self._round, "peers": [[peer, asdict(known)] for peer, known in self._peers.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._round = int(state["round"])
        self._peers = {peer: _History(**known) for peer, known in state["peers"]}

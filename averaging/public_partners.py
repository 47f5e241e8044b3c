"""What one peer remembers about the updates of partners with a public invitation, and which of them need a loss check.

    probation   for the first rounds after it appears, a partner only receives our weights
    checks      after n passed checks in a row, a share max(MIN_CHECK_SHARE, 1 / n) of its updates is checked (BOINC's rule)

Each slice of the weights has such a history, and counts only its own rounds. It is never passed on to other peers,
because false identities could then vote honest peers out.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from protocol.identity import PeerId

MAX_PUBLIC_SHARE = 0.5
"""All public partners of a round together have at most this share of the mean."""
PROBATION_ROUNDS = 3
MIN_CHECK_SHARE = 0.1
PASSES_TO_FORGIVE = 5
"""A failed check is forgotten after this many passed ones in a row. Honest partners fail now and then by chance."""
MAX_REMEMBERED = 4096


@dataclass(slots=True, kw_only=True)
class _History:
    """Rounds are counted by `PublicPartners` itself, because the clock of the run can jump."""

    counts_from_round: int
    num_passes: int = 0
    """In a row."""
    has_failed: bool = False


class PublicPartners:
    """The history of one peer's public partners."""

    def __init__(self) -> None:
        self._round = 0
        self._peers: dict[PeerId, _History] = {}
        """The peer that was seen last is at the end."""

    def begin_round(self, peers: Iterable[PeerId]) -> None:
        """Count a round, in which these public peers could be partners."""
        self._round += 1
        for peer in peers:
            known = self._peers.pop(peer, None)
            self._peers[peer] = known or _History(counts_from_round=self._round + PROBATION_ROUNDS)
        for peer in list(self._peers)[:-MAX_REMEMBERED]:
            del self._peers[peer]

    def is_on_probation(self, peer: PeerId) -> bool:
        """Whether this peer's updates are ignored, because it is new."""
        return peer not in self._peers or self._round < self._peers[peer].counts_from_round

    def check_share(self, peer: PeerId) -> float:
        """The probability with which this peer's next update must be checked."""
        known = self._peers[peer]
        return 1.0 if known.has_failed else max(MIN_CHECK_SHARE, 1.0 / max(known.num_passes, 1))

    def count_check(self, peer: PeerId, *, has_passed: bool) -> None:
        """Remember the result of a loss check."""
        known = self._peers[peer]
        known.num_passes = known.num_passes + 1 if has_passed else 0
        known.has_failed = not has_passed or (known.has_failed and known.num_passes < PASSES_TO_FORGIVE)

    def state_dict(self) -> dict[str, Any]:
        """The history, in types that JSON can represent."""
        return {"round": self._round, "peers": [[peer, asdict(known)] for peer, known in self._peers.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._round = int(state["round"])
        self._peers = {peer: _History(**known) for peer, known in state["peers"]}

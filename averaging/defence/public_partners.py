"""Which updates of partners with a public invitation need a loss check.

After n passed checks in a row, a share max(`min_public_check_share`, 1 / n) of a partner's updates is
checked (BOINC's rule).

Each slice of the weights has such a history. It is never passed on to other peers, because false identities could then
vote honest peers out.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from averaging.config import DEFAULT_CONFIG, LossCheckConfig
from protocol.identity import PeerId

MAX_REMEMBERED = 4096


@dataclass(slots=True, kw_only=True)
class _History:
    num_passes: int = 0
    """In a row."""
    has_failed: bool = False


class PublicPartners:
    """The history of one peer's public partners."""

    def __init__(self, config: LossCheckConfig = DEFAULT_CONFIG.defence.loss_check) -> None:
        self._config = config
        self._peers: dict[PeerId, _History] = {}
        """The peer that was checked last is at the end."""

    def check_share(self, peer: PeerId) -> float:
        """The probability with which this peer's next update must be checked."""
        known = self._peers.get(peer, _History())
        return 1.0 if known.has_failed else max(self._config.min_public_check_share, 1.0 / max(known.num_passes, 1))

    def count_check(self, peer: PeerId, *, has_passed: bool) -> None:
        """Remember the result of a loss check."""
        known = self._peers[peer] = self._peers.pop(peer, _History())
        known.num_passes = known.num_passes + 1 if has_passed else 0
        known.has_failed = not has_passed or (
            known.has_failed and known.num_passes < self._config.num_passes_to_forgive
        )
        if len(self._peers) > MAX_REMEMBERED:
            del self._peers[next(iter(self._peers))]

    def state_dict(self) -> dict[str, Any]:
        """The history, in types that JSON can represent."""
        return {"peers": [[peer, asdict(known)] for peer, known in self._peers.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._peers = {peer: _History(**known) for peer, known in state["peers"]}

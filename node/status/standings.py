"""What the status document needs from the table of reputations (averaging/defence/reputations.py)."""

from collections import Counter
from collections.abc import Iterable

from averaging.defence.reputations import Reputations
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord, Standing


class Standings:
    """The standings of peers, by their records. Without `reputations`, no public peer has a verdict."""

    def __init__(self, manifest: Manifest, reputations: Reputations | None) -> None:
        self._reputations = reputations
        self._without_verdict: Standing = "unaudited" if manifest.why_no_audits else "pending"

    def of(self, record: PeerRecord) -> Standing:
        """The standing that people read."""
        if self._reputations is None:
            return "trusted" if record.is_trusted else self._without_verdict
        return self._reputations.shown_standing(record.peer, is_trusted=record.is_trusted)

    def was_verified(self, record: PeerRecord) -> bool:
        """Whether this is a public peer that has passed its last audit, however long ago."""
        return not record.is_trusted and self._reputations is not None and self._reputations.was_verified(record.peer)

    def counted_tokens_per_s(self, record: PeerRecord) -> float:
        """The part of the peer's speed that counts towards the run's length."""
        if record.is_trusted:
            return record.tokens_per_s
        if self._reputations is None or not self._reputations.is_verified(record.peer):
            return 0.0
        return min(record.tokens_per_s, self._reputations.max_tokens_per_s(record.peer))

    def num_harmful(self, records: Iterable[PeerRecord]) -> Counter[str]:
        """The number of harmful peers, by the key of their invitation."""
        return Counter(record.invitation for record in records if self.of(record) == "harmful")

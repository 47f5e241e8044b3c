"""Notes when the transfers of the final model have last advanced. The waits of the ending count from then.

So a slow uplink or a long queue of downloaders needs no longer timer. An attacker can download again and again with new keys,
so the progress that public peers cause counts only for a limited time. After the approval, that of unverified peers does not
count at all, because they can download from the bootstrap node.
"""

import math

from protocol.blobs.store import BlobStore
from protocol.helpers.bounded_table import Rank
from protocol.identity import BlobId
from protocol.run.records import SnapshotRef


class EndingProgress:
    """The progress that one peer sees. All times are those of the event loop.

    Args:
        public_s: how long the progress of public peers counts, from this peer's first result.
        ended_s: the same from the approval. It is shorter, because the bootstrap node then has the model too.
    """

    def __init__(self, store: BlobStore, *, public_s: float, ended_s: float) -> None:
        self.at_s = -math.inf
        self._store = store
        self._public_s = public_s
        self._ended_s = ended_s
        self._public_until_s = math.inf
        self._offer: tuple[str, bool] | None = None
        self._trusted_bytes = 0

    def update(self, result: SnapshotRef | None, *, has_ended: bool, now_s: float) -> None:
        """Poll the uploads of this peer's result. A new result and its approval count too, because downloads begin then."""
        if result is None:
            return
        self._public_until_s = min(self._public_until_s, now_s + (self._ended_s if has_ended else self._public_s))
        blob = BlobId(result.root)
        trusted_bytes = sum(self._store.uploads.setdefault(blob, {}).values())
        if trusted_bytes > self._trusted_bytes:
            self.at_s = now_s
        min_rank = Rank.VERIFIED if has_ended else Rank.OTHER
        idle_s = self._store.spread.idle_s(blob, min_rank=min_rank) if self._offer == (blob, has_ended) else 0.0
        self.at_s = max(self.at_s, min(now_s - idle_s, self._public_until_s))
        self._offer = (blob, has_ended)
        self._trusted_bytes = trusted_bytes

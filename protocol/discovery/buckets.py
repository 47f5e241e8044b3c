"""Divides the directory (directory.py) into buckets, which limit the number of records per DHT key.

Level ℓ has 2^ℓ buckets. The first ℓ bits of the SHA-256 of a machine's id are its bucket. A small swarm uses level 0.

No peer chooses a level by what it sees, because keys cost nothing, and a few of them could lead it away from the others.
The levels come from the census (node/swarm/census.py). Trusted and verified peers publish at a level that depends only on
their own number. All others publish at a second level, which depends on the number of all peers. So newcomers do not
fill the buckets in which the training happens, and false keys cannot divide them. Every peer reads its bucket at both levels.

While no trusted node is online, there is no census, and peers keep their levels. A peer that has never had a census, or is
almost alone, then uses *all* levels at which it finds others. False keys can add to these levels, but cannot replace one.
"""

import functools
import hashlib
import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple, Self

from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S, LONG_PATIENCE_S, PATIENCE_S, RECORD_TTL_S
from protocol.identity import PeerId, RunId
from protocol.run.records import MAX_LEVEL, CensusRecord, Levels

BUCKET_RECORDS = 32
"""The level rises when the mean bucket holds more peers than this, and falls when it holds less than a third."""
MIN_NEIGHBOURS = 4
"""Without a census, a peer with fewer others in its buckets also uses other levels."""
ALL_PEERS = "peers"
"""Name of the group that contains all peers of a run. For the other groups, see speed_groups.py."""


class Bucket(NamedTuple):
    level: int
    number: int

    @classmethod
    def of(cls, digest: bytes, level: int) -> Self:
        """The bucket whose number is the first `level` bits of `digest`."""
        return cls(level, int.from_bytes(digest[:8]) >> (64 - level))

    def key(self, run: RunId, group: str = ALL_PEERS) -> str:
        """The bucket's key in the DHT."""
        return f"{run}/{group}/{self.level}/{self.number}"


@functools.lru_cache(maxsize=4096)
def digest_of(machine: str) -> bytes:
    """The hash whose first bits are the bucket of this machine."""
    return hashlib.sha256(machine.encode()).digest()


def bucket_to_visit(run: RunId, round: int, peer: PeerId) -> bytes:
    """A hash whose first bits are the bucket that `peer` reads in `round` besides its own (see `Directory.refresh`).

    Two peers can only exchange weights if each has the other's record. So buckets are paired: if peer a reads the
    bucket of peer b, then b reads the bucket of a. The pairs change each round, so that weights are averaged across the
    whole swarm and not only within buckets.
    """
    drawn = hashlib.sha256(f"{run}/bucket/{round}".encode()).digest()
    return bytes(a ^ b for a, b in zip(drawn, digest_of(peer), strict=True))


def next_levels(levels: Levels, *, num_verified: int, num_peers: int) -> Levels:
    """The levels for this many machines. `num_verified` includes the trusted ones."""
    verified = _next_level(levels.verified, num_verified)
    return Levels(verified=verified, unverified=max(verified, _next_level(levels.unverified, num_peers)))


def _next_level(level: int, num_peers: int) -> int:
    while level < MAX_LEVEL and num_peers > BUCKET_RECORDS << level:
        level += 1
    while level > 0 and 3 * num_peers < BUCKET_RECORDS << level:
        level -= 1
    return level


class Layout:
    """The levels that one machine uses. All times are those of the event loop."""

    def __init__(self) -> None:
        self.levels = Levels()
        self.is_verified = False
        """Whether this machine is trusted or verified."""
        self._source: CensusRecord | None = None
        self._followed_at_s = -math.inf
        self._searched_at_s = -math.inf
        self._found: set[int] = set()
        """The further levels that are used without a census."""
        self._used_at_s: dict[int, float] = {}

    @property
    def own_level(self) -> int:
        """The level at which the census expects this machine's records."""
        return self.levels.verified if self.is_verified else self.levels.unverified

    @property
    def published_levels(self) -> set[int]:
        return {self.own_level, *self._found}

    @property
    def read_levels(self) -> set[int]:
        return {self.levels.verified, self.levels.unverified, *self._found}

    def read_pause_s(self, level: int, now_s: float) -> float:
        """The shortest time between two reads of a bucket. While few peers are verified, the unverified peers of many
        buckets read the same verified one, and would overload its holders."""
        if self.is_verified or level != self.levels.verified or not self.has_recent_census(now_s):
            return 0.0
        num_buckets = 1 << max(self.levels.unverified - level, 1)
        return min((num_buckets - 2) * HEARTBEAT_S, PATIENCE_S)

    def all_buckets(self, now_s: float) -> list[Bucket]:
        """The buckets in which peers may be. Newcomers read level 0, and some peers may not know of new levels yet."""
        former = (level for level, at_s in self._used_at_s.items() if now_s <= at_s + GONE_AFTER_S)
        return [
            Bucket(level, number) for level in sorted({0, *self.read_levels, *former}) for number in range(1 << level)
        ]

    def follow(self, census: CensusRecord, now_s: float) -> bool:
        """Use the levels of a census unless we have a newer one; returns whether they are used.

        The time of a census no longer counts once the DHT has dropped it, because its author's clock may have been wrong.
        """
        if self._source is not None and census.sent_at_s <= self._source.sent_at_s:
            if (census.peer, census.sequence) == (self._source.peer, self._source.sequence):
                return True
            if now_s <= self._followed_at_s + RECORD_TTL_S:
                return False
        self._used_at_s |= dict.fromkeys(self.read_levels, now_s)
        self._source = census
        self._followed_at_s = now_s
        self._found = set()
        self.levels = census.levels
        return True

    def note_other_censuses(self, censuses: Iterable[CensusRecord], now_s: float) -> None:
        """Add their levels to `all_buckets`. After a network failure, the swarm may have followed another census than ours."""
        for census in censuses:
            if self._source is not None and census.sent_at_s >= self._source.sent_at_s - GONE_AFTER_S:
                self._used_at_s |= dict.fromkeys((census.levels.verified, census.levels.unverified), now_s)

    def has_recent_census(self, now_s: float) -> bool:
        return now_s <= self._followed_at_s + GONE_AFTER_S

    def is_search_due(self, now_s: float) -> bool:
        """Whether this machine should read its bucket at all levels, to find a census or other peers."""
        return not self.has_recent_census(now_s) and now_s >= self._searched_at_s + LONG_PATIENCE_S

    def note_search(self, num_others: Mapping[int, int], now_s: float) -> None:
        """Use the number of other live peers in our bucket at each level."""
        self._searched_at_s = now_s
        num_near = sum(num_others[level] for level in {self.levels.verified, self.levels.unverified})
        is_lost = not self.has_recent_census(now_s) and (self._source is None or num_near < MIN_NEIGHBOURS)
        self._found = {0, *(level for level, count in num_others.items() if count)} if is_lost else set()

"""Decides which peers ("donors") a download asks, and when it gives up.

The caller *lists* some donors, and these *name* others (spread.py). Neither kind gets all streams, and neither do public
peers. So false keys cannot keep a download away from a trusted holder. A slow donor makes room for one that waits.

The bootstrap node is asked for names at once, but for leaves last: only if no other complete copy arrives at half the
speed of a typical uplink.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from protocol.blobs.spread import Spread
from protocol.deadlines import LONG_PATIENCE_S, PATIENCE_S, PING_S, RETRY_S
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId
from protocol.wire.messages import CHUNK_BYTES, MIN_BYTES_PER_S, chunk_time_s
from protocol.wire.transport import Transport

MAX_DONORS = 6
"""Donors used at the same time, besides the bootstrap node."""
DONOR_BYTES_PER_S = 4 * MIN_BYTES_PER_S
"""Under a download limit, each donor needs this much of it. Otherwise all of them would seem to send too slowly."""
MAX_FAILURES = 4
"""A download that is not patient gives up on a donor after this many failures in a row."""
FIRST_RETRY_S = 0.5
SMALL_BLOB_LEAVES = 4
"""Shards and the proofs of audits normally have at most this many leaves."""
_MAX_NAMED = 32

DonorProblem = Literal["busy", "empty", "missing", "slow", "broken", "silent", "violation"]
"""The first three are a donor's answers. broken: its stream has ended. silent: it is unreachable, or has timed out."""
_USELESS = ("missing", "silent", "violation")


@dataclass(frozen=True, slots=True)
class BlobSources:
    """Where a download looks for a blob. The functions are called repeatedly, so their lists can change.

    Args:
        holders: peers that probably have the blob, best first.
        guesses: peers that may have it. For a small blob, they are asked only if the holders fail.
        is_patient: whether to wait PATIENCE_S for further holders, if all have failed.
    """

    holders: Callable[[], Sequence[PeerId]]
    guesses: Callable[[], Sequence[PeerId]] = tuple
    is_patient: bool = True


Donors = Sequence[PeerId] | Callable[[], Sequence[PeerId]] | BlobSources
"""A function stands for the holders of a patient download, and a list for those of one that is not patient."""


def group_of(peer: PeerId, transport: Transport) -> str:
    """The peer's public invitation; "" if it is trusted, or if this transport checks no certificates."""
    if (member := transport.incoming.member(peer)) is None:
        return "" if transport.incoming.gate is None else "unknown"
    return "" if member.is_trusted else member.invitation


@dataclass(slots=True)
class _DonorState:
    problem: DonorProblem | None = None
    num_failures: int = 0
    retry_at_s: float = -math.inf
    may_be_complete: bool = True


class DonorChoice:
    """The donors of one download."""

    def __init__(self, donors: Donors, *, transport: Transport, spread: Spread) -> None:
        if not isinstance(donors, BlobSources):
            donors = BlobSources(donors) if callable(donors) else BlobSources(list(donors).copy, is_patient=False)
        self._sources = donors
        self._transport = transport
        self._spread = spread
        self._now_s = asyncio.get_running_loop().time
        self._states = defaultdict[PeerId, _DonorState](_DonorState)
        self._listed: dict[PeerId, None] = {}
        self._named = BoundedTable[PeerId, None](_MAX_NAMED)
        self._num_leaves = 0
        """0 until the leaf list has arrived."""
        self._progress_at_s = self._now_s()
        self._spared_until_s = -math.inf
        self.has_waiting = False
        """Whether a promising donor has got no stream in the last `choose`."""

    @property
    def idle_s(self) -> float:
        """The time since the last new leaf."""
        return self._now_s() - self._progress_at_s

    def choose(
        self, running: Collection[PeerId], *, num_missing: int, is_useful: Callable[[PeerId], object]
    ) -> list[PeerId]:
        """The donors to open a stream to now.

        Args:
            is_useful: whether there is something to ask this donor for.
        """
        self._update_listed()
        now_s = self._now_s()
        states = self._states
        due = [
            peer for peer in {**self._listed, **self._named} if peer not in running and states[peer].retry_at_s <= now_s
        ]
        due.sort(key=lambda peer: (states[peer].problem in _USELESS, states[peer].retry_at_s))
        used = list(running)
        self.has_waiting = False
        for peer in due:
            if not self._has_room(peer, used, num_missing=num_missing):
                self.has_waiting |= states[peer].problem not in _USELESS
            elif self._may_retry(peer) and not self.is_spared(peer) and is_useful(peer):
                used.append(peer)
        return used[len(running) :]

    def _update_listed(self) -> None:
        listed = list(self._sources.holders())
        is_unanswered = not self._num_leaves and self.idle_s >= PING_S
        have_failed = all(self._states[peer].problem in _USELESS for peer in listed)
        if is_unanswered or have_failed or self._num_leaves > SMALL_BLOB_LEAVES:
            listed += self._sources.guesses()
        self._listed = dict.fromkeys(peer for peer in listed if peer != self._transport.peer_id)

    def _has_room(self, peer: PeerId, used: list[PeerId], *, num_missing: int) -> bool:
        if used and (len(used) + 1) * DONOR_BYTES_PER_S > self._transport.traffic.download.bytes_per_s:
            return False
        if peer == self._spread.bootstrap_node:
            return True
        used = [other for other in used if other != self._spread.bootstrap_node]
        # The last leaves need few donors, but each second without progress adds one.
        if len(used) >= min(MAX_DONORS, num_missing + 1 + int(self.idle_s)):
            return False
        if not any(self._is_trusted(other) and other in self._listed for other in used):
            if self._is_trusted(peer) and peer in self._listed:
                return True
            if len(used) >= MAX_DONORS - 1:
                return False
        return sum((other in self._listed) == (peer in self._listed) for other in used) < MAX_DONORS - 2

    def _is_trusted(self, peer: PeerId) -> bool:
        return not group_of(peer, self._transport)

    def _may_retry(self, peer: PeerId) -> bool:
        state = self._states[peer]
        if state.problem == "violation":
            return False
        if state.problem == "busy":
            return self._is_trusted(peer) or self.idle_s < LONG_PATIENCE_S
        if peer not in self._listed:
            return self.idle_s < PATIENCE_S or any(self._is_busy(other) for other in self._listed)
        if self._sources.is_patient:
            return self.idle_s < PATIENCE_S or state.problem is None
        return state.num_failures < MAX_FAILURES

    def _is_busy(self, peer: PeerId) -> bool:
        return self._states[peer].problem == "busy" and self._may_retry(peer)

    def is_spared(self, peer: PeerId) -> bool:
        """Whether this is the bootstrap node, and other donors should send the leaves for now."""
        if peer != self._spread.bootstrap_node or self._now_s() >= self._spared_until_s:
            return False
        others = (self._states[other] for other in {**self._listed, **self._named} if other != peer)
        return any(state.may_be_complete and state.problem is None for state in others)

    def has_failed(self, *, is_running: bool) -> bool:
        """Whether the download should end. `is_running` says whether any donor is being asked."""
        if self.idle_s >= MAX_FAILURES * chunk_time_s(CHUNK_BYTES):  # five minutes
            return True
        if is_running or (self._sources.is_patient and self.idle_s < PATIENCE_S):
            return False
        return not any(map(self._may_retry, self._listed)) and not any(map(self._is_busy, self._named))

    @property
    def is_missing(self) -> bool:
        """Whether the listed donors lack the blob. A public peer cannot hide that by claiming to be busy."""
        problems = {peer: self._states[peer].problem for peer in self._listed}
        may_have = any(self._is_trusted(peer) and problem in ("busy", "broken") for peer, problem in problems.items())
        return not problems or ("missing" in problems.values() and not may_have)

    def note_leaf_list(self, num_leaves: int) -> None:
        """Note that leaves can be requested from now on."""
        self._num_leaves = num_leaves
        self._progress_at_s = self._now_s()
        self._spared_until_s = self._now_s() + self._grace_s
        self._update_listed()

    @property
    def _grace_s(self) -> float:
        return PING_S + 2 * self._spread.leaf_s

    def note_answer(self, peer: PeerId, named: Sequence[str], *, is_complete: bool) -> None:
        """Note what a donor says. The names of an unlisted donor count only if it sends a leaf."""
        self._states[peer].may_be_complete = is_complete
        if peer in self._listed:
            self._add_named(named)

    def note_leaf(self, peer: PeerId, named: Sequence[str], *, is_new: bool) -> None:
        """Note that a donor has sent a correct leaf."""
        state = self._states[peer]
        state.problem = None
        state.num_failures = 0
        self._add_named([*named, peer])
        if is_new:
            now_s = self._progress_at_s = self._now_s()
            if state.may_be_complete and peer != self._spread.bootstrap_node:
                earned_s = max(self._spared_until_s, now_s - self._grace_s) + 2 * self._spread.leaf_s
                self._spared_until_s = min(earned_s, now_s + self._grace_s)

    def note_problem(self, peer: PeerId, problem: DonorProblem) -> None:
        """Note why a donor's stream has ended."""
        state = self._states[peer]
        state.problem = problem
        state.num_failures = MAX_FAILURES if problem == "missing" else state.num_failures + 1
        state.retry_at_s = self._now_s() + min(FIRST_RETRY_S * 2.0 ** min(state.num_failures - 1, 100), RETRY_S)
        if problem in _USELESS:
            self._named.pop(peer, None)

    def _add_named(self, named: Sequence[str]) -> None:
        for peer in map(PeerId, named):
            if peer != self._transport.peer_id:
                self._named[peer] = None

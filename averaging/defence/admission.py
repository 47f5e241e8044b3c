"""Limits on how far the update of another peer may move our weights.

With so few partners per round there is no majority to compare with, so the limits come from this peer's own history. Let d
be the distance to a partner (L2 norm of its weights minus ours), and s the distance that our own training moves our
weights between two exchanges. s includes the outer momentum step, so the limits grow with the steps of a larger swarm.
Each slice of the weights has its own history and limits.

    limit     HEADROOM · median of the last accepted distances, but at least s and at most CLIP_FACTOR · s
    accepted  if d > limit, the update is scaled down to the limit; updates of new partners have a lower weight
    refused   if d > REFUSE_FACTOR · limit while most other partners are near, or if the payload is unreadable

So one exchange moves our weights by at most CLIP_FACTOR · s, and partners that are limited cannot change s. If most
partners are far away, none is refused for its distance: after a partition, the two halves are far from each other.

A slow peer trains little, so the updates of faster trusted peers exceed its limit. They are accepted fully if they do not raise
our loss on a short text (partner_checks.py). Stages of a pipeline cannot measure a loss, so the limits always apply.

Partners with a public invitation have a history of their own, and a loss check never lifts their limits. They must pass
it in addition (averaging/defence/public_partners.py).

A peer that is very far from several partners in a row has diverged, and should fetch the state of another peer.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from protocol.identity import PeerId

HISTORY = 16
"""Number of accepted exchanges whose distances are remembered."""
HEADROOM = 1.25
"""Honest partners are up to this many times as far away as the median, mainly while the swarm's steps grow."""
CLIP_FACTOR = 3.0
REFUSE_FACTOR = 3.0
NEAR_MAJORITY = 2 / 3
"""A partner that is far away is refused if more than this share of the other recent partners was near."""
RECENT_MEETINGS = 8
"""Number of recent exchanges that NEAR_MAJORITY refers to. Older partners may have left. If they still counted, the
only remaining partner could be refused forever."""
NEWCOMER_WEIGHT = 0.25
"""Weight of a partner that was never accepted before, if the other recent partners are well known."""
NEWCOMER_EXCHANGES = 10
"""Accepted exchanges after which a partner has its full weight."""
MAX_TOKEN_RATIO = 64.0
"""When weights are averaged, no peer's share is more than this many times that of another."""
MAX_REMEMBERED_PEERS = 4096
DIVERGED_DISTANCE = 30.0
"""A distance above this many times the limit shows that a peer has diverged. Scaled-down updates would take too long to
reduce such a distance."""
DIVERGED_EXCHANGES = 4
"""Number of such exchanges in a row after which this peer counts as diverged."""
DIVERGED_PARTNERS = 2
"""Number of different partners in these exchanges. With only one partner, either of the two may have diverged."""
WEAK_EVIDENCE = 1 / 4
"""Weight of an exchange as evidence that we have diverged, if the payload was unreadable or the partner passed the
loss check. The partner may be healthy: perhaps it rounded too finely, or has trained much more than we have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """What to do with a partner's update.

    Args:
        kind: averaged (unchanged), clipped (scaled down), or refused.
        weight: factor for the partner's share of the mean; 0 if refused.
    """

    kind: Literal["averaged", "clipped", "refused"]
    weight: float


REFUSED = Verdict(kind="refused", weight=0.0)


class Admission:
    """The history of one peer's exchanges of one slice."""

    def __init__(self) -> None:
        self._distances = _recent()
        self._motions = _recent()
        self._meetings: deque[tuple[PeerId, bool]] = deque(maxlen=RECENT_MEETINGS)
        """The last partners, and whether each was far away."""
        self._far_in_a_row: deque[tuple[PeerId, float]] = deque(maxlen=HISTORY)
        """Partners since the last one within DIVERGED_DISTANCE, each with the weight 1 or WEAK_EVIDENCE."""
        self._num_accepted: dict[PeerId, int] = {}
        """Number of accepted exchanges per partner. The last partner is at the end."""
        self._newness = _recent([1.0] * HISTORY)
        """How new the last accepted partners were: 1 for a first exchange, 0 for a well-known partner."""

    @property
    def has_diverged(self) -> bool:
        """Whether the last partners were all so far away that this peer should fetch another state."""
        partners = {peer for peer, _ in self._far_in_a_row}
        total = sum(weight for _, weight in self._far_in_a_row)
        return total >= DIVERGED_EXCHANGES and len(partners) >= DIVERGED_PARTNERS

    def limit(self, own: float) -> float:
        """The distance up to which an update is not scaled down.

        Args:
            own: distance that our own training moved our weights since the last exchange.
        """
        motion = max(own, _median(self._motions))
        return min(max(HEADROOM * _median(self._distances), motion), CLIP_FACTOR * motion)

    def judge(self, peer: PeerId, distance: float, *, own: float, proven: float = 0.0) -> Verdict:
        """Decide about one update, and remember it.

        Args:
            peer: the partner.
            distance: L2 norm of its weights minus ours; infinite if the payload is unreadable.
            own: distance that our own training moved our weights since the last exchange.
            proven: the distance by which the partner may move our weights if it passed the loss check, else 0.
        """
        if not distance < math.inf:
            self._far_in_a_row.append((peer, WEAK_EVIDENCE))
            return REFUSED
        usual = self.limit(own)
        limit = max(usual, proven)
        if own > 0.0:  # rounds without training do not count
            self._motions.append(own)
        if distance > DIVERGED_DISTANCE * usual > 0.0:  # the limit is 0 until our first step is done
            self._far_in_a_row.append((peer, WEAK_EVIDENCE if proven else 1.0))
        else:
            self._far_in_a_row.clear()
        is_far = distance > REFUSE_FACTOR * limit and not proven
        self._meetings.append((peer, is_far))
        if is_far and self._are_others_near(peer):
            return REFUSED
        scale = min(1.0, limit / distance) if distance > 0.0 else 1.0
        trust = 1.0 if proven else self._trust(peer)
        weight = scale * (NEWCOMER_WEIGHT + (1.0 - NEWCOMER_WEIGHT) * trust)
        self._distances.append(distance)
        self._newness.append(self._newness_of(peer))
        self._num_accepted[peer] = self._num_accepted.pop(peer, 0) + 1
        if len(self._num_accepted) > MAX_REMEMBERED_PEERS:
            del self._num_accepted[next(iter(self._num_accepted))]
        return Verdict(kind="clipped" if scale < 1.0 else "averaged", weight=weight)

    def plausible_distance(self) -> float:
        """The largest distance by which a partner may move our weights after the loss check.

        Infinite until HISTORY partners were accepted, because distances grow quickly at the beginning of a run.
        """
        return REFUSE_FACTOR * _median(self._distances) if len(self._distances) == HISTORY else math.inf

    def token_shares(
        self, own: int, claims: Mapping[PeerId, int], *, proven: Collection[PeerId]
    ) -> dict[PeerId, float]:
        """Each partner's share of the mean, in proportion to its tokens. Our own weights have the rest.

        Peers with few tokens count as if they had 1 / MAX_TOKEN_RATIO of the largest number. A partner's number of
        tokens cannot be checked. So a partner that is not proven counts at most as much as we do.

        Args:
            own: our tokens since the last exchange.
            claims: the numbers of tokens that the partners report.
            proven: the partners that passed the loss check.
        """
        own = max(own, 1)
        believed = {peer: max(1, tokens if peer in proven else min(tokens, own)) for peer, tokens in claims.items()}
        least = max([own, *believed.values()]) / MAX_TOKEN_RATIO
        ours = max(own, least)
        counted = {peer: max(tokens, least) for peer, tokens in believed.items()}
        total = ours + sum(counted.values())
        return {peer: tokens / total for peer, tokens in counted.items()}

    def forget_distances(self) -> None:
        """Forget all distances. Call this after our weights were replaced."""
        self._distances.clear()
        self._meetings.clear()
        self._far_in_a_row.clear()

    def forget_meetings(self) -> None:
        """Forget which partners were near. Call this after missed rounds, in which all of them have moved away."""
        self._meetings.clear()

    def reset_divergence_evidence(self) -> None:
        """Forget the exchanges that suggest that our weights have diverged."""
        self._far_in_a_row.clear()

    def state_dict(self) -> dict[str, Any]:
        """The history, in types that JSON can represent."""
        return {
            "distances": list(self._distances),
            "motions": list(self._motions),
            "meetings": list(self._meetings),
            "num_accepted": dict(self._num_accepted),
            "newness": list(self._newness),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`.

        Raises:
            KeyError: the state is of another version; nothing is changed.
        """
        distances, motions, newness = (_recent(state[name]) for name in ("distances", "motions", "newness"))
        meetings = [(peer, is_far) for peer, is_far in state["meetings"]]
        num_accepted = dict(state["num_accepted"])
        self._distances, self._motions, self._newness, self._num_accepted = distances, motions, newness, num_accepted
        self._meetings = deque(meetings, maxlen=RECENT_MEETINGS)
        self._far_in_a_row.clear()

    def _are_others_near(self, peer: PeerId) -> bool:
        others = {other: is_far for other, is_far in self._meetings if other != peer}
        return [*others.values()].count(False) > NEAR_MAJORITY * len(others)

    def _trust(self, peer: PeerId) -> float:
        """How much we trust a partner, from 0 to 1: how well we know it, relative to our recent partners.

        If many recent partners were new, as at the beginning of a run, new partners get that share as their trust.
        """
        usual_newness = statistics.fmean(self._newness)
        if (newness := self._newness_of(peer)) <= usual_newness:
            return 1.0
        return max((1.0 - newness) / (1.0 - usual_newness), usual_newness)

    def _newness_of(self, peer: PeerId) -> float:
        return 1.0 - min(1.0, self._num_accepted.get(peer, 0) / NEWCOMER_EXCHANGES)


def _recent(values: Iterable[float] = ()) -> deque[float]:
    return deque(values, maxlen=HISTORY)


def _median(values: deque[float]) -> float:
    return statistics.median(values) if values else 0.0

"""Limits on how far the update of another peer may move our weights.

With so few partners per round there is no majority to compare with, so the limits come from this peer's own history. Let d
be the distance to a partner (L2 norm of its weights minus ours), and s the distance that our own training moves our
weights between two exchanges. s includes the outer momentum step, so the limits grow with the steps of a larger swarm.
Each slice of the weights has its own history and limits.

    limit     `headroom` · median of the last accepted distances, but at least s and at most `clip_factor` · s
    accepted  if d > limit, the update is scaled down to the limit (see `clipping_limit` for a pair of trusted peers);
              updates of new partners have a lower weight
    refused   if d > `refuse_factor` · limit while most other partners are near, or if the payload is unreadable

So one exchange moves our weights by at most `clip_factor` · s, and partners that are limited cannot change s. If most
partners are far away, none is refused for its distance: after a partition, the two halves are far from each other.

A straggler (slow peer) trains little, so the updates of faster peers exceed its limit. They are accepted fully if they do not
raise our loss on a short text (partner_checks.py). A stage of a pipeline cannot measure a loss. It accepts them only
if at least a third of its partners are much faster, so a few false claims lift no limit.

A peer that is very far from several partners in a row has diverged, and should fetch the state of another peer.
"""

import math
import statistics
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from averaging.config import DEFAULT_CONFIG, AdmissionConfig
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionDecision:
    """What to do with a partner's update.

    Args:
        kind: averaged (unchanged), clipped (scaled down), or refused.
        weight: factor for the partner's fraction of the mean; 0 if refused.
    """

    kind: Literal["averaged", "clipped", "refused"]
    weight: float


REFUSED = AdmissionDecision(kind="refused", weight=0.0)


class Admission:
    """The history of one peer's exchanges of one slice."""

    def __init__(self, config: AdmissionConfig = DEFAULT_CONFIG.defence.admission) -> None:
        self._config = config
        self._distances = self._recent()
        self._motions = self._recent()
        self._peak_motion = 0.0
        self._meetings: deque[tuple[PeerId, bool]] = deque(maxlen=self._config.num_recent_exchanges)
        """The last partners, and whether each was far away."""
        self._far_in_a_row: deque[tuple[PeerId, float]] = deque(maxlen=self._config.history_length)
        """Partners since the last one within `diverged_factor` times the limit, each with its weight as evidence."""
        self._num_accepted = BoundedTable[PeerId, int]()
        """Number of accepted exchanges per partner. The last partner is at the end."""
        self._newness = self._recent([1.0] * self._config.history_length)
        """How new the last accepted partners were: 1 for a first exchange, 0 for a well-known partner."""
        self._is_faster = BoundedTable[PeerId, bool]()
        """For each partner, whether it last reported many more tokens than we had. This is not saved."""

    @property
    def has_diverged(self) -> bool:
        """Whether the last partners were all so far away that this peer should fetch another state."""
        partners = {peer for peer, _ in self._far_in_a_row}
        total = sum(weight for _, weight in self._far_in_a_row)
        return total >= self._config.num_diverged_exchanges and len(partners) >= self._config.num_diverged_partners

    def limit(self, own: float) -> float:
        """The distance up to which no update is scaled down.

        Args:
            own: distance that our own training moved our weights since the last exchange.
        """
        if self._config.uses_peak_motion:
            return self._config.clip_factor * max(own, self._peak_motion)
        motion = max(own, _median(self._motions))
        return min(max(self._config.headroom * _median(self._distances), motion), self._config.clip_factor * motion)

    def clipping_limit(self, peer: PeerId, *, own: float, is_trusted: bool) -> float:
        """`limit`, or its upper bound if this partner is trusted and the only recent one.

        Its own distances then make up the median, so that protects nothing. And with one or two steps in a period, honest
        distances often exceed the median, and each would cost a loss check.
        """
        is_pair = is_trusted and {other for other, _ in self._meetings} == {peer}
        return max(self.limit(own), is_pair * self._config.clip_factor * max(own, _median(self._motions)))

    def judge(
        self, peer: PeerId, distance: float, *, own: float, proven: float = 0.0, is_trusted: bool = False
    ) -> AdmissionDecision:
        """Decide about one update, and remember it.

        Args:
            peer: the partner.
            distance: L2 norm of its weights minus ours; infinite if the payload is unreadable.
            own: distance that our own training moved our weights since the last exchange.
            proven: the distance by which the partner may move our weights if it passed the loss check, else 0.
        """
        if not distance < math.inf:
            self._far_in_a_row.append((peer, self._config.weak_evidence_weight))
            return REFUSED
        usual = self.limit(own)
        limit = max(usual, proven)
        clipping_limit = max(self.clipping_limit(peer, own=own, is_trusted=is_trusted), proven)
        if own > 0.0:  # rounds without training do not count
            self._motions.append(own)
        self._peak_motion = max(self._peak_motion, own)
        if distance > self._config.diverged_factor * usual > 0.0:  # the limit is 0 until our first step is done
            self._far_in_a_row.append((peer, self._config.weak_evidence_weight if proven else 1.0))
        else:
            self._far_in_a_row.clear()
        is_far = distance > self._config.refuse_factor * limit and not proven
        self._meetings.append((peer, is_far))
        if is_far and self._are_others_near(peer):
            return REFUSED
        scale = min(1.0, clipping_limit / distance) if distance > 0.0 else 1.0
        trust = 1.0 if proven else self._trust(peer)
        weight = scale * (self._config.newcomer_weight + (1.0 - self._config.newcomer_weight) * trust)
        self._distances.append(distance)
        self._newness.append(self._newness_of(peer))
        self._num_accepted[peer] = self._num_accepted.get(peer, 0) + 1
        return AdmissionDecision(kind="clipped" if scale < 1.0 else "averaged", weight=weight)

    def note_speed(self, peer: PeerId, *, is_faster: bool) -> None:
        """Remember for `is_straggler` whether this partner has reported many more tokens than we have."""
        self._is_faster[peer] = is_faster

    @property
    def is_straggler(self) -> bool:
        """Whether so many partners are much faster that they are unlikely to be liars."""
        return [*self._is_faster.values()].count(False) <= self._config.near_majority * len(self._is_faster)

    def plausible_distance(self) -> float:
        """The largest distance by which a partner may move our weights after the loss check.

        Infinite until `history_length` partners were accepted, because distances grow quickly at the beginning of a run.
        """
        if len(self._distances) < self._config.history_length:
            return math.inf
        return self._config.refuse_factor * _median(self._distances)

    def token_fractions(
        self, own: int, claims: Mapping[PeerId, int], *, proven: Collection[PeerId]
    ) -> dict[PeerId, float]:
        """Each partner's fraction of the mean, in proportion to its tokens. Our own weights have the rest.

        Peers with few tokens count as if they had 1 / `max_token_ratio` of the largest number. A partner's number of
        tokens cannot be checked. So a partner that is not proven counts at most as much as we do.

        Args:
            own: our tokens since the last exchange.
            claims: the numbers of tokens that the partners report.
            proven: the partners that passed the loss check.
        """
        own = max(own, 1)
        believed = {peer: max(1, tokens if peer in proven else min(tokens, own)) for peer, tokens in claims.items()}
        min_tokens = max([own, *believed.values()]) / self._config.max_token_ratio
        ours = max(own, min_tokens)
        counted = {peer: max(tokens, min_tokens) for peer, tokens in believed.items()}
        total = ours + sum(counted.values())
        return {peer: tokens / total for peer, tokens in counted.items()}

    def forget_distances(self) -> None:
        """Forget all distances. Call this after our weights were replaced."""
        self._distances.clear()
        self._peak_motion = 0.0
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
            "peak_motion": self._peak_motion,
            "meetings": list(self._meetings),
            "num_accepted": dict(self._num_accepted),
            "newness": list(self._newness),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`.

        Raises:
            KeyError: the state is of another version; nothing is changed.
        """
        distances, motions, newness = (self._recent(state[name]) for name in ("distances", "motions", "newness"))
        meetings = [(peer, is_far) for peer, is_far in state["meetings"]]
        num_accepted = dict(state["num_accepted"])
        self._peak_motion = state["peak_motion"]
        self._distances, self._motions, self._newness = distances, motions, newness
        self._num_accepted.clear()
        self._num_accepted.update(num_accepted)
        self._meetings = deque(meetings, maxlen=self._config.num_recent_exchanges)
        self._far_in_a_row.clear()

    def _are_others_near(self, peer: PeerId) -> bool:
        others = {other: is_far for other, is_far in self._meetings if other != peer}
        return [*others.values()].count(False) > self._config.near_majority * len(others)

    def _trust(self, peer: PeerId) -> float:
        """How much we trust a partner, from 0 to 1: how well we know it, relative to our recent partners.

        If many recent partners were new, as at the beginning of a run, new partners get that fraction as their trust.
        """
        usual_newness = statistics.fmean(self._newness)
        if (newness := self._newness_of(peer)) <= usual_newness:
            return 1.0
        return max((1.0 - newness) / (1.0 - usual_newness), usual_newness)

    def _newness_of(self, peer: PeerId) -> float:
        return 1.0 - min(1.0, self._num_accepted.get(peer, 0) / self._config.num_newcomer_exchanges)

    def _recent(self, values: Iterable[float] = ()) -> deque[float]:
        return deque(values, maxlen=self._config.history_length)


def _median(values: deque[float]) -> float:
    return statistics.median(values) if values else 0.0

"""Finding the pairs of peers that average with each other, without a coordinator or a common list of peers.

Each pair of peers has a random priority, a hash that both compute in the same way. A peer proposes to its best
candidate, the one with the highest priority. If the two propose to each other, they are a pair. A peer leaves other
proposals unanswered until every candidate that it prefers has rejected it. When it has a partner, it rejects all other
proposals, so that their senders can try the next candidate. Among the peers without a partner, the two with the highest
priority always find each other. So the search always ends. If the number of peers is odd, one stays alone.

A peer can have one partner per attempt (averaging/partner_pool.py). Peers are not exactly synchronised, so a candidate may be
in another attempt than we are. Candidates in our own round are possible in any of its attempts, so that a peer that is one
attempt behind still finds partners. Those in a neighbouring round come later, and only if the run has a single slice.
If two peers are in different attempts, both compute their priority for the later attempt.
So a proposal contains our attempt and the supposed attempt of the candidate. If this is wrong, the candidate rejects the
proposal and names its attempt. Between two rounds, a peer holds proposals for its next attempt. So faster peers wait for
slower ones.

In every other attempt, candidates of similar speed come first, and the priority only breaks ties. Otherwise a few fast
peers among many slow ones would seldom meet. Two peers may have different records of each other's speed. Then peers
could wait for each other in a cycle. So a proposal contains the proposer's speed gap, and the smaller gap counts.

An attacker could create keys until one has a high priority with a victim. So the priority of the two peers' invitations
counts first, and that of their keys only among peers of the same invitations.

Some candidates are tried only if no others are left: those that must finish an attempt first, those that have not answered
for a long time, and those with which a pairing has failed. After a proposal from such a candidate, it is a normal one.

`Matcher` does no input or output. averaging/matchmaking/search.py tells it what has happened and performs the returned actions.
"""

import hashlib
import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum

from averaging.exchange import RejectReason, Terms
from protocol.identity import PeerId

_MAX_FAILURES = 2
"""Failed pairings after which a candidate is not tried again in this attempt."""
_UNKNOWN_GAP = 64
"""Speed gap to a peer that has not measured its speed yet. It is larger than all real gaps."""


def speed_gap(a: float, b: float) -> int:
    """By how many factors of two the speeds `a` and `b` differ, rounded. A speed of 0 means unknown."""
    return round(abs(math.log2(a) - math.log2(b))) if min(a, b) > 0.0 else _UNKNOWN_GAP


def priority(seed: bytes, attempt: int, a: str, b: str) -> int:
    """Priority of the pair of `a` and `b` in `attempt`: a number of 256 bits. The order of `a` and `b` does not matter."""
    first, second = sorted((a, b))
    text = b"llm-node:pairing\0%d\0%s\0%s\0" % (attempt, first.encode(), second.encode())
    return int.from_bytes(hashlib.sha256(text + seed).digest())


def _swaps_attempts(terms: Terms, attempt: int) -> bool:
    """Whether the even attempts of this round prefer similar speeds, instead of the odd ones.

    A peer with room for one partner uses only the first attempt of a round. With an even number of slices, that attempt is
    always odd for odd slices, which would never mix between fast and slow peers. So every other period swaps the attempts.
    A peer that takes part in every k-th round sees both kinds of period, because k is then odd (uplink_capacity.py).
    """
    period = terms.round_of(attempt) // terms.num_slices
    return terms.num_slices % 2 == 0 and period % 2 == 1


class Phase(Enum):
    """The phase of the search for a partner."""

    COLLECTING = "collecting"  # the matcher gets the proposals that arrived before the search
    SEARCHING = "searching"
    PAIRING = "pairing"  # one side has accepted, but the Offers are not exchanged yet
    MATCHED = "matched"
    OVER = "over"  # no candidate is left, or the caller gave up


@dataclass(frozen=True, slots=True)
class CallPeer:
    """Send our proposal to `peer`, which we expect to be in `expected_attempt`."""

    peer: PeerId
    expected_attempt: int
    speed_gap: int = 0


@dataclass(frozen=True, slots=True)
class Withdraw:
    """Close the stream of our proposal to `peer`."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class Accept:
    """Accept the proposal from `peer`."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class Reject:
    """Reject the proposal from `peer`. `attempt` is the earliest attempt in which we can accept a proposal."""

    peer: PeerId
    reason: RejectReason
    attempt: int


@dataclass(frozen=True, slots=True)
class StayAlone:
    """No candidate is left."""


Action = CallPeer | Withdraw | Accept | Reject | StayAlone


@dataclass(slots=True)
class _Candidate:
    attempt: int
    speed_gap: int
    is_out: bool = False
    """The candidate has rejected us finally, is unreachable, or is too many attempts away. It is not tried again unless it
    proposes to us."""
    is_last_resort: bool = False
    """The candidate is tried only if no others are left."""
    num_proposals: int = 0  # from us
    num_failures: int = 0


@dataclass(slots=True)
class _Sent:
    """Our proposal that has no answer yet. There is at most one."""

    peer: PeerId
    expected_attempt: int
    is_on_its_way: bool = False
    """Whether the stream to the peer is open."""


class Matcher:
    """The search for the partner of one attempt.

    Args:
        candidates: the peers that we may pair with, each with its `speed_gap` to us. Proposals from others are rejected.
        invitations: the invitation of this peer and of each candidate; by default all have the same.
        terms: its run id determines the priorities.
    """

    def __init__(
        self,
        *,
        me: PeerId,
        attempt: int,
        candidates: Mapping[PeerId, int],
        terms: Terms,
        invitations: Mapping[PeerId, str] | None = None,
    ) -> None:
        self.me = me
        self.attempt = attempt
        self.phase = Phase.COLLECTING
        self.partner: PeerId | None = None
        """None until a proposal is accepted, and again if the pairing fails."""
        self._seed = terms.run.encode()
        self._invitations = invitations or {}
        self._terms = terms
        self._candidates = {peer: _Candidate(attempt, gap) for peer, gap in candidates.items() if peer != me}
        self._is_swapped = _swaps_attempts(terms, attempt)
        self._proposers: set[PeerId] = set()
        """Candidates whose proposals we hold."""
        self._sent: _Sent | None = None

    # ---- our proposal

    def start(self) -> list[Action]:
        """Start the search. Before that, call `proposed` for all proposals that have already arrived."""
        self.phase = Phase.SEARCHING
        return self._decide()

    def sent(self) -> None:
        """The stream to the candidate is open, and our proposal is being sent."""
        assert self._sent is not None
        self._sent.is_on_its_way = True

    def accepted(self) -> None:
        """Our proposal was accepted."""
        self.phase = Phase.PAIRING
        self.partner = self._take_sent().peer

    def rejected(self, reason: RejectReason, attempt: int) -> list[Action]:
        """Our proposal was rejected. `attempt` is the earliest attempt in which the candidate can accept a proposal."""
        sent = self._take_sent()
        candidate = self._candidates[sent.peer]
        is_possible = reason == "other-attempt" or (reason in ("matched", "busy") and attempt <= self.attempt)
        is_inconsistent = (
            attempt == sent.expected_attempt or candidate.num_proposals >= 2 * self._terms.attempts_per_round + 4
        )
        candidate.is_out = not is_possible or is_inconsistent or not self._terms.can_pair(attempt, self.attempt)
        candidate.attempt = attempt
        candidate.is_last_resort = reason != "other-attempt"
        return self._decide()

    def unreachable(self) -> list[Action]:
        """Our proposal could not be delivered, or its stream broke."""
        peer = self._take_sent().peer
        self._candidates[peer].is_out = peer not in self._proposers
        return self._decide()

    def unanswered(self) -> list[Action]:
        """Our proposal has had no answer for a long time."""
        assert self._sent is not None
        self._candidates[self._sent.peer].is_last_resort = True
        return self._decide()

    # ---- proposals from others

    def proposed(self, peer: PeerId, attempt: int, expected_attempt: int, speed_gap: int = 0) -> list[Action]:
        """`peer` proposes to us. It is in `attempt`, expects us to be in `expected_attempt`, and has computed `speed_gap`.

        Returns:
            The actions to perform. If none of them accepts or rejects this proposal, the caller must hold it.
        """
        candidate = self._candidates.get(peer)
        if candidate is None:
            return [Reject(peer, "unknown", self.attempt)]
        if not self._terms.can_pair(attempt, self.attempt):
            return [Reject(peer, "too-far", self.attempt)]
        candidate.attempt = attempt
        candidate.is_last_resort = False
        candidate.is_out = False
        candidate.speed_gap = min(candidate.speed_gap, speed_gap)
        if self.phase in (Phase.MATCHED, Phase.OVER):
            waits_for_next_attempt = attempt > self.attempt and expected_attempt == self.attempt + 1
            reason: RejectReason = "matched" if self.phase is Phase.MATCHED else "busy"
            return [] if waits_for_next_attempt else [Reject(peer, reason, self.attempt + 1)]
        if candidate.num_failures >= _MAX_FAILURES:
            return [Reject(peer, "busy", self.attempt + 1)]
        if expected_attempt != self.attempt:
            return [Reject(peer, "other-attempt", self.attempt), *self._decide()]
        self._proposers.add(peer)
        return self._decide()

    def withdrawn(self, peer: PeerId) -> list[Action]:
        """`peer` has withdrawn a proposal that we held."""
        self._proposers.discard(peer)
        return self._decide()

    # ---- the pair

    def confirmed(self) -> list[Action]:
        """Both Offers have arrived, so the partner is final. All other proposals are rejected."""
        assert self.partner is not None
        self.phase = Phase.MATCHED
        self._proposers.discard(self.partner)
        return self._reject_all("matched")

    def failed(self) -> list[Action]:
        """The pairing failed before both Offers had arrived. The search continues."""
        assert self.partner is not None
        candidate = self._candidates[self.partner]
        candidate.num_failures += 1
        candidate.is_last_resort = True
        self._proposers.discard(self.partner)
        self.phase = Phase.SEARCHING
        self.partner = None
        return self._decide()

    def close(self) -> list[Action]:
        """The exchange has ended, or the caller gives up. All proposals that we still hold are rejected."""
        if self.phase is not Phase.MATCHED:
            self.phase = Phase.OVER
        return self._reject_all("busy")

    # ---- decisions

    def _decide(self) -> list[Action]:
        """Accept the proposal of the best candidate, or propose to it, unless our proposal to it is already sent."""
        if self.phase is not Phase.SEARCHING:
            return []
        best = self._best()
        if best is None:
            self.phase = Phase.OVER
            return [StayAlone(), *self._reject_all("busy")]
        sent = self._sent
        has_proposed = best in self._proposers
        if sent is not None and sent.peer == best and (not has_proposed or (sent.is_on_its_way and self.me < best)):
            return []  # if both peers have proposed, the proposal of the smaller id counts
        actions: list[Action] = [] if sent is None else [Withdraw(sent.peer)]
        if has_proposed:
            self.phase = Phase.PAIRING
            self.partner = best
            self._sent = None
            return [*actions, Accept(best)]
        candidate = self._candidates[best]
        candidate.num_proposals += 1
        self._sent = _Sent(best, candidate.attempt)
        return [*actions, CallPeer(best, candidate.attempt, candidate.speed_gap)]

    def _take_sent(self) -> _Sent:
        assert self._sent is not None
        sent, self._sent = self._sent, None
        return sent

    def _best(self) -> PeerId | None:
        possible = [
            peer
            for peer, candidate in self._candidates.items()
            if not candidate.is_out and candidate.num_failures < _MAX_FAILURES
        ]
        return max(possible, key=self._rank, default=None)

    def _rank(self, peer: PeerId) -> tuple[bool, bool, int, tuple[int, int]]:
        candidate = self._candidates[peer]
        later = max(self.attempt, candidate.attempt)
        prefers_similar = later % 2 == (0 if self._is_swapped else 1)
        similarity = -candidate.speed_gap if prefers_similar else 0
        ours, theirs = (self._invitations.get(side, "") for side in (self.me, peer))
        drawn = priority(self._seed, later, ours, theirs), priority(self._seed, later, self.me, peer)
        is_same_round = self._terms.round_of(candidate.attempt) == self._terms.round_of(self.attempt)
        return not candidate.is_last_resort, is_same_round, similarity, drawn

    def _reject_all(self, reason: RejectReason) -> list[Action]:
        peers = sorted(self._proposers)
        self._proposers = set()
        return [Reject(peer, reason, self.attempt + 1) for peer in peers]

"""Which round it is for one peer, and what is due. This neither waits nor sends; loop.py does both.

    the clock    │ round 7                      │ round 8
    the peer      round 7              │ round 8
                                       ├─ lead ─┼─ grace ─┤
                                      pack   exchange    decline, if nothing was packed

Exchanges begin only when a round ends on the clock, so that peers of any speed meet. But weights can be packed only between two
micro-batches, and one of those may outlast a round. So a peer packs ahead of time, which begins its next round. A peer that
is late skips rounds, and declines their proposals. No partner waits for a straggler.
"""

import sys
from collections import deque
from typing import Protocol

from node.swarm.run_state import RunState
from protocol.run.sizes import exchange_plan

GRACE_FRACTION = 0.15
"""Exchanges may begin this fraction of a round after its end. Partners wait longer than that for an answer."""
MIN_MOVE_FRACTION = GRACE_FRACTION / 10
"""If the clock is adjusted by less than this fraction of a round, an exchange that is already scheduled is still on time."""
MAX_REPORTED_ROUNDS = 32
"""Snapshots and evaluations are made up for at most this many skipped rounds."""


class HasRound(Protocol):
    """The round is stored with the weights, because checkpoints and snapshots carry it."""

    round: int


class Timetable:
    """The rounds of one learner. This object chooses `weights.round`, except when weights are loaded or become final."""

    def __init__(self, run: RunState, weights: HasRound) -> None:
        self._run = run
        self._clock = run.clock
        self._plan = exchange_plan(run.manifest)
        self._weights = weights
        self._packing_s = deque([0.0], maxlen=16)
        self._offered: deque[int] = deque(maxlen=2)
        """The last rounds for whose end this peer had an update."""
        self._first_unreported = sys.maxsize
        """The first round that `finish` has not returned."""

    # ---- which round it is

    @property
    def round(self) -> int:
        """The round to which the next inner step belongs."""
        return self._weights.round

    def start(self) -> None:
        """Start the clock. The other peers may have gone on since this peer's checkpoint."""
        directory = self._run.directory
        self._clock.start(self.round, directory.trainers, is_online=bool(directory.peers))
        self.skip_to(min(int(self._clock.position), self._total_rounds))

    def follow_swarm(self) -> bool:
        """Adjust the clock. If the swarm is rounds behind, because other peers have started the run again, go back.
        Returns whether the round or the clock has moved, so that `until_exchange_s` must be asked again."""
        round = self.round
        position = self._clock.position
        self._clock.follow(self._run.directory.trainers)  # of all stages
        self.go_back_to(int(self._clock.position) + 1)
        return self.round != round or abs(self._clock.position - position) > MIN_MOVE_FRACTION

    def skip_to(self, round: int) -> None:
        """Leave out any rounds before this one."""
        if round > self.round:  # no write otherwise, because the compute thread may be packing
            self._weights.round = round

    def go_back_to(self, round: int) -> None:
        """Repeat any rounds since this one. The weights do not change."""
        if round < self.round:
            self._weights.round = round

    @property
    def _total_rounds(self) -> int:
        return self._run.facts.total_rounds or sys.maxsize

    @property
    def ends_early(self) -> bool:
        """Whether the run ends before the clock says so."""
        return self._run.is_end_agreed or self._run.has_finished_model

    @property
    def _open_round(self) -> int:
        """The first round whose exchanges can still begin."""
        return int(self._clock.position - GRACE_FRACTION)

    # ---- packing

    def until_packing_s(self, *, is_blocked: bool) -> float:
        """The time that is left for inner steps; 0 if packing is due. While an exchange `blocks` it, there is no lead."""
        if (left_s := self._clock.left_s(self.round)) <= 0.0 or self.ends_early:
            return 0.0
        if is_blocked:
            return left_s
        left_s -= self.lead_s
        return left_s if left_s >= 0.001 else 0.0

    @property
    def lead_s(self) -> float:
        """How long before the end of a round packing begins."""
        round_s = self._run.facts.times.length_s(self.round)
        return min(max(max(self._packing_s) - GRACE_FRACTION / 2 * round_s, 0.0), round_s)

    def count_packing(self, seconds: float) -> None:
        """Note how long packing has taken, including the wait for a micro-batch."""
        self._packing_s.append(seconds)

    def round_to_pack(self) -> int:
        """The round that ends if a slice is packed now. When the data is used up, that is the last one."""
        if self._run.is_end_agreed:
            return self._total_rounds - 1
        return min(max(self._open_round, self.round), self._total_rounds - 1)

    def blocks(self, exchange: int, *, packing: int) -> bool:
        """Whether the exchange of one round must be done before this peer packs for another."""
        return not 0 < packing - exchange < self._plan.exchange_rounds

    # ---- exchanging

    def offer(self, round: int) -> int:
        """Note that an update is ready for `round`. Returns the round at whose end it is exchanged, which may be later."""
        if round < (open_round := self._open_round) and self.accepts_old_update(open_round):
            round = open_round
        self.skip_to(round + 1)
        self._offered.append(round)
        return round

    def accepts_old_update(self, round: int) -> bool:
        """With a single slice, an update suits any later round but the last."""
        return self._plan.num_slices == 1 and not self._run.is_over(round + 1)

    def until_exchange_s(self, round: int) -> float | None:
        """The time until the exchanges of an offered round; 0 if they are due, and None if they are dropped.

        They are dropped if the run ends early or this peer has gone back. Those of the last round are then due at once.
        """
        left_s = max(self._clock.left_s(round), 0.0)
        if left_s and (self.ends_early or self.round <= round):
            return 0.0 if round + 1 == self._total_rounds else None
        return left_s

    def next_deadline(self) -> tuple[int, float]:
        """The next round that this peer could miss, and the seconds until then."""
        round = self._open_round
        return round, self._clock.left_s(round) + GRACE_FRACTION * self._run.facts.times.length_s(round + 1)

    def is_missed(self, round: int) -> bool:
        """Whether this peer had no update in time. In the last round, partners wait for it."""
        return round < self._open_round and round not in self._offered and not self._run.is_over(round + 1)

    def finish(self, round: int) -> range:
        """Note that the outer step of `round` is done. Returns it together with the rounds that were skipped before it."""
        first = max(self._first_unreported, round + 1 - MAX_REPORTED_ROUNDS)
        self._first_unreported = round + 1
        return range(min(first, round), round + 1)

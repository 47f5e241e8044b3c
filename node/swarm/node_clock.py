"""What time it is. A node has one time, for its records, the DHT and its rounds: its system clock plus one offset.

The offset cancels jumps of the system clock at once (protocol/helpers/steady_clock.py). `NodeClock` then sets it from one
measurement: it asks a few trusted nodes, on streams `/llm-node/time/1`. Streams work with any clock. The times in records
are never used for this, because they are seconds old, and records with a wrong time vanish.

1. `_choose_base_s` finds the node's *base*: usually its system clock. It is the others' base if the system clock has jumped,
   has stood still (WSL does that while the host sleeps), or was wrong when the node started.
2. `_refinement_s` moves it by a few seconds, to the median of the bases. Nodes measure each other's bases, not each other's
   results, so corrections never add up and the swarm cannot drift.

A node measures before it publishes its first record, then about every two minutes, and after any sign of a wrong clock.
The same requests show its latency, which limits the length of a round (averaging/pace.py).
"""

import asyncio
import contextlib
import math
import statistics
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field

from node.events import EventLog
from node.units import duration
from protocol.deadlines import MAX_CLOCK_DIFFERENCE_S, MAX_SILENCE_S, QUICK_REPLY_S
from protocol.discovery.directory import Directory
from protocol.errors import LlmNodeError
from protocol.helpers.steady_clock import MAX_STEP_S, SteadyClock
from protocol.identity import PeerId
from protocol.run.records import PeerRecord, UnixTime, without_stage_peers
from protocol.run.run_time import invitation_medians
from protocol.wire.messages import Message, read_message, write_message
from protocol.wire.slots import Member
from protocol.wire.transport import Stream, Transport

TIME_PROTOCOL = "/llm-node/time/1"
NUM_REFERENCES = 5
"""So many trusted peers are asked, and the bootstrap node."""
INTERVAL_HEARTBEATS = 40
MAX_REQUESTS = 4
"""The most requests for the time on one stream. A further one is sent only if the last answer has changed the estimate."""
MIN_STEP_S = 0.2
"""If the system clock is set by this much, the node measures again at once."""
MAX_REFINEMENT_S = 24.0
"""Bases that differ by at most this much count as the same time."""
MAX_CLOCK_ERROR_S = 7200.0
"""Only the bootstrap node can move a node further ahead of its system clock."""
AWAKE_POLL_S = 1.0
NUM_ROUND_TRIPS = 8
"""The shortest of this many round trips to a node counts. The others may have waited behind an upload."""


class TimeRequest(Message):
    """Asks for a `TimeReply`."""


class TimeReply(Message):
    """The sender's base, and what it adds to that."""

    base_s: UnixTime
    refinement_s: Annotated[float, Field(ge=-MAX_REFINEMENT_S, le=MAX_REFINEMENT_S)]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Reading:
    """How far a node's base is ahead of our system clock, and that node's refinement."""

    ahead_s: float
    refinement_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class _ClockDifference:
    """How far the system clock is behind the time of trusted nodes; negative if it is ahead."""

    behind_s: int
    is_corrected: bool


class NodeClock:
    """Keeps one node at the time of the run, tells that time to other nodes, and warns the owner of a wrong clock.

    Args:
        own: this node's membership; None on the bootstrap node.
    """

    def __init__(
        self, clock: SteadyClock, *, transport: Transport, directory: Directory, events: EventLog, own: Member | None
    ) -> None:
        self._clock = clock
        self._transport = transport
        self._directory = directory
        self._events = events
        self._own = own
        self._references: dict[PeerId, PeerRecord] = {}
        """The nodes whose bases count, in the same order on all nodes. This node may be one of them. A node that has vanished
        stays here until others confirm our time without it. The bootstrap node always stays."""
        self._suspects: set[PeerId] = set()
        self._readings: dict[PeerId, _Reading] = {}
        self._round_trips_s: dict[PeerId, deque[float]] = {}
        self._refined_s = 0.0
        """The last result of `_refinement_s`."""
        self._is_unsure = True
        """From the start, and from a jump, until a node has answered."""
        self._origin_s = math.inf
        """The system time at loop time 0. It changes if the system clock is set."""
        self._reported_jumps_s = 0.0
        self._warning: _ClockDifference | None = None
        self._interval = 1
        self._num_polls_left = 0

    async def count_sleep(self) -> None:
        """Keep `SteadyClock.slept_s` up to date. Heartbeats cannot do that, because a slow network delays them."""
        while True:
            self._clock.note_awake(max_gap_s=MAX_SILENCE_S)
            await asyncio.sleep(AWAKE_POLL_S)

    async def start(self) -> None:
        """Take the time of the nodes in the directory, and from then on answer requests."""
        await self.poll()
        self._is_unsure &= bool(self._references)
        self._transport.handle(TIME_PROTOCOL, self._serve)

    async def poll(self) -> None:
        """Measure and set the offset, if that is due. Call this after each heartbeat."""
        was_set = self._notice_step()
        if self._update_references() or was_set:
            self._interval = 1
            self._num_polls_left = 0
        self._num_polls_left -= 1
        if self._num_polls_left > 0:
            return
        offset_s = self._clock.offset_s
        base_s = self._base_s
        others = self._nodes_to_ask()
        self._round_trips_s = {peer: samples_s for peer, samples_s in self._round_trips_s.items() if peer in others}
        readings = await asyncio.gather(*(self._measure(peer, base_s=base_s) for peer in others))
        self._clock.now_s()
        if self._clock.offset_s != offset_s:  # a jump has spoilt the readings
            return
        answers = {peer: reading for peer, reading in zip(others, readings, strict=True) if reading is not None}
        if answers:
            self._correct(answers)
        longest = INTERVAL_HEARTBEATS * (1 + self._directory.level)
        is_calm = len(answers) == len(others) and abs(self._clock.offset_s - offset_s) < MIN_STEP_S
        self._num_polls_left = longest if is_calm and not self._suspects and not self._warning else self._interval
        self._interval = min(2 * self._interval, longest)

    @property
    def round_trip_s(self) -> float:
        """The median over the nodes that are asked for the time; 0 until one has answered."""
        shortest_s = [min(samples_s) for samples_s in self._round_trips_s.values()]
        return max(statistics.median_high(shortest_s), 1e-6) if shortest_s else 0.0

    @property
    def _base_s(self) -> float:
        """The base minus the system clock."""
        offset_s = self._clock.offset_s
        return _beyond_step(offset_s - self._refined_s) if offset_s else 0.0

    @property
    def _bootstrap_node(self) -> PeerId | None:
        membership = self._directory.membership
        return None if membership is None else membership.facts.bootstrap_node

    def _system_s(self) -> float:
        return self._clock.now_s() - self._clock.offset_s

    # ---- when to measure, and which nodes

    def _notice_step(self) -> bool:
        """Whether the system clock has been set since the last call. A jump is reported."""
        origin_s = self._system_s() - asyncio.get_running_loop().time()
        was_set = abs(origin_s - self._origin_s) >= MIN_STEP_S
        self._origin_s = origin_s
        jump_s = self._clock.jumped_s - self._reported_jumps_s
        self._reported_jumps_s = self._clock.jumped_s
        if seconds := round(jump_s):
            self._is_unsure = True
            self._readings = {}
            text = f"The system clock has jumped {'ahead' if seconds > 0 else 'back'} by {duration(abs(seconds))}"
            if not self._base_s:
                text += ", to the time that this node uses"
            elif seconds > 0:
                text += ", perhaps after sleep; this node asks the others for the time"
            else:
                text += "; this node keeps the time of the run. If the run's time was wrong, restart the bootstrap node"
            self._events.info("clock_jumped", text, seconds=seconds, is_followed=not self._base_s)
        return was_set or bool(seconds)

    def _update_references(self) -> bool:
        """Returns whether there are new ones or new suspects. A suspect has vanished without leaving, or its records come from
        the future. These are the only signs that our clock has stood still."""
        live = without_stage_peers(self._directory.all_records)
        known = self._references | {peer: record for peer, record in live.items() if record.is_trusted}
        known = {peer: record for peer, record in known.items() if record.state != "leaving"}
        if (membership := self._directory.membership) is not None:  # a revoked node vanishes too
            known = {peer: record for peer, record in known.items() if not membership.problem(peer, record.certificate)}
        chosen = [peer for peer in known if peer == self._bootstrap_node]
        chosen += _spread({peer: record.invitation for peer, record in known.items() if peer not in chosen})
        latest_s = self._clock.now_s() + MAX_STEP_S
        others = set(chosen) - {self._transport.peer_id}
        suspects = {peer for peer in others if peer not in live or known[peer].sent_at_s > latest_s}
        has_news = bool(suspects - self._suspects)
        if self._directory.level:  # in a large swarm, the visible peers change all the time
            has_news &= suspects == others
        else:
            has_news |= chosen != list(self._references)
        self._references = {peer: known[peer] for peer in chosen}
        self._suspects = suspects
        return has_news

    def _nodes_to_ask(self) -> list[PeerId]:
        """A node that has started with a wrong clock sees no records, so the bootstrap node is asked even without one.
        The first measurement does not wait for such a node, because it is usually offline."""
        own = self._transport.peer_id
        has_started = own in self._directory.all_records
        nodes = dict.fromkeys([*self._references, self._bootstrap_node if has_started else None])
        return [peer for peer in nodes if peer is not None and peer != own]

    def _invitation(self, peer: PeerId) -> str:
        return peer if peer == self._bootstrap_node else self._references[peer].invitation

    # ---- the measurement

    async def _serve(self, stream: Stream) -> None:
        """Answer, except while the time is in doubt. Otherwise nodes that have all slept would confirm each other's old time."""
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(QUICK_REPLY_S):
                for _ in range(MAX_REQUESTS):
                    await read_message(stream, TimeRequest)
                    if self._clock.has_unconfirmed_jump:
                        return
                    refinement_s = _clamp(self._clock.offset_s - self._base_s, -MAX_REFINEMENT_S, MAX_REFINEMENT_S)
                    reply = TimeReply(base_s=self._system_s() + self._base_s, refinement_s=refinement_s)
                    await write_message(stream, reply)

    async def _measure(self, peer: PeerId, *, base_s: float) -> _Reading | None:
        """An answer was made between our sending and our receiving. The last reading, or else our own base, changes only as far
        as needed to fit into that interval. So delays, however long or one-sided, never make two equal clocks seem different."""
        reading = None
        known_s = self._readings[peer].ahead_s if peer in self._readings else base_s
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(QUICK_REPLY_S):
                if peer in self._references:
                    await self._transport.learn(peer, self._references[peer].addresses)
                async with await self._transport.open(peer, TIME_PROTOCOL) as stream:
                    for _ in range(MAX_REQUESTS):
                        sent_s = self._system_s()
                        reply = await self._ask(peer, stream)
                        ahead_s = _clamp(known_s, reply.base_s - self._system_s(), reply.base_s - sent_s)
                        reading = _Reading(ahead_s=ahead_s, refinement_s=reply.refinement_s)
                        if ahead_s == known_s:
                            break
                        known_s = ahead_s
        return reading

    async def _ask(self, peer: PeerId, stream: Stream) -> TimeReply:
        loop = asyncio.get_running_loop()
        sent_s = loop.time()
        await write_message(stream, TimeRequest())
        reply = await read_message(stream, TimeReply)
        self._round_trips_s.setdefault(peer, deque(maxlen=NUM_ROUND_TRIPS)).append(loop.time() - sent_s)
        return reply

    # ---- the correction

    def _correct(self, answers: Mapping[PeerId, _Reading]) -> None:
        ahead_s = {peer: reading.ahead_s for peer, reading in answers.items()}
        votes_s = invitation_medians([(self._invitation(peer), offset_s) for peer, offset_s in ahead_s.items()])
        base_s = self._choose_base_s(ahead_s, votes_s)
        nearest_s = min(votes_s, key=lambda vote_s: abs(vote_s - base_s))
        if abs(nearest_s - base_s) > MAX_CLOCK_DIFFERENCE_S:
            self._warn(_ClockDifference(behind_s=round(nearest_s), is_corrected=False))
            return
        own = _Reading(ahead_s=base_s, refinement_s=0.0)
        if base_s == self._base_s:
            own = replace(own, refinement_s=self._clock.offset_s - base_s)
        listed = {peer: reading for peer, reading in self._readings.items() if peer not in self._suspects}
        readings = {**listed, **answers, self._transport.peer_id: own}
        self._readings = {peer: readings[peer] for peer in self._references if peer in readings}
        self._refined_s = _refinement_s(base_s, list(self._readings.values()))
        if (move_s := base_s + self._refined_s - self._clock.offset_s) < -MAX_CLOCK_DIFFERENCE_S:
            self._clock.count_as_sleep(move_s)
        self._clock.set_offset(base_s + self._refined_s)
        self._is_unsure = False
        self._warn(_ClockDifference(behind_s=round(base_s), is_corrected=True) if base_s else None)
        gone = self._suspects - {*answers, self._bootstrap_node, *self._directory.all_records}
        self._references = {peer: record for peer, record in self._references.items() if peer not in gone}

    def _choose_base_s(self, ahead_s: Mapping[PeerId, float], votes_s: list[float]) -> float:
        """The base minus the system clock. Each invitation has one vote, and so has the bootstrap node.

        That node decides between the system clock and the time that we have kept; without it, all votes do. If it or most
        votes are ahead of both, we move ahead. We seldom move back, because nodes that are behind have probably slept.
        """
        kept_s = self._base_s
        deciding_s = [offset_s for peer, offset_s in ahead_s.items() if peer == self._bootstrap_node] or votes_s
        decided_s = statistics.median_low(deciding_s)
        # Network time may correct the system clock gradually, which is no jump. Then less of the offset is needed.
        needed_s = min(max(decided_s, 0.0), kept_s)
        choices_s = (needed_s if kept_s - needed_s > MAX_STEP_S and needed_s else kept_s, 0.0)
        base_s = min(
            sorted(choices_s, reverse=True),  # in doubt, the later time
            key=lambda choice_s: sum(min(abs(offset_s - choice_s), MAX_CLOCK_DIFFERENCE_S) for offset_s in deciding_s),
        )
        is_joinable = self._own is not None and abs(decided_s) <= MAX_CLOCK_DIFFERENCE_S
        later_s = max(statistics.median_low(votes_s), decided_s)
        if self._is_unsure and is_joinable and abs(decided_s - base_s) > MAX_REFINEMENT_S:
            base_s = decided_s
        elif later_s > base_s + MAX_REFINEMENT_S:
            voters = [peer for peer, offset_s in ahead_s.items() if offset_s >= later_s - MAX_REFINEMENT_S]
            if self._bootstrap_node in voters or (self._may_move_us(voters) and later_s <= MAX_CLOCK_ERROR_S):
                base_s = later_s
        elif is_joinable and len(ahead_s) > 1 and max(ahead_s.values()) < base_s - MAX_REFINEMENT_S:
            base_s = decided_s if self._may_move_us(list(ahead_s)) else base_s
        return _beyond_step(base_s)

    def _may_move_us(self, voters: list[PeerId]) -> bool:
        """One other invitation alone cannot move a trusted peer."""
        invitations = {self._invitation(peer) for peer in voters}
        own = self._own
        return own is None or not own.is_trusted or own.invitation in invitations or len(invitations) > 1

    def _warn(self, warning: _ClockDifference | None) -> None:
        """Report a change, but not that of a few seconds between two measurements."""
        last = self._warning
        if warning is None or last is None:
            is_same = warning is last
        else:
            is_same = (
                warning.is_corrected == last.is_corrected
                and abs(warning.behind_s - last.behind_s) < MAX_CLOCK_DIFFERENCE_S
            )
        if is_same:
            return
        self._warning = warning
        if warning is None:
            self._events.info("clock_right", "The system clock agrees with the other nodes again")
            return
        difference = f"{duration(abs(warning.behind_s))} {'behind' if warning.behind_s > 0 else 'ahead of'}"
        effect = "uses their time" if warning.is_corrected else "cannot work with them"
        self._events.warn(
            "clock_wrong",
            f"The system clock is {difference} the other nodes, so this node {effect}; turn on network time (NTP) "
            "on the machine whose clock is wrong (docs/guides/troubleshooting.md)",
            until=["clock_right"],
            behind_s=warning.behind_s,
            is_corrected=warning.is_corrected,
        )


def _refinement_s(base_s: float, readings: list[_Reading]) -> float:
    """From our base to the median of the bases near it. Of two medians, all nodes take the one that is nearer to the time of
    the first node. So a second peer does not move the first, whichever clock is wrong."""
    near = [reading for reading in readings if abs(reading.ahead_s - base_s) <= MAX_REFINEMENT_S]
    if not near:
        return 0.0
    low_s = statistics.median_low(reading.ahead_s for reading in near)
    high_s = statistics.median_high(reading.ahead_s for reading in near)
    first_s = near[0].ahead_s + near[0].refinement_s
    return (low_s if first_s - low_s <= high_s - first_s else high_s) - base_s


def _spread(invitations: Mapping[PeerId, str]) -> list[PeerId]:
    """NUM_REFERENCES of these peers, from as many invitations as possible."""
    ranks = {}
    num_seen: Counter[str] = Counter()
    for peer, invitation in sorted(invitations.items()):
        num_seen[invitation] += 1
        ranks[peer] = num_seen[invitation]
    return sorted(ranks, key=lambda peer: (ranks[peer], peer))[:NUM_REFERENCES]


def _beyond_step(offset_s: float) -> float:
    return offset_s if abs(offset_s) > MAX_STEP_S else 0.0


def _clamp(value: float, lower: float, upper: float) -> float:
    return min(max(value, lower), upper)

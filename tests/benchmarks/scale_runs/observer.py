"""Watches a crowd, prints its trace, and makes the figures of its row. A time is null if it never came.

first_step_min      from a peer's arrival to the end of its first step; the median, and `_max`
verified_min        from a public peer's arrival until the bootstrap node counts it as verified; likewise
trained             the trained tokens, divided by the run's length
duplicates          the fraction of the trained sequences that had been trained before
counted             the progress on the status page divided by `trained`, at the end or before `finish`
ending_min          from the last step of any peer until the final model is approved
with_final_model    the fraction of the peers that end with the approved model
organiser_sent_gb   by the kind of traffic; `peer_sent_gb` is the mean of the peers
organiser_cpu_s     the real CPU time of the bootstrap node's tasks, in `total_min` of virtual time
cpu_s               that of the whole simulation
"""

import asyncio
import math
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from statistics import median

from node.events import NodeEvent
from node.peer.peer import Peer
from node.status.status_node import StatusNode
from protocol.identity import PeerId
from protocol.simulated.uplinks import Uplinks
from tests.benchmarks.results import Figures
from tests.protocol.samples import ORGANISER

TRACED_EVENTS = ("snapshot_published", "approved", "not_approved", "earlier_model")
KINDS = ("dht", "weights", "data", "exchanges", "messages")


def now_min() -> float:
    return asyncio.get_running_loop().time() / 60


def trace(text: str) -> None:
    print(f"{now_min():5.1f} {text}", file=sys.stderr, flush=True)


class CrowdObserver:
    """Only reads the state of the nodes.

    Args:
        run_sequences: the length of the run.
        events: a regular expression for the names of further events to trace.
    """

    organiser: StatusNode

    def __init__(self, uplinks: Uplinks, *, run_sequences: int, events: str) -> None:
        self._uplinks = uplinks
        self._run_sequences = run_sequences
        self._traced = re.compile("|".join([*TRACED_EVENTS, events]))
        self._online: dict[PeerId, Peer] = {}
        self._public: set[PeerId] = set()
        self._arrived_min: dict[PeerId, float] = {}
        self._first_step_min: dict[PeerId, float] = {}
        self._verified_min: dict[PeerId, float] = {}
        self._results: dict[PeerId, str | None] = {}
        self._last_step_min = 0.0
        self._approved_min = math.inf
        self._sequences = Counter[int]()
        self._counted = 0.0
        self._events = Counter[str]()
        self._traced_bytes: dict[PeerId, Counter[str]] = {}
        self.errors = Counter[str]()

    def note_arrival(self, peer: Peer) -> None:
        run = peer.session.run
        self._online[run.peer] = peer
        self._arrived_min.setdefault(run.peer, now_min())
        if not run.member.is_trusted:
            self._public.add(run.peer)

    def note_departure(self, peer: PeerId) -> None:
        self._results[peer] = _result_of(self._online.pop(peer))

    def note_step(self, peer: PeerId, sequences: list[int]) -> None:
        self._first_step_min.setdefault(peer, now_min())
        self._last_step_min = now_min()
        self._sequences.update(sequences)

    def note_event(self, peer: PeerId, event: NodeEvent) -> None:
        self._events[":".join(filter(None, [event.name, event.fields.get("outcome")]))] += 1
        if self._traced.fullmatch(event.name):
            trace(
                f"    {'boot' if peer == ORGANISER.peer_id else peer[-4:]} {event.name}: {event.text or event.fields}"
            )

    def poll(self) -> None:
        """Note what the bootstrap node knows."""
        for peer in filter(self.organiser.reputations.is_verified, self._public - self._verified_min.keys()):
            self._verified_min[peer] = now_min()
        self._approved_min = min(self._approved_min, now_min()) if self.organiser.facts.has_ended else math.inf

    def done_fraction(self) -> float:
        """The progress on the status page. After `finish`, it no longer follows the tokens."""
        done = self.organiser.status().swarm.done_fraction or 0.0
        if self._sequences and not self.organiser.facts.control.last_round:
            self._counted = done / self._trained()
        return done

    def _trained(self) -> float:
        return self._sequences.total() / self._run_sequences

    def _duplicates(self) -> float:
        return 1.0 - len(self._sequences) / self._sequences.total() if self._sequences else 0.0

    def trace_minute(self) -> None:
        """Print the state, and the traffic and the events since the last call."""
        peers = self._online.values()
        page = self.organiser.status().swarm
        layouts = [peer.node.directory.layout.levels for peer in peers]
        levels = Counter(f"{layout.verified}/{layout.unverified}" for layout in layouts)
        results = Counter(root[:4] for peer in peers if (root := _result_of(peer)))
        trace(
            f"{_listed(Counter(peer.shown_state for peer in peers))} | page: peers={page.peers} round={page.round} "
            f"done={self.done_fraction():.2f} | trained={self._trained():.2f} duplicates={self._duplicates():.2f} "
            f"verified={sum(map(self.organiser.reputations.is_verified, self._public))} | "
            f"bottleneck: {_listed(Counter(found.kind for found in self.organiser.status().bottlenecks))} | "
            f"levels: {_listed(levels)} | "
            f"results: {_listed(results)} | cpu_s={time.process_time():.0f}"
        )
        sent = {peer: link.sent_bytes - self._traced_bytes.get(peer, Counter()) for peer, link in self._uplinks.items()}
        self._traced_bytes = {peer: link.sent_bytes.copy() for peer, link in self._uplinks.items()}
        own = sent.pop(ORGANISER.peer_id, Counter())
        mbit = {
            "organiser": own,
            "mean": _mean(sent.values(), sum(map(bool, sent.values()))),
            "max": {kind: max((each[kind] for each in sent.values()), default=0) for kind in KINDS},
        }
        rates = (f"{name} " + "/".join(f"{of[kind] * 8e-6 / 60:.1f}" for kind in KINDS) for name, of in mbit.items())
        trace(f"  Mbit/s of {'/'.join(KINDS)}: {', '.join(rates)}")
        trace(f"  {_listed(self._events)}")
        self._events.clear()

    def figures(self) -> Figures:
        self.done_fraction()
        facts = self.organiser.facts
        results = [*(self._results | {name: _result_of(peer) for name, peer in self._online.items()}).values()]
        final = facts.control.approved.parts[0].root if facts.has_ended and facts.control.approved else ""
        peers_sent = _mean((self._uplinks[peer].sent_bytes for peer in self._arrived_min), len(self._arrived_min))
        return {
            **self._waits("first_step_min", self._first_step_min, among=self._arrived_min),
            **self._waits("verified_min", self._verified_min, among=self._public),
            "trained": round(self._trained(), 3),
            "duplicates": round(self._duplicates(), 3),
            "counted": round(self._counted, 3),
            "last_step_min": _minutes(self._last_step_min),
            "ending_min": _minutes(self._approved_min - self._last_step_min),
            "with_final_model": round(results.count(final) / len(results), 3),
            "total_min": _minutes(now_min()),
            "still_online": len(self._online),
            "errors": dict(self.errors),
            "organiser_sent_gb": _gigabytes(self._uplinks[ORGANISER.peer_id].sent_bytes),
            "peer_sent_gb": _gigabytes(peers_sent),
        }

    def _waits(self, name: str, reached_min: Mapping[PeerId, float], *, among: Iterable[PeerId]) -> Figures:
        waits = [reached_min.get(peer, math.inf) - self._arrived_min[peer] for peer in among]
        return {name: _minutes(median(waits)), f"{name}_max": _minutes(max(waits))} if waits else {}


def _result_of(peer: Peer) -> str | None:
    result = peer.session.announcement.result
    return None if result is None else result.root


def _mean(sent: Iterable[Counter[str]], num_peers: int) -> dict[str, int]:
    total = sum(sent, Counter[str]())
    return {kind: total[kind] // max(num_peers, 1) for kind in KINDS}


def _minutes(value: float) -> float | None:
    return round(value, 1) if math.isfinite(value) else None


def _gigabytes(sent: Mapping[str, int]) -> dict[str, float]:
    return {kind: round(sent[kind] / 1e9, 3) for kind in KINDS}


def _listed(counts: Counter[str]) -> str:
    return " ".join(f"{name}={count}" for name, count in counts.most_common()) or "none"

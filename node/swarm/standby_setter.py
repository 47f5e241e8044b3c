"""The node that publishes the census also lists the peers that stand by (averaging/standby.py).

They pause while a recent census lists them (node/peer/pausing.py). So they train again if no trusted node is online, and
the list needs no storage. Only trusted and audited speeds count, and unverified peers are never listed.
"""

import math
from collections.abc import Iterable
from dataclasses import replace

from averaging.defence.reputations import Reputations
from averaging.standby import FixedLength, choose_standby
from node.swarm.scaling import counted_speed, fixed_length, swarm_scaling
from protocol.deadlines import GONE_AFTER_S, MINUTE_S
from protocol.identity import PeerId
from protocol.run.invitations import is_organisers_peer
from protocol.run.records import FullModelRecord, PeerRecord
from protocol.run.run_facts import RunFacts

CONFIRMATION_S = MINUTE_S
"""A peer stands by only after it was chosen for this long without a break. Meanwhile the pace adapts to new peers."""
PERIOD_MEMORY_S = 60 * MINUTE_S
"""How long the period of the whole swarm is remembered. It may have been measured during a fault."""


class StandbySetter:
    """Makes the field `standby` of the census."""

    def __init__(self, facts: RunFacts, *, reputations: Reputations) -> None:
        self.chosen: dict[PeerId, float] = {}
        """The peers that stand by, with their last speeds. A public peer's audit expires meanwhile."""
        self._duties: dict[PeerId, int] = {}
        """Their duty cycles at that time. If an owner raises one, the peer trains again, and so is measured again.
        The same holds after a restart, when its record has no speed."""
        self._facts = facts
        self._reputations = reputations
        self._polled_at_s = -math.inf
        self._wanted_since_s: dict[PeerId, float] = {}
        self._period_s = 0.0
        """The time of an average while all peers trained."""
        self._period_expires_at_s = -math.inf
        self._num_length_changes = 0

    def update(self, records: Iterable[PeerRecord], *, now_s: float) -> None:
        """Call this with the records of the whole swarm after each survey."""
        peers = {PeerId(r.peer): r for r in records if isinstance(r, FullModelRecord)}
        if now_s > self._polled_at_s + GONE_AFTER_S:  # another node has made the last census
            self.chosen = {peer: self._speed(r) for peer, r in peers.items() if r.pause_reason == "standby"}
            self._wanted_since_s = {}
        self._polled_at_s = now_s
        self.chosen = {
            peer: speed
            for peer, speed in self.chosen.items()
            if speed and peer in peers and peers[peer].state in ("training", "paused")
            if peers[peer].tokens_per_s and peers[peer].duty <= self._duties.get(peer, 100)
        }
        self._duties = {peer: self._duties.get(peer, peers[peer].duty) for peer in self.chosen}
        training = {peer: self._speed(record) for peer, record in peers.items() if record.state == "training"}
        speeds = self.chosen | {peer: speed for peer, speed in training.items() if speed}
        wanted = set()
        if (length := self._length(peers.values(), now_s=now_s)) is not None:
            needed = _needed([peers[peer] for peer in speeds])
            public = {peer for peer in speeds if not peers[peer].is_trusted}
            wanted = choose_standby(speeds, standing_by=self.chosen, needed=needed, length=length, public=public)
        self.chosen = {peer: speeds[peer] for peer in self._confirmed(wanted, now_s=now_s)}

    def _speed(self, record: FullModelRecord) -> float:
        return counted_speed(record, self._reputations)

    def _length(self, records: Iterable[FullModelRecord], *, now_s: float) -> FixedLength | None:
        """The remaining peers may average more often than all did. That must not bring the others back."""
        swarm = swarm_scaling(list(records), self._facts, reputations=self._reputations)
        if swarm is None or (length := fixed_length(self._facts, swarm)) is None:
            return None
        num_length_changes = self._facts.control.num_length_changes
        is_amended = num_length_changes != self._num_length_changes and not length.lone_tokens  # by the organiser
        if not self.chosen or is_amended or now_s >= self._period_expires_at_s:
            self._period_s = length.period_s
            self._period_expires_at_s = now_s + PERIOD_MEMORY_S
        self._num_length_changes = num_length_changes
        return replace(length, period_s=max(length.period_s, self._period_s))

    def _confirmed(self, wanted: set[PeerId], *, now_s: float) -> set[PeerId]:
        """Peers return at once. When the run is ending, no further peer stands by."""
        if self._facts.control.last_round or self._facts.data_end_round:
            wanted &= self.chosen.keys()
        since_s = self._wanted_since_s = {peer: self._wanted_since_s.get(peer, now_s) for peer in wanted}
        return {peer for peer in wanted if peer in self.chosen or now_s >= since_s[peer] + CONFIRMATION_S}


def _needed(records: list[FullModelRecord]) -> set[PeerId]:
    """The run's ledger and its ending rely on a trusted trainer, and `llm-node train` on its own peer."""
    trusted = sorted(
        (r for r in records if r.is_trusted), key=lambda r: (r.state == "training", r.tokens_per_s, r.peer)
    )
    return {PeerId(r.peer) for r in trusted if r is trusted[-1] or is_organisers_peer(r.certificate)}

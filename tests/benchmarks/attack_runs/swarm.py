"""A swarm of trusted peers, honest public peers and public attackers. All public peers use the same link."""

import functools
from collections import Counter
from dataclasses import dataclass
from typing import Any
from unittest import mock

from averaging.averager import Averager
from node.events import NodeEvent
from node.peer.peer import Peer
from protocol.identity import PeerId
from protocol.run.invitations import Ticket
from protocol.run.sizes import exchange_plan
from tests.benchmarks.attack_runs.attackers import ATTACKS, Attacker, AttackerCompute, AttackingAverager, spies_of
from tests.benchmarks.speedup_runs.peers import CheckedCompute, RowSwarm, identity_of
from tests.benchmarks.speedup_runs.setup import Result, Setup
from tests.protocol.samples import ticket

ATTACKER_UPLINK = 10.0
"""An attacker's uplink, as a multiple of an honest peer's."""


@dataclass(frozen=True, kw_only=True)
class Cast:
    """The peers of a row. `num_public` counts the honest ones, and `attack` is a key of ATTACKS."""

    num_trusted: int = 2
    num_public: int = 0
    num_attackers: int = 0
    attack: str = ""

    @property
    def num_honest(self) -> int:
        return self.num_trusted + self.num_public


class AttackedSwarm(RowSwarm):
    """The trusted peers come first, then the honest public ones, then the attackers."""

    def __init__(self, setup: Setup, cast: Cast) -> None:
        self._cast = cast
        numbers = range(cast.num_honest, cast.num_honest + cast.num_attackers)
        spies = spies_of(setup.new_learner().flat.theta, exchange_plan(setup.manifest).num_slices)
        attackers = [identity_of(number).peer_id for number in numbers]
        self._attackers = {
            peer: Attacker(
                ATTACKS[cast.attack], spies, peer=functools.partial(self._peer, number), all_attackers=attackers
            )
            for number, peer in zip(numbers, attackers, strict=True)
        }
        self._public = {identity_of(number).peer_id for number in range(cast.num_trusted, cast.num_honest)}
        self.of_honest: Counter[str] = Counter()
        self.of_attackers: Counter[str] = Counter()
        """The outcomes at honest peers, for the exchanges with honest public peers and with attackers."""
        self._used_late: set[str] = set()
        super().__init__(setup)

    @property
    def num_shut_out(self) -> int:
        """The honest public peers of which no trusted peer has used an update in the second half. Without those, any counts."""
        return len(self._public - self._used_late)

    async def train(self) -> Result:
        with mock.patch("node.rounds.partners.Averager", self._averager):
            return await super().train()

    def _peer(self, number: int) -> Peer:
        return self._peers[number]

    def _averager(self, **options: Any) -> Averager:
        attacker = self._attackers.get(options["identity"].peer_id)
        return Averager(**options) if attacker is None else AttackingAverager(attacker, **options)

    def _uplink_of(self, peer: PeerId) -> float:
        return super()._uplink_of(peer) * (ATTACKER_UPLINK if peer in self._attackers else 1.0)

    def _ticket(self, number: int) -> Ticket:
        if number < self._cast.num_trusted:
            return ticket()
        return ticket("forum", kind="public", run=self._setup.manifest.run_id)

    def _compute(self, number: int) -> CheckedCompute:
        if number < self._cast.num_honest:
            return super()._compute(number)
        sequence_tokens = self._setup.manifest.inner.sequence_tokens
        attacker = self._attackers[identity_of(number).peer_id]
        return AttackerCompute(attacker, self._period_s / self._row.speeds[number], sequence_tokens=sequence_tokens)

    def _count(self, number: int, event: NodeEvent) -> None:
        if number >= self._cast.num_honest or event.name != "exchange":
            return
        run = self._peers[number].session.run
        if 0 < run.facts.total_rounds <= event.fields["round"]:  # the final averaging
            return
        if event.fields["partner"] in self._attackers:
            self.of_attackers[event.fields["outcome"]] += 1
        elif event.fields["partner"] in self._public:
            self.of_honest[event.fields["outcome"]] += 1
            is_judge = number < self._cast.num_trusted or not self._cast.num_trusted
            if is_judge and run.planned_fraction_done >= 0.5 and event.fields["outcome"] in ("averaged", "clipped"):
                self._used_late.add(event.fields["partner"])

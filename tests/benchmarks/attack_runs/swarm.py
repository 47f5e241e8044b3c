"""A swarm of trusted peers, honest public peers and public attackers. All public peers use the same link."""

import asyncio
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
from tests.benchmarks.methods_runs.peers import CheckedCompute, RowSwarm, identity_of
from tests.benchmarks.methods_runs.setup import Setup
from tests.benchmarks.results import Figures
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
        self._of_honest: Counter[str] = Counter()
        self._of_attackers: Counter[str] = Counter()
        """The outcomes at honest peers, for the exchanges with honest public peers and with attackers."""
        self._used_late: set[str] = set()
        self._last_attack_period: int | None = None
        super().__init__(setup)

    async def train(self) -> Figures:
        with mock.patch("node.rounds.partners.Averager", self._averager):
            figures = await super().train()
        used, attacks = (counts["averaged"] + counts["clipped"] for counts in (self._of_honest, self._of_attackers))
        return figures | {
            "trusted": self._cast.num_trusted,
            "public": self._cast.num_public + self._cast.num_attackers,
            "attacks_used": round(attacks / (figures["rounds"] * self._cast.num_honest), 3),
            "last_attack_period": self._last_attack_period,
            "honest_refused": round(self._of_honest["refused"] / max(used + self._of_honest["refused"], 1), 4),
            "honest_shut_out": len(self._public - self._used_late),
        }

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
        return AttackerCompute(self._attackers[identity_of(number).peer_id], self._setup, number)

    def _count_exchange(self, number: int, event: NodeEvent) -> None:
        if number >= self._cast.num_honest:
            return
        super()._count_exchange(number, event)
        run = self._peers[number].session.run
        if event.fields["partner"] in self._attackers:
            self._of_attackers[event.fields["outcome"]] += 1
            if event.fields["outcome"] in ("averaged", "clipped"):
                self._last_attack_period = round(asyncio.get_running_loop().time() / self._period_s)
        elif event.fields["partner"] in self._public:
            self._of_honest[event.fields["outcome"]] += 1
            is_judge = number < self._cast.num_trusted or not self._cast.num_trusted
            if is_judge and run.planned_fraction_done >= 0.5 and event.fields["outcome"] in ("averaged", "clipped"):
                self._used_late.add(event.fields["partner"])

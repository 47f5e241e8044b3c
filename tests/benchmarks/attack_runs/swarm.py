"""A swarm of trusted peers, honest public peers and public attackers. All public peers use the same link."""

from collections import Counter
from dataclasses import dataclass
from typing import Any
from unittest import mock

from averaging.averager import Averager
from node.events.event import NodeEvent
from node.events.rounds import ExchangeEnded
from protocol.identity import PeerId
from protocol.run.invitations import Ticket
from tests.benchmarks.attack_runs.attackers import ATTACKS, AttackingAverager, IdleCompute, spies_of, transfer_for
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
        self._attacks = {identity_of(number).peer_id: ATTACKS[cast.attack] for number in numbers}
        self._public = {identity_of(number).peer_id for number in range(cast.num_trusted, cast.num_honest)}
        self._spies = spies_of(setup.new_learner().flat.theta, setup.manifest.num_slices)
        self.of_honest: Counter[str] = Counter()
        self.of_attackers: Counter[str] = Counter()
        """The outcomes at honest peers, for the exchanges with honest public peers and with attackers."""
        self._used_late: set[str] = set()
        super().__init__(setup)

    @property
    def num_shut_out(self) -> int:
        """The honest public peers of which no trusted peer has used an update in the second half of the run."""
        return len(self._public - self._used_late)

    async def train(self) -> Result:
        with (
            mock.patch("node.rounds.partners.Averager", self._averager),
            mock.patch("averaging.partner_pool.PayloadTransfer", transfer_for(self._attacks)),
        ):
            return await super().train()

    def _averager(self, **options: Any) -> Averager:
        if (attack := self._attacks.get(options["identity"].peer_id)) is None:
            return Averager(**options)
        return AttackingAverager(attack, self._spies, attackers=self._attacks, **options)

    def _uplink_of(self, peer: PeerId) -> float:
        return super()._uplink_of(peer) * (ATTACKER_UPLINK if peer in self._attacks else 1.0)

    def _ticket(self, number: int) -> Ticket:
        if number < self._cast.num_trusted:
            return ticket()
        return ticket("forum", kind="public", run=self._setup.manifest.run_id)

    def _compute(self, number: int) -> CheckedCompute:
        if number < self._cast.num_honest:
            return super()._compute(number)
        sequence_tokens = self._setup.manifest.inner.sequence_tokens
        return IdleCompute(self._period_s / self._row.speeds[number], sequence_tokens=sequence_tokens)

    def _count(self, number: int, event: NodeEvent) -> None:
        total_rounds = self._setup.manifest.sync.total_rounds
        if number >= self._cast.num_honest or not isinstance(event, ExchangeEnded) or event.round >= total_rounds:
            return
        if event.partner in self._attacks:
            self.of_attackers[event.outcome] += 1
        elif event.partner in self._public:
            self.of_honest[event.outcome] += 1
            is_late = number < self._cast.num_trusted and 2 * event.round >= total_rounds
            if is_late and event.outcome in ("averaged", "clipped"):
                self._used_late.add(event.partner)

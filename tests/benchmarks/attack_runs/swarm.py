"""A swarm of trusted peers, honest public peers and public attackers. All public peers use the same link."""

from collections import Counter

from node.events.event import NodeEvent
from node.events.rounds import ExchangeEnded
from protocol.invitations import Ticket
from tests.benchmarks.attack_runs.attackers import Attack, AttackerCompute
from tests.benchmarks.speedup_runs.peers import CheckedCompute, RowSwarm, identity_of
from tests.benchmarks.speedup_runs.setup import Setup
from tests.protocol.samples import ticket

NUM_TRUSTED = 2
NUM_HONEST = 9
NUM_ATTACKERS = 3


class AttackedSwarm(RowSwarm):
    """The first NUM_HONEST peers of the row are honest, and the others use `attack`."""

    def __init__(self, setup: Setup, attack: Attack | None) -> None:
        super().__init__(setup)
        self._attack = attack
        self._honest = {identity_of(number).peer_id for number in range(NUM_HONEST)}
        self._computes: list[CheckedCompute] = []
        self.of_honest: Counter[str] = Counter()
        self.of_attackers: Counter[str] = Counter()
        """The outcomes at honest peers, for the updates of honest peers and of attackers."""

    @property
    def checked_tokens(self) -> int:
        """The tokens of the forward passes that all honest peers have needed for loss checks."""
        return sum(compute.checked_tokens for compute in self._computes)

    @property
    def num_tokens(self) -> int:
        """The tokens on which all honest peers have trained."""
        return sum(self._peers[number].progress.tokens for number in range(NUM_HONEST))

    def _ticket(self, number: int) -> Ticket:
        return ticket() if number < NUM_TRUSTED else ticket("forum", kind="public", run=self._setup.manifest.run_id)

    def _compute(self, number: int) -> CheckedCompute:
        if number >= NUM_HONEST and self._attack is not None:
            return AttackerCompute(
                self._period_s / self._row.speeds[number],
                sequence_tokens=self._setup.manifest.inner.sequence_tokens,
                attack=self._attack,
            )
        self._computes.append(super()._compute(number))
        return self._computes[-1]

    def _count(self, number: int, event: NodeEvent) -> None:
        if (
            number < NUM_HONEST
            and isinstance(event, ExchangeEnded)
            and event.partner
            and event.round < self._setup.manifest.sync.total_rounds
        ):
            (self.of_honest if event.partner in self._honest else self.of_attackers)[event.outcome] += 1

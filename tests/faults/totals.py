"""The invariant `totals`: no total on a node's status page falls, across kills, returns and restarts.

    totals/credit     The tokens, exchanges or traffic of the run have fallen, or those of one contributor.
    totals/progress   The epochs or the done fraction have fallen without a rollback, an amendment or a harmful peer.

Each document is compared with the one before it on the same machine. A node that has lost its home, or that has restarted
after it could not write to its disk, begins again.
"""

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from node.status.document import StatusDocument
from node.status.status_node import StatusNode
from node.status.totals import Totals
from tests.faults.facts import Life
from tests.faults.machines import PROCESS, patch
from tests.faults.world import StoryWorld


class _Shown(NamedTuple):
    life: Life
    num_lost_homes: int
    plan: object
    """What the progress is measured against."""
    credit: Counter[str]
    progress: dict[str, float]


class TotalsReferee:
    """Watches the documents that the nodes build. It requests none, because that would make them write their history."""

    def __init__(self, world: StoryWorld, *, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._report = report
        self._last: dict[str, _Shown] = {}
        patch(StatusNode, "status", self._watch)

    def _watch(self, status: Callable[[StatusNode], StatusDocument], node: StatusNode) -> StatusDocument:
        document = status(node)
        if life := next((life for life in self._world.running.values() if life.process is PROCESS.get()), None):
            self._judge(self._shown(life, node, document))
        return document

    def _shown(self, life: Life, node: StatusNode, document: StatusDocument) -> _Shown:
        swarm, control = document.swarm, node.facts.control
        credit = Counter({name: getattr(swarm, name) for name in Totals.model_fields})
        for contributor in document.contributors:
            credit[f"tokens of {contributor.name}"] += contributor.tokens
        # The tokens include the audited ones of public peers, which are a part of the progress.
        progress = {"tokens": credit.pop("tokens"), "epochs": swarm.epochs or 0.0, "done": swarm.done_fraction or 0.0}
        num_harmful = sum(invitation.num_harmful_peers for invitation in document.invitations)
        plan = control.num_rollbacks, control.num_length_changes, control.last_round, control.data, num_harmful
        return _Shown(life, self._world.num_lost_homes[life.name], plan, credit, progress)

    def _judge(self, now: _Shown) -> None:
        name = now.life.name
        last = self._last.get(name, now)
        self._last[name] = now
        lives = self._world.history.lives
        if last.life is not now.life and any(life.had_full_disk for life in lives if life.name == name):
            return
        if last.num_lost_homes != now.num_lost_homes:
            return
        for total, before in last.credit.items():
            if now.credit[total] < before:
                self._report("totals/credit", f"{name} shows {total}: {before}, then {now.credit[total]}")
        for total, reached in last.progress.items():
            if last.plan == now.plan and now.progress[total] < reached:
                self._report("totals/progress", f"{name} shows {total}: {reached}, then {now.progress[total]}")

"""The values of a run's curves, by round. tensorboard_log.py and wandb_log.py only write what they get from here."""

from collections.abc import Sequence
from typing import NamedTuple

from node.status.document import Curve, CurvePoint, SwarmStatus
from node.status.lineage import Lineage
from protocol.run.control import Approved
from protocol.run.manifest import Manifest
from protocol.run.rollbacks import InHistory, RollbackWatch

type _Found = tuple[str, int | None, float | None]
"""A `CurveValue` whose round or value may be unknown."""


class CurveValue(NamedTuple):
    """One point of the curve with this name."""

    name: str
    round: int
    value: float


class CurveNews(NamedTuple):
    """What has not been written yet."""

    values: list[CurveValue]
    restart_round: int | None = None
    """After a start of the node or a rollback: earlier values of later rounds than this are no longer valid."""
    earlier: Sequence[CurveValue] = ()
    """After a rollback: the valid values up to `restart_round`, for a writer that must begin again."""
    num_rollbacks: int = 0


class CurveReader:
    """Takes each value once from the status of this run's swarm.

    Args:
        written: the history of the values that an earlier session has written.
    """

    def __init__(self, manifest: Manifest, *, written: InHistory) -> None:
        self._unit = manifest.unit.replace(" ", "_")
        self._heldout_name = f"loss/{manifest.evaluation_set.replace('-', '_')}"
        self._rollbacks = RollbackWatch(written)
        self._round: int | None = None
        self._last_rounds: dict[str, int] = {}

    def read(self, swarm: SwarmStatus, approved: Approved | None, curve: Curve) -> CurveNews:
        """What is new in the swarm's status and the approved checkpoint. After a rollback, `curve` says what is kept."""
        num_known = self._rollbacks.history.num_rollbacks
        if self._rollbacks.notices_rollback(curve) and curve.rollbacks:
            return self._after_rollbacks(curve, num_new=curve.num_rollbacks - num_known)
        found: list[_Found] = []
        restart_round = None
        if swarm.training:
            # The run never goes behind the approved checkpoint, whatever round the peers claim.
            round = max(swarm.round, 0 if approved is None else approved.round)
            if self._round is None or round < self._round:
                restart_round = round
                self._last_rounds = {name: min(last, round) for name, last in self._last_rounds.items()}
            self._round = round
            found += [*self._swarm_values(swarm, round), ("optimizer/gradient_norm", round, swarm.gradient_norm)]
        if self._round is not None:  # the last losses of a run arrive when no peer trains any more
            found.append((self._heldout_name, swarm.heldout_round, swarm.heldout_loss))
            if approved is not None:
                found.append(("loss/approved", approved.round, approved.loss))
        return CurveNews(self._take_new(found), restart_round, num_rollbacks=curve.num_rollbacks)

    def _after_rollbacks(self, curve: Curve, *, num_new: int) -> CurveNews:
        """The written values are valid before the last round that they share with the model that goes on. If the rollback
        has undone another one, the curve has the rounds from there to its target."""
        lineage = Lineage(curve.rollbacks)
        self._round = first_round = lineage.first_rounds[-1]
        branches = range(len(curve.rollbacks))[-max(num_new, 1) :]
        restart_round = int(min(map(lineage.last_shared_round, branches))) - 1
        found: list[_Found] = []
        for point in curve.kept_points:
            if point.training and point.round < first_round:
                found += self._swarm_values(point, point.round)
            if (point.heldout_round or 0) < first_round:
                found.append((self._heldout_name, point.heldout_round, point.heldout_loss))
        self._last_rounds = {}
        values = self._take_new(found)
        return CurveNews(
            values=[value for value in values if value.round > restart_round],
            restart_round=restart_round,
            earlier=[value for value in values if value.round <= restart_round],
            num_rollbacks=curve.num_rollbacks,
        )

    def _swarm_values(self, swarm: SwarmStatus | CurvePoint, round: int) -> list[_Found]:
        return [
            ("loss/training", round, swarm.train_loss),
            (f"swarm/{self._unit}", round, swarm.tokens),
            (f"swarm/{self._unit}_per_s", round, swarm.tokens_per_s),
            ("swarm/peers", round, swarm.training),
        ]

    def _take_new(self, found: list[_Found]) -> list[CurveValue]:
        values = []
        for name, round, value in found:
            if value is not None and round is not None and round > self._last_rounds.get(name, -1):
                self._last_rounds[name] = round
                values.append(CurveValue(name, round, float(value)))
        return values

"""The values of a run's curves, by round. tensorboard_log.py and wandb_log.py only write what they get from here."""

from typing import NamedTuple

from node.status.document import SwarmStatus
from protocol.run.control import Approved
from protocol.run.manifest import Manifest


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


class CurveReader:
    """Takes each value once from the status of this run's swarm."""

    def __init__(self, manifest: Manifest) -> None:
        self._unit = manifest.unit.replace(" ", "_")
        self._evaluation_set = manifest.evaluation_set.replace("-", "_")
        self._round: int | None = None
        self._last_rounds: dict[str, int] = {}

    def read(self, swarm: SwarmStatus, approved: Approved | None) -> CurveNews:
        """What is new in the swarm's status and the approved checkpoint."""
        found: list[tuple[str, int | None, float | None]] = []
        restart_round = None
        if swarm.training:
            # A rollback never goes behind the approved checkpoint, whatever round the peers claim.
            round = max(swarm.round, 0 if approved is None else approved.round)
            if self._round is None or round < self._round:
                restart_round = round
                self._last_rounds = {name: min(last, round) for name, last in self._last_rounds.items()}
            self._round = round
            found += [
                ("loss/training", round, swarm.train_loss),
                ("optimizer/gradient_norm", round, swarm.gradient_norm),
                (f"swarm/{self._unit}", round, swarm.tokens),
                (f"swarm/{self._unit}_per_s", round, swarm.tokens_per_s),
                ("swarm/peers", round, swarm.training),
            ]
        if self._round is not None:  # the last losses of a run arrive when no peer trains any more
            found.append((f"loss/{self._evaluation_set}", swarm.heldout_round, swarm.heldout_loss))
            if approved is not None:
                found.append(("loss/approved", approved.round, approved.loss))
        values = [
            CurveValue(name, round, float(value))
            for name, round, value in found
            if value is not None and round is not None and round > self._last_rounds.get(name, -1)
        ]
        self._last_rounds |= {value.name: value.round for value in values}
        return CurveNews(values, restart_round)

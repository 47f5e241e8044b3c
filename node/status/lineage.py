"""Decides what belongs to the model that goes on after rollbacks: for the curve, the samples and the curve logs.

Rollbacks cut a run's time into *branches*. Each branch but the first continues a checkpoint of an earlier one. That need not be
the branch before it, because a rollback to a discarded checkpoint undoes another rollback. So the branches form a tree, and each
shares its rounds up to some limit with the last branch.

The checkpoint of round N is made after that round, so it holds N + 1 rounds, and was measured as round N + 1. After a rollback
to it, the peers use the number N again.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence

from node.status.document import CurveMark
from protocol.run.control import RollbackTarget


class Lineage:
    """The branches between these marks of rollbacks, which are sorted by time. Branch 0 is the one before the first mark."""

    def __init__(self, rollbacks: Sequence[CurveMark]) -> None:
        self._times_s = [mark.at_s for mark in rollbacks]
        targets = [RollbackTarget(), *(mark.target or RollbackTarget() for mark in rollbacks)]
        self.first_rounds = [target.round for target in targets]
        """The round in which each branch has begun."""
        self._num_inherited = [0 if target.approved_at_s is None else target.round + 1 for target in targets]
        parents = [
            min(self.branch_at(target.approved_at_s or 0.0), branch - 1) for branch, target in enumerate(targets)
        ]
        limits = {len(rollbacks): math.inf}
        child = len(rollbacks)
        while child:  # the ancestors of the last branch
            limits[parents[child]] = min(limits[child], self._num_inherited[child])
            child = parents[child]
        for branch, parent in enumerate(parents):  # any other branch shares at most what it has inherited
            if branch not in limits:
                limits[branch] = min(limits[parent], self._num_inherited[branch])
        self._limits = limits

    def branch_at(self, at_s: float) -> int:
        """The branch at this Unix time."""
        return bisect_right(self._times_s, at_s)

    def last_shared_round(self, branch: int) -> float:
        """The checkpoints of a branch up to this round are ancestors of the model that goes on; later ones are not.
        Infinite for the last branch."""
        return max(self._limits[branch] - 1, 0)

    def num_kept_rounds(self, branch: int) -> float:
        """The model that goes on has the training of a branch in the rounds before this one; 0 if it has none of it."""
        return self._limits[branch] if self._limits[branch] > self._num_inherited[branch] else 0

    def is_kept(self, round: int, *, at_s: float) -> bool:
        """Whether the model that goes on descends from the checkpoint of `round` that the run had at that time."""
        return round <= self.last_shared_round(self.branch_at(at_s))

"""Rank 0's side of a cluster: it sends each command to the other ranks, and runs it too."""

import contextlib
from collections.abc import Callable
from typing import Any, cast

from torch import distributed as dist

from node.learners.cluster.rank import Rank
from node.learners.cluster.rank_model import RankPlan
from node.learners.cluster.torchrun import RankPlace
from protocol.errors import UserError


class Cluster:
    """All ranks of this peer. Not thread-safe.

    After a command has failed, the ranks may be at different points of it. So all later commands raise the same error.

    Args:
        place: this process's position in the cluster; it must be rank 0.
    """

    def __init__(self, place: RankPlace) -> None:
        self.place = place
        self._own: Rank | None = None
        self._failure: Exception | None = None

    def connect(self) -> None:
        """Wait for the other ranks.

        Raises:
            UserError: the ranks cannot reach each other.
        """
        self._own = Rank(self.place)

    def load(self, plan: RankPlan) -> None:
        """Let each rank make its `RankModel`, which has no weights yet."""
        if self._own is None:
            self.connect()
        self._command(Rank.load, plan)

    def run[T](self, method: Callable[..., T], *args: Any, **only_here: Any) -> T:
        """Call a method of `RankModel` on all ranks, and return the result of rank 0.

        Args:
            args: small arguments for all ranks; must be picklable.
            only_here: further arguments that only rank 0 gets.

        Raises:
            UserError: a rank has ended, does not answer, or has too little memory.
        """
        return cast(T, self._command(Rank.call, method, *args, **only_here))

    def unload(self) -> None:
        """Free the memory of the model on all ranks."""
        if self._own is not None:
            self._command(Rank.unload)

    def close(self) -> None:
        """Let the other ranks end. After a failure they end with this process, because their connections break."""
        if self._own is not None and self._failure is None:
            with contextlib.suppress(UserError):
                self._command(Rank.leave)
            self._own = None

    def _command(self, method: Callable[..., Any], *args: Any, **only_here: Any) -> Any:
        assert self._own is not None
        if self._failure is None:
            try:
                dist.broadcast_object_list([method, args], 0, group=self._own.command_group)
                return method(self._own, *args, **only_here)
            except Exception as error:  # it is raised below, and by all later commands
                self._failure = self._explain(error)
        raise self._failure

    def _explain(self, error: Exception) -> Exception:
        assert self._own is not None
        return self._own.explain(error)

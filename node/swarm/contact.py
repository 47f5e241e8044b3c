"""Reports when a node loses and regains contact with the swarm."""

from node.events.log import EventLog
from node.events.network import LeftAlone, NoLongerAlone, SwarmReachable, SwarmUnreachable

PATIENCE_S = 20.0
"""Network problems that last less than this are not reported."""


class Contact:
    """Reports problems with the network: `SwarmUnreachable` and `SwarmReachable` if it fails, `LeftAlone` and
    `NoLongerAlone` if it works but no other peer is left.

    The network often fails for a few seconds, which does no harm. So a problem is reported once, after PATIENCE_S. A
    peer that has never met another one does not report `LeftAlone`, because it may be the first of the run.
    """

    def __init__(self, events: EventLog, *, has_met: bool = False) -> None:
        self._events = events
        self._has_met = has_met
        self._network, self._peers = _LastingProblem(), _LastingProblem()

    def note(self, problem: str | None, *, num_peers: int, now_s: float) -> None:
        """Evaluate the result of one heartbeat.

        Args:
            problem: why the network failed, or None.
            num_peers: number of other live nodes in the directory.
            now_s: the event loop's time.
        """
        self._has_met |= num_peers > 0
        if self._network.changed(problem is not None, now_s):
            if problem is None:
                self._events.emit(SwarmReachable())
            else:
                self._events.emit(SwarmUnreachable(seconds=round(self._network.lasted_s), reason=problem))
        # While the network fails, the directory is out of date, so neither event is reported.
        is_alone = self._has_met and not num_peers and (problem is None or self._peers.is_reported)
        if self._peers.changed(is_alone, now_s):
            self._events.emit(LeftAlone() if is_alone else NoLongerAlone())


class _LastingProblem:
    """A problem that is reported after it has lasted PATIENCE_S."""

    def __init__(self) -> None:
        self.lasted_s = 0.0
        self._since_s: float | None = None
        self.is_reported = False

    def changed(self, holds: bool, now_s: float) -> bool:
        """Note whether the problem exists now; returns whether its beginning or its end has to be reported."""
        if holds and self._since_s is None:
            self._since_s = now_s
        elif not holds:
            self._since_s = None
        self.lasted_s = 0.0 if self._since_s is None else now_s - self._since_s
        was_reported, self.is_reported = self.is_reported, holds and self.lasted_s >= PATIENCE_S
        return was_reported != self.is_reported

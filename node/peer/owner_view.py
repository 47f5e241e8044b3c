"""What the status page shows to the owner of a peer, and what its buttons do (see node/status/own_node.py)."""

import time
from collections.abc import Callable

from node.events.audits import STANDING_SENTENCES
from node.limits import own_pause
from node.limits.monitor import LimitsMonitor
from node.status.document import display_name
from node.status.own_node import OwnNodeStatus
from node.swarm.announcement import Announcement
from protocol.helpers.safe_text import printable


class OwnerView:
    """The `OwnNode` of a training peer. Its buttons have the same effect as `llm-node pause` and `resume`.

    Args:
        announcement: returns the peer's announcement, which is created after this view.
        standing: returns the peer's standing.
    """

    def __init__(
        self, monitor: LimitsMonitor, announcement: Callable[[], Announcement], *, standing: Callable[[], str]
    ) -> None:
        self._monitor = monitor
        self._announcement = announcement
        self._standing = standing

    def status(self) -> OwnNodeStatus:
        monitor = self._monitor
        own = self._announcement()
        standing = self._standing()
        return OwnNodeStatus(
            peer=own.peer,
            name=display_name(printable(own.name), own.peer),
            state=own.state,
            why_paused="" if monitor.pause is None else monitor.pause.sentence,
            can_resume=own_pause.paused_until_s(monitor.home.pause) > time.time(),
            tokens=own.progress.tokens,
            tokens_per_s=own.progress.tokens_per_s if own.state == "training" else 0.0,
            exchanges_ok=own.progress.exchanges_ok,
            month_bytes=monitor.month_bytes,
            limits=monitor.limits.lines(),
            standing=standing,
            standing_text=STANDING_SENTENCES.get(standing, ""),
        )

    def pause(self, duration_s: float) -> None:
        own_pause.pause(self._monitor.home.pause, until_s=time.time() + duration_s)
        self._monitor.poll()

    def resume(self) -> None:
        own_pause.resume(self._monitor.home.pause)
        self._monitor.poll()

"""Starts a run as soon as `sync.min_peers` peers are ready, and tells the organiser which ones are there."""

import asyncio

from bootstrap.controls import Controls
from node.status.attendance import ORGANISERS_HINT, attendance_text
from node.status.status_node import StatusNode
from node.swarm.announcement import Announcement


class Starter:
    """A heartbeat task of the bootstrap node."""

    def __init__(self, node: StatusNode, controls: Controls, announcement: Announcement) -> None:
        self._node = node
        self._controls = controls
        self._announcement = announcement
        self._num_reported: int | None = None

    async def poll(self) -> None:
        """Sign the start if enough peers are ready. This does nothing after the start."""
        node = self._node
        if not node.facts.awaits_peers or (seen := node.status().swarm.attendance) is None:
            return
        self._announcement.num_ready = seen.num_ready
        if seen.num_ready >= seen.min_peers:
            await asyncio.to_thread(self._controls.start)
            node.events.info("run_started", f"{attendance_text(seen)}, so the run starts")
            node.control_gossip.read_file()
            await node.control_gossip.poll()  # the peers need not wait for the next heartbeat
        elif seen.num_ready != self._num_reported:
            self._num_reported = seen.num_ready
            node.events.info("run_waits", f"{attendance_text(seen)}. {ORGANISERS_HINT}", num_ready=seen.num_ready)

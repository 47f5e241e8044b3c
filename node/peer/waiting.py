"""Lets a peer wait until a run with `sync.min_peers` starts.

The peer has read its data and loaded its weights. Its clock is stopped, and it has nothing to save. It only waits for
`Control.has_started`, which bootstrap/starter.py signs. If the peers counted each other instead, they could disagree, and a
later peer could not tell a run that has not started from one whose peers have left.
"""

import asyncio

from node.peer.lifecycle import Lifecycle, Trigger
from node.peer.workload import Workload
from node.status.attendance import ORGANISERS_HINT, VOLUNTEERS_HINT, attendance_text, count_attendance
from node.status.document import Attendance
from node.swarm.session import Session
from protocol.deadlines import OVERDUE_S


class Waiting:
    """The wait of one peer, or of one machine of a pipeline."""

    def __init__(self, session: Session, lifecycle: Lifecycle, workload: Workload, *, is_organisers_own: bool) -> None:
        self._session = session
        self._lifecycle = lifecycle
        self._workload = workload
        self._hint = ORGANISERS_HINT if is_organisers_own else VOLUNTEERS_HINT

    async def until_started(self) -> bool:
        """Returns whether the peer had to wait. Call this inside `Lifecycle.joining`, which cancels it if necessary."""
        session = self._session
        if not session.run.facts.awaits_peers:
            return False
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        self._lifecycle.advance(Trigger.PEERS_AWAITED)
        session.compute.account.set_default("waiting")
        await session.node.beat()
        # The peers' copies of these lists restore the run if the organiser's home is lost.
        async with session.node.on_heartbeats([self._workload.follow_data]):
            await self._report_until_started()
        await session.node.control_gossip.store()  # now, so that a restart never waits again
        session.progress.began_s += loop.time() - began_s
        self._lifecycle.advance(Trigger.RUN_STARTED)
        return True

    @property
    def text(self) -> str:
        """Which peers are ready, and what else the run needs."""
        offline = ". The run can start only while the organiser's node is online"
        return attendance_text(self._attendance()) + offline * (self._session.run.bootstrap_record is None)

    def _attendance(self) -> Attendance:
        run = self._session.run
        records = run.directory.all_records.values()
        others = (record.machine for record in records if record.is_trusted and record.machine != run.peer)
        silent = {machine for machine in others if run.directory.silence_s(machine) > OVERDUE_S}
        seen = count_attendance(
            (record for record in records if record.machine not in silent),
            min_peers=run.manifest.sync.min_peers,
            counts_paused=run.manifest.has_local_data,
        )
        if run.bootstrap_record and not run.directory.sees_all:
            return seen.model_copy(update={"num_ready": max(seen.num_ready, run.bootstrap_record.num_ready)})
        return seen

    async def _report_until_started(self) -> None:
        run = self._session.run
        reported = None
        while run.facts.awaits_peers:
            seen = self._attendance()
            if (state := (seen.num_ready, run.bootstrap_record is None)) != reported:
                reported = state
                text = self.text + f". {self._hint}" * (seen.num_ready < seen.min_peers)
                self._session.events.info("waiting_for_peers", text, num_ready=seen.num_ready)
            await run.facts.changes.wait()

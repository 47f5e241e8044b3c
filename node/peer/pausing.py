"""Decides when a peer must pause, usually for its owner's limits, and lets it wait meanwhile.

A peer that must pause first ends its exchange, so that its partners lose nothing. Then it saves a checkpoint, deletes its
model, and hands over (hand_over.py). A peer that is still joining just stops.
After the pause it gets weights in the same way as after a restart.
A peer waits in the same way if too little memory is free, or if it must stand by (averaging/standby.py).
"""

from averaging.config import DEFAULT_CONFIG
from node.data.disk_estimate import max_disk_bytes
from node.events import EventLog
from node.limits.monitor import LimitsMonitor, Pause, RunNeeds
from node.peer.lifecycle import Lifecycle, PeerState, Trigger
from node.peer.workload import Workload
from node.swarm.session import Session
from protocol.deadlines import SPREAD_S
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

STANDBY = Pause(
    "standby",
    "the run is too short for so many peers, and this one would make the model worse. It still serves downloads, and "
    "trains again if other peers leave or the organiser makes the run longer. A restart measures its speed again",
)


def run_needs(manifest: Manifest, *, round_s: float | None = None) -> RunNeeds:
    """What the owner's limits must allow for this run. The activations of a pipeline are not included.

    Args:
        round_s: None for `sync.planned_round_s`.
    """
    round_s = round_s or manifest.sync.planned_round_s
    plan = exchange_plan(manifest)
    has_partners = plan.num_partners > 0
    busy_fraction = DEFAULT_CONFIG.matchmaking.uplink.max_busy_fraction
    return RunNeeds(
        disk_bytes=max_disk_bytes(manifest),
        bytes_per_s=has_partners * plan.payload_bytes / (busy_fraction * plan.exchange_rounds * round_s),
        round_s=round_s,
        round_bytes=2 * plan.num_partners * plan.payload_bytes,
    )


class Pausing:
    """Connects a peer with the owner's limits.

    Args:
        monitor: None for a peer without limits.
    """

    def __init__(
        self, session: Session, lifecycle: Lifecycle, monitor: LimitsMonitor | None, workload: Workload
    ) -> None:
        self._session = session
        self._workload = workload
        self._lifecycle = lifecycle
        self._monitor = monitor
        self.has_missed_end = False
        """Whether the peer has left because the run ended during a pause."""
        if monitor is not None:
            monitor.needs = run_needs(session.manifest, round_s=self._exchange_round_s())
            monitor.on_poll(lambda: self._apply(monitor))

    @property
    def requested(self) -> Pause | None:
        """Why the peer must pause now; None if it may train."""
        owners = None if self._monitor is None else self._monitor.pause
        return owners or (STANDBY if self._session.run.must_stand_by else None)

    async def wait(self) -> bool:
        """Wait while a pause is wanted or too little memory is free. Call this between two trainings; returns False if the
        peer leaves instead."""
        lifecycle = self._lifecycle
        events = self._session.events
        shown = None
        while (pause := await self._reason_to_wait()) is not None and lifecycle.state in (
            PeerState.JOINING,
            PeerState.PAUSED,
        ):
            lifecycle.advance(Trigger.LIMIT_REACHED)
            self._session.announcement.pause_reason = pause.reason
            if self._session.run.facts.has_ended:
                self.has_missed_end = lifecycle.advance(Trigger.END_MISSED)
                break
            if pause.reason == "quota":
                lifecycle.advance(Trigger.QUOTA_USED)
                break
            if pause != shown:
                await self._workload.on_pause()
                events.info("paused", f"Paused: {pause.sentence}", reason=pause.reason)
                shown = pause
            await self._session.run.facts.changes.wait()  # free memory is measured again after a heartbeat
        if shown is not None and shown.reason == "schedule":
            await self._wait_for_end_of_shift()
        if lifecycle.advance(Trigger.PAUSE_ENDED):
            self._session.announcement.pause_reason = None
            if shown is not None:
                events.info("pause_ended", "The pause is over")
        return lifecycle.state is PeerState.JOINING

    async def _wait_for_end_of_shift(self) -> None:
        """The hours of the present trainers may end just now. Their records need a moment to say so."""
        run = self._session.run
        await run.facts.changes.until(
            lambda: not run.trusted_replicas or self._lifecycle.state is not PeerState.PAUSED, timeout_s=SPREAD_S
        )

    async def _reason_to_wait(self) -> Pause | None:
        # The owner may also ask for a pause while the memory is measured.
        return self.requested or await self._workload.pause() or self.requested

    def _exchange_round_s(self) -> float:
        """The round that the owner's rates must suit. The automatic pace can grow to the planned length for a trusted peer,
        but only while that peer trains."""
        run = self._session.run
        round_s = run.facts.times.length_s(self._session.node.run_time().round)
        can_slow_the_pace = run.member.is_trusted and run.facts.control.has_automatic_pace(run.manifest)
        return max(round_s, run.facts.times.planned_s) if can_slow_the_pace else round_s

    def _apply(self, monitor: LimitsMonitor) -> None:
        if (round_s := self._exchange_round_s()) != monitor.needs.round_s:
            monitor.needs = run_needs(self._session.manifest, round_s=round_s)
        limits = monitor.limits
        self._session.compute.duty = limits.duty / 100
        is_training = self._lifecycle.state is PeerState.TRAINING
        self._session.announcement.is_about_to_pause = is_training and monitor.pause is not None
        self._session.announcement.duty = limits.duty
        self._session.announcement.is_throttled = bool(limits.upload_mbit or limits.download_mbit)
        self._session.announcement.is_relay = monitor.allows_relaying
        self._session.node.transport.offer_relay(monitor.allows_relaying)
        if self._lifecycle.state is PeerState.PAUSED:
            self._session.run.facts.changes.notify()
        elif monitor.pause is not None and self._lifecycle.is_joining:
            self._lifecycle.advance(Trigger.LIMIT_REACHED)


async def wait_for_quota(monitor: LimitsMonitor, events: EventLog) -> None:
    """Wait until the monthly quota allows the peer to connect."""
    monitor.poll()
    pause = monitor.pause
    if pause is not None and pause.reason == "quota":
        events.info("paused", f"Paused: {pause.sentence}", reason=pause.reason)
        await monitor.polls.until(lambda: not monitor.is_out_of_quota)
        events.info("pause_ended", "The pause is over")

"""Chooses the weights from which a peer starts.

A peer with a checkpoint loads it, and then adopts an offered snapshot if that wins against it (protocol/run/choice.py).
It waits for such a snapshot if trusted peers train and have left it far behind. Otherwise it does not delay its start by more
than `ExchangePlan.planned_period_s`, because averaging soon gives it the training of the others.

A peer without a checkpoint waits for a snapshot. It starts from the initial weights only if the run has just begun, or if it is
the run's first trusted peer.
Every peer first waits for the weights of a peer that is just handing over (node/peer/hand_over.py).
A checkpoint from before a rollback is never used.
"""

import asyncio
import contextlib
import math
from dataclasses import dataclass, replace
from typing import Any

from model.formats.checkpoint import LoadedCheckpoint
from node.checkpoints.available_snapshots import max_lag
from node.checkpoints.own_checkpoints import Checkpoints, end_in, history_in, ledger_in
from node.checkpoints.snapshots import Downloaded, Snapshots
from node.events import EventLog
from node.swarm.announcement import Announcement
from node.units import count
from protocol.blobs.store import BlobDamagedError
from protocol.blobs.transfer import BlobUnavailableError
from protocol.deadlines import MIN_JOINING_S, SPREAD_S, URGENT_POLL_S
from protocol.errors import LlmNodeError, TransportError, UserError
from protocol.run.choice import Candidate
from protocol.run.control import Control
from protocol.run.records import LedgerState
from protocol.run.rollbacks import is_undone
from protocol.run.sizes import deadlines_of, exchange_plan

EARLY_FRACTION = 0.2
"""Once the swarm has used this fraction of a run's tokens, no peer joins it with the initial weights. A short run reaches it in
its first round."""
NUM_POLLS = 3
"""A new peer reads the directory this many times before it concludes that no other peer trains."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Where training begins.

    Args:
        resumed_round: the round of this peer's checkpoint; None if the weights come from elsewhere.
        data: the place in the data according to that checkpoint, even if the weights come from elsewhere.
    """

    resumed_round: int | None = None
    data: dict[str, Any] | None = None


def ended_run_error(control: Control) -> UserError:
    """For a peer without a checkpoint that comes after the end of the run."""
    return UserError(
        f"this run ended after {control.reached_round} rounds; join another run, or ask its organiser for the model"
    )


class Joining:
    """Loads the weights from which a peer starts into its learner.

    Args:
        is_organisers_own: whether the bootstrap node is on this machine. Until the run has saved training, its first answer
            is then enough.
    """

    def __init__(
        self,
        snapshots: Snapshots,
        checkpoints: Checkpoints,
        *,
        announcement: Announcement,
        events: EventLog,
        is_organisers_own: bool = False,
    ) -> None:
        self._is_organisers_own = is_organisers_own
        self._snapshots = snapshots
        self._checkpoints = checkpoints
        self._run = snapshots.offers.run
        self._plan = exchange_plan(self._run.manifest)
        self._compute = snapshots.learner.compute
        self._announcement = announcement
        self._events = events
        self._state = snapshots.state
        self._offers = snapshots.offers
        self._waiting_since_s = 0.0

    async def start(self) -> Start:
        """Load the weights and set the learner's round.

        Raises:
            UserError: the checkpoints cannot be read or belong to another run, or the run has ended without this peer.
            TransportError: the other peers have trained, but no usable snapshot is available.
        """
        self._run.load_weights(LedgerState())
        saved = await self._checkpoints.load()
        if saved is not None:
            self._state.count_earlier(saved.meta)  # even if it then starts from other peers' weights
            if is_undone(history_in(saved), by=self._state):
                text = "This peer's checkpoint is not used, because it is from before a rollback"
                self._events.info("not_chosen", text, round=saved.meta["round"], reason="it is from before a rollback")
                saved = None
        start = await self._load_weights(saved)
        return start if saved is None else replace(start, data=saved.meta.get("data"))

    async def _load_weights(self, saved: LoadedCheckpoint | None) -> Start:
        control = self._run.facts.control
        is_first = self._is_organisers_own and saved is None and control.approved is None and not control.num_rollbacks
        swarm_round = await self._find_swarm(num_polls=1 if is_first else NUM_POLLS)
        if await self._wait_for_hand_over():
            swarm_round = self._offers.swarm_round
        if swarm_round is None and saved is None and self._run.facts.has_ended:
            raise ended_run_error(self._run.facts.control)
        others_round = swarm_round or self._run.facts.control.reached_round
        is_recent = saved is not None and others_round - saved.meta["round"] <= max_lag(self._run)
        start = Start()
        if saved is not None:
            # Early in a run the weights change quickly, so a checkpoint that has missed half of it is old, too.
            is_recent &= others_round <= max(2 * saved.meta["round"], self._plan.num_slices)
            start = await self._resume(saved, is_recent=is_recent)
        elif not await self._wait_for_snapshot(is_first=is_first and swarm_round is None) and swarm_round:
            self._state.round = swarm_round
            if self._run.facts.ledger.num_steps:  # otherwise the first average would undo half of these steps
                self._state.replica.fall_behind(math.inf, planned_period_s=self._plan.planned_period_s)
        if start.resumed_round is not None:
            self._note_missed_rounds(start.resumed_round, others_round)
        self._snapshots.delete_unheld()  # last, so that downloads can be continued
        return start

    def _note_missed_rounds(self, own_round: int, others_round: int) -> None:
        if own_round < others_round and self._offers.is_reached(self._run.facts.trained.state):
            self._state.replica.forget_meetings()  # otherwise the first partners would be refused
            missed_s = self._run.facts.times.between_s(own_round, others_round)
            self._state.replica.fall_behind(missed_s, planned_period_s=self._plan.planned_period_s)

    async def _resume(self, saved: LoadedCheckpoint, *, is_recent: bool) -> Start:
        """Continue from the checkpoint, unless a snapshot wins against it."""
        state, run = self._state, self._run
        await self._checkpoints.restore(state, saved)
        run.load_weights(ledger_in(saved), end_in(saved))
        own = run.facts.own_candidate(state.round)
        if is_recent:  # the peer starts soon, with these weights or with better ones
            self._report_resumed()
        with contextlib.suppress(TransportError, UserError, TimeoutError):  # UserError: too little memory or disk space
            if not (own.is_finished and run.has_finished_model) and await self._replace(own, is_recent=is_recent):
                return Start()
        if not is_recent:
            self._report_resumed()
        return Start(resumed_round=state.round)

    def _report_resumed(self) -> None:
        state = self._state
        self._events.info(
            "resumed",
            f"Continuing from the checkpoint: round {state.round}, step {state.steps_in_round}, "
            f"{count(state.tokens)} {self._run.manifest.unit}",
            round=state.round,
            step=state.steps_in_round,
            tokens=state.tokens,
        )

    async def _replace(self, own: Candidate, *, is_recent: bool) -> bool:
        """Adopt a snapshot that wins against the checkpoint; returns whether there was one."""
        offers = self._offers
        is_old = not is_recent and offers.is_reached(self._run.facts.trained.state)
        # Trusted trainers publish a new snapshot on request. Other peers cannot, so waiting for them is useless.
        if self._run.trusted_replicas and (is_old or self._run.is_far_behind(self._run.facts.ledger.state)):
            return await self._wait_for_snapshot(against=own)
        async with asyncio.timeout(self._plan.planned_period_s if self._run.trusted_replicas else None):
            found = await self._snapshots.download_best(against=own)
        if found is not None:
            await self._adopt(found)
        return found is not None

    async def _adopt(self, found: Downloaded) -> None:
        await self._snapshots.adopt(found, round=self._offers.swarm_round or found.ref.round)

    async def _find_swarm(self, *, num_polls: int) -> int | None:
        """The round of the live trainers; None if several polls of the directory find none."""
        for poll in range(num_polls):
            if poll:
                await asyncio.sleep(URGENT_POLL_S)
            await self._run.directory.refresh()
            if (swarm_round := self._offers.swarm_round) is not None:
                return swarm_round
        return None

    async def _wait_for_hand_over(self) -> bool:
        """Wait until the weights of the last trainer are offered; returns whether that was necessary."""
        changes = self._run.facts.changes
        if is_awaited := bool(self._offers.awaited):
            self._events.info("awaiting_hand_over", "Another peer has just stopped training; waiting for its weights")
            await changes.until(
                lambda: not self._offers.awaited, timeout_s=deadlines_of(self._run.manifest).upload_wait_s
            )
        if not self._run.trusted_replicas:  # the approval of those weights may still be on its way
            records = self._run.directory.all_records.values()
            number = max((record.control_number for record in records if record.is_trusted), default=0)
            await changes.until(lambda: self._run.facts.control.number >= number, timeout_s=SPREAD_S)
        return is_awaited

    async def _wait_for_snapshot(self, *, against: Candidate | None = None, is_first: bool = False) -> bool:
        """Adopt a snapshot. Returns False without one if the run has only just begun, because the weights of the other peers
        are then still close to the initial ones. The same holds for the run's first trusted peer, because only public peers
        could offer it a snapshot.

        Args:
            against: this peer's checkpoint. The wait ends if it wins, or if no trusted peer trains any more.
            is_first: whether this is the organiser's peer in a run without saved training. One poll is then enough.
        """
        snapshots, offers, sync = self._snapshots, self._offers, self._run.manifest.sync
        patience_s = max(MIN_JOINING_S, sync.snapshot_interval_s + self._run.facts.times.newest_s)
        self._waiting_since_s = asyncio.get_running_loop().time()
        num_polls = swarm_round = 0
        is_first_trusted = self._run.member.is_trusted and offers.approved is None
        had_trainers = bool(self._run.trusted_replicas)
        try:
            while not (found := await snapshots.download_best(against=against, on_failure=self._note_failed_download)):
                if against is not None and (snapshots.beaten or not self._run.trusted_replicas):
                    return False
                if had_trainers and not self._run.trusted_replicas and offers.approved is not None:
                    # The trainers whose losses have set the limit are gone, so the approved weights may pass now.
                    snapshots.refused.discard(offers.approved.root)
                had_trainers = bool(self._run.trusted_replicas)
                num_polls += 1
                if offers.swarm_round is not None:  # a single poll may miss the peers
                    swarm_round = offers.swarm_round
                is_approved = offers.approved is not None and offers.approved.root not in snapshots.refused
                has_just_begun = self._run.facts.times.elapsed_s(swarm_round) < 2 * self._plan.planned_period_s
                is_first_trusted &= not self._run.trusted_replicas
                is_early = self._run.facts.ledger.used_fraction < EARLY_FRACTION
                may_begin = is_first_trusted or (has_just_begun and is_early)
                if may_begin and not is_approved and (is_first or num_polls >= NUM_POLLS):
                    return False
                if asyncio.get_running_loop().time() >= self._waiting_since_s + patience_s:
                    raise TransportError(self._why_no_snapshot())
                if num_polls == NUM_POLLS:
                    self._announcement.wants_state = True
                    text = "Waiting until the weights of the run can be downloaded"
                    self._events.warn("waiting_for_snapshot", text, until=["snapshot_adopted", "resumed", "training"])
                await asyncio.sleep(URGENT_POLL_S)
            await self._adopt(found)
            return True
        finally:
            self._announcement.wants_state = False

    def _why_no_snapshot(self) -> str:
        if self._offers.approved is None and not self._run.trusted_replicas and not self._snapshots.refused:
            return (
                "this run has no approved checkpoint yet, because no trusted or verified peer has trained; try again later, "
                "or ask the organiser to start a trusted peer"
            )
        return "no usable weights of this run could be downloaded; try again in a minute"

    def _note_failed_download(self, error: LlmNodeError) -> None:
        if isinstance(error, UserError) and not isinstance(error, BlobDamagedError):
            raise error  # the disk is full, so it is useless to try again
        if isinstance(error, BlobUnavailableError) and error.has_progress:
            # The peers replaced the snapshot during a long download. The next one gets the full time again.
            self._waiting_since_s = asyncio.get_running_loop().time()

"""Replaces a training peer's weights by a snapshot if they have fallen behind the swarm, or have diverged from it."""

import contextlib

from node.checkpoints.available_snapshots import max_lag
from node.checkpoints.snapshots import Snapshots
from node.events import EventLog
from protocol.errors import UserError
from protocol.run.choice import Candidate, WeightsStatus
from protocol.run.records import FullModelRecord, SnapshotRef


class CatchUp:
    """Checks after each round whether this peer needs the weights of the others.

    Args:
        resumed_round: the round of the checkpoint from which this peer continues, if it does.
    """

    def __init__(self, snapshots: Snapshots, *, events: EventLog, resumed_round: int | None = None) -> None:
        self._snapshots = snapshots
        self._run = snapshots.offers.run
        self._events = events
        self._state = snapshots.state
        self._last = None if resumed_round is None else self._run.facts.own_candidate(resumed_round)
        """The weights after the last round, or before this machine slept."""
        self._poll_until_round = -1
        """After a sleep, the round until which this peer polls for newer weights."""

    async def after_round(self, round: int) -> None:
        """Adopt a snapshot if that is needed. If there is no memory or disk space now, this is tried after the next round."""
        run, last = self._run, self._last
        if round > self._poll_until_round:
            if last is not None and self._poll_until_round < last.round < round - max_lag(run):
                self._poll_until_round = round + run.facts.times.num_rounds_in(run.manifest.sync.snapshot_interval_s)
            else:
                last = self._last = run.facts.own_candidate(round)
        with contextlib.suppress(UserError):
            if any(run.is_far_behind(ref.ledger) for ref in self._snapshots.offers.snapshots):
                await self._adopt_winner(run.facts.own_candidate(round))
            elif self._state.replica.has_diverged:
                await self._after_divergence(round)
            elif last is not None and round <= self._poll_until_round:
                await self._adopt_winner(last)
            elif any(map(self._is_left_over, self._snapshots.offers.snapshots)):
                found = await self._snapshots.download_best(against=run.facts.own_candidate(round))
                if found is not None and self._is_left_over(found.ref):  # this peer has trained during the download
                    await self._snapshots.adopt(found, round=self._state.round)

    def _is_left_over(self, ref: SnapshotRef) -> bool:
        """Whether these weights have training that averaging cannot bring, because their peer has stopped."""
        run = self._run
        own = run.directory.all_records.get(run.peer)
        if not isinstance(own, FullModelRecord) or not own.is_trusted or run.facts.is_finished(ref):
            return False
        is_ahead = run.has_more_training(ref.ledger, than=run.facts.trained.state)
        return is_ahead and not run.continues(own, ref.ledger) and not run.is_in_training(ref.ledger)

    async def _adopt_winner(self, own: Candidate) -> bool:
        found = await self._snapshots.download_best(against=own)
        if found is not None:
            await self._snapshots.adopt(found, round=self._state.round)
            self._last, self._poll_until_round = None, -1
        return found is not None

    async def _after_divergence(self, round: int) -> None:
        text = f"After round {round} our weights are far from those of the other peers; downloading theirs"
        self._events.warn("diverged_from_swarm", text, round=round)
        # A peer that is much faster than the others is far away, too. Its weights win by their loss.
        own = self._run.facts.own_candidate(round, WeightsStatus.DIVERGED)
        self._snapshots.beaten.clear()
        if not await self._adopt_winner(own) and self._snapshots.beaten:
            self._state.replica.reset_divergence_evidence()

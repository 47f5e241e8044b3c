"""Trains in rounds of a given length, and averages one slice of the weights with other peers after each round.

    train in round r ──► pack ──► train in round r + 1 ─────────────────────────► pack ──► …
                           └─ exchange the slice with partners ─► average between two micro-batches

Exchanges begin only when a round ends, so that peers of any speed meet. But weights can be packed only between two
micro-batches, and one of those may outlast a round. So a peer packs ahead of time, and its update waits for the next end of
a round. A peer that has no update by then declines all proposals. No partner waits for a straggler.

The exchanges run in the background, and each update is averaged when it arrives. One that is not finished after a few
rounds, or when its slice is due again, is given up. A step may span several rounds. When the data is used up, the last round
ends early.
"""

import asyncio
import contextlib
import math
import statistics
import sys
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace

from averaging.pace import useful_round_s
from averaging.rule.slice import Update
from averaging.transfer import ExchangeResult
from model.training.trainer import StepStats
from node.rounds.divergence import report_divergence
from node.rounds.evaluation import HeldoutEvaluation
from node.rounds.learner import Learner
from node.rounds.partners import Partners, report_exchange
from node.rounds.schedule import Schedule
from node.rounds.uplink_warning import UplinkWarning
from node.swarm.session import Session
from protocol.discovery.directory import DirectoryView, bucket_to_visit
from protocol.run.invitations import machine_of
from protocol.run.records import LedgerState
from protocol.run.sizes import exchange_plan

GRACE_FRACTION = 0.15
"""Exchanges may begin this fraction of a round after its end. Partners wait longer than that for an answer."""
MAX_REPORTED_ROUNDS = 32
"""Snapshots and evaluations are made up for at most this many skipped rounds."""
END_POLL_S = 0.25
"""How often a peer checks `RunState.is_end_agreed` once the data is used up."""


class RoundLoop:
    """Trains, and averages the weights after each round. Enter `partners.averager` as a context manager before `run`.

    Args:
        session: the objects that all parts of the peer use.
        view: the peers that train the same model or stage.
        after_round: called after each exchange, to save checkpoints and publish snapshots. It gets the rounds since its
            last call, which are several if this peer has skipped some.
    """

    def __init__(
        self,
        session: Session,
        *,
        learner: Learner,
        view: DirectoryView,
        after_round: Callable[[range], Awaitable[None]],
    ) -> None:
        self._session = session
        self._run = session.run
        self._learner = learner
        self._state = learner.state
        self._schedule = Schedule(session.run)
        self._view = view
        self._after_round = after_round
        self.partners = Partners(
            learner.state,
            run=session.run,
            transport=session.node.transport,
            identity=session.identity,
            compute=session.compute,
        )
        self._step: asyncio.Task[tuple[StepStats, float]] | None = None
        """The step in progress."""
        self._evaluation = HeldoutEvaluation(learner, run=session.run, progress=session.progress, events=session.events)
        self._takes_steps = True
        self._exchanges = True
        self._averaging: dict[int, asyncio.Task[None]] = {}
        """By round, the tasks that exchange a slice and then call `after_round`."""
        self._unapplied: set[asyncio.Event] = set()
        """One for each exchange in progress. It is set when the partners' updates are applied."""
        self._uplink_warning = UplinkWarning(session.run, traffic=session.node.transport.traffic, events=session.events)
        self._packing_s = deque([0.0], maxlen=16)
        """How long packing has taken in the last rounds, including the wait for a micro-batch."""
        self._delays_s: deque[float] = deque(maxlen=9)
        """The same, including the wait for old exchanges to be averaged."""
        self._offered: deque[int] = deque(maxlen=2)
        """The last rounds for whose end this peer had an update."""
        self._first_unreported = sys.maxsize
        """The first round that `after_round` has not got."""

    async def run(self, *, max_rounds: int = 0) -> None:
        """Train until the run ends or `max_rounds` rounds are done.

        If this is cancelled, the training state is still valid, because no change to it is interrupted. The step in
        progress is dropped, and this may be called again.

        Args:
            max_rounds: end after this many rounds; 0 for no limit.
        """
        session = self._session
        state = self._state
        clock = self._run.clock
        self._averaging.clear()
        if self._run.facts.trained.is_final:  # from an earlier session, and other peers may have more training by now
            self._run.decide_final(state.round)
        clock.start(state.round, self._run.directory.trainers, is_online=bool(session.node.directory.peers))
        present = min(int(clock.position), self._run.facts.total_rounds or sys.maxsize)
        state.align_round(at_least=present)  # the others may have gone on since this peer's checkpoint
        self._update_progress()
        async with asyncio.TaskGroup() as tasks:
            declining = tasks.create_task(self._decline_missed_rounds())
            await session.node.beat()  # from now on, other peers can choose this one as a partner
            if session.progress.first_heldout_loss is None:
                await self._evaluation.measure_first()
            while not self._is_over(max_rounds):
                await self._train_until_packing(tasks)
                if self._run.has_final_model:
                    break
                due_s = asyncio.get_running_loop().time()
                await self._wait_for_old_exchanges(min(state.round, self._next_round() - 1))
                if (packed := await self._close_round()) is not None:
                    self._delays_s.append(asyncio.get_running_loop().time() - due_s)
                    update, ledger = packed
                    earlier = list(self._averaging.values())
                    self._averaging[update.round] = tasks.create_task(self._average(update, ledger, earlier))
            declining.cancel()
            if self._step is not None:
                self._step.cancel()

    async def wind_down(self) -> None:
        """Finish the work for which other peers wait, and begin no more. Then cancelling `run` costs no partner a round."""
        if not self._learner.serves_others:  # the owner gets the machine back at once, however long an exchange takes
            self._takes_steps = False
            if self._step is not None:
                self._step.cancel()
        self._exchanges = False
        for applied in list(self._unapplied):
            await applied.wait()
        await self._learner.finish_step()

    def _old_exchanges(self, ending: int) -> dict[int, asyncio.Task[None]]:
        """Those of `_averaging` that must be done before this peer packs for the round `ending`."""
        num_rounds = exchange_plan(self._session.manifest).exchange_rounds
        return {round: task for round, task in self._averaging.items() if not 0 < ending - round < num_rounds}

    async def _wait_for_old_exchanges(self, ending: int) -> None:
        for round in self._old_exchanges(ending):
            await self._averaging.pop(round)
        # Python 3.11 can lose a cancellation if a task group in an exchange fails at the same moment.
        if (this := asyncio.current_task()) is not None and this.cancelling():
            raise asyncio.CancelledError

    async def _decline_missed_rounds(self) -> None:
        """Reject the proposals of each round for which this peer has no update in time. In the last round, partners wait."""
        while True:
            round = self._open_round()
            grace_s = GRACE_FRACTION * self._run.facts.times.length_s(round + 1)
            await asyncio.sleep(max(self._run.clock.left_s(round) + grace_s, 0.01))
            if round < self._open_round() and round not in self._offered and not self._run.is_over(round + 1):
                self.partners.averager.decline(round)

    def _is_over(self, max_rounds: int) -> bool:
        has_done_enough = bool(max_rounds) and self._session.progress.rounds_done >= max_rounds
        return has_done_enough or self._run.is_over(self._state.round)

    async def _train_until_packing(self, tasks: asyncio.TaskGroup) -> None:
        """Take steps until it is time to pack. A step that is not finished by then continues in the next round."""
        state = self._state
        clock = self._run.clock
        progress = self._session.progress
        while True:
            # If the swarm is rounds behind, because other peers have started the run again, go back to their round.
            clock.follow(self._run.directory.trainers)  # of all stages
            state.align_round(at_most=int(clock.position) + 1)
            if (left_s := clock.left_s(state.round)) <= 0.0 or self._run.is_end_agreed or self._run.has_final_model:
                return
            old = [task for task in self._old_exchanges(state.round).values() if not task.done()]
            if not old and (left_s := left_s - self._lead_s()) < 0.001:
                return
            if not self._takes_steps:
                await asyncio.sleep(left_s)
                continue
            if self._step is None or self._step.cancelled():
                self._step = tasks.create_task(self._learner.step(self._schedule.begin_step()))
            timeout_s = min(left_s, self._end_poll_s())
            await asyncio.wait((self._step, *old), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not self._step.done() or self._step.cancelled():
                continue
            stats, seconds = self._step.result()
            self._step = None
            if stats.tokens:
                self._schedule.count_step()
            now_s = asyncio.get_running_loop().time()
            progress.count_step(
                loss=stats.loss, tokens=stats.tokens, seconds=seconds, now_s=now_s, gradient_norm=stats.gradient_norm
            )
            loss = round(stats.loss, 4) if math.isfinite(stats.loss) else None
            self._session.events.detail("step", round=state.round, step=progress.step, loss=loss, tokens=stats.tokens)
            if progress.first_heldout_loss is None and state.steps_in_round == 1:  # a pipeline may have lacked a stage
                await self._evaluation.measure(state.round)

    def _end_poll_s(self) -> float:
        """How long to wait for a step before checking whether the run has ended early."""
        return END_POLL_S if self._run.facts.ledger.is_used_up else self._session.node.heartbeat_s

    def _lead_s(self) -> float:
        """How long before the end of a round packing begins."""
        round_s = self._run.facts.times.length_s(self._state.round)
        return min(max(max(self._packing_s) - GRACE_FRACTION / 2 * round_s, 0.0), round_s)

    def _open_round(self) -> int:
        """The first round whose exchanges can still begin."""
        return int(self._run.clock.position - GRACE_FRACTION)

    def _next_round(self) -> int:
        """The round that begins if a slice is packed now. A slow peer skips rounds."""
        if self._run.is_end_agreed:
            return self._run.facts.total_rounds
        return min(max(self._open_round(), self._state.round) + 1, self._run.facts.total_rounds or sys.maxsize)

    async def _close_round(self) -> tuple[Update, LedgerState | None] | None:
        """Pack a slice and begin the next round; returns the update and the ledger that is sent with it.

        Returns None if this peer has missed the round, and an exchange must end before it can pack for a later one.
        """
        session = self._session
        state = self._state
        if (leader := self._run.far_ahead) is not None:  # its weights replace ours, instead of being pulled back
            state.replica.fall_behind(math.inf, planned_period_s=exchange_plan(self._run.manifest).planned_period_s)
            self._run.facts.trained.keep_shared_with(leader)
        state.replica.pace = self._run.facts.times.pace(state.round)
        num_divergences = state.num_divergences
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        async with session.compute.between_micro_batches():
            next_round = self._next_round()
            if not all(task.done() for task in self._old_exchanges(next_round - 1).values()):
                state.align_round(at_least=next_round - 1)
                return None
            update = await session.compute.run(state.end_round, next_round)
        self._packing_s.append(loop.time() - started_s)
        ledger = session.announcement.ledger()
        if state.num_divergences > num_divergences:
            text = f"Training diverged in round {update.round}; continuing from the weights before that round"
            session.events.warn("diverged", text, round=update.round)
        state.losses.count_round(is_discarded=state.num_divergences > num_divergences)
        session.progress.rounds_done += 1
        self._update_progress()
        return update, ledger

    async def _average(self, update: Update, ledger: LedgerState | None, earlier: list[asyncio.Task[None]]) -> None:
        """Exchange the packed slice with partners, and average it. When the `earlier` rounds are done too, measure the
        held-out loss and call `after_round`."""
        session = self._session
        self._unapplied.add(applied := asyncio.Event())
        try:
            results = await self._offer(update, ledger)
            notes = await self.partners.average(update, results, round=update.round)
        finally:
            self._unapplied.remove(applied)
            applied.set()
        for note in notes:
            if note.outcome != "alone" or session.run.stage is None:  # most stages have no replica
                session.progress.count_exchange(note)
            report_exchange(session.events, note, session.node.directory.all_records)
        directory = session.node.directory
        session.progress.partners.count_round(
            notes, {**directory.departed, **directory.all_records, **session.node.speed_groups.trainers}
        )
        session.progress.payload_s = self.partners.averager.payload_s
        session.progress.useful_round_s = self._useful_round_s()
        self._uplink_warning.count_round(
            results, payload_bytes=update.payload.nbytes, is_measured_slow=self.partners.averager.is_uplink_too_slow
        )
        if earlier:
            await asyncio.wait(earlier)
        first = max(self._first_unreported, update.round + 1 - MAX_REPORTED_ROUNDS)
        rounds = range(min(first, update.round), update.round + 1)
        self._first_unreported = rounds.stop
        await self._evaluation.measure_if_due(rounds)
        await self._after_round(rounds)

    def _useful_round_s(self) -> float:
        """The shortest round that pays for this peer, and in which it usually packs on time."""
        step_s = self._session.progress.step_s
        num_slices = exchange_plan(self._session.manifest).num_slices
        paying_s = useful_round_s(step_s=step_s, averaging_s=self._state.averaging_s, num_slices=num_slices)
        return max(
            paying_s, min(statistics.median_high(self._delays_s), step_s)
        )  # public partners could cause longer waits

    async def _offer(self, update: Update, ledger: LedgerState | None) -> list[ExchangeResult]:
        """Exchange the update when its round ends. With a single slice, any round will do. So the update then stays on
        offer until it has a partner, or until a newer one can be packed."""
        run = self._run
        has_one_slice = exchange_plan(run.manifest).num_slices == 1
        round = update.round
        results: list[ExchangeResult] = []
        while run.manifest.sync.partners:
            if has_one_slice and round < self._open_round() and not run.is_over(self._open_round() + 1):
                round = self._open_round()
            self._state.align_round(at_least=round + 1)
            self._offered.append(round)
            if not await self._wait_for_end_of(round):
                await self._session.compute.run(self._state.replica.take_back_tokens, update)
                break
            results = await self._exchange(update, ledger, round=round)
            round += 1
            if not has_one_slice or any(each.partner for each in results) or run.is_over(round + 1):
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(run.clock.left_s(round), END_POLL_S)):
                    await self._session.compute.wait_for_thread()
                    break
        return results

    async def _wait_for_end_of(self, round: int) -> bool:
        """Returns whether the round's exchanges take place. If the run ends early, only those of its last round do."""
        while self._exchanges and (left_s := self._run.clock.left_s(round)) > 0.0:
            if self._run.is_end_agreed or self._run.has_final_model or self._state.round <= round:
                return round + 1 == self._run.facts.total_rounds
            await asyncio.sleep(min(left_s, END_POLL_S))
        return self._exchanges

    async def _exchange(self, update: Update, ledger: LedgerState | None, *, round: int) -> list[ExchangeResult]:
        limits = replace(self.partners.limits(round), lead_s=self._lead_s())
        own = machine_of(self._run.peer, self._session.announcement.certificate)
        run = self._session.manifest.run_id
        times = self._run.facts.times
        if times.is_due(round, every_s=times.planned_s):  # in between, heartbeats keep the directory up to date
            visit = times.num_intervals(round, every_s=times.planned_s)
            await self._view.refresh(extra=bucket_to_visit(run, visit, own))
        candidates = self._run.with_own_part(self._session.node.speed_groups.trainers) | self._view.trainers
        return await self.partners.exchange(update, candidates, round=round, ledger=ledger, limits=limits)

    def _update_progress(self) -> None:
        progress = self._session.progress
        progress.round = self._state.round
        progress.step = self._state.steps_in_round
        progress.tokens = self._state.tokens
        report_divergence(
            self._state.losses,
            manifest=self._session.manifest,
            progress=self._session.progress,
            events=self._session.events,
        )

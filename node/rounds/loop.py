"""Trains in rounds of a given length, and averages one slice of the weights with other peers after each round.

    train in round r ──► pack ──► train in round r + 1 ─────────────────────────► pack ──► …
                           └─ exchange the slice with partners ─► average between two micro-batches

`RoundLoop.run` and `_synchronize` are the algorithm, and timetable.py says when each part is due. The exchanges run in the
background, and each update is averaged when it arrives. One that is not finished after a few rounds, or when its slice is due
again, is given up. A step may span several rounds.

The outer step has two halves. The first changes the slice just before it is packed, and the second follows the average.
"""

import asyncio
import contextlib
import functools
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

from averaging.pace import useful_round_s
from averaging.rule.slice import Update
from averaging.scaling_law import average_fraction
from averaging.transfer import ExchangeResult
from model.training.trainer import StepStats
from node.rounds.divergence import report_divergence
from node.rounds.evaluation import HeldoutEvaluation
from node.rounds.learner import Learner, OnLoss
from node.rounds.partners import Partners, report_exchange
from node.rounds.schedule import Schedule
from node.rounds.timetable import Timetable
from node.rounds.uplink_warning import UplinkWarning
from node.swarm.session import Session
from protocol.deadlines import SPREAD_S, URGENT_POLL_S
from protocol.discovery.buckets import bucket_to_visit
from protocol.identity import PeerId
from protocol.run.invitations import machine_of
from protocol.run.records import ExchangeNote, LedgerState, TrainerRecord
from protocol.run.sizes import exchange_plan

_OVERTIME_POLL_S = 0.05


class _Packing(NamedTuple):
    round: int
    update: Awaitable[Update]


class RoundLoop:
    """Trains, and averages the weights after each round. Enter `partners.averager` as a context manager before `run`.

    Args:
        session: the objects that all parts of the peer use.
        after_round: called after each exchange, to save checkpoints and publish snapshots. It gets the rounds since its
            last call, which are several if this peer has skipped some.
        on_loss: called after each measurement of the held-out loss.
        max_rounds: end after this many rounds; 0 for no limit.
    """

    def __init__(
        self,
        session: Session,
        *,
        learner: Learner,
        after_round: Callable[[range], Awaitable[None]],
        on_loss: OnLoss | None = None,
        max_rounds: int = 0,
    ) -> None:
        self._session = session
        self._run = session.run
        self._learner = learner
        self._state = learner.state
        self._schedule = Schedule(session.run)
        self._after_round = after_round
        self.max_rounds = max_rounds
        self.timetable = Timetable(session.run, learner.state)
        self.partners = Partners(
            learner.state,
            run=session.run,
            transport=session.node.transport,
            identity=session.identity,
            compute=session.compute,
        )
        self._step: asyncio.Task[tuple[StepStats, float]] | None = None
        """The step in progress."""
        self._evaluation = HeldoutEvaluation(
            learner, run=session.run, progress=session.progress, events=session.events, on_loss=on_loss
        )
        self._takes_steps = True
        self._begins_exchanges = True
        self._synchronizing: dict[int, asyncio.Task[None]] = {}
        """By round, the tasks of `_synchronize`."""
        self._unapplied: set[asyncio.Event] = set()
        """One for each exchange in progress. It is set when the partners' updates are applied."""
        self._uplink_warning = UplinkWarning(session.run, traffic=session.node.transport.traffic, events=session.events)
        self._delays_s: deque[float] = deque(maxlen=9)
        """How long packing has taken in the last rounds, including the waits for old exchanges and for a micro-batch."""

    async def run(self) -> None:
        """Train until the run ends or `max_rounds` rounds are done.

        If this is cancelled, the training state is still valid, because no change to it is interrupted. The step in
        progress is dropped, and this may be called again.
        """
        async with self._running() as tasks:
            while not (self.has_done_max_rounds or self._run.is_over(self.timetable.round)):
                await self._take_inner_steps(tasks)
                if self._run.has_finished_model:
                    break
                if (packing := await self._begin_outer_step(tasks)) is not None:
                    ledger = self._session.announcement.ledger()
                    earlier = list(self._synchronizing.values())
                    self._synchronizing[packing.round] = tasks.create_task(self._synchronize(packing, ledger, earlier))

    async def _synchronize(
        self, packing: _Packing, ledger: LedgerState | None, earlier: list[asyncio.Task[None]]
    ) -> None:
        """The rest of a round. It runs during the inner steps of the next one, and ends after the `earlier` rounds."""
        # Wake the tasks that count rounds. If they woke any earlier, they could stop the loop before this exchange.
        self._run.facts.changes.notify()
        with self._delaying_wind_down():
            update = await packing.update
            results = await self._exchange(update, ledger)
            notes = await self.partners.average(update, results, round=update.round)  # ends the outer step
        self._report_exchanges(update, results, notes)
        if earlier:
            await asyncio.wait(earlier)
        rounds = self.timetable.finish(update.round)
        self._count_averages(notes, num_rounds=len(rounds))
        self._note_catching_up()
        await self._evaluation.measure_if_due(rounds)
        await self._after_round(rounds)

    # ---- starting and stopping

    @contextlib.asynccontextmanager
    async def _running(self) -> AsyncIterator[asyncio.TaskGroup]:
        """Join the rounds. Leaving the block drops the step in progress, and waits for the exchanges."""
        self._synchronizing.clear()
        if (
            self._run.facts.has_finished_weights
        ):  # from an earlier session, and other peers may have more training by now
            self._run.decide_finished(self.timetable.round)
        self.timetable.start()
        self._update_progress()
        async with asyncio.TaskGroup() as tasks:
            declining = tasks.create_task(self._decline_missed_rounds())
            visiting = tasks.create_task(self._visit_buckets())
            await self._session.node.beat()  # from now on, other peers can choose this one as a partner
            if self._session.progress.heldout_loss is None:
                await self._evaluation.measure_first()
            yield tasks
            declining.cancel()
            visiting.cancel()
            if self._step is not None:
                self._step.cancel()

    @property
    def has_done_max_rounds(self) -> bool:
        """The rounds of earlier training phases count too."""
        return 0 < self.max_rounds <= self._session.progress.rounds_done

    async def wind_down(self) -> None:
        """Finish the work for which other peers wait, and begin no more. Then cancelling `run` costs no partner a round."""
        if not self._learner.serves_others:  # the owner gets the machine back at once, however long an exchange takes
            self._takes_steps = False
            if self._step is not None:
                self._step.cancel()
        self._begins_exchanges = False
        self._run.facts.changes.notify()
        for applied in list(self._unapplied):
            await applied.wait()
        await self._learner.finish_step()

    @contextlib.contextmanager
    def _delaying_wind_down(self) -> Iterator[None]:
        self._unapplied.add(applied := asyncio.Event())
        try:
            yield
        finally:
            self._unapplied.remove(applied)
            applied.set()

    # ---- the inner steps

    async def _take_inner_steps(self, tasks: asyncio.TaskGroup) -> None:
        """Take steps until it is time to pack. A step that is not finished by then continues in the next round."""
        while True:
            if self.timetable.follow_swarm():
                self._run.facts.changes.notify()  # an update may be waiting for the end of its round
            blocking = [task for task in self._blocking(self.timetable.round).values() if not task.done()]
            left_s = self.timetable.until_packing_s(is_blocked=bool(blocking))
            if not (left_s := left_s or self._overtime_s(is_blocked=bool(blocking))):
                return
            if not self._takes_steps:
                await asyncio.sleep(left_s)
                continue
            if self._step is None or self._step.cancelled():
                self._step = tasks.create_task(self._learner.step(self._schedule.begin_step()))
            change = tasks.create_task(self._run.facts.changes.wait(left_s))
            await asyncio.wait((self._step, change, *blocking), return_when=asyncio.FIRST_COMPLETED)
            change.cancel()
            if self._step.done() and not self._step.cancelled():
                await self._finish_step(*self._step.result())

    def _overtime_s(self, *, is_blocked: bool) -> float:
        """If packing must wait anyway, as for a checkpoint, a GPU takes further steps. A CPU would slow down that work."""
        must_wait = is_blocked or self._session.compute.has_work_beside_steps
        may_train = self._takes_steps and not self.timetable.ends_early
        return _OVERTIME_POLL_S if must_wait and may_train and self._state.can_stage() else 0.0

    async def _finish_step(self, stats: StepStats, seconds: float) -> None:
        self._step = None
        if stats.tokens:
            self._schedule.count_step()
            self._run.facts.changes.notify()  # in a pipeline, only steps keep the clock running
        progress = self._session.progress
        now_s = asyncio.get_running_loop().time()
        progress.count_step(
            loss=stats.loss, tokens=stats.tokens, seconds=seconds, now_s=now_s, gradient_norm=stats.gradient_norm
        )
        progress.evaluation_budget.computed_s += self._session.compute.duty * seconds  # without the owner's rests
        progress.useful_round_s = self._useful_round_s()  # the pace is chosen as soon as a record has a speed
        loss = round(stats.loss, 4) if math.isfinite(stats.loss) else None
        self._session.events.detail(
            "step", round=self.timetable.round, step=progress.step, loss=loss, tokens=stats.tokens
        )
        if progress.heldout_loss is None and self._state.steps_in_round == 1:
            await self._evaluation.measure(self.timetable.round)  # a pipeline may have lacked a stage at the start

    # ---- packing

    async def _begin_outer_step(self, tasks: asyncio.TaskGroup) -> _Packing | None:
        """Take the first half of a slice's outer step (`before_exchange`), and pack the result. This begins the next round.

        On a GPU, this returns as soon as a copy of the slice is queued, and the steps go on while that is packed.
        Returns None if work beside the steps must end first. So it does if this peer has missed the round, and an exchange
        must end before it can pack for a later one.
        """
        session = self._session
        state = self._state
        loop = asyncio.get_running_loop()
        due_s = loop.time()
        await self._wait_for_blocking_exchanges()
        if (leader := self._run.far_ahead) is not None:  # its weights replace ours, instead of being pulled back
            state.replica.fall_behind(math.inf, planned_period_s=exchange_plan(self._run.manifest).planned_period_s)
            self._run.facts.fall_behind(leader)
        state.replica.pace = self._run.facts.times.pace(self.timetable.round)
        started_s = loop.time()
        async with session.compute.between_micro_batches():
            if self._overtime_s(is_blocked=False):  # a checkpoint has begun during the last micro-batch
                return None
            round = self.timetable.round_to_pack()
            if not all(task.done() for task in self._blocking(round).values()):
                self.timetable.skip_to(round)
                return None
            update: asyncio.Future[Update]
            if state.can_stage():
                is_copied = asyncio.Event()
                update = tasks.create_task(self._pack(round, due_s=due_s, started_s=started_s, is_copied=is_copied))
                await is_copied.wait()  # if packing fails, the task group cancels this
            else:
                update = loop.create_future()
                update.set_result(await self._pack(round, due_s=due_s, started_s=started_s))
        session.progress.rounds_done += 1
        self._update_progress()
        return _Packing(round, update)

    async def _pack(
        self, round: int, *, due_s: float, started_s: float, is_copied: asyncio.Event | None = None
    ) -> Update:
        """With `is_copied`, the work is done beside the steps."""
        state, compute, loop = self._state, self._session.compute, asyncio.get_running_loop()
        num_divergences = state.num_divergences
        is_alone = not (self._run.manifest.sync.partners and self._candidates())
        if is_copied is None:
            update = await compute.run(state.end_round, round + 1, is_alone=is_alone)
        else:
            on_copied = functools.partial(loop.call_soon_threadsafe, is_copied.set)
            update = await compute.run_beside_steps(state.end_round, round + 1, is_alone=is_alone, on_copied=on_copied)
            is_copied.set()
        self.timetable.count_packing(loop.time() - started_s)
        self._delays_s.append(loop.time() - due_s)
        if is_discarded := state.num_divergences > num_divergences:
            text = f"Training diverged in round {round}; continuing from the weights before that round"
            self._session.events.warn("diverged", text, round=round)
        state.losses.count_round(is_discarded=is_discarded)
        return update

    def _blocking(self, packing: int) -> dict[int, asyncio.Task[None]]:
        """By round, the exchanges that must be done before this peer packs for the round `packing`."""
        tasks = self._synchronizing.items()
        return {round: task for round, task in tasks if self.timetable.blocks(round, packing=packing)}

    async def _wait_for_blocking_exchanges(self) -> None:
        packing = self.timetable.round_to_pack()
        if not self._run.is_end_agreed:  # a late peer trains while it waits, but at the end there is no step left
            packing = min(self.timetable.round, packing)
        for round in self._blocking(packing):
            await self._synchronizing.pop(round)
        # The cancellation goes to the awaited exchange, which may lose it if it fails at the same moment.
        if (this := asyncio.current_task()) is not None and this.cancelling():
            raise asyncio.CancelledError

    # ---- the exchange

    async def _exchange(self, update: Update, ledger: LedgerState | None) -> list[ExchangeResult]:
        """Exchange the update when its round ends. If later rounds accept it, it stays on offer until it has a partner, or
        until a newer one can be packed."""
        round = update.round
        results: list[ExchangeResult] = []
        while self._run.manifest.sync.partners:
            round = self.timetable.offer(round)
            if not await self._wait_for_end_of(round):
                await self._session.compute.run(self._state.replica.take_back_tokens, update)
                break
            results = await self._meet_partners(update, ledger, round=round)
            round += 1
            if any(result.partner for result in results) or not self.timetable.accepts_old_update(round):
                break
            # A newer update can be packed once the compute thread is free. If the round ends first, offer this one again.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(self._run.clock.left_s(round), URGENT_POLL_S / 2)):
                    await self._session.compute.wait_for_thread()
                    break
        return results

    async def _wait_for_end_of(self, round: int) -> bool:
        """Returns whether the round's exchanges take place."""
        while self._begins_exchanges and (left_s := self.timetable.until_exchange_s(round)) is not None:
            if not left_s:
                return True
            await self._run.facts.changes.wait(left_s)
        return False

    async def _meet_partners(self, update: Update, ledger: LedgerState | None, *, round: int) -> list[ExchangeResult]:
        limits = replace(self.partners.limits(round), lead_s=self.timetable.lead_s)
        return await self.partners.exchange(update, self._candidates(), round=round, ledger=ledger, limits=limits)

    def _candidates(self) -> dict[PeerId, TrainerRecord]:
        return self._run.with_own_part(self._session.node.speed_groups.trainers | self._run.directory.candidates)

    async def _visit_buckets(self) -> None:
        """Read another bucket of the directory shortly before the exchanges, so that they never wait for the DHT.
        It is read twice, because the first answers may be late."""
        run = self._run
        own = machine_of(run.peer, self._session.announcement.certificate)
        while True:
            times = run.facts.times
            round = int(run.clock.position)
            lead_s = min(SPREAD_S, times.length_s(round) / 2)
            is_due = times.is_due(round, every_s=times.planned_s) and run.clock.left_s(round) <= lead_s
            if is_due and any(run.directory.layout.read_levels):
                visit = times.num_intervals(round, every_s=times.planned_s)
                await run.directory.refresh(extra=bucket_to_visit(run.manifest.run_id, visit, own))
            await asyncio.sleep(lead_s / 2)

    async def _decline_missed_rounds(self) -> None:
        """Reject the proposals for each round that this peer misses, so that no partner waits for it."""
        while True:
            round, left_s = self.timetable.next_deadline()
            await asyncio.sleep(max(left_s, 0.01))
            if self.timetable.is_missed(round):
                self.partners.averager.decline(round)

    # ---- reports

    def _report_exchanges(self, update: Update, results: list[ExchangeResult], notes: list[ExchangeNote]) -> None:
        session = self._session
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

    def _count_averages(self, notes: list[ExchangeNote], *, num_rounds: int) -> None:
        """Measure what the scaling law needs. Only trusted and verified partners count, and a skipped round has none."""
        run = self._run
        if (num_peers := run.swarm.num_trainers) < 2:
            return
        partners = [PeerId(note.partner) for note in notes if note.partner and note.outcome in ("averaged", "clipped")]
        num_counted = sum(run.is_trusted(peer) or run.reputations.is_verified(peer) for peer in partners)
        for num_exchanges in [0] * (num_rounds - 1) + [num_counted]:
            self._session.progress.count_average(average_fraction(num_exchanges, num_peers=num_peers))

    def _useful_round_s(self) -> float:
        """The shortest round whose overhead is acceptable for this peer, and in which it usually packs on time."""
        step_s = self._session.progress.step_s
        num_slices = exchange_plan(self._session.manifest).num_slices
        # Not the median, because a peer with long micro-batches alternates between a long delay and none.
        usual_delay_s = sorted(self._delays_s or [0.0])[2 * len(self._delays_s) // 3]
        delay_s = min(usual_delay_s, step_s)  # public partners could cause longer waits
        interval_s = max(step_s, self._session.progress.step_interval_s)
        return max(
            useful_round_s(step_s=interval_s, averaging_s=self._state.averaging_s, num_slices=num_slices), delay_s
        )

    def _note_catching_up(self) -> None:
        has_partners = bool(self._run.manifest.sync.partners and self._run.trusted_replicas)
        self._session.progress.is_catching_up = has_partners and self._state.replica.is_behind

    def _update_progress(self) -> None:
        self._note_catching_up()
        progress = self._session.progress
        progress.round = self.timetable.round
        progress.step = self._state.steps_in_round
        progress.tokens = self._state.tokens
        report_divergence(
            self._state.losses, manifest=self._run.manifest, progress=progress, events=self._session.events
        )

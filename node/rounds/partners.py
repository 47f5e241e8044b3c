"""Chooses the candidates for a peer's exchanges from the directory, and runs the exchanges of a round.

The update of a public peer that does not count (averaging/defence/reputations.py) is dropped here.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from averaging.averager import Averager, OneWay
from averaging.config import DEFAULT_CONFIG
from averaging.partner_pool import ExchangeLimits
from averaging.rule.slice import Outcome, RemoteUpdate, Update
from averaging.transfer import ExchangeResult
from node.computing.compute import Compute
from node.events import EventLog, peer_name
from node.rounds.training_state import TrainingState
from node.swarm.run_state import RunState
from protocol.identity import Identity, PeerId
from protocol.run.cut_off import MAX_PERIODS_WITHOUT_AVERAGE
from protocol.run.invitations import member_of
from protocol.run.records import ExchangeNote, ExchangeOutcome, LedgerState, PeerRecord, TrainerRecord
from protocol.run.rollbacks import same_history
from protocol.run.sizes import MIN_AUTO_PARTNERS, exchange_plan
from protocol.wire.transport import Transport

MIN_EXCHANGE_FRACTION = 0.5
"""An exchange always gets at least this fraction of a round, even if it begins late."""
GATHER_FRACTION = 0.01
"""An update waits this fraction of a round for further ones, because averaging with several at once takes less work."""


class Partners:
    """The exchanges of one learner. Enter `averager` as a context manager before the first one."""

    def __init__(
        self, state: TrainingState, *, run: RunState, transport: Transport, identity: Identity, compute: Compute
    ) -> None:
        self._run = run
        self._transport = transport
        self._compute = compute
        self._state = state
        self._reputations = run.reputations
        run.facts.cut_off.restart_count()
        num_partners = max(exchange_plan(self._run.manifest).num_partners, 1)
        self.averager = Averager(
            transport=self._transport,
            identity=identity,
            run=self._run.manifest.run_id,
            partners=num_partners,
            num_optional=num_partners - MIN_AUTO_PARTNERS
            if self._run.manifest.sync.requested_partners == "auto"
            else 0,
            num_slices=len(state.replica.slices),
            config=DEFAULT_CONFIG.matchmaking,
        )

    def limits(self, round: int) -> ExchangeLimits:
        """The limits of the exchanges after `round`. They begin now, and may not outlast the round after the run's end."""
        round_s = self._run.facts.times.length_s(round + 1)
        search_s = max(self._run.clock.left_s(round + 1), MIN_EXCHANGE_FRACTION * round_s)
        num_rounds = min(
            exchange_plan(self._run.manifest).exchange_rounds,
            max((self._run.facts.total_rounds or math.inf) - round, 1),
        )
        search_deadline_s = asyncio.get_running_loop().time() + search_s
        traffic = self._transport.traffic
        # A quota must last until the run or the month ends. It counts both directions.
        run_left_s = max(self._run.expected_rounds - round, 1) * round_s
        quota_bytes_per_s = traffic.quota_left_bytes / 2 / min(traffic.quota_renewal_s, run_left_s)
        return ExchangeLimits(
            search_deadline_s=search_deadline_s,
            transfer_deadline_s=search_deadline_s + (num_rounds - 1) * round_s,
            round_s=round_s,
            pace=self._run.facts.times.pace(round + 1),
            bytes_per_s=min(traffic.upload.bytes_per_s, traffic.download.bytes_per_s, quota_bytes_per_s),
        )

    async def exchange(
        self,
        update: Update,
        trainers: Mapping[PeerId, TrainerRecord],
        *,
        round: int,
        ledger: LedgerState | None,
        limits: ExchangeLimits,
        is_final: bool = False,
    ) -> list[ExchangeResult]:
        """Exchange weights with some of these trainers. An update that arrives before the others is averaged at once.
        Call `average` afterwards.

        Args:
            round: the round at whose end this happens. The update may have been packed for an earlier one.
            ledger: `Announcement.ledger`, read directly after `update` was packed. A later one may list training that the
                update lacks.
            is_final: whether training has ended. Then speeds do not matter, and all updates are averaged together.
        """
        own = self._run.peer
        candidates, one_way = self._candidates(trainers, round=round)
        members = {peer: member_of(peer, record.certificate) for peer, record in candidates.items()}
        speeds = {peer: record.tokens_per_s for peer, record in candidates.items()}
        arrived: asyncio.Queue[RemoteUpdate | None] = asyncio.Queue()
        async with asyncio.TaskGroup() as tasks:
            exchanging = tasks.create_task(
                self.averager.exchange(
                    replace(update, round=round, ledger=ledger),
                    candidates=candidates,
                    speeds=None if is_final else speeds | {own: self._run.tokens_per_s},
                    members=members | {own: self._run.member},
                    one_way=one_way,
                    limits=limits,
                    on_update=arrived.put_nowait,
                )
            )
            exchanging.add_done_callback(lambda _: arrived.put_nowait(None))
            while not is_final and (first := await arrived.get()) is not None:
                await asyncio.wait((exchanging,), timeout=GATHER_FRACTION * limits.round_s)
                if exchanging.done():
                    break
                further = [arrived.get_nowait() for _ in range(arrived.qsize())]
                if usable := self._usable([first, *further]):
                    await self._run_averaging(self._state.add, update, usable)
        return exchanging.result()

    async def average(self, update: Update, results: list[ExchangeResult], *, round: int) -> list[ExchangeNote]:
        """Finish the average; returns a note about each exchange and each timeout with a peer that counts."""
        usable = self._usable(result.remote for result in results)
        outcome = await self._run_averaging(self._state.apply, update, usable)
        used = [remote for remote in usable if outcome.verdicts[remote.peer].kind != "refused"]
        follows_crowd = self._run.member.is_trusted and self._run.follows_crowd
        counted = [r for r in used if r.is_trusted or (follows_crowd and self._reputations.is_verified(r.peer))]
        self._count_training(update, counted, follows_crowd=follows_crowd)
        self._count_round(has_tried=bool(results), has_averaged=bool(counted))
        notes = []
        for result in results:
            note = _note(result, outcome, round)
            if self._is_reported(result, outcome):
                notes.append(note)
            if result.partner is not None and not self._run.is_trusted(result.partner):
                self._update_reputation(result.partner, note, is_harmful=result.partner in outcome.harmful)
        if results and not notes:  # this peer has only met partners that do not count
            return [ExchangeNote(round=round, partner=None, outcome="alone", seconds=0.0)]
        return notes

    async def _run_averaging[T](
        self, method: Callable[[Update, list[RemoteUpdate]], T], own: Update, partners: list[RemoteUpdate]
    ) -> T:
        run = self._compute.run_beside_steps if self._state.can_stage() else self._compute.run
        return await run(method, own, partners)

    def _is_reported(self, result: ExchangeResult, outcome: Outcome) -> bool:
        """An exchange with a public peer is reported only if its update was judged, or was missing and would have counted."""
        peer = result.partner
        if peer is None or self._run.is_trusted(peer):
            return True
        if peer in outcome.verdicts:
            return True
        return result.remote is None and self._reputations.uses_updates_of(peer)

    def _update_reputation(self, peer: PeerId, note: ExchangeNote, *, is_harmful: bool) -> None:
        self._reputations.count_exchange(peer, has_succeeded=note.outcome in ("averaged", "clipped"))
        if is_harmful:
            self._reputations.condemn(peer)

    def _count_training(self, update: Update, used: list[RemoteUpdate], *, follows_crowd: bool) -> None:
        """Add the training that these updates have brought into the average."""
        facts = self._run.facts
        if not same_history(self._state, facts.control):
            return  # a rollback has emptied the ledger, and these weights are about to be replaced
        num_slices = len(self._state.replica.slices)
        used = [remote for remote in used if remote.tokens or not update.tokens]
        ledgers = [remote.ledger for remote in used if remote.is_trusted and remote.ledger is not None]
        if used and follows_crowd:
            ledgers.append(facts.ledger.state)
        for ledger in ledgers:
            facts.count_average(ledger, slice_number=update.round % num_slices, num_slices=num_slices)

    def _count_round(self, *, has_tried: bool, has_averaged: bool) -> None:
        """Report the round to `CutOff`. Public peers and stage peers copy marks from records, so they need no average."""
        run = self._run
        needs_average = run.member.is_trusted and run.stage is None and bool(run.directory.trusted_trainers)
        if has_averaged or not needs_average:
            run.facts.cut_off.reset()
        elif has_tried:
            max_rounds = run.facts.times.num_rounds_in(
                MAX_PERIODS_WITHOUT_AVERAGE * exchange_plan(run.manifest).planned_period_s
            )
            run.facts.cut_off.count_lonely_round(max_rounds=max_rounds)

    def _candidates(
        self, trainers: Mapping[PeerId, TrainerRecord], *, round: int
    ) -> tuple[dict[PeerId, TrainerRecord], dict[PeerId, OneWay]]:
        """The trainers with which at least one side would gain, and those with which only one would."""
        reputations = self._reputations
        gives = {peer for peer, record in trainers.items() if record.is_trusted or reputations.uses_updates_of(peer)}
        takes = {peer for peer in trainers if reputations.is_used_by(peer)}
        public = {peer for peer in gives | takes if not trainers[peer].is_trusted}
        chosen = {*((gives | takes) - public), *reputations.draw(public, round=round)}
        candidates = {peer: record for peer, record in trainers.items() if peer in chosen}
        return candidates, {peer: "giver" if peer in gives else "taker" for peer in gives ^ takes}

    def _usable(self, updates: Iterable[RemoteUpdate | None]) -> list[RemoteUpdate]:
        """The updates that count. A verified partner's tokens are limited by the speed that its audit has shown.

        A partner that is far behind and has no tokens is left out. Otherwise it would be half of the mean whenever this peer
        has no tokens either.
        """
        period_s = exchange_plan(self._run.manifest).num_slices * self._run.round_s
        usable = []
        for update in filter(None, updates):
            if not update.tokens and update.ledger is not None and self._run.is_far_ahead_of(update.ledger):
                continue
            if update.is_trusted:
                usable.append(update)
            elif tokens_per_s := self._reputations.max_tokens_per_s(update.peer):
                usable.append(replace(update, tokens=min(update.tokens, math.ceil(tokens_per_s * period_s))))
            elif self._reputations.uses_updates_of(update.peer):
                usable.append(replace(update, is_unaudited=True))
        is_after_training = self._run.is_over(self._state.round)
        return [replace(update, is_after_training=is_after_training) for update in usable]


def _note(result: ExchangeResult, outcome: Outcome, number: int) -> ExchangeNote:
    verdict = None if result.remote is None else outcome.verdicts.get(result.remote.peer)
    kind = result.outcome if verdict is None else verdict.kind
    return ExchangeNote(
        round=number, partner=result.partner, outcome=kind, seconds=round(result.seconds, 3), is_silent=result.is_silent
    )


def report_exchange(events: EventLog, note: ExchangeNote, records: Mapping[PeerId, PeerRecord]) -> None:
    """Report how an exchange has ended. `records` provide the partner's name."""
    name = "" if note.partner is None else peer_name(note.partner, records)
    partner = name or "the partner"
    outcomes: dict[ExchangeOutcome, str] = {
        "averaged": f"averaged with {partner} in {note.seconds:.1f} s",
        "clipped": f"averaged with {partner} in {note.seconds:.1f} s; its weights differ a lot and count less",
        "refused": f"refused the weights of {partner}, because they are old, too far from ours or raise the loss",
        "alone": "no partner was free",
        "timeout": f"{partner} did not finish in time; training goes on without this exchange",
        "lost": f"the connection to {partner} was lost; training goes on without this exchange",
    }
    events.detail(
        "exchange",
        f"Round {note.round}: {outcomes[note.outcome]}",
        round=note.round,
        partner=note.partner,
        partner_name=name,
        outcome=note.outcome,
        seconds=note.seconds,
    )

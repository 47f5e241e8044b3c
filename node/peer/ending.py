"""The input and output of the ending: it collects the facts, and performs the actions. Read ending_machine.py first."""

import asyncio
import functools
import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import assert_never

from averaging.partner_pool import ExchangeLimits
from node.checkpoints.snapshots import Downloaded, Snapshots
from node.events import EventLog
from node.peer.ending_facts import EndingFacts
from node.peer.ending_machine import EndingAction, EndingStep, advance, begin
from node.peer.ending_progress import EndingProgress
from node.peer.ending_storage import EndingStorage
from node.rounds.divergence import LossHistory, report_divergence
from node.rounds.loop import RoundLoop
from node.rounds.partners import report_exchange
from node.swarm.session import Session
from node.units import duration, loss_text, peers_text
from protocol.blobs.transfer import BlobUnavailableError
from protocol.deadlines import MAX_SILENCE_S, PATIENCE_S, RETRY_S, URGENT_BEAT_S, URGENT_POLL_S
from protocol.discovery.buckets import bucket_to_visit
from protocol.errors import LlmNodeError
from protocol.helpers.time_account import spending
from protocol.run.choice import Candidate, WeightsStatus, choose
from protocol.run.invitations import is_organisers_peer, machine_of, member_of
from protocol.run.records import EndingActivity, FullModelRecord, SnapshotRef, TrainerRecord
from protocol.run.script_losses import is_same_loss, listed_loss, with_loss
from protocol.run.sizes import deadlines_of, exchange_plan, max_snapshot_bytes
from protocol.run.stages import stages_lacking
from protocol.wire.slots import Member

REMINDER_INTERVAL_S = 600.0
MAX_TRAINERS_FOR_EXTRA_BEATS = 11
"""With more other trainers than this, a peer makes no extra heartbeats."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOutcome:
    """How the run has ended for one peer."""

    is_finished: bool = False
    is_approved: bool = False
    """Whether the bootstrap node has approved this peer's model as the final one."""
    is_common: bool = False
    """Whether another node has the same model, or this peer has trained alone."""
    num_holders: int = 1
    """How many of the `num_peers` that have reached the end of the run have this model. Both include this peer."""
    num_peers: int = 1


class Ending:
    """Runs the state machine for one peer.

    Args:
        rounds: their averager must run until the step READY.
        start: where the machine begins.
        has_trained: False if this peer has stopped before it has trained anything.
    """

    def __init__(
        self,
        session: Session,
        *,
        snapshots: Snapshots,
        rounds: RoundLoop,
        start: EndingStep,
        has_trained: bool = True,
        storage: EndingStorage | None = None,
    ) -> None:
        self.loss: float | None = None
        """The held-out loss of this peer's weights; None if it is not measured."""
        self._session = session
        self._run = session.run
        self._snapshots = snapshots
        self._training = snapshots.state
        self._rounds = rounds
        self._has_trained = has_trained
        self._storage = storage
        self._num_full_averages = 0
        self._evaluation_s = 0.0
        self._reported_at_s = math.inf
        self._compared: set[tuple[str, bool]] = set()
        """The id of each result that this peer has tried, and whether the run had ended by then."""
        self._was_over = self._run.is_over(self._training.round)
        self._was_finished = self._run.facts.has_finished_weights
        self._has_won = False
        snapshots.beaten.clear()  # they have lost against weights that were still in training
        deadlines = deadlines_of(session.manifest)
        self._progress = EndingProgress(
            session.node.store,
            public_s=deadlines.public_download_s(max_snapshot_bytes(session.manifest)),
            # The export of `train` waits for the organiser's peer, and the bootstrap node has the same uplink.
            ended_s=0.0 if is_organisers_peer(session.announcement.certificate) else deadlines.download_s,
        )
        if start is EndingStep.LAST_ROUND_DONE:
            session.announcement.ending = "averaging"
            self._round = self._run.facts.total_rounds or self._training.round
        else:
            approved = snapshots.offers.approved
            self._round = max(self._training.round, 1 if approved is None else approved.round + 1)
        self.state = begin(start, self.facts())

    async def run(self, *, until: EndingStep = EndingStep.DONE) -> None:
        """Advance until this step or DONE is reached."""
        while self.state.step not in (until, EndingStep.DONE):
            await self.advance()

    async def advance(self) -> None:
        """Make one transition."""
        now_s = asyncio.get_running_loop().time()
        self._progress.update(self._session.announcement.result, has_ended=self._run.facts.has_ended, now_s=now_s)
        facts = self.facts()
        self.state, actions = advance(self.state, facts)
        for action in actions:
            await self._perform(action, facts)

    def facts(self) -> EndingFacts:
        """What this peer knows now."""
        run = self._run
        snapshots = self._snapshots
        offers = snapshots.offers
        progress = self._session.progress
        trainers = self._run.replicas
        finishers = offers.finishers(self._round)
        offered = {ref.root for record in trainers.values() for ref in record.snapshots}
        if offers.approved is not None and offers.holders(offers.approved):
            offered.add(offers.approved.root)
        reported = (r.evaluation_s for r in [*trainers.values(), run.bootstrap_record] if r and r.is_trusted)
        self._evaluation_s = max(self._evaluation_s, progress.evaluation_s, *reported)
        return EndingFacts(
            now_s=asyncio.get_running_loop().time(),
            progress_at_s=self._progress.at_s,
            manifest=run.manifest,
            round=self._round,
            is_over=run.is_over(self._training.round),
            was_over=self._was_over,
            has_finished_model=run.has_finished_model,
            has_ended=run.facts.has_ended,
            approved=offers.approved,
            control_number=run.facts.control.number,
            peer=run.peer,
            member=run.member,
            is_organisers_peer=is_organisers_peer(self._session.announcement.certificate),
            is_finished=run.facts.has_finished_weights,
            result=self._session.announcement.result,
            reported_loss=progress.reported_loss,
            num_slices=len(self._training.replica.slices),
            rounds_done=progress.rounds_done,
            num_full_averages=self._num_full_averages,
            is_complete=run.facts.trained.is_complete or not run.facts.ledger.is_complete,
            has_trained=self._has_trained,
            has_diverged=progress.has_diverged and run.facts.earlier_weights is None,
            has_whole_model=snapshots.learner.has_whole_model,
            has_won=self._has_won,
            was_finished=self._was_finished,
            bootstrap=run.bootstrap_record,
            patience_s=deadlines_of(run.manifest).evaluation_s(self._evaluation_s),
            has_buckets=any(run.directory.layout.read_levels),
            trainers=trainers,
            finishers=finishers,
            verified=frozenset(filter(run.reputations.is_verified, [run.peer, *trainers])),
            results=self._results(finishers.values()),
            offered=frozenset(offered),
            refused=frozenset(root for root in snapshots.refused if (root, run.facts.has_ended) in self._compared),
            beaten=frozenset(snapshots.beaten),
        )

    def _results(self, finishers: Collection[TrainerRecord]) -> list[SnapshotRef]:
        """The results of trusted peers, first the one that most invitations list. Those of public peers count only if
        no trusted node is there, not even this one."""
        run = self._run
        listed = [(member_of(r.peer, r.certificate), r.result) for r in finishers if r.result and not self._is_stale(r)]
        if run.member.is_trusted or run.bootstrap_record or any(record.is_trusted for record in finishers):
            listed = [(member, ref) for member, ref in listed if member.is_trusted]
        else:  # Their ledgers may be false. Only weights near our own are adopted, so our own ledger describes them.
            listed = [(member, ref.model_copy(update={"ledger": run.facts.trained.state})) for member, ref in listed]
        if not self._was_over and (approved := self._snapshots.offers.approved):
            candidate = run.facts.candidate(approved)
            if choose([candidate, self._own_candidate()], run.facts.policy()).winner == candidate:
                listed.append((run.member, approved))
        members: dict[SnapshotRef, set[Member]] = {}
        for member, ref in listed:
            if run.facts.is_finished(ref) == self._was_over:
                members.setdefault(ref, set()).add(member)
        return sorted(members, key=lambda ref: (len(members[ref]), ref.root), reverse=True)

    def _is_stale(self, finisher: TrainerRecord) -> bool:
        """Whether a stage peer has left with a result whose training another stage lacks.

        All stages go back to the training that they share, but the record of that peer stays as it is.
        A peer that adopts its result would have to go back again, and the run would never end.
        """
        run = self._run
        if run.stage is None or finisher.result is None or finisher.peer in run.replicas:
            return False
        lacking = stages_lacking(finisher.result.ledger, run.directory.neighbours.values(), run.facts.ledger.units)
        return bool(lacking - {run.stage})

    def _candidate(self, result: SnapshotRef, loss: float | None) -> Candidate:
        candidate = self._snapshots.candidate(result, loss)
        bootstrap = self._run.bootstrap_record
        if candidate.status is WeightsStatus.OFFERED and bootstrap is not None and result.root in bootstrap.rejected:
            return replace(candidate, status=WeightsStatus.REJECTED)
        return candidate

    def _own_candidate(self) -> Candidate:
        if (result := self._session.announcement.result) is not None:
            return self._candidate(result, self.loss)
        return replace(self._run.facts.own_candidate(self._round, WeightsStatus.OFFERED), loss=self.loss)

    def outcome(self) -> RunOutcome:
        """What holds now."""
        facts = self.facts()
        directory = self._run.directory
        near = directory.neighbours
        # The records from other buckets may be minutes old, so a missing result there says nothing.
        others = [r for peer, r in facts.finishers.items() if r.result or peer in near or not facts.has_buckets]
        is_alone = not self._training.is_shared and not others
        has_company = facts.run_has_averaging and (is_alone or any(facts.is_own_result(r.result) for r in others))
        # A peer that has fallen silent without leaving may have other weights by now.
        others = [r for r in others if r.state != "training" or directory.silence_s(r.machine) <= MAX_SILENCE_S]
        num_holders = 1 + sum(facts.is_own_result(record.result) for record in others)
        return RunOutcome(
            is_finished=facts.is_finished,
            is_approved=facts.is_approved,
            is_common=facts.is_approved or (not facts.has_ended and has_company),
            num_holders=num_holders,
            num_peers=1 + len(others),
        )

    async def _perform(self, action: EndingAction, facts: EndingFacts) -> None:
        session = self._session
        match action:
            case EndingAction.RESTART_MIXING | EndingAction.SKIP_PUBLISHER:
                pass  # these change only the state
            case EndingAction.SLEEP:
                await self._run.facts.changes.wait()
            case EndingAction.WIND_DOWN:
                await self._rounds.wind_down()
            case EndingAction.END_TRAINING:
                await session.compute.run(self._training.end_training)
            case EndingAction.BEGIN_AVERAGING:
                _report_averaging(session.events, len(facts.partners))
                await self._beat_if_period_begins()
            case EndingAction.EXCHANGE:
                await self._exchange(self.state.exchanges.start - 1)
                await self._beat_if_period_begins()
            case EndingAction.FINALIZE:
                with session.progress.evaluating():
                    await self._finalize()
                self._announce("waiting")
            case EndingAction.HEARTBEAT:
                await session.node.beat()
            case EndingAction.POLL:
                await self._poll(facts)
            case EndingAction.SURVEY:
                await self._run.directory.survey()
            case EndingAction.PUBLISH:
                await self._publish()
            case EndingAction.COMPARE:
                self._announce("downloading")
                await self._compare(facts)
                self._announce("waiting")
            case EndingAction.BEGIN_SUBMISSION:
                self._report_submission(facts)
            case EndingAction.CUT_OFF:
                self._cut_off(facts)
            case _:
                assert_never(action)

    def _cut_off(self, facts: EndingFacts) -> None:
        """A silent peer may have vanished with its finished weights. Its last record must not keep the run over."""
        directory = self._run.directory
        self._run.facts.cut_off.note_missed_final_model()
        for record in facts.trusted_trainers:
            if directory.silence_s(record.machine) > MAX_SILENCE_S:
                directory.count_as_gone(record.machine)

    async def _poll(self, facts: EndingFacts) -> None:
        """Extra heartbeats save a few seconds. That is not worth their traffic with many peers, or with slow transfers."""
        if facts.now_s >= self._reported_at_s + REMINDER_INTERVAL_S:
            self._report_submission(facts)
        node = self._session.node
        if facts.is_organisers_peer and not facts.trainers:  # the owner waits, and all traffic stays on this machine
            await asyncio.sleep(URGENT_POLL_S)
            await node.beat()
        elif (
            facts.has_buckets
            or len(facts.trainers) > MAX_TRAINERS_FOR_EXTRA_BEATS
            or deadlines_of(facts.manifest).transfer_s > PATIENCE_S
        ):
            await node.beats.wait()
        else:
            await node.beat()
            await asyncio.sleep(URGENT_BEAT_S)

    def _announce(self, activity: EndingActivity) -> None:
        if self._was_over:
            self._session.announcement.ending = activity

    def _report_submission(self, facts: EndingFacts) -> None:
        self._reported_at_s = facts.now_s
        if facts.was_over and facts.may_get_approval and not facts.has_ended:
            text = "The run is over; staying until the bootstrap node has downloaded and checked the final weights"
            if self._evaluation_s >= 60:
                text += f". The slowest node needs at least {duration(self._evaluation_s)} to measure a loss"
            self._session.events.info("submitting", text)

    async def _beat_if_period_begins(self) -> None:
        """`far_ahead` and the choice of partners need current records."""
        if self.state.exchanges and self.state.exchanges.start % len(self._training.replica.slices) == 0:
            await self._session.node.beat()

    async def _exchange(self, round: int) -> None:
        """Each peer counts as in the rounds before. Otherwise slow peers would dilute the last training."""
        session = self._session
        manifest = session.manifest
        partners = self._rounds.partners
        tokens = math.ceil(session.progress.tokens_per_s * exchange_plan(manifest).planned_period_s)
        tokens = 0 if self._run.far_ahead else self._training.replica.reported_tokens(tokens)
        pack = functools.partial(self._training.replica.slice_of(round).pack, round=round, tokens=tokens)
        update = await session.compute.run(spending("averaging")(pack))
        ledger = session.announcement.ledger()
        if any(self._run.directory.layout.read_levels):
            own = machine_of(self._run.peer, session.announcement.certificate)
            await self._run.directory.refresh(extra=bucket_to_visit(manifest.run_id, round, own))
        facts = self.facts()
        round_s = manifest.sync.planned_round_s
        deadline_s = min(facts.now_s + deadlines_of(manifest).final_exchange_s, self.state.deadline_s)
        limits = ExchangeLimits(search_deadline_s=deadline_s, transfer_deadline_s=deadline_s, round_s=round_s)
        results = await partners.exchange(
            update, facts.candidates(round), round=round, ledger=ledger, limits=limits, is_final=True
        )
        notes = await partners.average(update, results, round=self._round)
        is_same_round = all(result.remote is None or result.remote.round == round for result in results)
        is_full = is_same_round and {note.outcome for note in notes} - {"alone"} == {"averaged"}
        self._num_full_averages = self._num_full_averages + 1 if is_full else 0
        for note in notes:
            report_exchange(session.events, note, session.node.directory.all_records)

    async def _finalize(self) -> None:
        self._rounds.partners.averager.close()
        await self._count_loss(await self._session.compute.run(self._training.keep_better_result))
        if not self._run.facts.has_finished_weights:
            self._run.decide_finished(self._training.round)
        if self._run.facts.has_finished_weights:
            self._finish()
            await self._return_to_best()

    async def _return_to_best(self) -> bool:
        """See `EndingStorage.return_to_best`. Returns whether the weights were replaced."""
        if self._storage is None:
            return False
        if (loss := await self._storage.return_to_best(self._own_candidate(), final_round=self._round)) is not None:
            await self._count_loss(loss)
        return loss is not None

    def _finish(self) -> None:
        self._run.facts.has_finished_weights = True
        self._training.round = self._round
        self._session.progress.round = self._round

    async def _publish(self) -> None:
        snapshots = self._snapshots
        snapshots.withdraw(lambda ref: ref.round >= self._round)
        await snapshots.publish(self._round)
        self._session.announcement.result = next((ref for ref in snapshots.held if ref.round == self._round), None)
        if self._session.announcement.result is None:  # the disk is full
            await asyncio.sleep(RETRY_S)
        else:
            self._list_loss(self._session.announcement.result, self.loss)

    def _list_loss(self, ref: SnapshotRef, loss: float | None) -> None:
        """A script tells the other nodes its losses of finished weights."""
        announcement = self._session.announcement
        if self._session.manifest.kind == "custom" and self._was_over and loss is not None:
            announcement.local_losses = with_loss(announcement.local_losses, ref.root, loss)

    async def _compare(self, before: EndingFacts) -> None:
        ref = before.next_result(self.state.deadline_s)
        assert ref is not None
        # This peer may have refused this snapshot during training, when its loss limit was lower. So it checks again.
        self._snapshots.refused.discard(ref.root)
        self._compared.add((ref.root, before.has_ended))
        if (found := await self._download(ref, before)) is not None:
            self._list_loss(ref, found.loss)
            with self._session.progress.evaluating():
                await self._adopt_unless_beaten(found, before)

    async def _download(self, ref: SnapshotRef, before: EndingFacts) -> Downloaded | None:
        """This stops if the run ends with other weights."""
        offers = self._snapshots.offers
        is_vouched = ref == before.approved or bool(before.vouchers(ref))

        def note_progress(error: LlmNodeError) -> None:
            if is_vouched and isinstance(error, BlobUnavailableError) and error.has_progress:
                self._progress.at_s = asyncio.get_running_loop().time()

        def is_obsolete() -> bool:
            is_other = offers.approved is not None and offers.approved.root != ref.root
            return self._run.facts.has_ended and is_other and not before.is_judge

        # The holders may leave during the download, once the organiser has a copy.
        download = self._snapshots.download(
            ref, lambda: offers.holders(ref), max_loss=lambda: math.inf, on_failure=note_progress
        )
        return await self._run.facts.changes.run_unless(download, is_obsolete)

    def _against_own(self, found: Downloaded) -> Downloaded | None:
        """Like `Snapshots.compare`."""
        facts = self.facts()
        own = self._own_candidate()
        new = self._candidate(found.ref, found.loss)
        if facts.is_rejected(self.state.deadline_s):
            own = replace(own, status=WeightsStatus.REJECTED)
        policy = self._run.facts.policy(final_round=self._round if facts.was_over else 0)
        if policy.has_scripts and facts.was_over and facts.member.is_trusted:
            has_host = any(is_organisers_peer(record.certificate) for record in facts.trusted_trainers)
            has_judge = facts.is_judge or (has_host and facts.bootstrap is not None)
            # A script's loss need not fall with training, so it cannot excuse weights that lack most of it.
            may_rank = self._has_same_data(found, facts) and (
                own.is_finished or own.training.nearly_reaches(new.training, fraction=0.5)
            )
            policy = replace(policy, has_scripts=not may_rank, has_judge=has_judge)
        return self._snapshots.compare(found, new, own=own, policy=policy)

    def _has_same_data(self, found: Downloaded, facts: EndingFacts) -> bool:
        """Whether this script measures the same loss for a result as its publisher. For the final model, that is signed."""
        approved = self._run.facts.control.approved
        if facts.has_ended and approved is not None and self._run.facts.is_approved(found.ref):
            return is_same_loss(found.loss, approved.loss)
        holders = (record for record in facts.vouchers(found.ref) if isinstance(record, FullModelRecord))
        losses = [loss for record in holders if (loss := listed_loss(record, found.ref.root)) is not None]
        return bool(losses) and all(is_same_loss(found.loss, loss) for loss in losses)

    async def _adopt_unless_beaten(self, found: Downloaded, before: EndingFacts) -> None:
        session = self._session
        snapshots = self._snapshots
        ref = found.ref
        vouchers = before.vouchers(ref)
        is_vouched = ref == before.approved or bool(vouchers)
        if not is_vouched and not await session.compute.run(self._training.is_near, found.weights):
            snapshots.refuse(ref, "no trusted peer vouches for them, and they are far from the weights of this peer")
        elif (winner := self._against_own(found)) is None:
            self._has_won = True
            if self._was_over and not before.is_finished:
                text = "This peer's weights are not finished, but they win against finished ones, so it offers them"
                session.events.info(
                    "earlier_model", text, round=self._training.round, loss=self.loss, last_loss=found.loss
                )
                self._finish()
        else:
            if self._storage is not None:
                await self._storage.keep_if_valuable(self._own_candidate(), result=found, final_round=self._round)
            await snapshots.adopt(winner, round=self._round)
            session.progress.round = self._round
            session.announcement.result = ref
            if any(not record.has_diverged for record in vouchers):  # the run is fine, even if this peer was not
                self._training.losses = LossHistory()
            await self._count_loss(found.loss)
            if self._storage is not None:
                self._has_won = await self._return_to_best() or self._has_won
                await self._storage.save()

    async def _count_loss(self, loss: float | None) -> None:
        self.loss = loss
        if loss is not None:
            session, losses = self._session, self._training.losses
            local = await self._snapshots.learner.measure_local_loss()
            accuracy = self._snapshots.learner.accuracy_at(loss)
            session.progress.count_heldout_loss(loss, self._round, local_loss=local, accuracy=accuracy)
            own = loss if local is None else self._run.lowest_site_loss(local)
            losses.count_final_loss(own, train_loss=session.progress.train_loss, manifest=session.manifest)
            report_divergence(losses, manifest=session.manifest, progress=session.progress, events=session.events)


def _report_averaging(events: EventLog, num_partners: int) -> None:
    text = f"The last round is done; averaging with {peers_text(num_partners)} to end with one common model"
    events.info("final_averaging", text, peers=num_partners)


def report_end(events: EventLog, outcome: RunOutcome, *, loss: float | None, sees_all: bool) -> None:
    """Report that the final model is saved. `sees_all` is False in a large swarm, where the counts cover only a part of it."""
    holders = outcome.num_holders
    peers = outcome.num_peers
    if not outcome.is_common:
        text = "The run has ended. This peer has no model in common with the others and keeps its own"
    elif peers == 1:
        text = "The run has ended"
    elif holders == peers and sees_all:
        text = "The run has ended and all peers hold the same model"
    else:
        known = "" if sees_all else " that this peer sees"
        text = f"The run has ended. {holders} of the {peers} peers{known} hold the same model as this one"
    if loss is not None:
        text += f"; loss {loss_text(loss)}"
    events.info("finished", text, loss=loss, agreed=outcome.is_common, holders=holders, peers=peers, sees_all=sees_all)

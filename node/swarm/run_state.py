"""Where a run stands, as one peer sees it: its round, its progress, its end and its members."""

import math
from collections.abc import Iterable, Mapping

from averaging.defence.reputations import Reputations
from node.swarm.announcement import Announcement
from node.swarm.census import count_swarm
from node.swarm.progress import Progress
from node.swarm.round_clock import RoundClock
from node.swarm.time_left import WorkLeft
from protocol.deadlines import MAX_SILENCE_S
from protocol.discovery.directory import Directory
from protocol.identity import PeerId
from protocol.run.choice import Candidate, choose
from protocol.run.control import Approved
from protocol.run.invitations import machine_of
from protocol.run.leases import MIN_CROWD
from protocol.run.ledger import num_used
from protocol.run.membership import Membership
from protocol.run.records import (
    NO_END,
    BootstrapRecord,
    EndNote,
    FullModelRecord,
    LedgerState,
    PeerRecord,
    SnapshotRef,
    SwarmCount,
    TrainerRecord,
    census_name,
    of_role,
    reads_data,
)
from protocol.run.run_end import total_rounds
from protocol.run.run_time import run_time
from protocol.run.sizes import exchange_plan
from protocol.wire.slots import Member

USUAL_LAG_PERIODS = 4
"""The training of one peer may need this many periods to reach another."""
FAR_BEHIND_FRACTION = 0.25
"""A peer that sits out rounds lags further, but seldom by this fraction of all training."""


class RunState:
    """What a training peer concludes from `facts`, the newest records and its own speed. It sends nothing, and writes no files.

    Args:
        member: this peer's own invitation and trust.
    """

    def __init__(
        self,
        membership: Membership,
        *,
        directory: Directory,
        reputations: Reputations,
        clock: RoundClock,
        member: Member,
        announcement: Announcement,
        progress: Progress,
    ) -> None:
        self.facts = membership.facts
        self.manifest = self.facts.manifest
        self.directory = directory
        self.reputations = reputations
        self.clock = clock
        self.member = member
        self.peer = announcement.peer
        self.unix_time = announcement.unix_time
        self.has_failing_exchanges = False
        """From the warning of node/rounds/uplink_warning.py until an exchange succeeds."""
        self.sites_done_fraction = 1.0
        """With a length in epochs of local data, that of the site with the fewest. Unlike the ledger, it falls when a site
        joins late, which then gets the full learning rate."""
        self._membership = membership
        self._announcement = announcement
        self._progress = progress

    @property
    def stage(self) -> int | None:
        """This peer's stage; None if it trains the full model."""
        return self._announcement.stage

    def own_part(self, checkpoint: Approved) -> SnapshotRef:
        """The part of this checkpoint that this peer trains."""
        return checkpoint.parts[self.stage or 0]

    def with_own_part(self, records: Mapping[PeerId, PeerRecord]) -> dict[PeerId, TrainerRecord]:
        """The given peers that have the same part of the model as this one."""
        return {peer: record for peer, record in of_role(TrainerRecord, records).items() if record.stage == self.stage}

    @property
    def replicas(self) -> dict[PeerId, TrainerRecord]:
        """The other peers that train this part now. So averaging, snapshots and joining need no code for stages."""
        return self.with_own_part(self.directory.trainers)

    @property
    def trusted_replicas(self) -> dict[PeerId, TrainerRecord]:
        """The `replicas` that may vouch for weights."""
        return self.with_own_part(self.directory.trusted_trainers)

    @property
    def tokens_per_s(self) -> float:
        """This peer's speed; 0 until it is measured."""
        return self._progress.tokens_per_s

    @property
    def round_s(self) -> float:
        """The length of this peer's current round."""
        return self.facts.times.length_s(self._progress.round)

    def round_of(self, trainers: Iterable[TrainerRecord]) -> int | None:
        """The present round of these trainers; None if there are none, or if no trusted source confirms their round."""
        time = run_time(self.facts.control, trainers, manifest=self.manifest, now_s=self.unix_time())
        return min(time.round, self.facts.total_rounds or time.round) if time.has_trainers else None

    def load_weights(self, ledger: LedgerState, end: EndNote = NO_END) -> None:
        """Call this when this peer has loaded other weights."""
        self.facts.load_weights(ledger, end)
        self.facts.read_ledgers(self.directory.ledger_records, own=self.directory.own_record)

    def load_snapshot(self, ref: SnapshotRef) -> None:
        """Like `load_weights`. The final model is finished, whatever its publisher has said."""
        self.load_weights(ref.ledger, ref.end)
        self.facts.has_finished_weights = self.facts.is_finished(ref)

    def ask_for_units(self, num_units: int) -> None:
        """Set `wanted_units` of this peer's next records."""
        self._announcement.wanted_units = num_units

    @property
    def follows_crowd(self) -> bool:
        """Whether an average counts as one with the whole swarm, so that this peer's ledger is about a period behind.

        In a crowd, a mark would need more periods to reach every slice of every peer than a ledger has room for, and public
        partners pass on none. The price is small there: if one peer vanishes, its last period may still count.
        """
        return self.stage is None and self.swarm.num_trainers >= MIN_CROWD and self.far_ahead is None

    @property
    def is_outpaced(self) -> bool:
        """Whether the run will end with the weights of other peers, unless this peer averages with them."""
        records = [record for record in self.directory.trusted_trainers.values() if not record.is_done]
        if not self.member.is_trusted:
            return bool(records)
        own = self.facts.training_in(self.facts.trained.state)
        others = (self.facts.training_in(record.ledger) for record in records if record.ledger is not None)
        return self.facts.cut_off.is_active and any(training > own for training in others)

    @property
    def must_rest(self) -> bool:
        """Whether a step would be useless now. The peer with the most training never rests, so the run still ends."""
        return self.has_failing_exchanges and self.is_outpaced

    @property
    def must_stand_by(self) -> bool:
        """Whether a recent census says so. After the end of the run, the peer joins again to get the final model."""
        census = self.directory.census if self.directory.has_recent_census else None
        return census is not None and census_name(self.peer) in census.standby and not self.facts.has_ended

    def is_far_behind(self, ledger: LedgerState) -> bool:
        """Whether this peer's weights lack much of the training in this ledger, and more than gossip explains."""
        return self._is_far_apart(behind=self.facts.trained.num_used, ahead=num_used(ledger, self.facts.ledger.units))

    def is_far_ahead_of(self, ledger: LedgerState) -> bool:
        """The reverse of `is_far_behind`."""
        return self._is_far_apart(behind=num_used(ledger, self.facts.ledger.units), ahead=self.facts.trained.num_used)

    def _is_far_apart(self, *, behind: int, ahead: int) -> bool:
        return ahead - behind > max(self._usual_lag_units(), FAR_BEHIND_FRACTION * ahead)

    def _usual_lag_units(self) -> float:
        period_tokens = self.swarm.tokens_per_s * exchange_plan(self.manifest).num_slices * self.round_s
        return USUAL_LAG_PERIODS * period_tokens / self.facts.ledger.unit_tokens + self.swarm.num_trainers

    def has_more_training(self, ledger: LedgerState, *, than: LedgerState) -> bool:
        """A work unit is marked before its first step, so marks without a step do not count."""
        return ledger.num_steps != than.num_steps and self.facts.training_in(ledger) > self.facts.training_in(than)

    def is_in_training(self, ledger: LedgerState) -> bool:
        """Whether there are `successors`."""
        return bool(self.successors(ledger))

    def successors(self, ledger: LedgerState) -> list[PeerId]:
        """The other trusted peers that continue this training by their recent records, and are not about to stop."""
        return [
            peer
            for peer, record in self.trusted_replicas.items()
            if not record.is_handing_over
            and self.continues(record, ledger)
            and self.directory.silence_s(record.machine) <= MAX_SILENCE_S
        ]

    def continues(self, trainer: TrainerRecord, ledger: LedgerState) -> bool:
        """Whether a trainer has as much training as this ledger. One that averages may lag as much as gossip explains."""
        if trainer.ledger is None:
            return False
        if not self.manifest.sync.partners or not self.has_more_training(ledger, than=trainer.ledger):
            return True
        num_slices = exchange_plan(self.manifest).num_slices
        first_round = trainer.round - USUAL_LAG_PERIODS * num_slices
        averages = any(note.outcome in ("averaged", "clipped") and note.round >= first_round for note in trainer.recent)
        lag = num_used(ledger, self.facts.ledger.units) - num_used(trainer.ledger, self.facts.ledger.units)
        return averages and trainer.exchanges_ok >= num_slices and lag <= self._usual_lag_units()

    @property
    def far_ahead(self) -> LedgerState | None:
        """The ledger of the trusted trainer with the most training, if this peer `is_far_behind` it; otherwise None."""
        records = self.trusted_replicas.values()
        ledgers = [record.ledger for record in records if record.ledger is not None]
        best = max(ledgers, key=lambda ledger: num_used(ledger, self.facts.ledger.units), default=None)
        return best if best is not None and self.is_far_behind(best) else None

    @property
    def has_finished_model(self) -> bool:
        """Whether the organiser, this peer or a trusted one has the model, or this peer's stage, with which the run ends."""
        if self.facts.has_ended:
            return True
        records = self.directory.trusted_trainers.values()
        if not (self.facts.has_finished_weights or any(record.end.is_finished for record in records)):
            return False  # this is much cheaper than the choice
        return choose(self._candidates(), self.facts.policy()).winner.is_finished

    def _candidates(self) -> list[Candidate]:
        """The weights of this peer and its trusted replicas."""
        records = self.trusted_replicas.values()
        others = (self.facts.unpublished(r.ledger, r.end, round=r.round) for r in records if r.ledger is not None)
        return [self.facts.own_candidate(self._progress.round), *others]

    def decide_finished(self, round: int) -> None:
        """Mark this peer's weights, which are of this round, as finished or not. They must not be in training.

        They are finished if the rounds have stopped, and they have the run's training. They stay so as long as
        the run has a finished model.
        """
        facts = self.facts
        if facts.has_finished_weights:
            is_finished = self.has_finished_model
        elif facts.trained.is_complete:
            is_finished = self.is_over(round)
        elif facts.control.final is not None:
            is_finished = facts.trained.num_used >= facts.control.final.num_units > 0
        else:  # only the run's time can be over
            is_finished = 0 < total_rounds(self.manifest, facts.control, 0) <= round and self.far_ahead is None
        facts.has_finished_weights = is_finished

    def is_over(self, round: int) -> bool:
        """Whether a peer that has done this many rounds trains no more (protocol/run/run_end.py)."""
        return 0 < self.facts.total_rounds <= round or self.has_finished_model

    @property
    def expected_rounds(self) -> float:
        """An estimate of the number of rounds of the whole run; infinite if it has no end, or no speed is known."""
        known = self.facts.total_rounds or math.inf
        if not self.facts.ledger.units.total or self.facts.data_end_round:
            return known
        if not (tokens_per_s := self.swarm.tokens_per_s):
            return known
        position = self._progress.round if self.clock.started_at_s is None else self.clock.position
        return min(known, self.facts.times.after(position, self.facts.ledger.tokens_left / tokens_per_s))

    @property
    def speed_fraction(self) -> float:
        """This peer's speed, divided by that of all trusted and verified peers; 1 until both are known."""
        own = self.tokens_per_s
        return own / (self.swarm.tokens_per_s or own) if own else 1.0

    @property
    def expected_tokens(self) -> float:
        """The tokens that this peer would train in the whole run; infinite if that has no end, or depends on a speed that is
        not known yet."""
        length = self.facts.control.length(self.manifest)
        if not (tokens_per_s := self.tokens_per_s):
            return (length.total_tokens if self.swarm.num_trainers <= 1 else 0) or math.inf
        run_s = self.facts.times.elapsed_s(self.facts.total_rounds or math.inf)
        return min(self.speed_fraction * (length.total_tokens or math.inf), tokens_per_s * run_s)

    @property
    def work_left(self) -> WorkLeft:
        """What is left of the run. This is known before this peer trains."""
        facts = self.facts
        round = run_time(
            facts.control, self.directory.trainers.values(), manifest=self.manifest, now_s=self.unix_time()
        ).round
        return WorkLeft(
            tokens=facts.ledger.tokens_left if facts.ledger.units.total else math.inf,
            limit_s=facts.times.between_s(max(round, self._progress.round), facts.total_rounds or math.inf),
            others_tokens_per_s=max(0.0, self.swarm.tokens_per_s - self.tokens_per_s),
        )

    @property
    def is_end_agreed(self) -> bool:
        """Whether the data is used up, and all trusted trainers list the same last round, so that it cannot change any more.

        The remaining rounds then end at once. The surveyors stand for the other buckets, because they see all proposals.
        """
        directory = self.directory
        if not self.facts.data_end_round:
            return False
        asked = {*directory.neighbours, *directory.surveyors}
        notes = [
            self.facts.note_if_current(record.end)
            for peer, record in directory.trusted_trainers.items()
            if peer in asked
        ]
        return all(note.data_end_round == self.facts.data_end_round for note in notes)

    def lowest_site_loss(self, own: float) -> float:
        """The lowest of the sites' losses on their local data. Weights that suit one site have not diverged."""
        notes = [record.site for record in of_role(FullModelRecord, self.directory.trusted_trainers).values()]
        others = [note.loss for note in notes if note is not None and note.loss is not None]
        return min([own, *others]) if math.isfinite(own) else own

    def is_trusted(self, peer: PeerId) -> bool:
        """Whether another peer is known to have a trusted invitation."""
        member = self._membership.member(peer)
        return member is not None and member.is_trusted

    @property
    def swarm(self) -> SwarmCount:
        """The size of the swarm, and the speed at which its ledger fills (node/swarm/census.py)."""
        directory = self.directory
        if directory.census is not None and not directory.sees_all:
            return directory.census.count
        others = count_swarm(directory.trainers.values(), self.reputations)
        if (self.member.is_trusted or self.reputations.is_verified(self.peer)) and reads_data(self.stage):
            # Our own record may not have our speed yet.
            return SwarmCount(
                num_trainers=others.num_trainers + 1, tokens_per_s=others.tokens_per_s + self.tokens_per_s
            )
        return others

    @property
    def num_other_machines(self) -> int:
        """For people: those that are online and not paused. In a large swarm, at least the trainers that the census counts."""
        records = self.directory.peers.values()
        machines = {record.machine for record in records if record.role != "bootstrap" and record.state != "paused"}
        num_seen = len(machines - {machine_of(self.peer, self._announcement.certificate)})
        if self.directory.sees_all or not self.directory.has_recent_census:
            return num_seen
        return max(num_seen, self.swarm.num_trainers - self.directory.layout.is_verified)

    @property
    def bootstrap_record(self) -> BootstrapRecord | None:
        """None while the bootstrap node is offline."""
        return of_role(BootstrapRecord, self.directory.peers).get(self.facts.bootstrap_node)

    @property
    def done_fraction(self) -> float | None:
        """How much of the run the swarm has now; None if it has no end. Unlike `planned_fraction_done`, it follows `finish`."""
        facts = self.facts
        if not (facts.total_rounds or facts.ledger.units.total):
            return None
        time_fraction = 0.0 if self.clock.started_at_s is None else self.time_fraction_of(facts.total_rounds)
        return min(1.0, max(facts.ledger.used_fraction, time_fraction))

    @property
    def planned_fraction_done(self) -> float:
        """The fraction of the run's planned length that is done; 0 if it has none."""
        return max(
            min(self.facts.ledger.used_fraction, self.sites_done_fraction),
            self.time_fraction_of(self.facts.planned_rounds or self.facts.data_end_round),
        )

    def time_fraction_of(self, num_rounds: int) -> float:
        """The time so far, divided by that of this many rounds; 0 for 0 rounds."""
        return (
            self.facts.times.elapsed_s(self.clock.position) / self.facts.times.elapsed_s(num_rounds)
            if num_rounds
            else 0.0
        )

"""Builds the status document (node/status/document.py) from the signed records of the peers.

Peers may publish false numbers. To limit the effect, the swarm's round is the one that half of the training peers have
reached. The swarm's held-out loss leaves out rounds far ahead of it, and losses far above that of a uniform guess
(ln vocab_size), which also cause a warning; a custom model has no such limit.
Public peers count for the round and the losses only if no trusted peer does. All
other numbers are shown as published, beside the name of the peer.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from statistics import fmean, median, median_low
from typing import NamedTuple

from averaging.defence.reputations import Reputations
from averaging.standby import RETURN_FRACTION, length_for_all
from node.status.attendance import count_attendance
from node.status.bottlenecks import swarm_bottlenecks
from node.status.credit import CreditSums
from node.status.document import (
    MAX_AMENDMENTS,
    MAX_EXCHANGES,
    MAX_NAMED_SITES,
    MAX_PEERS,
    MAX_WARNINGS,
    AmendmentStatus,
    Attendance,
    Curve,
    EndingStatus,
    ExchangeStatus,
    InvitationStatus,
    Notice,
    PeerState,
    PeerStatus,
    Reason,
    RunStatus,
    StatusDocument,
    SwarmBottleneck,
    SwarmStatus,
    display_name,
)
from node.status.ending import ending_status, has_final_model
from node.status.learning import learning_of
from node.status.machines import SeenMachine, lost_machines
from node.status.notices import (
    attendance_notice,
    divergence_notice,
    harm_notice,
    overfitting_notices,
    scaling_notices,
    standby_notice,
    unverified_notices,
    version_notices,
)
from node.status.pipeline import pipeline_status, stage_statuses
from node.status.reports import diverged_majority, invitation_statuses, trusted_reports, usual_lag_rounds
from node.status.revoked import RevokedPeers
from node.status.sites import ALL_SPENT, known_sites, site_results, wait_notice
from node.status.store import SeenExchange, SeenRecord, StatusStore
from node.swarm.amendment_list import describe_amendments
from node.swarm.census import count_swarm
from node.swarm.scaling import SwarmScaling, counted_speed, counted_trainers, fixed_length, swarm_scaling
from node.swarm.time_left import overhead_left_s
from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S, OVERDUE_S
from protocol.identity import PeerId
from protocol.run.loss_scale import guessing_loss
from protocol.run.records import FullModelRecord, PeerRecord, Standing, TrainerRecord, reads_data
from protocol.run.run_facts import RunFacts
from protocol.run.run_time import run_time
from protocol.run.sites import NOTABLE_SLOWDOWN, Sites
from protocol.run.sizes import exchange_plan
from protocol.version import VERSION

CLOCK_SKEW_S = 30.0
"""A larger difference between a peer's clock and ours causes a warning. Records take some seconds to arrive."""
SLOW_FRACTION = 0.5
"""A peer is slow if it has less than this fraction of the median speed in its stage."""
RECENT_FACTOR = 2
"""Reports of exchanges are ignored if they are further than this from the swarm's round, in multiples of `usual_lag_rounds`."""
_MEASURING_FACTOR = 2
"""This much later, all peers that measure the held-out loss of a round have usually reported it. In the same unit."""
_NAMED_INVITATIONS = 5
_LIVE_STATES = ("joining", "waiting", "training", "finishing", "spare")
_BEST_FIRST = ("alone", "averaged", "clipped", "timeout", "lost", "refused")
_PUBLISHED = [name for name in PeerStatus.model_fields if name in TrainerRecord.model_fields]

_SENTENCES: dict[Reason, str] = {
    "owner": "Its owner has paused it.",
    "schedule": "It is outside the hours that its owner has chosen.",
    "battery": "It waits until it is plugged in again.",
    "load": "It waits while other programs need the CPU or the memory.",
    "quota": "It has used the traffic that its owner allows in a month.",
    "disk": "The run needs more disk space than its owner allows.",
    "rate": "The run needs a faster connection than its owner allows.",
    "standby": "It stands by, because the run is too short for so many peers.",
    "silent": "It has stopped reporting. It may have lost its network connection or its power.",
    "refused": "A partner reports that it refused this peer's weights, because they differ too much or raise the loss.",
    "behind": "It is several rounds behind, and trains alone until it has caught up.",
    "connection": "Its last exchanges failed. Its connection or that of its partners is too slow or breaks.",
    "duty": "Its owner lets it compute {duty} % of the time.",
    "throttled": "Its owner limits its traffic, so it may have fewer partners.",
    "slow": "It computes less than half as fast as a typical peer.",
    "resting": "It rests between its steps, so that the model learns the data of all sites.",
    "held_up": "It waits for another site, because the model would forget that site's data.",
}


def swarm_status(
    store: StatusStore, facts: RunFacts, *, reputations: Reputations, curve: Curve, now_s: float, viewer: str = ""
) -> StatusDocument:
    """The status document at the Unix time `now_s`, without samples and instructions for joining.

    Revoked invitations and peers count in no figure (revoked.py).

    Args:
        viewer: the id of the node that has the store. If it is revoked, it hears no other node, so none is called silent.
    """
    return _DocumentBuilder(store, facts, reputations=reputations, now_s=max(now_s, 0.0), viewer=viewer).document(curve)


class _Listed(NamedTuple):
    """A machine with a recent record. A `PeerStatus` is slow to build, so only the first MAX_PEERS get one."""

    record: TrainerRecord
    state: PeerState
    age_s: float
    skew_s: float
    """How far its clock is ahead of ours."""
    stage_peers: Mapping[int, TrainerRecord]
    """Empty if it is gone."""


class _Losses(NamedTuple):
    """The losses in `SwarmStatus`."""

    train_loss: float | None
    heldout_loss: float | None = None
    heldout_round: int | None = None
    lowest_trusted_loss: float | None = None
    heldout_age_s: float | None = None
    heldout_accuracy: float | None = None


class _DocumentBuilder:
    """The swarm at one moment. Each part of the document has a method."""

    def __init__(
        self, store: StatusStore, facts: RunFacts, *, reputations: Reputations, now_s: float, viewer: str
    ) -> None:
        self._store = store
        self._facts = facts
        self._manifest = facts.manifest
        self._times = facts.times
        self._reputations = reputations
        self._now_s = now_s
        self._credit = CreditSums(store, facts)
        self._seen = self._credit.seen
        self._records = [seen.record for seen in self._seen]
        self._trainers = [record for record in self._records if isinstance(record, TrainerRecord)]
        self._machines = self._credit.machines
        self._revoked = RevokedPeers(store, facts)
        self._listed = _listed(self._machines.values(), now_s)
        if viewer in self._revoked:
            self._listed = [peer for peer in self._listed if peer.state != "silent"]
        self._present = [peer for peer in self._listed if peer.state in _LIVE_STATES and peer.record.role == "trainer"]
        self._live = [record for peer in self._present for record in peer.stage_peers.values() or [peer.record]]
        """The trainers on the present machines."""
        self._training = [record for record in self._live if record.state == "training"]
        # The last records of all peers count, so the page still shows the round of a run that is over or paused.
        self._time = run_time(facts.control, self._records, manifest=self._manifest, now_s=now_s)
        self._round = self._time.round
        if self._training and not self._time.has_trainers:  # public peers go on without the bootstrap node
            self._round = median_low(record.round for record in self._training)
        self._sites = Sites(known_sites(self._seen, facts, now_s=now_s), facts, round=self._round)
        self._usual_lag_rounds = usual_lag_rounds(self._times)
        # An untrained model guesses uniformly, with a loss of ln(vocab_size). A bad start may double it, but not more.
        # An overfitted model is confidently wrong, so an honest DPO loss can be far above that of guessing.
        self._max_loss = math.inf if self._manifest.dpo_beta else 2.0 * guessing_loss(self._manifest)

    def document(self, curve: Curve) -> StatusDocument:
        control = self._facts.control
        reports = trusted_reports(self._seen, control)
        run = self._run()
        swarm = self._swarm(diverged_majority(reports, times=self._times))
        invitations = invitation_statuses(
            (record.certificate.invitation for record in self._records if record.certificate),
            reports,
            num_harmful=Counter(record.invitation for record in self._records if self._standing(record) == "harmful"),
        )
        amendments = describe_amendments(self._manifest, control)[-MAX_AMENDMENTS:]
        sites = site_results(self._seen, self._facts, round=self._round, now_s=self._now_s)
        site_problems = [site.problem for site in sites[:MAX_NAMED_SITES] if site.problem]
        return StatusDocument(
            version=VERSION,
            generated_at_s=self._now_s,
            run=run,
            swarm=swarm,
            stages=stage_statuses(self._manifest, self._live),
            pipeline=pipeline_status(
                self._facts, [self._machines[peer.record.machine] for peer in self._present], self._records
            ),
            bottlenecks=self._bottlenecks(swarm),
            peers=self._peers(),
            exchanges=self._exchanges(),
            notices=(self._notices(swarm, invitations, curve) + site_problems)[:MAX_WARNINGS],
            warnings=self._warnings()[:MAX_WARNINGS],
            contributors=self._credit.contributors(),
            sites=[site.status for site in sites],
            invitations=self._revoked.added_to(invitations),
            amendments=[AmendmentStatus(from_round=first, text=text) for first, text in amendments],
            curve=curve,
            learning=learning_of(curve, run=run, swarm=swarm),
        )

    def _bottlenecks(self, swarm: SwarmStatus) -> list[SwarmBottleneck]:
        if swarm.attendance or swarm.ending or self._manifest.stages:
            return []
        online = {peer.record.peer for peer in self._listed if peer.state not in ("silent", "leaving")}
        live = [record for record in self._records if record.peer in online]
        return swarm_bottlenecks(live, self._facts, reputations=self._reputations, sites=self._sites)

    def _run(self) -> RunStatus:
        manifest = self._manifest
        return RunStatus(
            id=manifest.run_id,
            name=manifest.name,
            organiser=manifest.organiser,
            partners="all" if manifest.sync.requested_partners == "all" else str(exchange_plan(manifest).num_partners),
            data=manifest.data.kind if manifest.shard_index else "local",
            parameters=manifest.num_parameters,
            total_rounds=self._facts.total_rounds,
            epochs=self._facts.ledger.total_epochs(manifest),
            round_s=self._times.length_s(self._round),
            is_open=manifest.is_open and self._facts.control.admits_strangers,  # unless that was revoked
            is_custom=manifest.kind == "custom",
            has_dpo=bool(manifest.dpo_beta),
            unit=manifest.unit,
            has_loss=manifest.has_loss,
            evaluation_set=manifest.evaluation_set,
        )

    def _swarm(self, diverged: list[TrainerRecord]) -> SwarmStatus:
        ending = self._ending()
        progress = self._store.saved.progress
        round_left_s = None if ending else self._round_left_s()
        run_left_s = None if ending else self._run_left_s(round_left_s)
        losses = self._losses_of_diverged(diverged) if diverged else self._losses()
        totals = self._credit.totals()
        return SwarmStatus(
            peers=len(self._present),
            training=sum(peer.state == "training" for peer in self._present),
            paused=sum(peer.state == "paused" for peer in self._listed),
            attendance=self._attendance(),
            awaited_sites=[] if ending else [site.name for site in self._sites.awaited[:MAX_NAMED_SITES]],
            ending=ending,
            round=self._round,
            round_left_s=round_left_s,
            run_left_s=0.0 if self._facts.has_ended else run_left_s,
            done_fraction=progress.done_fraction(self._facts),
            epochs=progress.epochs(self._facts),
            tokens_per_s=self._tokens_per_s(),
            **dict(totals),
            exchanges_averaged=self._num_averaged(totals.exchanges_ok),
            **losses._asdict(),
            gradient_norm=self._gradient_norm(),
            has_diverged=bool(diverged),
        )

    def _num_averaged(self, num_reported: int) -> int:
        """Half of the reports. One machine may have more, because the reports of its revoked partners are removed."""
        return max([(num_reported + 1) // 2, *(machine.record.exchanges_ok for machine in self._machines.values())])

    def _attendance(self) -> Attendance | None:
        if not self._facts.awaits_peers:
            return None
        records = (peer.record for peer in self._listed if peer.state != "leaving" and peer.age_s <= OVERDUE_S)
        return count_attendance(
            records, min_peers=self._manifest.sync.min_peers, counts_paused=self._manifest.has_local_data
        )

    def _ending(self) -> EndingStatus | None:
        live = {record.peer for record in self._training}
        return ending_status(
            self._facts,
            live=self._training,
            gone=[record for record in self._trainers if record.peer not in live],
            has_organiser=any(peer.state == "serving" for peer in self._listed),
            round=self._round,
        )

    def _round_left_s(self) -> float | None:
        """Seconds until the current round ends; None while the run stands still."""
        if not self._time.is_running:
            return None
        position = self._time.position
        return round(self._times.between_s(position, math.floor(position) + 1), 3)

    def _run_left_s(self, round_left_s: float | None) -> float | None:
        """The time until the last round, or until the trusted and verified peers have trained the remaining tokens, and
        then for the ending."""
        ledger = self._facts.ledger
        left_s = []
        if total_rounds := self._facts.total_rounds:
            passed_s = 0.0 if round_left_s is None else self._times.length_s(self._round) - round_left_s
            left_s.append(max(0.0, self._times.between_s(self._round, total_rounds) - passed_s))
        speed = count_swarm(self._training, self._reputations).tokens_per_s
        if speed and ledger.units.total and not self._facts.data_end_round:
            left_s.append(ledger.tokens_left / speed)
        return min(left_s) + self._overhead_left_s() if left_s else None

    def _overhead_left_s(self) -> float:
        """The time that evaluations and the ending will still take, as the median over the trusted peers.

        Public peers are left out, because they could inflate it.
        """
        overheads_s = [
            overhead_left_s(self._facts, tokens_per_s=record.tokens_per_s, payload_s=record.payload_s)
            for record in self._training
            if record.is_trusted
        ]
        return median_low(overheads_s) if overheads_s else 0.0

    def _tokens_per_s(self) -> float:
        """The speed of the peers whose updates are used. In a run without audits, the speeds of public peers
        are only claims."""
        training = [record for record in self._training if record.ending is None]
        claimed = (record.tokens_per_s for record in training if self._standing(record) == "unaudited")
        return count_swarm(training, self._reputations).tokens_per_s + math.fsum(claimed)

    def _gradient_norm(self) -> float | None:
        """None until each part of the model has a peer that reports one."""
        num_stages = len(self._manifest.parts)
        records = _most_trusted(self._training)
        parts = [
            [
                record.gradient_norm
                for record in records
                if (record.stage or 0) == stage and record.gradient_norm is not None
            ]
            for stage in range(num_stages)
        ]
        return math.hypot(*map(median, parts)) if all(parts) else None

    def _losses(self) -> _Losses:
        """The held-out loss is that of the newest round that half of the peers have measured, or have had the time for.

        The mean over fewer peers would change too much while the others finish. But slower peers leave out some rounds.
        """
        counted = _most_trusted(self._training)
        train = [
            record.train_loss
            for record in counted
            if record.ending is None and record.train_loss is not None and record.train_loss <= self._max_loss
        ]
        train_loss = median(train) if train else None
        measured: defaultdict[int, list[SeenRecord]] = defaultdict(list)
        for seen in self._seen:
            for round, loss in seen.losses.items():
                if round <= self._round + 2 and loss <= self._max_loss:
                    measured[round].append(seen)
        if not measured:
            return _Losses(train_loss)
        last_due = self._round - _MEASURING_FACTOR * self._usual_lag_rounds
        num_measuring = sum(reads_data(record.stage) for record in counted)
        complete = [round for round, peers in measured.items() if 2 * len(peers) >= num_measuring or round <= last_due]
        newest = max(complete or measured)
        mean = fmean(seen.losses[newest] for seen in measured[newest])
        trusted = [seen.losses[newest] for seen in measured[newest] if seen.record.is_trusted]
        age_s = min(self._heldout_age_s(seen.record) for seen in measured[newest])
        records = (seen.record for seen in measured[newest] if isinstance(seen.record, TrainerRecord))
        accuracies = [record.heldout_accuracy for record in records if record.heldout_accuracy is not None]
        return _Losses(
            train_loss, mean, newest, min(trusted, default=None), age_s, fmean(accuracies) if accuracies else None
        )

    def _heldout_age_s(self, record: PeerRecord) -> float:
        seen = self._store.current[PeerId(record.peer)]
        return seen.age_s(record.measured_at_s if isinstance(record, TrainerRecord) else None, now_s=self._now_s)

    def _losses_of_diverged(self, diverged: list[TrainerRecord]) -> _Losses:
        """The losses of a diverged run, which `_losses` would leave out as false."""
        train = [record.train_loss for record in diverged if record.train_loss is not None]
        train_loss = median(train) if train and self._training else None
        heldout = [record.heldout_loss for record in diverged if record.heldout_loss is not None]
        if not heldout:
            return _Losses(train_loss)
        round = max(record.heldout_round or 0 for record in diverged)
        return _Losses(train_loss, median(heldout), round, heldout_age_s=min(map(self._heldout_age_s, diverged)))

    def _peers(self) -> list[PeerStatus]:
        """Each peer with the reason why it is paused, slow or refused, by its own record and those of its partners."""
        shown = self._listed[:MAX_PEERS]
        refused = self._refused_peers()
        typical = _median_speeds(peer.record for peer in shown if peer.state == "training")
        statuses = []
        for peer in shown:
            record = peer.record
            reason: Reason | None = "silent" if peer.state == "silent" else record.pause_reason
            if peer.state == "leaving" and reason != "quota":  # only that pause is also a reason to leave
                reason = None
            if peer.state == "training":
                reason = self._exchange_problem(record, refused) or self._site_wait(record)
                reason = reason or _slowness(record, typical.get(record.stage, 0.0))
            statuses.append(self._peer_status(peer, reason))
        return statuses + self._revoked.statuses(now_s=self._now_s, limit=MAX_PEERS - len(statuses))

    def _peer_status(self, peer: _Listed, reason: Reason | None) -> PeerStatus:
        record = peer.record
        seen = self._machines[record.machine]
        standing = self._standing(record)
        why = "" if reason is None else _SENTENCES[reason].format(duty=record.duty)
        if reason == "slow" and standing in ("trusted", "verified"):
            why += " Its work still counts."
        fields = {name: getattr(record, name) for name in _PUBLISHED}
        fields |= {
            "state": peer.state,
            "stages": list(peer.stage_peers),
            "tokens_per_s": record.tokens_per_s if peer.state in ("joining", "training") else 0.0,
            "has_final_model": not self._manifest.stages and has_final_model(record, self._facts),
            "train_loss_age_s": seen.age_s(record.trained_at_s, now_s=self._now_s),
            "heldout_age_s": seen.age_s(record.measured_at_s, now_s=self._now_s),
        }
        return PeerStatus(**fields, age_s=peer.age_s, reason=reason, why=why, standing=standing)

    def _standing(self, record: PeerRecord) -> Standing:
        return self._reputations.shown_standing(record.peer, is_trusted=record.is_trusted)

    def _site_wait(self, record: TrainerRecord) -> Reason | None:
        note = record.site if isinstance(record, FullModelRecord) else None
        return "held_up" if note is not None and self._sites.awaited_by(note) else None

    def _was_verified(self, record: TrainerRecord) -> bool:
        seen = self._store.current.get(PeerId(record.peer))
        return seen is not None and seen.was_verified

    def _refused_peers(self) -> set[str]:
        """The peers that a partner has refused in the newest round for which their partners report an exchange."""
        window = RECENT_FACTOR * self._usual_lag_rounds
        notes = [note for record in self._trainers for note in record.recent if abs(note.round - self._round) <= window]
        notes.sort(key=lambda note: (note.round, note.outcome == "refused"))
        newest = {note.partner: note.outcome for note in notes}
        return {self._machine_of(peer) for peer, outcome in newest.items() if peer and outcome == "refused"}

    def _machine_of(self, peer: str) -> str:
        seen = self._store.latest.get(PeerId(peer))
        return peer if seen is None else seen.record.machine

    def _exchange_problem(self, record: TrainerRecord, refused: set[str]) -> Reason | None:
        if record.peer in refused:
            return "refused"
        if self._round - record.round > self._usual_lag_rounds:
            return "behind"
        if len(record.recent) >= 2 and all(note.outcome in ("timeout", "lost") for note in record.recent[-2:]):
            return "connection"
        return None

    def _exchanges(self) -> list[ExchangeStatus]:
        """Both partners report each exchange. It is listed once, with the worse outcome."""
        once: dict[tuple[int, frozenset[str | None]], SeenExchange] = {}
        for exchange in reversed(self._store.exchanges):
            note = exchange.note
            key = note.round, frozenset((exchange.peer, note.partner))
            if key not in once or _BEST_FIRST.index(note.outcome) > _BEST_FIRST.index(once[key].note.outcome):
                once[key] = exchange
        return [
            ExchangeStatus(
                peer=self._machine_of(peer),
                name=_name_of(peer, self._store.latest),
                partner=note.partner and self._machine_of(note.partner),
                partner_name=_name_of(PeerId(note.partner), self._store.latest) if note.partner else "",
                round=note.round,
                outcome=note.outcome,
                seconds=note.seconds,
                age_s=max(self._now_s - seen_at_s, 0.0),
            )
            for peer, note, seen_at_s in list(once.values())[:MAX_EXCHANGES]
        ]

    def _notices(self, swarm: SwarmStatus, invitations: list[InvitationStatus], curve: Curve) -> list[Notice]:
        manifest = self._manifest
        control = self._facts.control
        has_others = swarm.peers > 1 or swarm.exchanges_ok > 0
        found = [divergence_notice(manifest, has_others=has_others)] if swarm.has_diverged else []
        if swarm.attendance is not None:
            found.append(attendance_notice(swarm.attendance))
        elif swarm.ending is None and not 0 < self._facts.total_rounds <= self._round:
            found += self._site_waits() + [ALL_SPENT] * self._sites.are_all_spent
            harmful = [status for status in invitations if status.is_harmful or status.num_harmful_peers]
            found += map(harm_notice, harmful[:_NAMED_INVITATIONS])
            if not swarm.has_diverged:
                found += overfitting_notices(manifest, curve, max_round=self._round + 2)
            if scaling := swarm_scaling(self._training, self._facts, reputations=self._reputations):
                found += self._standby_notices(scaling) + scaling_notices(scaling, manifest=manifest, control=control)
            if (unverified_s := self._unverified_s()) is not None:
                total_tokens = control.length(manifest).total_tokens
                found += unverified_notices(manifest, unverified_s=unverified_s, total_tokens=total_tokens)
        return found + version_notices(control.min_version, [peer.record for peer in self._listed])

    def _standby_notices(self, swarm: SwarmScaling) -> list[Notice]:
        paused = [
            peer.record for peer in self._listed if peer.state == "paused" and peer.record.pause_reason == "standby"
        ]
        if (length := fixed_length(self._facts, swarm)) is None:
            return []
        if not length.lone_tokens:
            paused = [record for record in paused if record.tokens_per_s < RETURN_FRACTION * max(swarm.speeds)]
        standing_by = {PeerId(r.peer): r.tokens_per_s for r in paused if r.is_trusted or self._was_verified(r)}
        if not standing_by:
            return []
        trainers = counted_trainers(self._training, self._reputations)
        speeds = standing_by | {PeerId(r.peer): counted_speed(r, self._reputations) for r in trainers}
        enough = length_for_all(speeds, standing_by=standing_by, length=length)
        return [standby_notice(len(standing_by), enough=enough)]

    def _site_waits(self) -> list[Notice]:
        """The waits count from the beginning of the round, so that their ends do not move during it."""
        began_s = self._now_s - self._times.between_s(min(self._round, self._time.position), self._time.position)
        return [wait_notice(site, self._sites, now_s=began_s) for site in self._sites.awaited[:MAX_NAMED_SITES]]

    def _unverified_s(self) -> float | None:
        """The run's time since the last trusted or verified peer stopped; None if such a peer trains, or no peer does."""
        if not self._training or any(self._standing(record) in ("trusted", "verified") for record in self._training):
            return None
        present = {record.peer for record in self._training}
        stopped = (record for record in self._trainers if record.peer not in present)
        last_round = max(
            (record.round for record in stopped if record.is_trusted or self._was_verified(record)), default=0
        )
        return self._times.between_s(min(last_round, self._round), self._round)

    def _warnings(self) -> list[str]:
        found = []
        if (problem := self._store.problem) is not None:
            found.append(f"The status history cannot be written ({problem}); check the disk. Training continues.")
        for peer in self._listed:
            if peer.state != "silent" or self._store.has_watched_long_enough(self._now_s):
                found += self._peer_warnings(peer)
        return found

    def _peer_warnings(self, peer: _Listed) -> list[str]:
        record = peer.record
        name = display_name(record.name, record.peer)
        if peer.state == "silent":
            return [
                f"{name} has been silent for {peer.age_s:.0f} s. It may have lost its network connection or its power."
            ]
        if peer.state == "leaving":
            return []
        found = []
        if abs(peer.skew_s) > CLOCK_SKEW_S:
            direction = "ahead of" if peer.skew_s > 0 else "behind"
            found.append(f"The clock of {name} is {abs(peer.skew_s):.0f} s {direction} ours; set it by network time.")
        if record.has_diverged:
            found.append(f"{name} reports that its training has diverged.")
        elif record.heldout_loss is not None and record.heldout_loss > self._max_loss:
            found.append(
                f"{name} reports a loss of {record.heldout_loss:.3g}, which is worse than guessing. "
                "It is left out of the curve."
            )
        lag = self._round - record.round
        if peer.state == "training" and lag > self._usual_lag_rounds:
            found.append(f"{name} is {lag} rounds behind the swarm and trains alone until it has caught up.")
        return found


def _listed(seen: Collection[SeenMachine], now_s: float) -> list[_Listed]:
    """The peers to list, sorted by state: training ones first, silent ones last. Within a state, later rounds first."""
    lost = lost_machines(seen, now_s=now_s)
    shown = []
    for machine in seen:
        record = machine.record
        age_s = max(now_s - machine.seen_at_s, 0.0)
        is_gone = age_s > GONE_AFTER_S or record.peer in lost
        state: PeerState = "silent" if is_gone and record.state != "leaving" else record.state
        if (record.role, state) == ("trainer", "serving"):
            state = "spare"
        if state == "training" and record.ending is not None:
            state = "finishing"
        if age_s <= FORGET_AFTER_S:
            stage_peers = {} if state in ("silent", "leaving") else machine.stage_peers
            shown.append(_Listed(record, state, age_s, record.sent_at_s - machine.seen_at_s, stage_peers))
    order = ("training", "finishing", "waiting", "joining", "spare", "paused", "serving", "leaving", "silent")
    shown.sort(key=lambda peer: (order.index(peer.state), -peer.record.round, -peer.record.tokens, peer.record.peer))
    return shown


def _most_trusted(records: list[TrainerRecord]) -> list[TrainerRecord]:
    """The trusted peers, or all peers if none is trusted. A stranger can create any number of public peers."""
    return [record for record in records if record.is_trusted] or records


def _name_of(peer: PeerId, latest: Mapping[PeerId, SeenRecord]) -> str:
    return display_name(seen.record.name, seen.record.machine) if (seen := latest.get(peer)) else display_name("", peer)


def _median_speeds(training: Iterable[TrainerRecord]) -> dict[int | None, float]:
    """Tokens per second by stage."""
    speeds: defaultdict[int | None, list[float]] = defaultdict(list)
    for record in training:
        if record.tokens_per_s:
            speeds[record.stage].append(record.tokens_per_s)
    return {stage: median(values) for stage, values in speeds.items()}


def _slowness(record: TrainerRecord, typical_tokens_per_s: float) -> Reason | None:
    site = record.site if isinstance(record, FullModelRecord) else None
    if site is not None and record.tokens and NOTABLE_SLOWDOWN * record.tokens_per_s < site.tokens_per_s:
        return "resting"
    if record.duty < 100:
        return "duty"
    if 0.0 < record.tokens_per_s < SLOW_FRACTION * typical_tokens_per_s:
        return "slow"
    return "throttled" if record.is_throttled else None

"""The one table of what a node knows about public peers: whether their updates count, and when to audit them.

A public peer counts while its newest verdict is `verified`. Audits (node/audits/) and the bound on steady harm
(steady_harm.py) produce the verdicts, and every verdict expires. Nodes publish their own verdicts in their signed records.
Those of trusted nodes hold for all peers, and the census passes them on.
Those of a public peer hold only for that peer, because false identities could
otherwise verify each other, or vote honest peers out (a Sybil attack).

Each audit gives *evidence*: the log of the odds that the peer has trained. It is added up until it reaches one of two
limits (a sequential probability ratio test, Wald 1945).

There are no bans, because an attacker would return with a new key. Instead, each harmful peer doubles the evidence that
further peers of its invitation need. A peer whose exchanges fail is a candidate in fewer rounds.
"""

import hashlib
import random
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass

from pydantic import TypeAdapter

from averaging.config import DEFAULT_CONFIG, ReputationConfig
from protocol.deadlines import NOTICE_S
from protocol.helpers.bounded_table import BoundedTable, Priority, Rank
from protocol.identity import Identity, PeerId
from protocol.run.membership import Membership, why_no_audits
from protocol.run.records import (
    MAX_VERDICTS,
    AuditVerdict,
    CensusRecord,
    PeerRecord,
    Standing,
    VerdictKind,
    VerdictList,
    WeightsRecord,
)
from protocol.run.sizes import exchange_plan

_LATE_RENEWAL_FACTOR = 2.0
"""A peer is still shown as verified this long after its verdict has expired."""


@dataclass(frozen=True, slots=True)
class _SharedVerdict:
    """The verdict of a trusted node, with that node's id and the key of its invitation."""

    verdict: AuditVerdict
    signer: str
    invitation: str
    passed_on_by: tuple[str, ...] = ()
    """The signer and the invitation of the census that brought this verdict. That signer could have invented it."""

    def is_revoked(self, revoked: set[str]) -> bool:
        return not revoked.isdisjoint((self.signer, self.invitation, *self.passed_on_by))


@dataclass(slots=True, kw_only=True)
class _Reputation:
    """What is known about one public peer."""

    invitation: str = ""
    shared: _SharedVerdict | None = None
    own: AuditVerdict | None = None
    about_us: AuditVerdict | None = None
    """The public peer's verdict on this node."""
    evidence: float = 0.0
    min_tokens_per_s: float | None = None
    """The lowest speed among the claims that gave the evidence. Otherwise small true claims and one lucky false
    one could prove any speed."""
    num_missed_proofs: int = 0
    """Since the last verdict. After one, the next pass holds no longer than a first one."""
    chance: float | None = None
    """The peer's chance of being a candidate in a round; None before the first exchange."""


_SAVED = TypeAdapter(tuple[float, dict[str, _Reputation]])


class Reputations:
    """One node's table. All `peer` arguments are public peers."""

    def __init__(
        self,
        membership: Membership,
        *,
        identity: Identity,
        is_trusted: bool,
        unix_time: Callable[[], float],
        config: ReputationConfig = DEFAULT_CONFIG.defence.reputation,
    ) -> None:
        self.is_trusted = is_trusted
        self.num_changes = 0
        """Grows with each new verdict."""
        self._membership = membership
        self._identity = identity
        self._secret = identity.sign("audit-time", b"")
        self._unix_time = unix_time
        self._config = config
        self._planned_period_s = exchange_plan(membership.facts.manifest).planned_period_s
        self._is_audited = not why_no_audits(membership.facts.manifest)
        self._table = BoundedTable[str, _Reputation](priority_of=self._priority)
        self._training_seen_at_s = 0.0
        """See `note_training`."""
        self._num_published = 0

    def standing(self, record: PeerRecord) -> Standing:
        """What all peers agree on about the peer of this record."""
        if record.is_trusted:
            return "trusted"
        if (verdict := self._if_valid(self._shared(record.peer))) is not None:
            return verdict.kind
        return "pending" if self._is_audited else "unaudited"

    def shown_standing(self, peer: str, *, is_trusted: bool) -> Standing:
        """Like `standing`, for people. It does not return to pending between a verdict and the next audit."""
        if is_trusted:
            return "trusted"
        if (last := self._shared(peer)) is None or (last.kind == "harmful" and self._if_valid(last) is None):
            return "pending" if self._is_audited else "unaudited"
        is_overdue = self._unix_time() > last.expires_at_s + _LATE_RENEWAL_FACTOR * self._planned_period_s
        return "pending" if last.kind == "verified" and is_overdue else last.kind

    def is_lately_verified(self, peer: str) -> bool:
        """Like `is_verified`, but it does not change while a renewal is a little late."""
        return self.shown_standing(peer, is_trusted=False) == "verified"

    def last_verdict(self, peer: str) -> VerdictKind | None:
        """The last verdict of a trusted node. It may have expired."""
        return None if (last := self._shared(peer)) is None else last.kind

    def was_verified_at_last_training(self, peer: str) -> bool:
        """Like `is_verified`, at the time of the last `note_training`."""
        last = self._shared(peer)
        return last is not None and last.kind == "verified" and self._training_seen_at_s < last.expires_at_s

    def note_training(self) -> None:
        """Note that this node sees peers train now, or has just verified one. At other times, they cannot renew a pass."""
        self._training_seen_at_s = self._unix_time()

    def forget_former_peers(self, *, present: Container[str]) -> None:
        """Forget the other peers whose verdicts had expired at the last `note_training`."""
        for peer, entry in list(self._table.items()):
            verdicts = filter(None, (self._shared(peer), entry.own, entry.about_us))
            if peer not in present and all(verdict.expires_at_s <= self._training_seen_at_s for verdict in verdicts):
                del self._table[peer]

    def is_verified(self, peer: str) -> bool:
        """Whether a trusted node has verified this peer."""
        return self._is_passed(self._shared(peer))

    def rank(self, peer: str, *, is_trusted: bool) -> int:
        """0 for a trusted peer, 1 if `is_verified`, else 2."""
        return 0 if is_trusted else 1 if self.is_verified(peer) else 2

    def uses_updates_of(self, peer: str) -> bool:
        """Whether this node uses the peer's updates."""
        return self._is_enough(self._verdict(peer), peer)

    def is_used_by(self, peer: str) -> bool:
        """Whether the peer uses this node's updates, as far as we know."""
        own = self._identity.peer_id
        return self.is_trusted or self._is_enough(self._decisive(self._shared(own), self._of(peer).about_us), own)

    def max_tokens_since(self, peer: str, since_s: float) -> float:
        """The most tokens that are believed of this peer from a Unix time until now, or until its pass has expired."""
        if (verdict := self._verdict(peer)) is None or verdict.kind != "verified":
            return 0.0
        seconds = min(self._unix_time(), verdict.expires_at_s) - since_s
        return self._config.speed_margin * verdict.tokens_per_s * max(seconds, 0.0)

    def max_tokens_per_s(self, peer: str) -> float:
        """The highest speed that is believed of this peer; 0 unless it is verified."""
        return self._config.speed_margin * self.audited_tokens_per_s(peer)

    def audited_tokens_per_s(self, peer: str) -> float:
        """The speed that the peer's last audit has shown; 0 unless it is verified."""
        verdict = self._verdict(peer)
        return verdict.tokens_per_s if verdict and self._is_passed(verdict) else 0.0

    def is_audit_due(self, peer: str) -> bool:
        """A verified peer is audited again at a secret time. A public node leaves that to trusted ones while it can."""
        if (verdict := self._if_valid(self._verdict(peer))) is None:
            return True
        if verdict.kind == "undelivered":
            return verdict != self._of(peer).own  # our connection to it may be better
        fraction = self._config.renewal_fraction
        if self.is_trusted or verdict is self._of(peer).own:
            draw = hashlib.blake2b(f"{peer} {verdict.made_at_s}".encode(), key=self._secret, digest_size=4).digest()
            fraction *= int.from_bytes(draw) / 2**32
        return verdict.kind == "verified" and self._unix_time() >= verdict.made_at_s + fraction * verdict.lasts_s

    def is_renewal_late(self, peer: str) -> bool:
        """Whether the time in which a verified peer should be audited again has passed."""
        last = self._verdict(peer)
        return last is not None and self._unix_time() >= last.made_at_s + self._config.renewal_fraction * last.lasts_s

    def evidence(self, peer: str) -> float:
        """The sum of the audits since our last verdict on this peer."""
        return self._of(peer).evidence

    def count_audit(self, peer: str, evidence: float, *, tokens_per_s: float, min_pass_s: float) -> None:
        """Add the result of an audit.

        Args:
            tokens_per_s: the speed that the audited claim shows.
            min_pass_s: a pass must hold at least this long, so that the next audit can come in time.
        """
        entry, config = self._entry(peer), self._config
        entry.evidence += evidence
        tokens_per_s = entry.min_tokens_per_s = min(tokens_per_s, entry.min_tokens_per_s or tokens_per_s)
        num_doublings = 0 if self.uses_updates_of(peer) else self._num_doublings(peer)
        if entry.evidence <= -config.evidence_to_fail:
            self._fail(peer, "untrained")
        elif entry.evidence >= config.evidence_to_pass * 2**num_doublings:
            lasts_s = config.first_pass_factor * self._planned_period_s
            if (last := self._verdict(peer)) is not None and last.kind == "verified" and not entry.num_missed_proofs:
                lasts_s = last.lasts_s + min(2.0 * max(self._unix_time() - last.made_at_s, 0.0), last.lasts_s)
            lasts_s = max(min(lasts_s, config.max_pass_factor * self._planned_period_s), min_pass_s)
            self._decide(peer, "verified", lasts_s=lasts_s, tokens_per_s=tokens_per_s)

    def count_missing_proof(self, peer: str) -> None:
        """Note that the peer has not delivered what it had committed to. Otherwise it could choose what is audited."""
        entry, config = self._entry(peer), self._config
        entry.num_missed_proofs += 1
        if self.uses_updates_of(peer) and entry.num_missed_proofs < config.max_missed_proofs:
            entry.evidence = min(entry.evidence, -config.evidence_of_missing_proof)
            return
        entry.evidence -= config.evidence_of_missing_proof
        if entry.evidence <= -config.evidence_to_fail:
            self._fail(peer, "undelivered")

    def condemn(self, peer: str) -> None:
        """Note that the peer's updates have exceeded the bound on steady harm."""
        self._decide(peer, "harmful", lasts_s=self._config.harmful_factor * self._planned_period_s)

    def count_exchange(self, peer: str, *, has_succeeded: bool) -> None:
        """Raise or lower the peer's chance to be a candidate."""
        config = self._config
        factor = config.success_factor if has_succeeded else config.failure_factor
        self._entry(peer).chance = min(max(factor * self._chance(peer), config.min_chance), config.max_chance)

    def draw(self, peers: Iterable[PeerId], *, round: int) -> list[PeerId]:
        """A secret random choice of the candidates of a round. All, if none is drawn."""
        if not (ordered := sorted(peers)):
            return []
        dice = random.Random(self._identity.sign("public-candidates", b"%d" % round))
        return [peer for peer in ordered if dice.random() < self._chance(peer)] or ordered

    def read(self, records: Iterable[WeightsRecord]) -> None:
        """Take over the verdicts in these records of members, and forget those of revoked nodes."""
        revoked = set(self._membership.facts.control.revoked)
        for entry in self._table.values() if revoked else ():
            if entry.shared is not None and entry.shared.is_revoked(revoked):
                entry.shared = None
                self.num_changes += 1
        for record in records:
            if {record.peer, record.invitation} & revoked:  # the directory keeps its last record for a while
                continue
            for verdict in record.verdicts:
                if record.is_trusted:
                    self._share(_SharedVerdict(verdict, record.peer, record.invitation))
                elif verdict.peer == self._identity.peer_id:
                    self._entry(record.peer).about_us = verdict

    def read_census(self, census: CensusRecord) -> None:
        """Take over the verdicts that a census passes on."""
        for listed in census.verdicts:
            if self._membership.facts.revoked.isdisjoint((listed.auditor, listed.invitation)):
                for verdict in listed.verdicts:
                    shared = _SharedVerdict(
                        verdict, listed.auditor, listed.invitation, (census.peer, census.invitation)
                    )
                    self._share(shared)

    def by_urgency(self, peers: Iterable[str], *, seed: int) -> list[str]:
        """The given peers on which a trusted node has a valid verdict. Verified and harmful ones come first, in a
        random order, because any number of keys can fail an audit."""
        judged = [peer for peer in peers if self._if_valid(self._shared(peer)) is not None]
        random.Random(seed).shuffle(judged)
        return sorted(judged, key=lambda peer: not self._is_worth_keeping(peer))

    def verdicts_on(self, peers: Iterable[str]) -> list[VerdictList]:
        """The verdicts of trusted nodes on these peers, for a census."""
        lists: dict[tuple[str, str], list[AuditVerdict]] = {}
        for shared in filter(None, (self._of(peer).shared for peer in peers)):
            lists.setdefault((shared.signer, shared.invitation or shared.signer), []).append(shared.verdict)
        return [
            VerdictList(auditor=auditor, invitation=invitation, verdicts=verdicts)
            for (auditor, invitation), verdicts in lists.items()
        ]

    def next_to_publish(self) -> list[AuditVerdict]:
        """Some of our own valid verdicts, for the next record."""
        valid = [entry.own for entry in self._table.values() if entry.own is not None and self._if_valid(entry.own)]
        valid.sort(key=lambda verdict: -verdict.made_at_s)
        # A new verdict is in every record at first. Each record also has some of the older ones.
        news = [verdict for verdict in valid[: MAX_VERDICTS - 1] if self._unix_time() < verdict.made_at_s + NOTICE_S]
        older = valid[len(news) :]
        first = self._num_published % max(len(older), 1)
        chosen = [*older[first:], *older[:first]][: MAX_VERDICTS - len(news)]
        self._num_published += len(chosen)
        return [*news, *chosen]

    def to_json(self) -> bytes:
        """The table, for the next session."""
        return _SAVED.dump_json((self._training_seen_at_s, dict(self._table)))

    def load_json(self, data: bytes) -> None:
        """Restore the result of `to_json`. Raises ValueError if it is damaged."""
        self._training_seen_at_s, entries = _SAVED.validate_json(data)
        self._table.update(entries)

    def _fail(self, peer: str, kind: VerdictKind) -> None:
        """The wait for the next audit doubles with each failure, so that idle peers cost little time."""
        lasts_s = self._planned_period_s
        if (last := self._verdict(peer)) is not None and last.kind != "verified":
            lasts_s = min(2.0 * last.lasts_s, self._config.max_failure_factor * self._planned_period_s)
        self._decide(peer, kind, lasts_s=lasts_s)

    def _decide(self, peer: str, kind: VerdictKind, *, lasts_s: float, tokens_per_s: float = 0.0) -> None:
        verdict = AuditVerdict(
            peer=peer,
            kind=kind,
            made_at_s=self._unix_time(),
            lasts_s=lasts_s,
            tokens_per_s=tokens_per_s,
        )
        entry = self._entry(peer)
        entry.evidence = 0.0
        entry.min_tokens_per_s = None
        entry.num_missed_proofs = 0
        entry.own = self._decisive(verdict, entry.own)
        self.num_changes += 1
        if kind == "verified":
            self.note_training()
        if self.is_trusted:
            self._share(_SharedVerdict(verdict, self._identity.peer_id, ""))

    def _share(self, new: _SharedVerdict) -> None:
        entry = self._entry(new.verdict.peer)
        if entry.shared is None or self._decisive(entry.shared.verdict, new.verdict) is not entry.shared.verdict:
            entry.shared = new
            entry.num_missed_proofs = 0
            self.num_changes += 1

    def _decisive(self, *verdicts: AuditVerdict | None) -> AuditVerdict | None:
        """A valid `harmful`, or else the newest verdict. Of equally new ones, a failure counts, and then the first."""

        def weight(verdict: AuditVerdict) -> tuple[bool, float, bool]:
            is_harmful = verdict.kind == "harmful" and self._if_valid(verdict) is not None
            return is_harmful, verdict.made_at_s, verdict.kind != "verified"

        return max(filter(None, verdicts), key=weight, default=None)

    def _verdict(self, peer: str) -> AuditVerdict | None:
        return self._decisive(self._shared(peer), self._of(peer).own)

    def _shared(self, peer: str) -> AuditVerdict | None:
        shared = self._of(peer).shared
        return None if shared is None else shared.verdict

    def _if_valid(self, verdict: AuditVerdict | None) -> AuditVerdict | None:
        return verdict if verdict is not None and self._unix_time() < verdict.expires_at_s else None

    def _is_passed(self, verdict: AuditVerdict | None) -> bool:
        valid = self._if_valid(verdict)
        return valid is not None and valid.kind == "verified"

    def _is_enough(self, verdict: AuditVerdict | None, peer: str) -> bool:
        """Without audits, keys cost nothing. So a few harmful peers then shut out their whole invitation."""
        if self._is_audited:
            return self._is_passed(verdict)
        return self._if_valid(verdict) is None and self._num_with("harmful", peer) < self._config.max_unaudited_harmful

    def _num_doublings(self, peer: str) -> int:
        num_excused = self._num_with("verified", peer) // self._config.verified_per_excused
        return min(max(self._num_with("harmful", peer) - num_excused, 0), self._config.max_doublings)

    def _num_with(self, kind: VerdictKind, peer: str) -> int:
        """The valid verdicts of this kind in the peer's invitation."""
        invitation = self._invitation_of(peer)
        verdicts = (self._verdict(other) for other, entry in self._table.items() if entry.invitation == invitation)
        return sum(verdict.kind == kind for verdict in filter(None, map(self._if_valid, verdicts)))

    def _chance(self, peer: str) -> float:
        return self._of(peer).chance or self._config.first_chance

    def _invitation_of(self, peer: str) -> str:
        member = self._membership.member(PeerId(peer))
        return self._of(peer).invitation if member is None else member.invitation

    def _of(self, peer: str) -> _Reputation:
        return self._table.get(peer) or _Reputation()

    def _entry(self, peer: str) -> _Reputation:
        """Like `_of`, for a change."""
        entry = self._of(peer)
        entry.invitation = self._invitation_of(peer)
        self._table[peer] = entry
        return entry

    def _priority(self, peer: str, entry: _Reputation) -> Priority:
        """A harmful peer ranks like a verified one, or it could make us forget its verdict."""
        if self._is_worth_keeping(peer):
            return Priority(Rank.VERIFIED, peer)
        return Priority(self._membership.priority(PeerId(peer)).rank, entry.invitation)

    def _is_worth_keeping(self, peer: str) -> bool:
        verdict = self._if_valid(self._verdict(peer))
        return verdict is not None and verdict.kind in ("verified", "harmful")

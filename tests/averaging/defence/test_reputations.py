"""Verdicts on public peers: how they are reached, how long they hold, and for which nodes."""

import pytest

from averaging.config import DEFAULT_CONFIG
from averaging.defence.reputations import Reputations
from protocol.identity import Identity, PeerId
from protocol.run.control import pack_control
from protocol.run.membership import Membership
from protocol.run.records import MAX_VERDICTS, TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan
from tests.protocol.samples import ORGANISER, SENT_AT_S, identity, manifest, record, ticket

CONFIG = DEFAULT_CONFIG.defence.reputation
PERIOD_S = exchange_plan(manifest()).planned_period_s
FIRST_PASS_S = CONFIG.first_pass_factor * PERIOD_S


class Tables:
    """The tables of several nodes, which have one clock and know the same members."""

    def __init__(self, *, is_audited: bool = True) -> None:
        self.now_s = SENT_AT_S
        data = manifest().data.model_dump() | ({} if is_audited else {"train_tokens": 1000})
        self.membership = Membership(RunFacts(manifest(ORGANISER, data=data)), unix_time=lambda: self.now_s)
        self.records: dict[str, TrainerRecord] = {}
        self._keys: dict[Reputations, Identity] = {}

    def peer(self, invitation: str = "forum") -> PeerId:
        """A new member. Only the invitation "friends" is trusted."""
        return self._admit(invitation).peer_id

    def node(self, invitation: str = "friends") -> Reputations:
        """The table of a new member."""
        key = self._admit(invitation)
        table = Reputations(
            self.membership, identity=key, is_trusted=invitation == "friends", unix_time=lambda: self.now_s
        )
        self._keys[table] = key
        return table

    def id_of(self, table: Reputations) -> PeerId:
        return self._keys[table].peer_id

    def record_of(self, table: Reputations) -> TrainerRecord:
        """The next record of a node."""
        return self.records[self.id_of(table)].model_copy(update={"verdicts": table.next_to_publish()})

    def revoke(self, key: str) -> None:
        control = self.membership.facts.control.model_copy(update={"number": 1, "revoked": [key]})
        assert self.membership.facts.update(pack_control(control, ORGANISER))

    def _admit(self, invitation: str) -> Identity:
        key = identity(len(self.records))
        invited = (
            ticket() if invitation == "friends" else ticket(invitation, kind="public", run=self.membership.facts.run)
        )
        self.records[key.peer_id] = record(key, certificate=invited.certify(key.peer_id))
        self.membership.admit(key.peer_id, invited.certify(key.peer_id))
        return key


@pytest.fixture
def tables() -> Tables:
    return Tables()


def audit(table: Reputations, peer: str, evidence: float = CONFIG.evidence_to_pass, *, min_pass_s: float = 0.0) -> None:
    table.count_audit(peer, evidence, tokens_per_s=100.0, min_pass_s=min_pass_s)


def periods_until_due(tables: Tables, table: Reputations, peer: str) -> float:
    """Let time pass until the next audit is due."""
    started_s = tables.now_s
    while not table.is_audit_due(peer):
        tables.now_s += PERIOD_S / 4
    return (tables.now_s - started_s) / PERIOD_S


def test_a_peer_counts_once_its_audits_add_up_and_until_the_pass_expires(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    audit(table, peer, 0.6 * CONFIG.evidence_to_pass)
    assert (table.uses_updates_of(peer), table.standing(tables.records[peer])) == (False, "pending")
    audit(table, peer, 0.6 * CONFIG.evidence_to_pass)
    tables.now_s += FIRST_PASS_S - 1.0
    assert (table.uses_updates_of(peer), table.standing(tables.records[peer])) == (True, "verified")
    assert table.max_tokens_per_s(peer) == CONFIG.speed_margin * 100.0
    tables.now_s += 1.0
    assert (table.uses_updates_of(peer), table.standing(tables.records[peer])) == (False, "pending")
    assert table.max_tokens_per_s(peer) == 0.0
    assert not table.next_to_publish()


def test_passes_hold_twice_as_long_each_time_up_to_a_limit(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    periods = []
    for _ in range(6):
        audit(table, peer)
        (verdict,) = table.next_to_publish()
        periods.append(verdict.lasts_s / PERIOD_S)
        tables.now_s += 0.6 * verdict.lasts_s
    assert periods == [min(CONFIG.first_pass_factor * 2**number, CONFIG.max_pass_factor) for number in range(6)]


def test_many_passes_at_once_do_not_earn_a_long_one(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    for _ in range(5):
        audit(table, peer)
        tables.now_s += 1.0
    assert table.next_to_publish()[0].lasts_s < FIRST_PASS_S + 10.0


def test_the_pass_of_a_slow_auditor_holds_until_its_next_audit_can_come(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    audit(table, peer, min_pass_s=1000 * PERIOD_S)
    tables.now_s += 999 * PERIOD_S
    assert table.uses_updates_of(peer)


def test_a_failure_ends_a_pass_and_each_further_one_doubles_the_wait(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    audit(table, peer)
    tables.now_s += 1.0
    waits = []
    for _ in range(7):
        audit(table, peer, -CONFIG.evidence_to_fail)
        assert (table.uses_updates_of(peer), table.standing(tables.records[peer])) == (False, "untrained")
        waits.append(periods_until_due(tables, table, peer))
    assert waits == [min(2**number, CONFIG.max_failure_factor) for number in range(7)]


def test_one_missing_proof_is_forgiven_but_not_two(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    table.count_missing_proof(peer)
    assert table.standing(tables.records[peer]) == "pending"
    table.count_missing_proof(peer)
    assert table.standing(tables.records[peer]) == "undelivered"


def test_an_auditor_with_a_bad_connection_neither_ends_a_pass_nor_delays_other_auditors(tables: Tables) -> None:
    cut_off, other, verified, newcomer = tables.node(), tables.node(), tables.peer(), tables.peer()
    audit(cut_off, verified)
    tables.now_s += 1.0
    for peer in (verified, newcomer) * 2:
        cut_off.count_missing_proof(peer)
    other.read([tables.record_of(cut_off)])
    assert other.uses_updates_of(verified)
    assert (cut_off.is_audit_due(newcomer), other.is_audit_due(newcomer)) == (False, True)


def test_missed_proofs_do_not_add_up_while_another_auditor_renews_the_pass(tables: Tables) -> None:
    unlucky, other, peer = tables.node(), tables.node(), tables.peer()
    for _ in range(2 * CONFIG.max_missed_proofs):
        tables.now_s += 60.0
        audit(other, peer)
        unlucky.read([tables.record_of(other)])
        unlucky.count_missing_proof(peer)
        assert unlucky.is_verified(peer)


def test_withheld_proofs_end_a_pass_for_all_nodes(tables: Tables) -> None:
    auditor, other, peer = tables.node(), tables.node(), tables.peer()
    audit(auditor, peer)
    for _ in range(CONFIG.max_missed_proofs):
        other.read([tables.record_of(auditor)])
        assert other.is_verified(peer)
        auditor.count_missing_proof(peer)
    other.read([tables.record_of(auditor)])
    assert not auditor.is_verified(peer)
    assert not other.is_verified(peer)


@pytest.mark.parametrize(("watched_s", "is_valid"), [(FIRST_PASS_S - 1.0, True), (FIRST_PASS_S + 1.0, False)])
def test_a_pass_outlasts_the_end_only_if_it_held_when_the_node_last_saw_training(
    tables: Tables, watched_s: float, is_valid: bool
) -> None:
    table, restarted, peer = tables.node(), tables.node(), tables.peer()
    audit(table, peer)
    tables.now_s += watched_s
    table.note_training()
    tables.now_s += 1e6
    restarted.load_json(table.to_json())
    restarted.forget_former_peers(present=())
    assert table.was_verified_at_last_training(peer) == restarted.was_verified_at_last_training(peer) == is_valid


def test_a_peer_is_forgotten_when_it_is_gone_and_its_verdict_has_expired(tables: Tables) -> None:
    table, gone, present, harmful = tables.node(), tables.peer(), tables.peer(), tables.peer()
    audit(table, gone)
    audit(table, present)
    table.condemn(harmful)
    tables.now_s += FIRST_PASS_S
    table.note_training()
    table.forget_former_peers(present={present})
    assert [*map(table.last_verdict, (gone, present, harmful))] == [None, "verified", "harmful"]
    assert gone.encode() not in table.to_json()


def test_a_lucky_audit_of_a_huge_claim_proves_no_higher_speed_than_the_audits_before(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    audit(table, peer, 0.9 * CONFIG.evidence_to_pass)
    table.count_audit(peer, 0.2 * CONFIG.evidence_to_pass, tokens_per_s=1e9, min_pass_s=0.0)
    assert table.max_tokens_per_s(peer) == CONFIG.speed_margin * 100.0


def test_a_peer_that_withholds_a_proof_does_not_earn_a_longer_pass(tables: Tables) -> None:
    table, peer = tables.node(), tables.peer()
    audit(table, peer)
    tables.now_s += 0.6 * FIRST_PASS_S
    table.count_missing_proof(peer)
    audit(table, peer, 2 * CONFIG.evidence_to_pass)
    assert table.next_to_publish()[0].lasts_s == FIRST_PASS_S


def test_the_time_of_the_next_audit_depends_on_the_auditors_key_and_is_before_the_expiry(tables: Tables) -> None:
    first, peer = tables.node(), tables.peer()
    audit(first, peer)
    published, waits = tables.record_of(first), []
    for _ in range(20):
        tables.now_s = SENT_AT_S
        (table := tables.node()).read([published])
        waits.append(periods_until_due(tables, table, peer))
    assert len(set(waits)) > 10
    assert max(waits) <= CONFIG.renewal_fraction * CONFIG.first_pass_factor


def test_the_verdict_of_a_trusted_node_holds_for_all(tables: Tables) -> None:
    auditor, trusted, public, subject = tables.node(), tables.node(), tables.node("forum"), tables.node("forum")
    peer = tables.id_of(subject)
    assert not subject.is_used_by(tables.id_of(trusted))
    audit(auditor, peer)
    for table in (trusted, public, subject):
        table.read([tables.record_of(auditor)])
        assert table.is_verified(peer)
        assert table.uses_updates_of(peer)
    assert subject.is_used_by(tables.id_of(trusted))
    assert periods_until_due(tables, public, peer) == CONFIG.renewal_fraction * CONFIG.first_pass_factor


def test_the_pass_of_a_public_node_holds_only_for_that_node(tables: Tables) -> None:
    auditor, trusted, public, subject = tables.node("forum"), tables.node(), tables.node("forum"), tables.node("forum")
    peer = tables.id_of(subject)
    audit(auditor, peer)
    assert auditor.uses_updates_of(peer)
    assert not auditor.is_verified(peer)
    for table in (trusted, public, subject):
        table.read([tables.record_of(auditor)])
        assert not table.uses_updates_of(peer)
    assert subject.is_used_by(tables.id_of(auditor))
    assert not subject.is_used_by(tables.id_of(public))


def test_a_public_node_cannot_vote_a_peer_out(tables: Tables) -> None:
    trusted, liar, peer = tables.node(), tables.node("forum"), tables.peer()
    audit(trusted, peer)
    tables.now_s += 1.0
    liar.condemn(peer)
    trusted.read([tables.record_of(liar)])
    assert trusted.uses_updates_of(peer)


@pytest.mark.parametrize("invitation", ["friends", "forum"])
def test_a_harmful_peer_does_not_count_despite_a_newer_pass(tables: Tables, invitation: str) -> None:
    victim, auditor, peer = tables.node(invitation), tables.node(), tables.peer()
    victim.condemn(peer)
    tables.now_s += 1.0
    audit(auditor, peer, min_pass_s=2 * CONFIG.harmful_factor * PERIOD_S)
    victim.read([tables.record_of(auditor)])
    assert not victim.uses_updates_of(peer)
    auditor.read([tables.record_of(victim)])
    assert auditor.uses_updates_of(peer) == (invitation == "forum")
    tables.now_s += CONFIG.harmful_factor * PERIOD_S
    victim.read([tables.record_of(auditor)])
    assert victim.uses_updates_of(peer), "there are no bans"


@pytest.mark.parametrize("revoked", ["peer", "invitation"])
def test_the_verdicts_of_a_revoked_node_are_forgotten_even_if_its_record_is_still_known(
    tables: Tables, revoked: str
) -> None:
    signer, table, peer = tables.node(), tables.node("forum"), tables.peer()
    audit(signer, peer)
    table.read([published := tables.record_of(signer)])
    assert table.uses_updates_of(peer)
    tables.revoke(published.peer if revoked == "peer" else published.invitation)
    table.read([published])
    assert not table.uses_updates_of(peer)


def test_records_take_turns_with_the_verdicts_and_a_new_one_is_in_each(tables: Tables) -> None:
    auditor, reader = tables.node(), tables.node()
    *older, newest = (tables.peer() for _ in range(3 * (MAX_VERDICTS - 1) + 1))
    for peer in older:
        audit(auditor, peer)
    tables.now_s += 60.0
    audit(auditor, newest)
    records = [tables.record_of(auditor) for _ in range(3)]
    assert all(
        len(peer_record.verdicts) == MAX_VERDICTS and peer_record.verdicts[0].peer == newest for peer_record in records
    )
    reader.read(records)
    assert all(map(reader.uses_updates_of, older))


def test_a_restart_keeps_verdicts_and_evidence(tables: Tables) -> None:
    table, restored = tables.node(), tables.node()
    good, bad, new = tables.peer(), tables.peer(), tables.peer()
    audit(table, good)
    audit(table, new, 1.5)
    table.condemn(bad)
    restored.load_json(table.to_json())
    assert [restored.standing(tables.records[peer]) for peer in (good, bad, new)] == ["verified", "harmful", "pending"]
    assert restored.evidence(new) == 1.5
    with pytest.raises(ValueError, match="JSON"):
        restored.load_json(table.to_json()[:-5])


def test_many_new_keys_push_out_neither_verified_nor_harmful_peers(
    tables: Tables, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 8)
    table, good, bad = tables.node(), tables.peer(), tables.peer()
    audit(table, good)
    table.condemn(bad)
    for _ in range(30):
        audit(table, tables.peer(), -CONFIG.evidence_to_fail)
    assert [table.standing(tables.records[peer]) for peer in (good, bad)] == ["verified", "harmful"]
    assert sum(table.standing(peer_record) == "untrained" for peer_record in tables.records.values()) == 6


def test_each_harmful_peer_doubles_the_evidence_for_newcomers_of_its_invitation(tables: Tables) -> None:
    table, veteran = tables.node(), tables.peer()

    def audits_needed(peer: str) -> int:
        made_at_s = tables.now_s = tables.now_s + 60.0
        for number in range(1, 1000):
            audit(table, peer)
            if table.next_to_publish()[0].made_at_s == made_at_s:
                return number
        raise AssertionError("it never passes")

    needed = [audits_needed(veteran)]
    for _ in range(3):
        table.condemn(tables.peer())
        needed.append(audits_needed(tables.peer()))
    assert needed == [1, 2, 4, 8]
    assert audits_needed(tables.peer("club")) == audits_needed(veteran) == 1


def test_a_few_harmful_peers_in_a_large_verified_crowd_do_not_delay_its_newcomers(tables: Tables) -> None:
    table = tables.node()
    for _ in range(2 * CONFIG.verified_per_excused):
        audit(table, tables.peer())
    passes = []
    for _ in range(3):
        table.condemn(tables.peer())
        audit(table, newcomer := tables.peer())
        passes.append(table.is_verified(newcomer))
    assert passes == [True, True, False]


def test_without_audits_peers_count_until_their_invitation_has_too_many_harmful_ones() -> None:
    tables = Tables(is_audited=False)
    table, honest, other = tables.node(), tables.peer(), tables.peer("club")
    assert table.standing(tables.records[honest]) == "unaudited"
    assert (table.is_verified(honest), table.max_tokens_per_s(honest)) == (False, 0.0)
    for _ in range(CONFIG.max_unaudited_harmful):
        assert table.uses_updates_of(honest)
        table.condemn(bad := tables.peer())
        assert not table.uses_updates_of(bad)
    assert (table.uses_updates_of(honest), table.uses_updates_of(other)) == (False, True)
    tables.now_s += CONFIG.harmful_factor * PERIOD_S
    assert table.uses_updates_of(honest)


def drawn_fraction(table: Reputations, peer: PeerId, *, beside: PeerId) -> float:
    return sum(peer in table.draw([peer, beside], round=round) for round in range(1000)) / 1000


def test_a_failing_peer_is_drawn_seldom_but_never_banned(tables: Tables) -> None:
    table, honest, liar = tables.node(), tables.peer(), tables.peer()
    table.count_exchange(honest, has_succeeded=True)
    table.count_exchange(honest, has_succeeded=False)
    for _ in range(20):
        table.count_exchange(liar, has_succeeded=False)
    assert drawn_fraction(table, honest, beside=liar) == 1.0
    assert drawn_fraction(table, liar, beside=honest) == pytest.approx(CONFIG.min_chance, rel=0.3)
    assert table.draw([liar], round=0) == [liar]
    for _ in range(4):
        table.count_exchange(liar, has_succeeded=True)
    assert drawn_fraction(table, liar, beside=honest) == 1.0


def test_good_updates_between_failures_do_not_restore_the_chance(tables: Tables) -> None:
    table, honest, liar = tables.node(), tables.peer(), tables.peer()
    for _ in range(10):
        table.count_exchange(liar, has_succeeded=False)
        table.count_exchange(liar, has_succeeded=True)
    assert drawn_fraction(table, liar, beside=honest) == pytest.approx(2 * CONFIG.min_chance, rel=0.3)

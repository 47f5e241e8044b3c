"""The status document that is computed from all records, also when some peers send false numbers."""

from pathlib import Path
from typing import Any, get_args

import pytest

from averaging.defence.reputations import Reputations
from node.status.document import (
    MAX_DOCUMENT_BYTES,
    MAX_MARKS,
    MAX_PEERS,
    MAX_POINTS,
    MAX_PROMPTS,
    MAX_SAMPLE_CHARS,
    MAX_SAMPLE_SETS,
    AmendmentStatus,
    Contributor,
    Curve,
    CurveMark,
    PeerStatus,
    Sample,
    StatusDocument,
    encode_document,
    parse_document,
)
from node.status.notices import NO_AUDITS, NONE_VERIFIED, UNVERIFIED_FACTOR
from node.status.store import StatusStore
from node.status.summary import swarm_status
from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S
from protocol.run.amendments import RateChange
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.membership import Membership
from protocol.run.records import MAX_ROUND, BootstrapRecord, PauseReason, PeerRecord
from protocol.run.round_times import PaceChange
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan
from tests.node.status.samples import (
    NOW_S,
    custom_manifest,
    document_of,
    judged,
    manifest,
    mixed_document,
    note,
    peer_id,
    point,
    public,
    record,
    replaced,
    revoking,
    sample_set,
    status_of,
    texts,
)
from tests.protocol.samples import as_role, identity, in_stages, ticket

LONG_AGO_S = 1e6
LATE_ROUND = UNVERIFIED_FACTOR * exchange_plan(manifest()).num_slices


def test_the_document_of_an_empty_swarm_has_the_run_and_no_peers() -> None:
    document = document_of()
    assert document.run.name == "stdlib-1m"
    assert document.run.id == manifest().run_id
    assert document.run.parameters == manifest().model.num_parameters
    assert document.swarm.peers == 0
    assert document.swarm.heldout_loss is None
    assert (document.peers, document.exchanges, document.warnings) == ([], [], [])


def test_totals_count_trainers_as_peers_and_the_traffic_of_all_nodes() -> None:
    boot = as_role(BootstrapRecord, record(3))
    document = document_of(record(1), record(2, state="joining", tokens_per_s=100.0), boot)
    swarm = document.swarm
    assert (swarm.peers, swarm.training) == (2, 1)
    assert swarm.tokens_per_s == 500.0, "a peer that is still joining does not count"
    assert swarm.tokens == 200_000
    assert swarm.sent_bytes == 6_000_000
    assert (swarm.exchanges_ok, swarm.exchanges_averaged, swarm.exchanges_failed) == (14, 7, 2)
    assert [peer.state for peer in document.peers] == ["training", "joining", "serving"]


def test_a_single_peer_with_false_numbers_changes_neither_the_round_nor_the_loss() -> None:
    honest = [record(i, heldout_loss=3.0 + 0.1 * i, heldout_round=7) for i in (1, 2, 3)]
    document = document_of(
        *honest,
        record(4, round=10**9, heldout_loss=1e6, heldout_round=7),
        record(5, heldout_loss=0.0, heldout_round=10**9),
    )
    assert document.swarm.round == 8
    assert document.swarm.heldout_round == 7
    assert document.swarm.heldout_loss == pytest.approx(3.2)
    assert document.swarm.lowest_trusted_loss == 3.1
    assert any("peer-4" in warning and "left out" in warning for warning in document.warnings)


@pytest.mark.parametrize("num_liars", [1, 2, 300])
def test_records_with_the_largest_possible_numbers_still_give_a_valid_document(num_liars: int) -> None:
    most = 2**63 - 1
    claims = {"round": MAX_ROUND} | dict.fromkeys(("tokens", "sent_bytes", "received_bytes", "exchanges_ok"), most)
    liars = [
        record(i + 2, **claims, tokens_per_s=1e12, heldout_loss=1e6, heldout_round=MAX_ROUND) for i in range(num_liars)
    ]
    document = document_of(record(1, heldout_loss=3.0, heldout_round=7), *liars)
    assert document.swarm.tokens == 100_000 + num_liars * most
    assert (document.swarm.heldout_round, document.swarm.heldout_loss) == (7, 3.0)
    assert parse_document(encode_document(document)) == document


def test_the_current_loss_is_of_the_last_round_that_half_of_the_peers_have_measured() -> None:
    peers = [record(i, heldout_loss=4.0, heldout_round=6) for i in (1, 2, 3)]
    with StatusStore(":memory:") as store:
        store.observe(peers, now_s=NOW_S)
        store.observe([record(1, sequence=2, heldout_loss=3.0, heldout_round=7)], now_s=NOW_S)
        first = status_of(store)
        store.observe([record(2, sequence=2, heldout_loss=3.5, heldout_round=7)], now_s=NOW_S)
        second = status_of(store)
    assert (first.swarm.heldout_round, first.swarm.heldout_loss) == (6, 4.0)
    assert (second.swarm.heldout_round, second.swarm.heldout_loss) == (7, 3.25)


def test_a_loss_that_only_one_peer_has_measured_becomes_the_current_one_two_rounds_later() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(i, round=9, heldout_loss=6.0, heldout_round=4) for i in (1, 2, 3)], now_s=NOW_S)
        store.observe([record(1, sequence=2, round=9, heldout_loss=5.0, heldout_round=8)], now_s=NOW_S)
        first = status_of(store)
        store.observe([record(i, sequence=3, round=10, heldout_loss=6.0, heldout_round=4) for i in (2, 3)], now_s=NOW_S)
        second = status_of(store)
    assert (first.swarm.heldout_round, first.swarm.heldout_loss) == (4, 6.0)
    assert (second.swarm.heldout_round, second.swarm.heldout_loss) == (8, 5.0)


def test_the_current_loss_is_the_same_after_a_restart(tmp_path: Path) -> None:
    with StatusStore(tmp_path / "status.db") as store:
        store.observe([record(i, heldout_loss=3.0 + i, heldout_round=7) for i in (1, 2, 3)], now_s=NOW_S)
        store.observe([record(1, sequence=2, heldout_loss=3.0, heldout_round=8)], now_s=NOW_S)
        before = status_of(store).swarm
    with StatusStore(tmp_path / "status.db") as store:
        assert status_of(store).swarm == before
    assert (before.heldout_round, before.heldout_loss) == (7, 5.0)


def test_the_round_and_losses_of_a_finished_run_stay_visible() -> None:
    gone = [record(i, state="leaving", round=30, heldout_loss=2.0, heldout_round=29) for i in (1, 2)]
    document = document_of(*gone, as_role(BootstrapRecord, record(3), round=0))
    assert document.swarm.round == 30
    assert document.swarm.heldout_loss == 2.0
    assert document.swarm.training == 0


def test_a_silent_peer_is_marked_and_later_removed_but_its_tokens_still_count() -> None:
    silent = document_of(record(1), now_s=NOW_S + GONE_AFTER_S + 5)
    assert silent.peers[0].state == "silent"
    assert silent.swarm.peers == 0
    assert silent.swarm.tokens_per_s == silent.peers[0].tokens_per_s == 0.0
    assert "been silent for 50 s" in silent.warnings[0]
    forgotten = document_of(record(1), now_s=NOW_S + FORGET_AFTER_S + 1)
    assert forgotten.peers == []
    assert forgotten.swarm.tokens == 100_000


def test_a_peer_that_has_announced_to_leave_causes_no_warning() -> None:
    document = document_of(record(1, state="leaving"), now_s=NOW_S + GONE_AFTER_S + 5)
    assert document.peers[0].state == "leaving"
    assert document.warnings == []


@pytest.mark.parametrize(("skew_s", "words"), [(63.0, "63 s ahead of"), (-60.0, "60 s behind"), (12.0, None)])
def test_a_wrong_clock_causes_only_a_warning(skew_s: float, words: str | None) -> None:
    document = document_of(record(1, sent_at_s=NOW_S + skew_s))
    assert document.peers[0].state == "training"
    if words is None:
        assert document.warnings == []
    else:
        assert words in document.warnings[0]


def test_a_warning_names_a_peer_that_is_several_rounds_behind() -> None:
    document = document_of(record(1), record(2), record(3, name="slow-pi", round=3))
    assert document.warnings == ["slow-pi is 5 rounds behind the swarm and trains alone until it has caught up."]


def test_a_warning_says_that_the_history_cannot_be_written() -> None:
    with StatusStore(":memory:") as store:
        store.problem = "database or disk is full"
        assert "disk is full" in status_of(store).warnings[0]


def test_an_exchange_reported_by_both_partners_is_listed_once() -> None:
    document = document_of(
        record(1, recent=[note(7, 2)]), record(2, name="", recent=[note(7, 1), note(8, None, "alone", 0.0)])
    )
    assert [(e.round, e.name, e.partner_name, e.outcome) for e in document.exchanges] == [
        (8, f"…{peer_id(2)[-8:]}", "", "alone"),
        (7, f"…{peer_id(2)[-8:]}", "peer-1", "averaged"),
    ]


@pytest.mark.parametrize("worse", ["clipped", "refused", "timeout", "lost"])
def test_an_exchange_with_two_outcomes_is_listed_once_with_the_worse_one(worse: str) -> None:
    reports = [record(1, recent=[note(7, 2, worse)]), record(2, recent=[note(7, 1)])]
    for records in (reports, reports[::-1]):
        assert [(e.name, e.outcome) for e in document_of(*records).exchanges] == [("peer-1", worse)]


@pytest.mark.slow
def test_the_document_of_a_huge_swarm_stays_below_the_size_limit() -> None:
    worst = "\U0001f980" * 32
    many = [
        record(i, name=worst, version=worst, sent_at_s=0.0, recent=[note(j, i + 1) for j in range(4)])
        for i in range(MAX_PEERS + 300)
    ]
    with StatusStore(":memory:") as store:
        store.observe(many, now_s=NOW_S)
        document = status_of(store)
    text = Sample(prompt="\U0001f980" * MAX_SAMPLE_CHARS, text="\U0001f980" * MAX_SAMPLE_CHARS)
    losses = dict.fromkeys(("train_loss", "heldout_loss", "lowest_trusted_loss"), 3.123456789012345)
    longest = point(10**9, tokens=2**79, tokens_per_s=1e15, training=10**4, heldout_round=10**9, **losses)
    document = replaced(
        document,
        samples=[replaced(sample_set(1, ""), samples=[text] * MAX_PROMPTS)] * MAX_SAMPLE_SETS,
        curve=Curve(
            points=[longest] * MAX_POINTS, marks=[CurveMark(at_s=NOW_S, kind="joined", name=worst)] * MAX_MARKS
        ),
        peers=[replaced(peer, name=worst, version=worst, why="x" * 110) for peer in document.peers],
    )
    assert len(encode_document(document)) < MAX_DOCUMENT_BYTES
    assert len(document.peers) == MAX_PEERS
    assert document.swarm.peers == MAX_PEERS + 300


def test_a_peer_that_claims_an_impossible_speed_does_not_break_the_document() -> None:
    staged = in_stages(manifest(), 2)
    with StatusStore(":memory:") as store:
        store.observe([record(1, stage=0, forward_s=5e-324, run=staged.run_id)], now_s=NOW_S)
        assert status_of(store, staged).stages[0].microbatches_per_s == 1e6


def test_a_revoked_peer_is_not_reported_as_silent() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1)], now_s=NOW_S)
        later_s = NOW_S + 2 * GONE_AFTER_S
        assert status_of(store, now_s=later_s).warnings
        document = status_of(store, now_s=later_s, control=revoking(peer_id(1)))
    assert [(peer.name, peer.state, peer.tokens) for peer in document.peers] == [("peer-1", "revoked", 0)]
    assert document.warnings == []


def test_a_revoked_node_calls_no_other_node_silent() -> None:
    facts = RunFacts.of_stored(manifest(), revoking(peer_id(1)))
    reputations = Reputations(
        Membership(facts, unix_time=lambda: NOW_S), identity=identity(1), is_trusted=True, unix_time=lambda: NOW_S
    )
    with StatusStore(":memory:") as store:
        store.observe([record(1), record(2)], now_s=NOW_S)
        later_s = NOW_S + 2 * GONE_AFTER_S
        document = swarm_status(store, facts, reputations=reputations, curve=Curve(), now_s=later_s, viewer=peer_id(1))
    assert ([peer.state for peer in document.peers], document.warnings) == (["revoked"], [])


def test_a_revoked_invitation_stays_listed_long_after_its_peers_have_left() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(number) for number in range(1, 13)], now_s=NOW_S)
        later_s = NOW_S + 2 * FORGET_AFTER_S
        store.observe([], now_s=later_s)
        for key, expected in {record(1).invitation: (True, 12), peer_id(12): (False, 1)}.items():
            document = status_of(store, now_s=later_s, control=revoking(key))
            assert [(row.is_revoked, row.num_revoked_peers) for row in document.invitations] == [expected]
            assert document.peers == []


@pytest.mark.parametrize(("pause", "reason"), [("owner", None), ("standby", None), ("quota", "quota")])
def test_a_peer_that_has_left_keeps_the_reason_of_its_pause_only_if_it_left_for_it(
    pause: str, reason: str | None
) -> None:
    (peer,) = document_of(record(1, state="leaving", pause_reason=pause)).peers
    assert (peer.reason, bool(peer.why)) == (reason, reason is not None)


def test_the_training_loss_is_the_median_of_credible_ones() -> None:
    losses = [0.0, 3.0, 3.2, 1e6, 1e6, None]
    assert document_of(*(record(i, train_loss=loss) for i, loss in enumerate(losses))).swarm.train_loss == 3.0


@pytest.mark.parametrize(("total_rounds", "left_s"), [(0, None), (10, 116.0), (8, 16.0)])
def test_the_time_left_includes_the_rest_of_this_round_and_the_ending(total_rounds: int, left_s: float | None) -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1, tokens_per_s=1024.0)], now_s=NOW_S)  # 20 s into round 8; an evaluation takes 2 s
        assert status_of(store, total_rounds=total_rounds).swarm.run_left_s == left_s


@pytest.mark.parametrize("state", ["training", "paused"])
def test_strangers_cannot_make_the_run_look_finished(state: str) -> None:
    public = ticket("forum", kind="public", run=manifest().run_id)
    liars = [record(i, round=MAX_ROUND, state=state, certificate=public.certify(peer_id(i))) for i in (2, 3)]
    with StatusStore(":memory:") as store:
        store.observe([record(1, state=state), *liars], now_s=NOW_S)
        swarm = status_of(store, total_rounds=100).swarm
    assert swarm.round == 8
    assert swarm.run_left_s


def test_the_round_of_a_revoked_peer_does_not_count_while_the_run_is_on_hold() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1, state="paused"), record(2, round=MAX_ROUND)], now_s=NOW_S)
        assert status_of(store, control=revoking(peer_id(2))).swarm.round == 8


@pytest.mark.parametrize(("trusted_age_s", "loss"), [(0.0, 4.0), (GONE_AFTER_S + 1.0, 0.5)])
def test_the_losses_of_strangers_count_only_while_no_trusted_peer_trains(trusted_age_s: float, loss: float) -> None:
    public = ticket("forum", kind="public", run=manifest().run_id)
    claims = {"train_loss": 0.5, "heldout_loss": 0.5, "heldout_round": 8}
    with StatusStore(":memory:") as store:
        store.observe([record(1, heldout_loss=4.0, heldout_round=7)], now_s=NOW_S - trusted_age_s)
        store.observe([record(i, **claims, certificate=public.certify(peer_id(i))) for i in (2, 3, 4)], now_s=NOW_S)
        swarm = status_of(store).swarm
    assert (swarm.train_loss, swarm.heldout_loss) == (loss, loss)


def test_a_restarted_node_calls_no_peer_silent_before_it_could_have_found_it_again(tmp_path: Path) -> None:
    with StatusStore(tmp_path / "status.db") as store:
        store.observe([record(1)], now_s=NOW_S)
    restart_s = NOW_S + 4 * GONE_AFTER_S
    with StatusStore(tmp_path / "status.db") as store:
        store.observe([], now_s=restart_s)
        assert status_of(store, now_s=restart_s + 1).warnings == []
        [warning] = status_of(store, now_s=restart_s + GONE_AFTER_S + 1).warnings
        assert "has been silent" in warning


def first_peer(own: dict[str, Any], partner: dict[str, Any], *, now_s: float = NOW_S) -> PeerStatus:
    document = document_of(record(1, **own), record(2, **partner), record(3), now_s=now_s)
    return next(peer for peer in document.peers if peer.peer == peer_id(1))


@pytest.mark.parametrize("reason", get_args(PauseReason))
def test_each_pause_has_a_sentence(reason: str) -> None:
    peer = first_peer({"state": "paused", "pause_reason": reason}, {})
    assert peer.reason == reason
    assert peer.why.endswith(".")


@pytest.mark.parametrize(
    ("own", "partner", "words"),
    [
        ({"duty": 30, "tokens_per_s": 100.0}, {}, "compute 30 % of the time"),
        ({"tokens_per_s": 100.0}, {}, "less than half as fast"),
        ({"is_throttled": True}, {}, "limits its traffic"),
        ({"round": 3}, {}, "rounds behind"),
        ({"recent": [note(6, 2, "timeout"), note(7, 3, "lost")]}, {}, "last exchanges failed"),
        ({}, {"recent": [note(7, 1, "refused")]}, "refused this peer's weights"),
    ],
)
def test_a_peer_that_adds_less_than_others_has_a_reason(
    own: dict[str, Any], partner: dict[str, Any], words: str
) -> None:
    assert words in first_peer(own, partner).why


@pytest.mark.parametrize(
    ("own", "partner"),
    [
        ({"recent": [note(7, 2, "refused")]}, {}),  # it is the partner that was refused
        ({}, {"recent": [note(2, 1, "refused")]}),
        ({}, {"recent": [note(10**9, 1, "refused")]}),  # this report would never become old
        ({}, {"recent": [note(6, 1, "refused"), note(7, 1)]}),
        ({"recent": [note(6, 2), note(7, 3, "lost")]}, {}),
        ({"tokens_per_s": 100.0, "stage": 1}, {}),  # stages differ in speed
    ],
)
def test_old_or_single_problems_are_no_reason(own: dict[str, Any], partner: dict[str, Any]) -> None:
    assert first_peer(own, partner).reason is None


def test_a_paused_peer_that_stops_reporting_is_silent() -> None:
    assert first_peer({"state": "paused", "pause_reason": "owner"}, {}, now_s=NOW_S + 100.0).reason == "silent"


def test_peers_of_one_name_count_together_but_a_stranger_cannot_use_that_name() -> None:
    public = ticket("forum", kind="public", run=manifest().run_id).certify(peer_id(3))
    records = [record(1, name="Ada"), record(2, name="Ada"), record(3, name="Ada", certificate=public, tokens=7)]
    assert document_of(*records, now_s=NOW_S + 2 * FORGET_AFTER_S).contributors == [
        Contributor(name="Ada", invitation="friends", is_trusted=True, is_verified=False, peers=2, tokens=200_000),
        Contributor(name="Ada", invitation="forum", is_trusted=False, is_verified=False, peers=1, tokens=7),
    ]


def test_the_claims_of_a_revoked_peer_no_longer_count() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1), record(2, tokens=2**60)], now_s=NOW_S)
        document = status_of(store, control=revoking(peer_id(2)))
    assert [contributor.name for contributor in document.contributors] == ["peer-1"]
    assert document.swarm.tokens == 100_000


def status(*records: PeerRecord, table: Reputations | None = None, run: Manifest | None = None) -> StatusDocument:
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return status_of(store, run or manifest(), reputations=table)


def with_length(run: Manifest) -> Manifest:
    return run.model_copy(update={"sync": run.sync.model_copy(update={"total_tokens": 2_000_000})})


def test_each_peer_has_its_standing() -> None:
    assert {peer.name: peer.standing for peer in mixed_document().peers} == {
        "lab": "trusted",
        "attic": "verified",
        "newcomer": "pending",
        "mallory": "harmful",
        "old-gpu": "untrained",
    }


def test_a_verified_contributor_stays_verified_and_a_copy_of_its_name_does_not_become_so() -> None:
    records = [public(2, name="Ada", state="leaving"), public(3, name="Ada", tokens=7)]
    document = status(*records, table=judged({2: "verified", 3: "harmful"}, expired_s=LONG_AGO_S))
    assert [(contributor.is_verified, contributor.tokens) for contributor in document.contributors] == [
        (True, 100_000),
        (False, 7),
    ]


def test_the_time_left_includes_verified_peers_up_to_their_audited_speed() -> None:
    records = [record(1, tokens_per_s=100.0), public(2, tokens_per_s=1e9), public(3, tokens_per_s=1e9)]
    table = judged({2: "verified"})
    document = status(*records, table=table, run=with_length(manifest()))
    speed = 100.0 + table.max_tokens_per_s(peer_id(2))
    assert speed > 100.0
    assert document.swarm.run_left_s == pytest.approx(2_000_000 / speed + 6 * 20.5 + 12, abs=10)


def test_a_harmful_peer_causes_a_notice_until_its_verdict_expires() -> None:
    invited = ticket("n" * 32, kind="public", run=manifest().run_id)
    records = [record(1), record(2, certificate=invited.certify(peer_id(2)))]
    (notice,) = texts(status(*records, table=judged({2: "harmful"})).notices)
    assert "has 1 harmful peer." in notice
    assert f"`llm-node revoke {invited.invitation.key[-8:]}`" in notice
    assert not status(*records, table=judged({2: "harmful"}, expired_s=1.0)).notices


def test_a_notice_says_when_only_unverified_peers_have_trained_for_long() -> None:
    late = public(2, round=LATE_ROUND)
    assert status(late).notices == [NONE_VERIFIED]
    assert not status(public(2, round=LATE_ROUND - 1)).notices
    assert not status(late, table=judged({2: "verified"})).notices
    assert not status(late, record(1, round=LATE_ROUND)).notices
    assert not status(late, record(1, round=LATE_ROUND - 5, state="leaving")).notices


def test_a_notice_says_that_public_peers_cannot_end_a_run_without_audits() -> None:
    document = status(public(2), run=with_length(custom_manifest()))
    assert (document.notices, document.swarm.run_left_s) == ([NO_AUDITS], None)
    assert not status(public(2, round=10 * LATE_ROUND), run=custom_manifest()).notices


def amended_status(*records: PeerRecord) -> StatusDocument:
    sync = manifest().sync.model_copy(update={"planned_round_s": 60.0, "min_round_s": 3.0, "pace_adapts": True})
    run = manifest().model_copy(update={"sync": sync})
    control = replaced(
        Control.initial(run),
        rate_changes=[RateChange(from_round=2, lr=0.001)],
        pace_changes=[PaceChange(from_round=n, round_s=33.0 - n) for n in range(31)],
    )
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return status_of(store, run, control=control)


def test_only_the_newest_change_of_the_pace_is_listed() -> None:
    assert amended_status().amendments == [
        AmendmentStatus(from_round=2, text="The peak learning rate is 0.001"),
        AmendmentStatus(from_round=30, text="Rounds last 3 s (automatic pace)"),
    ]


def test_a_peer_whose_record_is_a_few_short_rounds_old_is_not_behind() -> None:
    status = amended_status(*(record(number, round=round) for number, round in enumerate([100, 100, 96, 60])))
    assert [peer.reason for peer in status.peers] == [None, None, None, "behind"]
    assert len(status.warnings) == 1


def test_neither_strangers_nor_one_trusted_peer_decide_the_gradient_norm() -> None:
    public = ticket("forum", kind="public", run=manifest().run_id)
    records = [record(i, gradient_norm=norm) for i, norm in enumerate([1.0, 2.0, 1e12, None], 1)]
    records += [record(i, gradient_norm=1e12, certificate=public.certify(peer_id(i))) for i in range(5, 12)]
    assert document_of(*records).swarm.gradient_norm == 2.0


def test_the_gradient_norms_of_all_stages_give_that_of_the_model() -> None:
    run = in_stages(manifest(), 2)
    with StatusStore(":memory:") as store:
        store.observe([record(1, stage=0, gradient_norm=3.0)], now_s=NOW_S)
        assert status_of(store, run).swarm.gradient_norm is None
        store.observe([record(2, stage=1, gradient_norm=4.0), record(3, stage=63, gradient_norm=9.0)], now_s=NOW_S)
        assert status_of(store, run).swarm.gradient_norm == 5.0


@pytest.mark.parametrize("num_exchanges", [0, 7])
def test_only_a_run_with_other_peers_may_have_diverged_by_an_attack(num_exchanges: int) -> None:
    document = document_of(record(1, has_diverged=True, exchanges_ok=num_exchanges))
    (text,) = (notice.text for notice in document.notices if notice.kind == "diverged")
    assert ("attack" in text) == bool(num_exchanges)
    assert "organiser" not in text

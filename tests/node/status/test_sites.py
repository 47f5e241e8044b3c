"""What the records of sites mean: how fast each may train, how long it is awaited, and why it is badly served."""

import math
import time
from typing import Any

import pytest

from node.status.document import StatusDocument
from node.status.sites import ALL_SPENT, known_sites, site_statuses, wait_text
from node.status.store import SeenRecord, StatusStore
from protocol.run.control import Approved
from protocol.run.invitations import OWN_NAME
from protocol.run.local_losses import site_losses
from protocol.run.records import (
    MAX_LAGGING_SITES,
    MAX_LOCAL_LOSSES,
    MAX_ROUND,
    BootstrapRecord,
    KnownSite,
    LocalLosses,
    SiteNote,
    SnapshotRef,
    pack_record,
    tail_of,
)
from protocol.run.run_end import ended_with
from protocol.run.run_facts import RunFacts
from protocol.run.sites import Sites, default_max_epochs
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.node.status.samples import status_of
from tests.protocol.samples import ORGANISER, as_role, identity, largest_record, manifest, of_trainer, record, ticket

NOW_S = 1e6
ROOT = "ab" * 32


def run_facts(*, has_ended: bool = False, **length: float) -> RunFacts:
    """Rounds last a minute, and by default there are four epochs."""
    data = {"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0}
    facts = RunFacts(manifest(data=data, sync=length or {"total_epochs": 4.0}))
    if has_ended:
        final = Approved(parts=[SnapshotRef(round=9, root=ROOT)], loss=1.0)
        facts.control = ended_with(facts.control, final, num_rounds=9, num_units=0)
    return facts


def site(number: int, *, size: int = 36_000, epochs: float = 0.0, speed: float = 1e6, **fields: Any) -> SeenRecord:
    note = SiteNote(
        data_tokens=size,
        trained_tokens=round(epochs * size),
        tokens_per_s=speed,
        first_loss=fields.pop("first_loss", 3.0),
        skipped_fraction=fields.pop("skipped", 0.0),
        round=fields.pop("site_round", 0),
        is_spent=fields.pop("is_spent", False),
    )
    losses = LocalLosses(num_tokens=4096, losses={ROOT[:8]: fields.pop("loss", 0.5)})
    own = record(identity(number), site=note, local_losses=losses, **{"name": str(number)} | fields)
    return SeenRecord(record=own, seen_at_s=NOW_S)


def sites_of(*seen: SeenRecord, facts: RunFacts | None = None, round: int = 0, sees_all: bool = True) -> Sites:
    facts = facts or run_facts()
    return Sites(known_sites(seen, facts, now_s=NOW_S, sees_all=sees_all), facts, round=round)


def first_limit(*seen: SeenRecord, **options: Any) -> float:
    sites = sites_of(*seen, **options)
    return sites.speed_limit(next(known for known in sites.known if known.name == "1")).tokens_per_s


@pytest.mark.parametrize("length", [{"total_epochs": 4.0}, {"total_tokens": 10**8}, {"total_s": 3600}, {"total_s": 0}])
def test_sites_train_in_proportion_to_their_data(length: dict[str, Any]) -> None:
    others = [site(2, size=3600, speed=1.0), site(3, speed=50.0)]
    assert first_limit(site(1), *others, facts=run_facts(**length)) == pytest.approx(10.0)


def test_fast_sites_leave_time_for_averaging_but_a_lone_one_does_not() -> None:
    assert first_limit(site(1), site(2)) == pytest.approx(4 * 36_000 / (20 * 60))
    assert first_limit(site(1)) == math.inf


@pytest.mark.parametrize(("epochs", "limit"), [(1.0, 7.5), (3.9, 5.0), (5.0, 5.0)])
def test_a_site_that_is_ahead_slows_down_but_does_not_stop(epochs: float, limit: float) -> None:
    assert first_limit(site(1, epochs=epochs), site(2, speed=10.0)) == pytest.approx(limit)


@pytest.mark.parametrize(
    ("state", "speed", "minutes"),
    [("leaving", 1e6, 10), ("leaving", 40.0, 60), ("leaving", 1e-9, 1440), ("paused", 1e6, 1440)],
)
def test_an_absent_site_is_awaited_for_a_limited_time(state: str, speed: float, minutes: int) -> None:
    absent = site(2, epochs=1.0, speed=speed, state=state)
    assert first_limit(site(1, epochs=1.4), absent) > 0.0
    assert first_limit(site(1, epochs=1.5), absent, round=minutes - 1) == 0.0
    assert first_limit(site(1, epochs=1.5), absent, round=minutes) == math.inf


def test_no_site_waits_long_for_one_that_is_done_revoked_cut_off_or_stuck() -> None:
    own = site(1, epochs=5.0)
    assert first_limit(own, site(2, epochs=4.0, state="leaving")) > 0.0
    assert first_limit(own, site(2, is_cut_off=True)) == 0.0
    assert first_limit(own, site(2, is_cut_off=True), round=10) == math.inf
    assert first_limit(own, site(2, speed=1e-9), round=1440) == math.inf
    facts = run_facts()
    facts.revoked = frozenset([identity(2).peer_id])
    assert first_limit(own, site(2, state="paused"), facts=facts) == math.inf


def minutes_waited(*, first_round: int, start: int, **fields: Any) -> int:
    """For how long a node waits for a slow site 2, from the round `start` on. Unless it is leaving, that site keeps sending."""
    with StatusStore(":memory:") as store:
        store.observe([site(2, speed=1e-9, site_round=first_round, **fields).record], now_s=NOW_S)
        for minute in range(0, 3000, 10):
            notes = [site(1, epochs=2.0 + minute / 1e4, site_round=start + minute, sequence=2 + minute)]
            if fields.get("state") != "leaving":
                notes.append(site(2, speed=1e-9, site_round=first_round + minute, sequence=2 + minute, **fields))
            store.observe([seen.record for seen in notes], now_s=NOW_S)
            store.limit_site_rounds(start + minute)
            sites = sites_of(*store.current.values(), round=start + minute)
            store.sites = sites
            if len(sites.counted) == 1:
                return minute
    return 3000


@pytest.mark.parametrize("state", ["leaving", "paused", "training"])
@pytest.mark.parametrize("first_round", [1500, 1600, 4400, MAX_ROUND - 3000])
def test_a_site_without_progress_is_awaited_for_a_day_whatever_round_it_names(state: str, first_round: int) -> None:
    """A later round is false, or from before a rollback."""
    assert minutes_waited(first_round=first_round, start=1500, state=state) == 1440


def test_a_site_that_waits_for_another_is_not_given_up() -> None:
    with StatusStore(":memory:") as store:
        for minute in range(0, 1440, 5):
            notes = [site(1, epochs=2.0, site_round=minute, sequence=1 + minute), site(2, state="paused")]
            store.observe([seen.record for seen in notes], now_s=NOW_S)
            sites = sites_of(*store.current.values(), round=minute)
            store.sites = sites
            assert [known.name for known in sites.awaited] == ["2"]
        assert [known.name for known in sites_of(*store.current.values(), round=1440).counted] == ["1"]


def test_a_site_that_reports_endless_progress_is_awaited_for_a_day_after_another_is_spent() -> None:
    with StatusStore(":memory:") as store:
        for minute in range(0, 1500, 5):
            liar = site(2, epochs=minute / 36_000, speed=0.0, site_round=minute, sequence=1 + minute)
            spent = site(1, epochs=8.0, is_spent=True, site_round=minute, sequence=1 + minute)
            store.observe([spent.record, liar.record], now_s=NOW_S)
            sites = store.sites = sites_of(*store.current.values(), round=minute)
            assert (len(sites.awaited), sites.done_epochs >= 4.0) == (minute < 1440, minute >= 1440)


@pytest.mark.parametrize(("step_min", "stall_min"), [(0.1, 10), (15.0, 60), (1e9, 120)])
def test_a_site_that_misses_four_steps_no_longer_sets_the_pace_and_is_awaited(step_min: float, stall_min: int) -> None:
    inner = run_facts().manifest.inner
    speed = inner.step_sequences * inner.sequence_tokens / (60 * step_min)
    stalled = site(2, speed=speed)
    assert first_limit(site(1, epochs=0.5), stalled, round=stall_min - 1) > 0.0
    assert first_limit(site(1, epochs=0.4), stalled, round=stall_min) > 100.0
    assert first_limit(site(1, epochs=0.5), stalled, round=stall_min) == 0.0


def test_the_run_goes_on_without_a_spent_site() -> None:
    spent = site(2, epochs=1.0, speed=1.0, is_spent=True)
    assert first_limit(site(1, epochs=3.0), spent) == math.inf
    assert first_limit(site(1, is_spent=True), site(2)) == 0.0
    assert sites_of(site(1, epochs=3.0), spent).done_epochs == 3.0


def test_a_run_is_not_complete_just_because_all_its_sites_are_spent() -> None:
    seen = [site(1, epochs=3.9, is_spent=True), site(2, epochs=1.0, is_spent=True)]
    assert sites_of(*seen).done_epochs == 3.9
    assert ALL_SPENT in document_of(*seen).notices


@pytest.mark.parametrize(
    ("length", "limit"), [({"total_epochs": 4.0}, 8), ({"total_tokens": 9500}, 20), ({"total_s": 60}, 100)]
)
def test_the_default_limit_is_twice_the_length(length: dict[str, Any], limit: int) -> None:
    assert default_max_epochs(run_facts(**length), data_tokens=1000) == limit


@pytest.mark.parametrize(("size", "awaited"), [(36_000, []), (40_000, [2])])
def test_a_site_with_a_new_key_replaces_its_offline_self_only_with_the_same_data(size: int, awaited: list[int]) -> None:
    old = site(2, name="ben", epochs=1.0, state="leaving")
    sites = sites_of(site(1, epochs=2.0), old, site(3, name="ben", size=size))
    assert [known.peer for known in sites.awaited] == [identity(number).peer_id for number in awaited]


def test_a_site_that_is_loading_is_not_offered_for_revoking_at_first() -> None:
    seen = [
        site(1, epochs=2.0),
        site(2, name="ben", epochs=1.0, state="leaving"),
        site(3, name="ben", size=1, state="joining"),
    ]
    sites = sites_of(*seen, round=5)
    old, new = (wait_text(known, sites, now_s=NOW_S) for known in sites.awaited)
    assert old.endswith(f"`llm-node revoke {tail_of(identity(2).peer_id)}`")
    assert "revoke" not in new
    later = sites_of(*seen, round=10)
    assert "revoke" in wait_text(later.awaited[0], later, now_s=NOW_S)


def document_of(*seen: SeenRecord) -> StatusDocument:
    with StatusStore(":memory:") as store:
        store.observe([each.record for each in seen], now_s=NOW_S)
        return status_of(store, run_facts().manifest, now_s=NOW_S)


def test_the_status_says_for_whom_the_run_waits_until_when_and_what_ends_the_wait() -> None:
    document = document_of(site(1, epochs=2.0), site(2, name="carl", state="leaving"))
    until = time.strftime("%a %H:%M %Z", time.localtime(NOW_S + 600))
    assert [notice.text for notice in document.notices] == [
        f"The run waits for site carl, which is offline, until {until} at the latest. The organiser can go on without that "
        f"site, with `llm-node revoke {tail_of(identity(2).peer_id)}`."
    ]
    assert (document.swarm.awaited_sites, document.peers[0].reason) == (["carl"], "held_up")
    assert document.bottlenecks[0].text == "Sites. The others wait for carl."


def test_the_bottleneck_is_the_site_that_needs_longest_for_its_data() -> None:
    (found,) = document_of(
        site(1, speed=100.0), site(2, name="laptop", speed=10.0), site(3, size=360, speed=1.0)
    ).bottlenecks
    assert "laptop needs longest" in found.text
    assert document_of(site(1, speed=10.0), site(2, speed=11.0)).bottlenecks[0].kind == "none"


def test_a_loss_has_an_age_until_the_run_has_ended() -> None:
    note = SiteNote(loss=0.5)
    seen = SeenRecord(record=site(1).record.model_copy(update={"site": note}), seen_at_s=NOW_S - 180.0)
    ages = [
        site_statuses([seen], run_facts(has_ended=end), round=9, now_s=NOW_S)[0].loss_age_s for end in (False, True)
    ]
    assert ages == [180.0, None]


def test_a_site_whose_loss_stays_near_zero_is_not_badly_served() -> None:
    seen = [site(1, epochs=4.0), site(2, epochs=4.0, first_loss=0.002, loss=0.004)]
    assert not any(status.problem for status in site_statuses(seen, run_facts(has_ended=True), round=9, now_s=NOW_S))


def test_a_site_compares_its_size_with_that_of_the_largest() -> None:
    ratios = [sites_of(site(1), site(2, size=size)).size_ratio(size) for size in (360_000, 9000, 36)]
    assert ratios == pytest.approx([1.0, 4.0, 1000.0])


def test_the_size_that_a_public_peer_claims_has_no_effect() -> None:
    stranger = site(2, size=10**12, certificate=ticket("forum", kind="public").certify(identity(2).peer_id))
    assert first_limit(site(1), stranger) == math.inf
    assert sites_of(site(1), stranger).size_ratio(36_000) == 1.0


def test_in_a_large_swarm_only_the_bootstrap_node_knows_the_lagging_sites() -> None:
    gone = [site(number, epochs=number / 100, state="leaving") for number in range(2, 40)]
    assert first_limit(site(1, epochs=2.0), *gone, sees_all=False) == math.inf
    bootstrap = as_role(BootstrapRecord, record(ORGANISER), lagging_sites=sites_of(*gone).counted[:MAX_LAGGING_SITES])
    sites = sites_of(site(1, epochs=2.0), SeenRecord(record=bootstrap, seen_at_s=NOW_S), sees_all=False)
    assert sites.done_epochs == 0.02


def test_the_organisers_site_is_awaited_overnight() -> None:
    certificate = ticket(OWN_NAME).certify(identity(2).peer_id)
    assert first_limit(site(1, epochs=2.0), site(2, state="leaving", certificate=certificate), round=1400) == 0.0


def test_a_rollback_discards_the_epochs_of_an_absent_site() -> None:
    facts = run_facts()
    facts.control = facts.control.model_copy(update={"num_rollbacks": 1})
    assert sites_of(site(2, epochs=4.0, state="leaving"), facts=facts).done_epochs == 0.0


def test_a_site_keeps_its_note_while_it_starts_again() -> None:
    with StatusStore(":memory:") as store:
        store.observe([site(2, epochs=1.0).record], now_s=NOW_S)
        store.observe([record(identity(2), sequence=2, state="joining")], now_s=NOW_S)
        assert sites_of(*store.latest.values()).done_epochs == 1.0


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"epochs": 1.0, "state": "leaving"}, "was last seen training at 1 of 4 epochs"),
        ({"epochs": 1.0}, "has missed a part of the run"),
        ({"exchanges_failed": 9, "exchanges_ok": 1}, "could seldom average"),
        ({"epochs": 1.0, "is_spent": True}, "higher --max-epochs"),
        ({"skipped": 0.75}, "skips 75 % of its data"),
        ({"loss": 3.5}, "from 3.000 to 3.500. Its data was trained, so check whether it contradicts"),
        ({"loss": 3.5, "size": 360}, "Another site has 100 times as much data"),
    ],
)
def test_a_badly_served_site_is_named_with_the_cause(fields: dict[str, Any], cause: str) -> None:
    seen = [site(1, epochs=4.0), site(2, **{"epochs": 4.0, **fields})]
    bad, good = site_statuses(seen, run_facts(has_ended=True), round=9, now_s=NOW_S)
    assert (bad.name, good.problem) == ("2", "")
    assert cause in bad.problem


@pytest.mark.parametrize(
    ("losses", "is_accepted"),
    [({"old": 0.5, "new": 0.5}, True), ({"old": 0.9, "new": 0.5}, False), ({"new": 0.5}, False)],
)
def test_an_earlier_model_must_be_no_worse_for_any_site(losses: dict[str, float], is_accepted: bool) -> None:
    reports = [LocalLosses(num_tokens=4096, losses={"old": 0.1, "new": 1.0}), LocalLosses(losses=losses)]
    records = [of_trainer(record(identity(number), local_losses=report)) for number, report in enumerate(reports, 1)]
    sites = [own.peer for own in records]
    for present, is_harmless in ((records, is_accepted), (records[:1], False)):
        old, new = (site_losses(root, present, sites=sites) for root in ("old", "new"))
        assert bool(old and new and old.harms_no_site(instead_of=new)) == is_harmless


def test_the_largest_notes_fit_into_records() -> None:
    note = SiteNote(data_tokens=1 << 50, trained_tokens=1 << 50, round=MAX_ROUND, first_loss=0.1, loss=0.1)
    losses = LocalLosses(num_tokens=1 << 40, losses={f"{number:08}": 0.1 for number in range(MAX_LOCAL_LOSSES)})
    largest = largest_record(identity(1))
    # A run on local data has no public peers, and so no audits.
    changes = {"site": note, "local_losses": losses, "result": largest.snapshots[0], "verdicts": [], "commitment": None}
    absent = [
        KnownSite(peer=largest.peer, invitation=largest.peer, name=largest.name, note=note, presence="training")
    ] * MAX_LAGGING_SITES
    for full in (
        largest.model_copy(update=changes | {"awaited_site": absent[0]}),
        as_role(BootstrapRecord, largest, lagging_sites=absent, verdicts=[]),
    ):
        assert len(pack_record(full, identity(1))) <= MAX_VALUE_BYTES - 256


def test_a_run_that_has_read_only_a_part_of_the_data_says_so() -> None:
    seen = [site(1, epochs=0.24), site(2, epochs=0.24)]
    assert not site_statuses(seen, run_facts(total_s=540), round=8, now_s=NOW_S)[0].problem
    problem = site_statuses(seen, run_facts(total_s=540, has_ended=True), round=9, now_s=NOW_S)[0].problem
    assert "only 24 % of its data, because the run was too short" in problem

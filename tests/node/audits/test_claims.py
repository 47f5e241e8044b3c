"""Which commitments are claims, and how many of their tokens count."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from averaging.config import DEFAULT_CONFIG, AuditConfig
from node.audits.claims import Claims
from node.data.public_order import tokens_between
from node.swarm.session import Session
from protocol.deadlines import GONE_AFTER_S
from protocol.run.leases import sign_lease
from protocol.run.records import LedgerState, PlacedLease
from tests.node.audits.scenes import AuditScene, audit_scene
from tests.node.runs import Run, changed
from tests.protocol.samples import ORGANISER, identity, virtual

MARGIN = DEFAULT_CONFIG.defence.reputation.speed_margin


async def claims_of(scene: AuditScene, session: Session, *, tokens_per_s: float = 1e9) -> Claims:
    """The claims of a node that has seen the volunteer, and has verified it with this speed unless it is 0."""
    if tokens_per_s:
        session.node.reputations.count_audit(scene.peer, 100.0, tokens_per_s=tokens_per_s, min_pass_s=1e5)
    claims = Claims(session.node, AuditConfig(num_sequences=1))
    scene.publish()
    await claims.poll()
    return claims


async def commit(scene: AuditScene, start: float, end: float, *nodes: Claims, after_s: float = 3.0) -> None:
    await asyncio.sleep(after_s)
    total_tokens = int(tokens_between(0.0, end, scene.trusted.run.facts.ledger.units))
    scene.publish(start=start, end=end, total_tokens=total_tokens)
    for claims in nodes:
        await claims.poll()


def counted_positions(session: Session) -> float:
    ledger = session.run.facts.ledger
    return round(ledger.public_tokens / tokens_between(0.0, 1.0, ledger.units), 1)


@pytest.mark.parametrize(
    ("start", "end"),
    [(10, 20), (0, 5), (15, 30), (30, 30), (30, 30.001), (40, 30)],
    ids=["same", "back", "overlap", "empty", "tiny", "reversed"],
)
@virtual
async def test_a_commitment_that_does_not_go_forward_is_ignored(
    run: Run, tmp_path: Path, start: float, end: float
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted)
        await commit(scene, 10, 20, claims)
        assert claims.newest.pop(scene.peer).commitment.end == 20
        await commit(scene, start, end, claims)
        assert not claims.newest
        await commit(scene, 10, 20, claims)
        assert not claims.newest
        assert counted_positions(scene.trusted) == 10


@virtual
async def test_a_commitment_of_unknown_age_or_for_another_data_plan_is_ignored(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        scene.publish(start=0, end=10)
        claims = await claims_of(scene, scene.trusted)
        assert not claims.newest
        scene.publish(start=10, end=20, plan="ee" * 32)
        await claims.poll()
        assert not claims.newest


@virtual
async def test_the_tokens_of_an_unverified_peer_do_not_count(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted, tokens_per_s=0.0)
        await commit(scene, 0, 10, claims)
        assert claims.newest
        assert not scene.trusted.run.facts.ledger.public_tokens


@pytest.mark.parametrize("interval_s", [0.25, 3.0, 6.0])
@virtual
async def test_tokens_count_only_up_to_the_audited_speed_however_often_a_peer_commits(
    run: Run, tmp_path: Path, interval_s: float
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted, tokens_per_s=100.0)
        for number in range(int(12.0 / interval_s)):
            await commit(scene, 1e6 * number, 1e6 * (number + 1), claims, after_s=interval_s)
        assert scene.trusted.run.facts.ledger.public_tokens == pytest.approx(MARGIN * 100.0 * 12.0, abs=1.0)


@virtual
async def test_two_trusted_nodes_do_not_count_a_claim_twice(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        first, second = scene.trusted.run.facts.ledger, scene.other.run.facts.ledger
        nodes = [await claims_of(scene, scene.trusted)]
        for number in range(6):
            await commit(scene, 10 * number, 10 * number + 10)
            for claims in nodes:
                await claims.poll()
                second.merge(first.state)
                first.merge(second.state)
            if number == 1:
                nodes.append(await claims_of(scene, scene.other))
            if number == 3:  # the first node leaves
                nodes.pop(0)
        assert counted_positions(scene.other) == 60


@virtual
async def test_a_node_that_was_asleep_does_not_count_a_claim_again(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        awake, asleep = await claims_of(scene, scene.trusted), await claims_of(scene, scene.other)
        for number in range(40):
            await commit(scene, 10 * number, 10 * number + 10, awake)
        scene.other.run.facts.ledger.merge(scene.trusted.run.facts.ledger.state)
        await asleep.poll()
        await commit(scene, 400, 410, asleep)
        assert counted_positions(scene.other) == 410


@virtual
async def test_a_pause_does_not_lower_the_speed_of_a_claim(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted)
        scene.trainers.clear()
        await claims.poll()
        await asyncio.sleep(3600.0)
        scene.publish()
        await claims.poll()
        await commit(scene, 0, 10, claims, after_s=5.0)
        assert claims.newest[scene.peer].seconds == pytest.approx(5.0)


@virtual
async def test_a_verified_peer_stays_known_when_too_many_peers_are_seen(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 1)
        claims = await claims_of(scene, scene.trusted)
        scene.trainers[identity(9).peer_id] = scene.trainers[scene.peer]
        await claims.poll()
        assert [*claims._seen] == [scene.peer]
        await commit(scene, 10, 20, claims)
        assert [*claims.newest] == [scene.peer]


@pytest.mark.parametrize("fault", [None, "own signature", "other holder", "other data", "other terms", "used again"])
@virtual
async def test_a_claim_may_name_only_an_unused_lease_of_its_own_peer(
    run: Run, tmp_path: Path, fault: str | None
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted)
        scene.trusted.node.membership.admit(scene.peer, scene.volunteer.announcement.certificate)
        holder = (scene.other if fault == "other holder" else scene.volunteer).announcement.record([])
        dealer = scene.volunteer.identity if fault == "own signature" else ORGANISER
        lease = sign_lease([range(10)], holder=holder, dealer=dealer)
        if fault == "other data":
            lease = lease.model_copy(update={"bounds": [10, 20]})
        if fault == "other terms":
            lease = lease.model_copy(update={"is_short": True})
        for start in (0, 10):
            claims.newest.clear()
            placed = PlacedLease(lease=lease, start=start if fault == "used again" else 0)
            scene.publish(start=start, end=start + 10, leases=[placed])
            await claims.poll()
        assert bool(claims.newest) == (fault is None)


def leased(scene: AuditScene, *, start: int, **terms: Any) -> PlacedLease:
    """A lease of ten work units."""
    scene.trusted.node.membership.admit(scene.peer, scene.volunteer.announcement.certificate)
    lease = sign_lease([range(10)], holder=scene.volunteer.announcement.record([]), dealer=ORGANISER, **terms)
    return PlacedLease(lease=lease, start=start)


@pytest.mark.parametrize(
    ("run_epochs", "used_epochs", "wanted_epochs", "unleased_fraction"),
    [
        pytest.param(1.0, 0.0, 0.0, 0.0, id="the run reads all data"),
        pytest.param(0.25, 0.0, 0.0, 0.75, id="the run reads a quarter"),
        pytest.param(3.0, 1.0, 0.0, 1.0, id="second epoch"),
        pytest.param(1.0, 0.0, 0.5, 1.0, id="too little data for leases"),
    ],
)
@virtual
async def test_only_new_data_counts(
    run: Run, tmp_path: Path, run_epochs: float, used_epochs: float, wanted_epochs: float, unleased_fraction: float
) -> None:
    tokens = int(run_epochs * run[0].manifest.train_tokens)
    async with audit_scene(changed(run, sync__total_rounds=0, sync__total_tokens=tokens), tmp_path) as scene:
        ledger = scene.trusted.run.facts.ledger
        ledger.merge(LedgerState(start=int(used_epochs * ledger.epoch_units)))
        scene.volunteer.announcement.wanted_units = int(wanted_epochs * ledger.epoch_units)
        claims = await claims_of(scene, scene.trusted)
        await asyncio.sleep(3.0)
        scene.publish(start=0, end=30, leases=[leased(scene, start=20, num_repeated=2)] * 2)
        await claims.poll()
        assert counted_positions(scene.trusted) == pytest.approx(20 * unleased_fraction + 8, abs=0.2)


@virtual
async def test_every_claim_in_a_short_lease_can_be_audited(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted)
        placed = leased(scene, start=0, is_short=True)
        for start in (0, 10):
            await asyncio.sleep(3.0)
            scene.publish(start=start, end=start + 10, leases=[placed])
            await claims.poll()
            assert claims.newest[scene.peer].commitment.start == start
        assert counted_positions(scene.trusted) == 20


@pytest.mark.parametrize(("wait_s", "is_counted"), [(0.0, True), (40.0, False)])
@virtual
async def test_only_the_last_period_before_the_verification_counts(
    run: Run, tmp_path: Path, wait_s: float, is_counted: bool
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted, tokens_per_s=0.0)
        await commit(scene, 0, 100, claims, after_s=30.0)
        await commit(scene, 100, 110, claims, after_s=1.0)
        await asyncio.sleep(wait_s)
        scene.trusted.node.reputations.count_audit(scene.peer, 100.0, tokens_per_s=1e9, min_pass_s=1e5)
        for _ in range(2):
            await claims.poll()
        assert counted_positions(scene.trusted) == 10 * is_counted


@virtual
async def test_a_restarted_node_gradually_counts_what_was_trained_meanwhile(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        await claims_of(scene, scene.trusted)
        await commit(scene, 10, 20, after_s=2 * GONE_AFTER_S)
        restarted = await claims_of(scene, scene.trusted, tokens_per_s=0.0)
        counts = [counted_positions(scene.trusted)]
        for start in (20, 30, 40):
            await commit(scene, start, start + 10, restarted)
            counts.append(counted_positions(scene.trusted))
        assert counts == pytest.approx([0, 20, 40, 50], abs=0.15)


@virtual
async def test_unseen_training_counts_only_at_the_audited_speed_and_until_the_pass_expires(
    run: Run, tmp_path: Path
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted, tokens_per_s=1.0)
        await commit(scene, 0, 1e9, claims, after_s=3e5)
        scene.trusted.node.reputations.count_audit(scene.peer, 100.0, tokens_per_s=1e9, min_pass_s=1e5)
        await commit(scene, 1e9, 1e9 + 1e6, claims)
        ledger = scene.trusted.run.facts.ledger
        assert ledger.public_tokens - tokens_between(0, 1e6, ledger.units) == pytest.approx(MARGIN * 1e5, abs=2.0)


@virtual
async def test_unseen_training_without_leases_counts_from_the_second_epoch_on(run: Run, tmp_path: Path) -> None:
    run = changed(run, sync__total_rounds=0, sync__total_tokens=3 * run[0].manifest.train_tokens)
    async with audit_scene(run, tmp_path) as scene:
        claims = await claims_of(scene, scene.trusted)
        epoch = 2 * scene.trusted.run.facts.ledger.epoch_units
        await commit(scene, 0, 1.5 * epoch, claims, after_s=2 * GONE_AFTER_S)
        scene.volunteer.announcement.wanted_units = epoch  # so that its next claim counts in full
        await commit(scene, 1.5 * epoch, 2.5 * epoch, claims)
        assert counted_positions(scene.trusted) == pytest.approx(1.5 * epoch, rel=0.01)

"""No peer can keep work units from the others, and a public peer gets no more than it was shown to train."""

from collections.abc import Mapping
from typing import Any
from unittest.mock import Mock

import pytest

from node.swarm.lease_dealer import MAX_NEWCOMER_FRACTION, PublicLeases, TrustedLeases
from node.swarm.run_state import RunState
from protocol.deadlines import LEASE_S
from protocol.identity import RunId
from protocol.run.membership import Membership
from protocol.run.records import (
    MAX_LEASE_RANGES,
    MAX_MARKS,
    MAX_PUBLIC_LEASES,
    MAX_STANDBY,
    MAX_TRUSTED_LEASES,
    CensusRecord,
    Commitment,
    Leases,
    PeerRecord,
    PlacedLease,
    PublicLease,
    census_name,
    pack_record,
    unpack_record,
)
from protocol.run.run_facts import RunFacts
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.node.data.readers import SHARD_TOKENS, one_epoch
from tests.protocol.samples import LARGEST_LEASE, ORGANISER, as_role, identity, largest_record, record

A, B = identity(1), identity(2)


SPEED = 0.1 * SHARD_TOKENS


def dealer_of(
    *, shards_per_s: float = 0.1, num_shards: int = 2000, verdicts: Mapping[str, str | None] | None = None
) -> PublicLeases:
    """A peer is verified unless it is in `verdicts`, which may change later."""
    membership = Membership(RunFacts(one_epoch(num_shards)), unix_time=lambda: 0.0)

    def last_verdict(peer: str) -> str | None:
        return "verified" if verdicts is None else verdicts.get(peer, "verified")

    reputations = Mock(last_verdict=last_verdict, is_verified=lambda peer: last_verdict(peer) == "verified")
    reputations.max_tokens_per_s = lambda peer: reputations.is_verified(peer) * shards_per_s * SHARD_TOKENS
    reputations.audited_tokens_per_s = reputations.max_tokens_per_s
    return PublicLeases(membership, identity=ORGANISER, reputations=reputations)


def offers(dealer: PublicLeases, *records: Any, at_s: float = 0.0, swarm_speed: float = SPEED) -> list[PublicLease]:
    trainers = {trainer.peer: trainer.model_copy(update={"tokens_per_s": SPEED}) for trainer in records}
    dealer.deal(trainers, swarm_tokens_per_s=swarm_speed, now_s=at_s)
    return list(dealer.offers.values())


def claim(lease: PublicLease, start: float, end: float) -> Commitment:
    return Commitment(start=start, end=end, leases=[PlacedLease(lease=lease, start=0)], proof="ff" * 32)


@pytest.mark.parametrize(
    ("shards_per_s", "wanted_units"), [(0.0, 1), (0.1, 200), (9.0, 501)], ids=["expired", "slow", "small data"]
)
def test_a_request_for_too_much_gets_no_lease(shards_per_s: float, wanted_units: int) -> None:
    assert not offers(dealer_of(shards_per_s=shards_per_s), record(A, wanted_units=wanted_units))


def test_a_public_lease_has_whole_shards() -> None:
    (lease,) = offers(dealer_of(num_shards=128), record(A, wanted_units=9))
    assert lease.bounds == [0, 16]


def test_leases_come_no_faster_than_the_audited_speed() -> None:
    dealer = dealer_of()
    (lease,) = offers(dealer, record(A, wanted_units=10))
    hasty = record(A, wanted_units=10, commitment=claim(lease, 0, 20))
    offers(dealer, hasty, at_s=1.0)
    offers(dealer, at_s=2.0)
    assert not offers(dealer, hasty, at_s=99.0)
    assert offers(dealer, hasty, at_s=101.0)[0].bounds == [10, 20]


@pytest.mark.parametrize(
    ("claimed", "has_left", "at_s", "bounds"),
    [
        pytest.param((0, 14), False, 20.0, [10, 20], id="reads on"),
        pytest.param((0, 14), True, 20.0, [4, 10, 10, 14], id="leaves"),
        pytest.param((0, 3), False, 500.0, [0, 10], id="stalls"),
        pytest.param((5, 20), False, 20.0, [0, 10], id="skips"),
    ],
)
def test_what_a_public_peer_does_not_claim_goes_to_another(
    claimed: tuple[int, int], has_left: bool, at_s: float, bounds: list[int]
) -> None:
    dealer = dealer_of()
    (lease,) = offers(dealer, record(A, wanted_units=10))
    holder = record(A, commitment=claim(lease, *claimed))
    offers(dealer, holder, at_s=10.0)
    assert offers(dealer, record(B, wanted_units=10), *([] if has_left else [holder]), at_s=at_s)[0].bounds == bounds


def test_half_read_shards_count_only_once() -> None:
    dealer = dealer_of()
    (lease,) = offers(dealer, record(A, wanted_units=10))
    offers(dealer, record(A, commitment=claim(lease, 0, 14)), at_s=10.0)
    (second,) = offers(dealer, record(B, wanted_units=10), at_s=20.0)
    num_counted = 14 / 2 + second.num_units - second.num_repeated
    assert num_counted == len({*range(10), *range(*second.bounds[:2]), *range(*second.bounds[2:])})


def test_leases_shrink_towards_the_end_of_the_run() -> None:
    (early,) = offers(dealer_of(), record(A, wanted_units=100), swarm_speed=4 * SPEED)
    (late,) = offers(dealer_of(), record(A, wanted_units=100), swarm_speed=19 * SPEED)
    (last,) = offers(dealer_of(), record(A, wanted_units=100), swarm_speed=1e6 * SPEED)
    assert [(lease.num_units, lease.is_short) for lease in (early, late, last)] == [
        (100, False),
        (50, True),
        (15, True),
    ]


@pytest.mark.parametrize(("verdict", "start"), [("verified", 10), ("untrained", 0), (None, 0)])
def test_a_newcomer_gets_a_lease_but_its_claims_count_only_if_it_passes(verdict: str | None, start: int) -> None:
    verdicts: dict[str, str | None] = {A.peer_id: None}
    dealer = dealer_of(verdicts=verdicts)
    (lease,) = offers(dealer, record(A, wanted_units=10))
    offers(dealer, record(A, commitment=claim(lease, 0, 5)), at_s=10.0)
    verdicts[A.peer_id] = verdict
    (second,) = offers(dealer, record(A, commitment=claim(lease, 5, 20)), record(B, wanted_units=10), at_s=20.0)
    assert (second.bounds, second.num_repeated) == ([start, start + 10], 0)


@pytest.mark.parametrize(("swarm_speed", "max_units"), [(SPEED, MAX_NEWCOMER_FRACTION * 2000), (SPEED / 4, 180)])
def test_unverified_keys_withhold_little_data_and_delay_no_verified_peer(swarm_speed: float, max_units: int) -> None:
    keys = [record(identity(number), wanted_units=30) for number in range(3, 60)]
    dealer = dealer_of(verdicts={key.peer: None for key in keys})
    for at_s in (0.0, 2 * LEASE_S):
        leases = offers(dealer, record(A, wanted_units=10), *keys, at_s=at_s, swarm_speed=swarm_speed)
        assert next(iter(dealer.offers)) == A.peer_id
    assert len(leases) > 5
    assert dealer.end <= max_units + 10


def test_restarts_of_the_dealer_let_unverified_keys_skip_no_more_data() -> None:
    dealer = dealer_of(verdicts={A.peer_id: None})
    for _ in range(6):
        dealer.take_over([], end=dealer.end)
        offers(dealer, record(A, wanted_units=150))
    assert dealer.end == 300


def test_a_verified_peer_cannot_get_a_short_lease_by_claiming_to_be_slow() -> None:
    dealer = dealer_of()
    slow: Any = record(A, wanted_units=10, tokens_per_s=1e-3)
    dealer.deal({A.peer_id: slow}, swarm_tokens_per_s=SPEED, now_s=0.0)
    assert not dealer.offers[A.peer_id].is_short


def test_new_keys_never_get_the_same_shards_and_cannot_run_ahead() -> None:
    keys = [record(identity(number), wanted_units=30) for number in range(3, 30)]
    dealer = dealer_of(verdicts={key.peer: None for key in keys})
    starts = [lease.bounds[0] for key in keys for lease in offers(dealer, key)]
    assert len(set(starts)) == len(starts) > 5
    assert dealer.end <= MAX_NEWCOMER_FRACTION * 2000
    assert offers(dealer, record(A, wanted_units=150))[0].bounds == [0, 150]


def test_a_peer_that_has_failed_its_audit_gets_no_lease() -> None:
    assert not offers(dealer_of(verdicts={A.peer_id: "untrained"}), record(A, wanted_units=10))


def test_a_restarted_dealer_goes_on_after_the_leases_in_the_records_unless_they_are_forged() -> None:
    (lease,) = offers(dealer_of(), record(A, wanted_units=10))
    forged = lease.model_copy(update={"bounds": [0, 1000]})
    holders: list[Any] = [record(A, commitment=claim(shown, 0, 1)) for shown in (lease, forged)]
    restarted = dealer_of()
    restarted.take_over(holders)
    assert offers(restarted, record(B, wanted_units=10))[0].bounds == [10, 20]


def test_what_a_trusted_peer_does_not_take_goes_to_another() -> None:
    ledger = RunFacts(one_epoch(2000)).ledger
    dealer = TrustedLeases(ledger)
    wanted = {A.peer_id: 1, B.peer_id: 1}
    dealer.deal(wanted, now_s=0.0)
    assert dealer.bounds == {A.peer_id: [0, 1], B.peer_id: [1, 2]}
    ledger.mark(1)
    dealer.deal(wanted, now_s=3 * LEASE_S)
    assert dealer.bounds == {B.peer_id: [0, 1], A.peer_id: [2, 3]}


def test_a_key_with_the_same_last_eight_characters_gets_neither_the_lease_nor_the_standby_of_another() -> None:
    twin = B.peer_id[:-8] + A.peer_id[-8:]
    leases = Leases(trusted={census_name(A.peer_id): [0, 1]})
    census = as_role(CensusRecord, largest_record(A), leases=leases, standby=[census_name(A.peer_id)], verdicts=[])
    assert census_name(twin) not in census.leases.trusted
    for peer, stands_by in ((A.peer_id, True), (twin, False)):
        run = Mock(peer=peer, directory=Mock(census=census), facts=Mock(has_ended=False))
        assert RunState.must_stand_by.fget(run) == stands_by  # type: ignore[attr-defined]


def test_a_census_with_the_largest_leases_can_be_read_and_has_room_for_verdicts() -> None:
    tails = [census_name(identity(number).peer_id) for number in range(MAX_TRUSTED_LEASES)]
    leases = Leases(
        trusted={tail: [MAX_MARKS] * 2 * MAX_LEASE_RANGES for tail in tails},
        public=dict.fromkeys(tails[:MAX_PUBLIC_LEASES], LARGEST_LEASE),
    )
    unset = {name: PeerRecord.model_fields[name].default for name in ("addresses", "name", "version", "carried")}
    census = as_role(CensusRecord, largest_record(A), leases=leases, verdicts=[], **unset)
    packed = pack_record(census, A)
    assert unpack_record(packed, run=RunId(census.run)) == census
    assert len(packed) <= MAX_VALUE_BYTES * 2 / 3
    with_standby = census.model_copy(update={"standby": tails[:1] * MAX_STANDBY})
    assert len(pack_record(with_standby, A)) <= MAX_VALUE_BYTES * 3 / 4

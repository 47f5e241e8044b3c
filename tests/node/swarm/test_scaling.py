"""The status says when further volunteers add little, and which length the swarm needs."""

import pytest

from averaging.pace import full_average_s
from bootstrap.amendments.length_change import Length, Reached, with_length
from bootstrap.creation.run_length import parse_tokens
from node.status.notices import TOO_SHORT
from node.status.store import StatusStore
from protocol.run.control import Control
from protocol.run.records import LedgerState, TrainerRecord
from tests.node.status.samples import NOW_S, public, record, status_of
from tests.protocol.samples import manifest

CROWD = [record(number) for number in range(1, 33)]
TOKENS = 20_000_000


def notices(
    peers: list[TrainerRecord], *, amended_tokens: int = 0, amended_pace_adapts: bool | None = None, **sync: int
) -> list[str]:
    run = manifest(sync=sync)
    control = Control.initial(run).model_copy(update={"pace_adapts": amended_pace_adapts})
    if amended_tokens:
        control = with_length(control, Length(amended_tokens), manifest=run, reached=Reached(0, LedgerState()))
    with StatusStore(":memory:") as store:
        store.observe(peers, now_s=NOW_S)
        return status_of(store, run, control=control).notices


def test_a_given_length_gets_a_warning_that_its_amendment_removes() -> None:
    saturated, warning = notices(CROWD, total_tokens=TOKENS)
    assert saturated.startswith("Further volunteers add little")
    assert "tiny models" in saturated
    assert warning.startswith(TOO_SHORT)
    tokens = parse_tokens(warning.split("`llm-node amend --tokens ")[1].split("`")[0])
    assert TOO_SHORT not in "".join(notices(CROWD, total_tokens=TOKENS, amended_tokens=tokens))


def test_a_default_length_gets_the_warning_only_if_it_cannot_grow_enough() -> None:
    assert TOO_SHORT not in "".join(notices(CROWD, total_tokens=TOKENS, max_tokens=16 * TOKENS))
    assert TOO_SHORT in "".join(notices(CROWD, total_tokens=TOKENS, max_tokens=2 * TOKENS))


@pytest.mark.parametrize(
    ("num_peers", "payload_s", "round_s"), [(32, 19.5, 60), (32, 39.0, 120), (32, 900.0, 120), (8, 39.0, 60)]
)
def test_a_round_with_room_for_one_of_two_partners_is_half_an_average(
    num_peers: int, payload_s: float, round_s: int
) -> None:
    peers = [record(number, payload_s=payload_s) for number in range(1, num_peers + 1)]
    expected = notices(CROWD[:num_peers], total_tokens=TOKENS // 10, planned_round_s=round_s)
    assert expected
    assert notices(peers, total_tokens=TOKENS // 10, planned_round_s=60, pace_adapts=True) == expected


def test_strangers_and_fixed_rounds_halve_no_average() -> None:
    strangers = [public(number, payload_s=900.0) for number in range(33, 65)]
    assert full_average_s(manifest(sync={"pace_adapts": True}), CROWD + strangers, round_s=60.0) == 60.0
    slow = [record(number, payload_s=900.0) for number in range(1, 33)]
    expected = notices(CROWD, total_tokens=TOKENS)
    assert notices(slow, total_tokens=TOKENS, pace_adapts=False) == expected
    assert notices(slow, total_tokens=TOKENS, pace_adapts=True, amended_pace_adapts=False) == expected


def test_a_crowd_does_not_shorten_a_run_by_days() -> None:
    (notice,) = notices(CROWD, total_s=3600)
    assert notice.startswith("Further volunteers add little")


def test_long_runs_pairs_and_unverified_peers_get_no_notice() -> None:
    assert not notices(CROWD)
    assert not notices(CROWD, total_tokens=1000 * TOKENS)
    assert not notices(CROWD[:2], total_tokens=1000)
    assert not notices([record(1), *map(public, range(2, 33))], total_tokens=TOKENS)


@pytest.mark.parametrize(("speed", "is_too_short"), [(5e-324, False), (1e-6, False), (1e12, True)])
def test_extreme_speeds_still_give_a_valid_document(speed: float, is_too_short: bool) -> None:
    peers = [record(number, tokens_per_s=speed) for number in range(1, 9)]
    assert (TOO_SHORT in "".join(notices(peers, total_tokens=10**14))) == is_too_short

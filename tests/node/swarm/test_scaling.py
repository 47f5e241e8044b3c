"""The status says when further volunteers add little, and which length the swarm needs."""

import pytest

from bootstrap.amendments.length_change import Length, Reached, with_length
from bootstrap.creation.run_length import parse_tokens
from node.status.store import StatusStore
from node.swarm.scaling import swarm_scaling
from protocol.run.control import Control
from protocol.run.records import LedgerState, TrainerRecord
from protocol.run.run_facts import RunFacts
from tests.node.status.samples import NOW_S, judged, public, record, status_of, texts
from tests.protocol.samples import manifest

CROWD = [record(number) for number in range(1, 33)]
TOO_SHORT = "The run is too short for this many peers"
TOKENS = 20_000_000


def notices(peers: list[TrainerRecord], *, amended_tokens: int = 0, **sync: int) -> list[str]:
    run = manifest(sync=sync)
    control = Control.initial(run)
    if amended_tokens:
        control = with_length(control, Length(amended_tokens), manifest=run, reached=Reached(0, LedgerState()))
    with StatusStore(":memory:") as store:
        store.observe(peers, now_s=NOW_S)
        return texts(status_of(store, run, control=control).notices)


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


@pytest.mark.parametrize(("fraction", "round_s"), [(1.0, 60), (0.5, 120), (0.0, 240)])
def test_only_the_exchanges_that_succeed_count(fraction: float, round_s: int) -> None:
    peers = [record(number, average_fraction=fraction) for number in range(1, 33)]
    expected = notices(CROWD, total_tokens=TOKENS, planned_round_s=round_s)
    assert expected
    assert notices(peers, total_tokens=TOKENS, planned_round_s=60) == expected


def test_what_public_peers_say_about_their_exchanges_does_not_count() -> None:
    records = [record(1, average_fraction=1.0), public(2, average_fraction=0.0)]
    swarm = swarm_scaling(records, RunFacts(manifest()), reputations=judged({2: "verified"}))
    assert swarm is not None
    assert (len(swarm.speeds), swarm.period_s) == (2, 60.0)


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

"""Probation and loss checks of partners with a public invitation, and their chance to be a candidate."""

import json

import pytest

from averaging.public_candidates import MIN_CHANCE, MIN_CHANCE_IF_REFUSED, PublicCandidates
from averaging.public_partners import MIN_CHECK_SHARE, PROBATION_ROUNDS, PublicPartners
from protocol.identity import PeerId
from protocol.records import ExchangeOutcome

HONEST, LIAR, NEW = PeerId("honest"), PeerId("liar"), PeerId("new")


def test_neither_the_failures_of_others_nor_a_restart_lengthen_a_probation() -> None:
    history = PublicPartners()
    history.begin_round([LIAR])
    for _ in range(10):
        history.count_check(LIAR, has_passed=False)
    for _ in range(PROBATION_ROUNDS):
        history.begin_round([NEW])
        assert history.is_on_probation(NEW)
    restored = PublicPartners()
    restored.load_state_dict(json.loads(json.dumps(history.state_dict())))
    restored.begin_round([NEW])
    assert not restored.is_on_probation(NEW)


def test_checks_become_rarer_until_one_fails() -> None:
    history = PublicPartners()
    history.begin_round([HONEST])
    shares = []
    for _ in range(100):
        shares.append(history.check_share(HONEST))
        history.count_check(HONEST, has_passed=True)
    assert shares == sorted(shares, reverse=True)
    assert (shares[0], shares[-1]) == (1.0, MIN_CHECK_SHARE)
    history.count_check(HONEST, has_passed=False)
    assert history.check_share(HONEST) == 1.0


@pytest.mark.parametrize(
    ("failure", "least"), [("timeout", MIN_CHANCE), ("lost", MIN_CHANCE), ("refused", MIN_CHANCE_IF_REFUSED)]
)
def test_a_failing_peer_is_drawn_seldom_but_never_banned(failure: ExchangeOutcome, least: float) -> None:
    candidates = PublicCandidates()
    peers = {HONEST: "forum", LIAR: "forum"}
    candidates.count(HONEST, "forum", "averaged")
    candidates.count(HONEST, "forum", failure)
    for _ in range(20):
        candidates.count(LIAR, "forum", failure)
    draws = [candidates.draw(peers, secret=b"%d" % round) for round in range(1000)]
    assert all(HONEST in drawn for drawn in draws)
    assert sum(LIAR in drawn for drawn in draws) == pytest.approx(1000 * least, rel=0.3)
    assert candidates.draw({LIAR: "forum"}, secret=b"") == [LIAR]
    candidates.count(LIAR, "forum", "averaged")
    assert candidates.chance(LIAR, "forum") == 1.0


def test_new_keys_do_not_help_an_invitation_whose_peers_fail() -> None:
    candidates = PublicCandidates()
    for number in range(10):
        candidates.count(PeerId(f"sybil{number}"), "forum", "timeout")
    assert (candidates.chance(NEW, "forum"), candidates.chance(NEW, "club")) == (MIN_CHANCE, 1.0)

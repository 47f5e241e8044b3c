"""Loss checks of partners with a public invitation, and their chance to be a candidate."""

import json

import pytest
from averaging.defence.public_candidates import PublicCandidates
from averaging.defence.public_partners import PublicPartners

from averaging.config import DEFAULT_CONFIG
from protocol.identity import PeerId
from protocol.run.records import ExchangeOutcome

HONEST, LIAR, NEW = PeerId("honest"), PeerId("liar"), PeerId("new")


def test_a_restart_keeps_the_history() -> None:
    history, restored = PublicPartners(), PublicPartners()
    for _ in range(4):
        history.count_check(HONEST, has_passed=True)
    restored.load_state_dict(json.loads(json.dumps(history.state_dict())))
    assert (restored.check_share(HONEST), restored.check_share(NEW)) == (0.25, 1.0)


def test_checks_become_rarer_until_one_fails() -> None:
    history = PublicPartners()
    shares = []
    for _ in range(100):
        shares.append(history.check_share(HONEST))
        history.count_check(HONEST, has_passed=True)
    assert shares == sorted(shares, reverse=True)
    assert (shares[0], shares[-1]) == (1.0, DEFAULT_CONFIG.defence.loss_check.min_public_check_share)
    history.count_check(HONEST, has_passed=False)
    assert history.check_share(HONEST) == 1.0


@pytest.mark.parametrize("failure", ["timeout", "lost", "refused"])
def test_a_failing_peer_is_drawn_seldom_but_never_banned(failure: ExchangeOutcome) -> None:
    candidates = PublicCandidates()
    peers = {HONEST: "forum", LIAR: "forum"}
    candidates.count(HONEST, "forum", "averaged")
    candidates.count(HONEST, "forum", failure)
    for _ in range(20):
        candidates.count(LIAR, "forum", failure)
    draws = [candidates.draw(peers, secret=b"%d" % round) for round in range(1000)]
    assert all(HONEST in drawn for drawn in draws)
    assert sum(LIAR in drawn for drawn in draws) == pytest.approx(
        1000 * DEFAULT_CONFIG.defence.public_candidates.min_chance, rel=0.3
    )
    assert candidates.draw({LIAR: "forum"}, secret=b"") == [LIAR]
    for _ in range(4):
        candidates.count(LIAR, "forum", "averaged")
    assert candidates.chance(LIAR, "forum") == 1.0


def test_good_updates_between_failures_do_not_restore_the_chance() -> None:
    candidates = PublicCandidates()
    for _ in range(10):
        candidates.count(LIAR, "forum", "timeout")
        candidates.count(LIAR, "forum", "averaged")
    assert candidates.chance(LIAR, "forum") == 2 * DEFAULT_CONFIG.defence.public_candidates.min_chance


def test_new_keys_do_not_help_an_invitation_whose_peers_fail() -> None:
    candidates = PublicCandidates()
    for number in range(10):
        candidates.count(PeerId(f"sybil{number}"), "forum", "timeout")
    assert (candidates.chance(NEW, "forum"), candidates.chance(NEW, "club")) == (
        DEFAULT_CONFIG.defence.public_candidates.min_chance,
        1.0,
    )
    candidates.count(HONEST, "forum", "averaged")
    assert candidates.chance(HONEST, "forum") == 1.0

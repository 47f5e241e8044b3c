"""Probation, loss checks and bans of partners with a public invitation."""

import json

from averaging.public_partners import BAN_ROUNDS, MIN_CHECK_SHARE, PROBATION_ROUNDS, RECENT_CHECKS, PublicPartners
from protocol.identity import PeerId

HONEST, LIAR, NEW = PeerId("honest"), PeerId("liar"), PeerId("new")


def with_a_ban() -> PublicPartners:
    history = PublicPartners()
    history.begin_round({HONEST: "club", LIAR: "forum"})
    for _ in range(4):
        history.count_check(HONEST, has_passed=True)
    history.count_check(LIAR, has_passed=False)
    assert not history.is_banned(LIAR)
    history.count_check(LIAR, has_passed=False)
    return history


def probation_rounds(history: PublicPartners, invitation: str) -> int:
    for number in range(100):
        history.begin_round({NEW: invitation})
        if not history.is_on_probation(NEW):
            return number
    raise AssertionError("the probation never ends")


def test_a_ban_lengthens_the_probation_of_new_peers_of_the_same_invitation_only() -> None:
    assert probation_rounds(with_a_ban(), "club") == PROBATION_ROUNDS
    assert probation_rounds(with_a_ban(), "forum") > PROBATION_ROUNDS


def test_checks_become_rarer_until_one_fails() -> None:
    history = PublicPartners()
    history.begin_round({HONEST: "club"})
    shares = []
    for _ in range(100):
        shares.append(history.check_share(HONEST))
        history.count_check(HONEST, has_passed=True)
    assert shares == sorted(shares, reverse=True)
    assert (shares[0], shares[-1]) == (1.0, MIN_CHECK_SHARE)
    history.count_check(HONEST, has_passed=False)
    assert history.check_share(HONEST) == 1.0


def test_a_ban_survives_a_restart_and_ends_in_time() -> None:
    history = PublicPartners()
    history.load_state_dict(json.loads(json.dumps(with_a_ban().state_dict())))
    for _ in range(BAN_ROUNDS):
        assert history.is_banned(LIAR)
        history.begin_round({})
    assert not history.is_banned(LIAR)


def test_if_most_partners_fail_none_is_banned() -> None:
    history = PublicPartners()
    peers = [PeerId(f"peer{number}") for number in range(RECENT_CHECKS)]
    history.begin_round(dict.fromkeys(peers, "forum"))
    for peer in peers * 3:
        history.count_check(peer, has_passed=False)
    assert not any(map(history.is_banned, peers))

"""Why a peer is paused, slow or refused."""

from typing import Any, get_args

import pytest

from protocol.run.records import PauseReason
from tests.node.status.samples import NOW_S, document_of, note, peer_id, record


def first_peer(own: dict[str, Any], partner: dict[str, Any], *, now_s: float = NOW_S) -> dict[str, Any]:
    document = document_of(record(1, **own), record(2, **partner), record(3), now_s=now_s)
    return next(peer for peer in document["peers"] if peer["peer"] == peer_id(1))


@pytest.mark.parametrize("reason", get_args(PauseReason))
def test_each_pause_has_a_sentence(reason: str) -> None:
    peer = first_peer({"state": "paused", "pause_reason": reason}, {})
    assert peer["reason"] == reason
    assert peer["why"].endswith(".")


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
    assert words in first_peer(own, partner)["why"]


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
    assert first_peer(own, partner)["reason"] is None


def test_a_paused_peer_that_stops_reporting_is_silent() -> None:
    assert first_peer({"state": "paused", "pause_reason": "owner"}, {}, now_s=NOW_S + 100.0)["reason"] == "silent"

"""The status tells verified public peers from others."""

from typing import Any

import pytest

from averaging.defence.reputations import Reputations
from node.status.notices import NO_AUDITS, NONE_VERIFIED, UNVERIFIED_PERIODS
from node.status.store import StatusStore
from node.status.summary import swarm_status
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord
from tests.node.status.samples import NOW_S, custom_manifest, judged, manifest, mixed_document, peer_id, public, record
from tests.protocol.samples import ticket

LONG_AGO_S = 1e6
LATE_ROUND = UNVERIFIED_PERIODS * manifest().num_slices


def status(*records: PeerRecord, table: Reputations | None = None, run: Manifest | None = None) -> dict[str, Any]:
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return swarm_status(store, run or manifest(), now_s=NOW_S, reputations=table)


def with_length(run: Manifest) -> Manifest:
    return run.model_copy(update={"sync": run.sync.model_copy(update={"total_tokens": 2_000_000})})


def test_each_peer_has_its_standing() -> None:
    assert {peer["name"]: peer["standing"] for peer in mixed_document()["peers"]} == {
        "lab": "trusted",
        "attic": "verified",
        "newcomer": "pending",
        "mallory": "harmful",
        "old-gpu": "untrained",
    }


def test_a_verified_contributor_stays_verified_and_a_copy_of_its_name_does_not_become_so() -> None:
    records = [public(2, name="Ada", state="leaving"), public(3, name="Ada", tokens=7)]
    document = status(*records, table=judged({2: "verified", 3: "harmful"}, expired_s=LONG_AGO_S))
    assert [(each["is_verified"], each["tokens"]) for each in document["contributors"]] == [(True, 100_000), (False, 7)]


def test_the_time_left_includes_verified_peers_up_to_their_audited_speed() -> None:
    records = [record(1, tokens_per_s=100.0), public(2, tokens_per_s=1e9), public(3, tokens_per_s=1e9)]
    table = judged({2: "verified"})
    document = status(*records, table=table, run=with_length(manifest()))
    speed = 100.0 + table.max_tokens_per_s(peer_id(2))
    assert speed > 100.0
    assert document["swarm"]["run_left_s"] == pytest.approx(2_000_000 / speed, abs=60)


def test_a_harmful_peer_causes_a_notice_until_its_verdict_expires() -> None:
    invited = ticket("n" * 32, kind="public", run=manifest().run_id)
    records = [record(1), record(2, certificate=invited.certify(peer_id(2)))]
    (notice,) = status(*records, table=judged({2: "harmful"}))["notices"]
    assert "has 1 harmful peer." in notice
    assert f"`llm-node revoke {invited.invitation.key[-8:]}`" in notice
    assert not status(*records, table=judged({2: "harmful"}, expired_s=1.0))["notices"]


def test_a_notice_says_when_only_unverified_peers_have_trained_for_long() -> None:
    late = public(2, round=LATE_ROUND)
    assert status(late)["notices"] == [NONE_VERIFIED]
    assert not status(public(2, round=LATE_ROUND - 1))["notices"]
    assert not status(late, table=judged({2: "verified"}))["notices"]
    assert not status(late, record(1, round=LATE_ROUND))["notices"]
    assert not status(late, record(1, round=LATE_ROUND - 5, state="leaving"))["notices"]


def test_a_notice_says_that_public_peers_cannot_end_a_run_without_audits() -> None:
    document = status(public(2), run=with_length(custom_manifest()))
    assert (document["notices"], document["swarm"]["run_left_s"]) == ([NO_AUDITS], None)
    assert not status(public(2, round=10 * LATE_ROUND), run=custom_manifest())["notices"]

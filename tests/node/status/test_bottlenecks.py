"""The status names what slows the swarm down, and a few unverified keys cannot invent that."""

from typing import Any

import pytest

from node.status.store import StatusStore
from protocol.run.records import AuditorNote, BootstrapRecord, PeerRecord
from tests.node.status.samples import NOW_S, document_of, ending_document, judged, note, public, record, status_of
from tests.protocol.samples import as_role

TIMEOUTS = [note(7, 1, "timeout"), note(8, 1, "timeout")]
JOINING: dict[str, Any] = {"state": "joining", "joining_s": 600.0}


def kinds(*records: PeerRecord) -> list[str]:
    """Peer 2 is verified."""
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return [found.kind for found in status_of(store, reputations=judged({2: "verified"})).bottlenecks]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("data", {"data_wait_fraction": 0.5}),
        ("uplinks", {"recent": TIMEOUTS}),
        ("uplinks", {"payload_s": 100.0}),
        ("relays", {"recent": TIMEOUTS, "num_relayed": 1}),
        ("weights", JOINING),
        ("none", {"num_relayed": 1}),
        ("none", {"auditor": AuditorNote(num_waiting=100, audit_s=99.0, min_audit_s=99.0)}),
    ],
)
def test_a_verified_peer_is_believed_but_seven_unverified_keys_are_not(kind: str, fields: dict[str, Any]) -> None:
    assert kinds(record(1), public(2, **fields)) == [kind]
    assert kinds(record(1), *(public(number, **fields) for number in range(3, 10))) == ["none"]


def test_a_crowd_of_newcomers_is_shown_but_hides_nothing() -> None:
    crowd = [public(number, **JOINING) for number in range(3, 23)]
    assert kinds(record(1, data_wait_fraction=0.2), *crowd) == ["data", "weights"]


@pytest.mark.parametrize(("number", "min_audit_s", "kind"), [(7, 2.0, "none"), (8, 2.0, "audits"), (3, 70.0, "audits")])
def test_audits_are_the_bottleneck_if_many_wait_or_the_auditor_is_slow(
    number: int, min_audit_s: float, kind: str
) -> None:
    auditor = AuditorNote(num_waiting=number, audit_s=70.0, min_audit_s=min_audit_s)
    assert kinds(record(1), as_role(BootstrapRecord, record(0, auditor=auditor), state="serving")) == [kind]


def test_the_text_says_if_the_organiser_or_all_auditors_are_offline() -> None:
    hungry = record(1, data_wait_fraction=0.5)
    organiser = as_role(BootstrapRecord, record(0), state="serving")
    assert "organiser's uplink" in document_of(hungry, organiser).bottlenecks[0].text
    assert "is offline" in document_of(hungry).bottlenecks[0].text
    assert "no trusted node is auditing" in document_of(public(3)).bottlenecks[0].text


def test_nothing_is_named_without_live_peers_or_after_the_end() -> None:
    hungry = record(1, data_wait_fraction=0.5)
    assert not document_of(hungry, now_s=NOW_S + 100.0).bottlenecks
    assert not ending_document(hungry, is_approved=True).bottlenecks

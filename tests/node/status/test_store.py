"""The history behind the status page: new records are stored once, old ones are removed, and errors do not stop it."""

import sqlite3
from pathlib import Path
from typing import Any

import pytest

from node.status import store as module
from node.status import store as store_module
from node.status.document import MAX_EXCHANGES
from node.status.store import NUM_LOSSES, StatusStore, stored_records
from protocol.deadlines import FORGET_AFTER_S
from protocol.errors import UserError
from protocol.run.records import SiteNote
from protocol.run.rollbacks import RunHistory
from tests.node.status.samples import NOW_S, judged, note, peer_id, public, record, revoking, status_of
from tests.protocol.samples import of_trainer


def test_only_a_record_with_a_higher_sequence_is_stored() -> None:
    with StatusStore(":memory:") as store:
        for later_s, sequence in enumerate((5, 5, 4)):
            store.observe([record(1, sequence=sequence, round=10 + later_s)], now_s=NOW_S + later_s)
        assert of_trainer(store.latest[peer_id(1)].record).round == 10
        assert store.latest[peer_id(1)].seen_at_s == NOW_S


def test_only_the_last_losses_of_a_peer_are_kept() -> None:
    with StatusStore(":memory:") as store:
        for i in range(NUM_LOSSES + 5):
            store.observe([record(1, sequence=i + 1, heldout_loss=3.0, heldout_round=i)], now_s=NOW_S)
        assert list(store.latest[peer_id(1)].losses) == list(range(5, NUM_LOSSES + 5))


def test_each_exchange_is_kept_once_and_only_the_last_ones() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1, recent=[note(1, 2), note(2, None, "alone")])], now_s=NOW_S)
        store.observe([record(1, sequence=2, recent=[note(2, None, "alone"), note(3, 2, "timeout")])], now_s=NOW_S)
        assert [exchange.note for exchange in store.exchanges] == [
            note(1, 2),
            note(2, None, "alone"),
            note(3, 2, "timeout"),
        ]
        for i in range(4, 4 * MAX_EXCHANGES):
            store.observe([record(1, sequence=i, recent=[note(i, 2)])], now_s=NOW_S)
        assert [exchange.note.round for exchange in store.exchanges] == list(
            range(2 * MAX_EXCHANGES, 4 * MAX_EXCHANGES)
        )


def test_a_rollback_removes_the_exchanges_of_later_rounds_and_the_earlier_losses(tmp_path: Path) -> None:
    with StatusStore(tmp_path / "status.db") as store:
        for i in (1, 2):
            store.observe([record(1, sequence=i, heldout_loss=3.0, heldout_round=i, recent=[note(i, 2)])], now_s=NOW_S)
        store.roll_back(2, history=RunHistory(1))
        store.observe([record(1, sequence=3, recent=[note(3, 2)])], now_s=NOW_S)
        assert list(store.exchanges) == [(peer_id(1), note(1, 2), NOW_S)]
        store.observe([record(1, sequence=4, num_rollbacks=1, heldout_loss=4.0, heldout_round=1)], now_s=NOW_S)
    assert [seen.losses for seen in stored_records(tmp_path)] == [{1: 4.0}]


def test_only_the_newest_peers_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_RECORDS_BYTES", 5.5 * len(record(1).model_dump_json()))
    kept = {peer_id(number) for number in (1, 16, 17, 18, 19)}
    with StatusStore(tmp_path / "status.db") as store:
        for i in range(2, 20):
            store.observe([record(number, sequence=i) for number in (1, i)], now_s=NOW_S + i)
        assert set(store.latest) == kept
    assert {seen.record.peer for seen in stored_records(tmp_path)} == kept


def test_large_records_of_many_keys_do_not_fill_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """JSON needs six bytes for each of these characters."""
    monkeypatch.setattr(module, "MAX_RECORDS_BYTES", 100_000)
    for session in range(10):
        with StatusStore(tmp_path / "status.db") as store:
            for number in range(1 + 6 * session, 7 + 6 * session):
                store.observe([record(number, addresses=["\1" * 256] * 8)], now_s=NOW_S + number)
    assert (tmp_path / "status.db").stat().st_size < 200_000


def test_a_full_disk_is_reported_and_the_newest_records_stay_visible(tmp_path: Path) -> None:
    path = tmp_path / "status.db"
    with StatusStore(path) as store:
        store.observe([record(1)], now_s=NOW_S)
        pages = store._db.execute("PRAGMA page_count").fetchone()[0]
        store._db.execute(f"PRAGMA max_page_count = {pages}")
        for i in range(2, 60):
            store.observe([record(i, name="x" * 32), record(1, sequence=i)], now_s=NOW_S + i)
        problem = store.problem
        assert problem is not None
        assert "full" in problem
        assert store.latest[peer_id(1)].record.sequence == 59
        store._db.execute("PRAGMA max_page_count = 100000")
        store.observe([record(1, sequence=60)], now_s=NOW_S + 60)
        assert vars(store)["problem"] is None
    with StatusStore(path) as store:
        assert store.latest[peer_id(1)].record.sequence == 60
        assert store.latest[peer_id(1)].seen_at_s == NOW_S + 60


@pytest.mark.parametrize("content", [b"not a database at all, but long enough to be read as one" * 40, None])
def test_an_unusable_file_is_a_user_error(tmp_path: Path, content: bytes | None) -> None:
    path = tmp_path / "status.db"
    if content is None:
        path = tmp_path / "missing-folder" / "status.db"
    else:
        path.write_bytes(content)
    with pytest.raises(UserError, match="start the node again") as caught:
        StatusStore(path)
    assert "\n" not in str(caught.value)


@pytest.mark.expects_warning("unreadable rows")
def test_rows_that_are_no_records_are_skipped(tmp_path: Path) -> None:
    path = tmp_path / "status.db"
    with StatusStore(path) as store:
        store.observe([record(1)], now_s=NOW_S)
    db = sqlite3.connect(path)
    db.execute("INSERT INTO peers VALUES ('x', 0.0, '{}', '{}', NULL)")
    db.commit()
    db.close()
    with StatusStore(path) as store:
        assert list(store.latest) == [peer_id(1)]


def test_if_the_database_is_damaged_the_problem_is_reported_and_records_stay_visible(tmp_path: Path) -> None:
    with StatusStore(tmp_path / "status.db") as store:
        store._db.execute("DROP TABLE peers")
        store.observe([record(1)], now_s=NOW_S)
        assert "no such table" in (store.problem or "")
        assert of_trainer(store.latest[peer_id(1)].record).round == 8


@pytest.mark.expects_warning("unreadable rows")
def test_unreadable_rows_are_reported_in_one_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with StatusStore(tmp_path / "status.db") as store:
        store.observe([record(1), record(2), record(3)], now_s=NOW_S)
        with store._db:
            store._db.execute("UPDATE peers SET record = '[]' WHERE peer != ?", [peer_id(1)])
    with StatusStore(tmp_path / "status.db") as store:
        assert [*store.latest] == [peer_id(1)]
    assert caplog.messages == ["skipped 2 unreadable rows of status.db, so the peers' history is incomplete"]


def test_the_history_is_there_after_a_restart(tmp_path: Path) -> None:
    path = tmp_path / "status.db"
    with StatusStore(path) as store:
        store.observe([record(1, sequence=1), record(2)], now_s=NOW_S)
        store.observe([record(1, sequence=2, round=9, recent=[note(8, 2)])], now_s=NOW_S + 5)
    with StatusStore(path) as store:
        assert of_trainer(store.latest[peer_id(1)].record).round == 9
        assert store.latest[peer_id(1)].seen_at_s == NOW_S + 5
        assert len(store.latest) == 2
        assert list(store.exchanges) == [(peer_id(1), note(8, 2), NOW_S + 5.0)]
        store.observe([record(1, sequence=2)], now_s=NOW_S + 9)
        assert store.latest[peer_id(1)].seen_at_s == NOW_S + 5, "the record is not new"


def old_run(monkeypatch: pytest.MonkeyPatch, *, num_last_peers: int) -> StatusStore:
    """Sixty peers have left long ago, and one of them has returned."""
    monkeypatch.setattr(store_module, "NUM_LAST_PEERS", num_last_peers)
    store = StatusStore(":memory:")
    for number in range(10, 70):
        fields: dict[str, Any] = {"name": str(number % 25), "tokens": number, "state": "leaving"}
        last = public(number, site=SiteNote(), **fields) if number % 3 else record(number, **fields)
        store.observe([last], now_s=NOW_S - 2 * FORGET_AFTER_S + number)
    store.note_verdicts(judged(dict.fromkeys(range(10, 70, 3), "verified")).last_verdict)
    store.observe([record(1)], now_s=NOW_S)
    store.observe([record(12, name="12", tokens=500, sequence=2)], now_s=NOW_S)
    return store


@pytest.mark.parametrize("revoked", [(), (peer_id(15),), (public(11).invitation,)], ids=["none", "peer", "link"])
def test_former_peers_are_summed_up_and_the_status_stays_the_same(
    monkeypatch: pytest.MonkeyPatch, revoked: tuple[str, ...]
) -> None:
    with old_run(monkeypatch, num_last_peers=1) as summed, old_run(monkeypatch, num_last_peers=100) as listed:
        assert (len(summed.current), len(listed.current)) == (5, 61)
        assert status_of(summed, control=revoking(*revoked)) == status_of(listed, control=revoking(*revoked))


def test_idle_keys_displace_neither_trusted_nor_formerly_verified_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MAX_RECORDS_BYTES", 10 * len(public(2).model_dump_json()))
    with StatusStore(":memory:") as store:
        store.observe([record(1), public(2)], now_s=NOW_S - 86_400.0)
        store.note_verdicts(judged({2: "verified"}).last_verdict)
        store.observe(map(public, range(3, 40)), now_s=NOW_S)
        assert {peer_id(1), peer_id(2), peer_id(39)} <= store.latest.keys()
        assert len(store.latest) <= 10

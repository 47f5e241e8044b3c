"""Credit and progress come from what has happened, and are the same wherever they are shown."""

import asyncio
import contextlib
import io
import sqlite3
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from llm_node.cli.reports.amend_report import length_line
from llm_node.cli.running.live import LiveView
from llm_node.results.model_card import _credit_lines
from node.limits import own_pause
from node.status.credit import stored_history
from node.status.document import InvitationStatus, StatusDocument, ask_for_status
from node.status.status_node import StatusNode
from node.status.store import StatusStore
from node.status.web import encode_metrics
from node.storage.home import Home
from node.storage.layout import RunFile
from node.units import count
from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S
from protocol.run.control import Control
from protocol.run.records import Credit, LedgerState, PeerRecord
from protocol.run.round_times import PaceChange
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import STEP_S, story, swarm_of
from tests.node.runs import Run
from tests.node.status.samples import (
    NOW_S,
    document_of,
    machine,
    manifest,
    peer_id,
    public,
    record,
    replaced,
    revoking,
    staged_manifest,
    status_of,
)
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol import samples
from tests.protocol.samples import ORGANISER, virtual
from tests.waiting import eventually

IN_TOKENS = samples.manifest(sync={"total_tokens": 10**8})
HALF = LedgerState(start=RunFacts(IN_TOKENS).ledger.units.total // 2)


def credit_in(document: StatusDocument) -> tuple[int, ...]:
    swarm = document.swarm
    return swarm.tokens, document.contributors[0].tokens, swarm.exchanges_ok, swarm.sent_bytes


def test_a_peer_that_returns_keeps_its_credit_even_if_it_has_forgotten_it() -> None:
    zeros = dict.fromkeys(Credit.model_fields, 0)
    with StatusStore(":memory:") as store:
        store.observe([first := record(1)], now_s=NOW_S)
        store.observe([record(1, sequence=2, state="joining", **zeros)], now_s=NOW_S)
        assert credit_in(status_of(store)) == (100_000, 100_000, 7, 2_000_000)
        store.observe([record(1, sequence=3, carried=first.credit, **dict.fromkeys(zeros, 5))], now_s=NOW_S)
        assert credit_in(status_of(store)) == (100_005, 100_005, 12, 2_000_005)


def test_the_progress_outlives_the_peer_and_the_node_but_not_a_rollback(tmp_path: Path) -> None:
    with StatusStore(tmp_path / RunFile.STATUS) as store:
        store.observe([record(1, ledger=HALF)], now_s=NOW_S)
        done = status_of(store, IN_TOKENS).swarm.done_fraction
        store.observe([record(1, sequence=2, ledger=LedgerState())], now_s=NOW_S)
    assert done == pytest.approx(0.5, abs=0.01)
    with StatusStore(tmp_path / RunFile.STATUS) as store:
        assert status_of(store, IN_TOKENS, now_s=NOW_S + 10**6).swarm.done_fraction == done
        assert status_of(store, IN_TOKENS, control=replaced(revoking(), num_rollbacks=1)).swarm.done_fraction == 0.0


def test_the_progress_stays_if_the_round_in_which_a_run_has_paused_is_made_shorter() -> None:
    timed = samples.manifest(sync={"total_s": 1000, "planned_round_s": 60.0, "min_round_s": 10.0})
    with StatusStore(":memory:") as store:
        store.observe([record(1)], now_s=NOW_S)
        assert status_of(store, timed).swarm.done_fraction == pytest.approx(0.5)
        store.observe([record(1, sequence=2, state="leaving")], now_s=NOW_S)
        amended = replaced(revoking(), pace_changes=[PaceChange(from_round=8, round_s=10.0)])
        assert status_of(store, timed, control=amended).swarm.done_fraction == pytest.approx(0.5)


def test_a_history_without_saved_totals_has_the_progress_of_its_records(tmp_path: Path) -> None:
    with StatusStore(tmp_path / RunFile.STATUS) as store:
        store.observe([record(1, ledger=HALF, state="leaving")], now_s=NOW_S)
    with contextlib.closing(sqlite3.connect(tmp_path / RunFile.STATUS)) as db:
        db.execute("DROP TABLE totals")
    assert stored_history(tmp_path, RunFacts(IN_TOKENS)).saved.progress.num_units == HALF.start


def after_report(store: StatusStore, *records: PeerRecord, control: Control) -> tuple[int, dict[str, int]]:
    """The tokens and contributors on a volunteer's page, after the organiser has reported these records."""
    store.saved = store.saved.with_report(document_of(*records), control)
    status = status_of(store, control=control)
    return status.swarm.tokens, {row.name: row.tokens for row in status.contributors}


def test_a_volunteer_shows_the_highest_credit_of_each_contributor_until_a_revocation() -> None:
    early, grown = record(2, name="early", tokens=50), record(1, name="a", tokens=90)
    with StatusStore(":memory:") as store:
        store.observe([record(1, name="a", tokens=10)], now_s=NOW_S)
        before = after_report(store, record(1, name="a", tokens=20), early, control=revoking())
        assert before == (70, {"early": 50, "a": 20})
        assert after_report(store, control=revoking()) == before
        for _ in range(2):
            assert after_report(store, grown, control=revoking()) == (90, {"a": 90, "early": 50})
        assert [row.name for row in status_of(store, control=revoking(peer_id(2))).contributors] == ["a"]
        assert after_report(store, grown, control=revoking(peer_id(2))) == (90, {"a": 90})


def test_a_volunteer_lists_a_renamed_contributor_once() -> None:
    with StatusStore(":memory:") as store:
        for name in ("old", "new"):
            assert after_report(store, record(1, name=name, tokens=5), control=revoking()) == (5, {name: 5})


def test_a_rollback_lowers_the_tokens_that_a_volunteer_has_copied_but_not_the_claims() -> None:
    with StatusStore(":memory:") as store:
        after_report(store, record(1, name="a", tokens=50), control=revoking())
        rolled_back = replaced(revoking(), num_rollbacks=1)
        assert after_report(store, public(1, name="a", tokens=50), control=rolled_back) == (0, {"a": 50})


def test_a_harmful_peer_lowers_the_tokens_that_a_volunteer_has_copied() -> None:
    counts: dict[str, Any] = {"used": 0, "refused": 0, "waited": 0, "num_harmful_peers": 1}
    forum = InvitationStatus(key="k", name="forum", is_trusted=False, is_harmful=False, **counts)
    with StatusStore(":memory:") as store:
        after_report(store, record(1, tokens=50), control=revoking())
        judged = replaced(document_of(public(1, tokens=50)), invitations=[forum])
        store.saved = store.saved.with_report(judged, revoking())
        assert status_of(store).swarm.tokens == 0


def test_totals_that_were_saved_without_contributors_still_count(tmp_path: Path) -> None:
    StatusStore(tmp_path / RunFile.STATUS).close()
    with contextlib.closing(sqlite3.connect(tmp_path / RunFile.STATUS)) as db, db:
        db.execute("INSERT INTO totals VALUES (0, ?)", ('{"organisers": {"tokens": 7}, "num_revoked": 0}',))
    with StatusStore(tmp_path / RunFile.STATUS) as store:
        assert status_of(store).swarm.tokens == 7


def test_a_public_peer_cannot_claim_progress() -> None:
    with StatusStore(":memory:") as store:
        store.observe([public(2, ledger=HALF, round=10**6)], now_s=NOW_S)
        assert status_of(store, IN_TOKENS).swarm.done_fraction == 0.0


def test_the_share_of_a_machine_does_not_fall_when_the_paths_grow_longer() -> None:
    with StatusStore(":memory:") as store:
        store.observe([*machine(1, [0, 1], name="tower"), *machine(2, [2], name="attic")], now_s=NOW_S)
        before = {row.name: row.tokens for row in status_of(store, staged_manifest()).contributors}
        store.observe(machine(3, [3, 4], name="laptop"), now_s=NOW_S)
        assert (
            before.items() < {row.name: row.tokens for row in status_of(store, staged_manifest()).contributors}.items()
        )


def test_the_claims_add_up_to_a_total_of_their_own() -> None:
    document = document_of(record(1, tokens=58_000), public(2, tokens=46_000))
    assert (document.swarm.tokens, document.swarm.claimed_tokens) == (58_000, 104_000)
    assert b"llm_node_swarm_claimed_tokens 104000" in encode_metrics(document)


def test_a_loss_ages_by_the_clock_while_its_peer_keeps_reporting() -> None:
    skewed_s = NOW_S + 900.0
    paused = record(1, state="paused", heldout_loss=3.0, heldout_round=7, sent_at_s=skewed_s)
    paused = replaced(paused, trained_at_s=skewed_s - 100.0, measured_at_s=skewed_s - 110.0)
    with StatusStore(":memory:") as store:
        store.observe([paused], now_s=NOW_S)
        (peer,) = status_of(store, manifest(), now_s=NOW_S + 10.0).peers
        assert (peer.train_loss_age_s, peer.heldout_age_s) == (110.0, 120.0)
        returned = record(1, sequence=2, state="joining", sent_at_s=skewed_s + 60.0, measured_at_s=skewed_s + 60.0)
        store.observe([returned], now_s=NOW_S + 60.0)
        assert status_of(store, now_s=NOW_S + 60.0).swarm.heldout_age_s == 170.0


async def organisers_status(swarm: VirtualSwarm, *, asked_by: str) -> StatusDocument:
    await asyncio.sleep(2 * HEARTBEAT_S)
    return await ask_for_status(swarm.peers[asked_by].node.transport, ORGANISER.peer_id)


@pytest.mark.slow
@virtual
async def test_all_places_show_the_sum_of_all_sessions(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, sync__total_tokens=20_000)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        sessions = [await swarm.live("b", max_rounds=4) for _ in range(2)]
        swarm.start(tasks, "late")
        await swarm.until("late", "step")
        status = await organisers_status(swarm, asked_by="a")
        swarm.stop("a", "late")
    (b,) = (peer for peer in status.peers if peer.name == "b")
    assert all(session.exchanges_ok for session in sessions)
    assert b.exchanges_ok == sum(session.exchanges_ok for session in sessions)
    assert b.tokens >= sum(session.tokens for session in sessions), "a session's summary lacks the step in progress"
    assert b.tokens == swarm.peers["b"].status_node.own_credit().tokens
    assert b.sent_bytes > max(session.sent_bytes for session in sessions)
    console = Console(file=(terminal := io.StringIO()), width=200)
    console.print(LiveView(console).draw(swarm.peers["b"]))
    assert f"{count(b.tokens)} tokens contributed" in terminal.getvalue()
    assert f"{b.exchanges_ok} averaged, {b.exchanges_failed} failed" in terminal.getvalue()
    assert status.swarm.done_fraction
    controls = swarm.controls()
    with StatusStore(controls.folder / RunFile.STATUS) as store:
        last = status_of(store, controls.manifest, control=controls.file.read()).swarm
    assert last.done_fraction is not None
    assert last.done_fraction >= status.swarm.done_fraction
    assert length_line(controls).endswith(f"; {100 * last.done_fraction:.0f} % is done.")
    assert f"claim {last.claimed_tokens:,} tokens" in _credit_lines(controls.manifest, controls.folder)[0]


@pytest.fixture
def shown(monkeypatch: pytest.MonkeyPatch) -> list[StatusDocument]:
    """All documents that the bootstrap node has built. It builds one per heartbeat, even if no peer is online."""
    documents: list[StatusDocument] = []
    status = StatusNode.status

    def watch(node: StatusNode) -> StatusDocument:
        document = status(node)
        if node.transport.peer_id == ORGANISER.peer_id:
            documents.append(document)
        return document

    monkeypatch.setattr(StatusNode, "status", watch)
    return documents


@pytest.mark.slow
@virtual
async def test_the_epochs_stay_when_the_last_trainer_pauses_and_when_the_organiser_restarts_alone(
    run: Run, tmp_path: Path, shown: list[StatusDocument]
) -> None:
    swarm = swarm_of(run, tmp_path, sync__total_tokens=20_000)
    swarm.with_limits = {"a"}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await eventually(lambda: bool(shown and shown[-1].swarm.epochs), poll_s=0.1)
        own_pause.pause(Home.at(swarm.folder("a")).pause)
        await eventually(lambda: shown[-1].swarm.paused == 1, poll_s=0.1)
        await asyncio.sleep(2 * GONE_AFTER_S)
        swarm.stop()
    num_before = len(shown)
    async with swarm.organiser():
        await asyncio.sleep(2 * GONE_AFTER_S)
    epochs = [document.swarm.epochs or 0.0 for document in shown]
    assert epochs == sorted(epochs)
    assert set(epochs[num_before:]) == {epochs[num_before - 1]}


@pytest.mark.slow
@virtual
async def test_the_curve_has_no_drop_after_a_clean_stop_and_a_return(
    run: Run, tmp_path: Path, shown: list[StatusDocument]
) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S)  # it keeps the curve going while "b" loads
        await swarm.live("b", max_rounds=3)
        await asyncio.sleep(2 * HEARTBEAT_S)
        before = shown[-1].curve.points
        await swarm.live("b", max_rounds=3)
        swarm.stop("a")
    after = shown[-1].curve.points
    assert [(p.at_s, p.tokens) for p in after[: len(before)]] == [(p.at_s, p.tokens) for p in before]
    tokens = [point.tokens for point in after]
    assert tokens == sorted(tokens)
    assert tokens[-1] > before[-1].tokens > 0

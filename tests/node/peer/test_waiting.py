"""A run with `sync.min_peers` waits for its peers, but only once."""

import asyncio
from pathlib import Path

import pytest

from node.status.attendance import attendance_text, count_attendance
from node.status.document import StatusDocument
from node.status.status_node import StatusNode
from node.status.store import StatusStore
from protocol.deadlines import GONE_AFTER_S, MIN_JOINING_S, OVERDUE_S
from protocol.errors import UserError
from protocol.identity import Identity
from tests.bootstrap.stories import STEP_S, approved_round, error_of, key_of, public_ticket, story, swarm_of
from tests.llm_node.cli.runner import done
from tests.node.runs import Run, tiny_run
from tests.node.status import samples
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, identity, record, virtual
from tests.waiting import eventually


def status_at(swarm: VirtualSwarm, name: str) -> StatusDocument:
    node = swarm.peers[name].node
    assert isinstance(node, StatusNode)
    return node.status()


@pytest.mark.parametrize("wait_s", [20.0, pytest.param(MIN_JOINING_S + 60.0, marks=pytest.mark.slow)])
@virtual
async def test_a_run_waits_for_its_second_peer_and_keeps_its_length(run: Run, tmp_path: Path, wait_s: float) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=2, sync__min_peers=2)
    async with swarm.organiser(), asyncio.timeout(wait_s + 200.0), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "anna", step_s=STEP_S)
        await asyncio.sleep(wait_s)
        assert not swarm.events("anna", "step")
        text = "The run waits for 1 more peer: 1 of 2 ready (anna)"
        assert swarm.peers["anna"].why_waiting == text
        status = status_at(swarm, "anna")
        assert status.notices[0].text.startswith(text)
        assert (status.swarm.done_fraction, status.warnings) == (0.0, [])
        swarm.start(tasks, "ben", step_s=STEP_S)
    for summary in swarm.summaries.values():
        assert (summary.rounds, summary.is_approved) == (2, True)
    assert status_at(swarm, "anna").swarm.attendance is None


@pytest.mark.slow
@virtual
async def test_a_run_that_the_organiser_has_started_never_waits_again(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Identity, "load", lambda path: ORGANISER)
    swarm = swarm_of(run, tmp_path, sync__min_peers=3)
    async with swarm.organiser() as home, story() as tasks:
        swarm.start(tasks, "anna", step_s=STEP_S)
        await swarm.until("organiser", "run_waits", num_ready=1)
        with pytest.raises(UserError, match="llm-node start"):
            swarm.controls().finish(in_s=None)
        assert swarm.controls().start()
        await swarm.until("anna", "training")
        swarm.stop()
    assert "nothing has changed" in done("start", f"--home={home.root}")
    async with story() as tasks:  # without the organiser
        swarm.start(tasks, "anna", step_s=STEP_S)
        await swarm.until("anna", "step")
        await swarm.live("ben", step_s=STEP_S, max_rounds=1)
        swarm.stop()
    async with swarm.organiser(), story():
        await swarm.live("anna", step_s=STEP_S, max_rounds=1)
    assert len(swarm.events("anna", "waiting_for_peers")) == 1
    assert not swarm.events("ben", "waiting_for_peers") + swarm.events("organiser", "run_waits")


@virtual
async def test_a_waiting_peer_can_pause_leave_and_be_excluded_and_then_does_not_count(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, sync__min_peers=2)
    swarm.with_limits = {"anna"}
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "anna")
        await swarm.until("anna", "waiting_for_peers")
        swarm.sensors.on_battery = True
        await swarm.until("anna", "paused")
        swarm.start(tasks, "ben")
        await asyncio.sleep(OVERDUE_S)
        swarm.stop("ben")
        excluded = tasks.create_task(error_of(swarm, "carl"))
        await asyncio.sleep(OVERDUE_S)
        swarm.controls().revoke(key_of("carl").peer_id)
        await excluded
        swarm.stop()
    assert not swarm.controls().file.read().has_started
    assert swarm.summaries["ben"].is_stopped
    assert not swarm.events("ben", "checkpoint_saved")


@virtual
async def test_public_peers_start_neither_the_run_nor_its_clock(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, sync__min_peers=2)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "anna")
        swarm.start(tasks, "honest", "liar", invited=public_ticket(swarm))
        await swarm.until("liar", "waiting_for_peers")
        before = swarm.controls().file.read()
        liar = swarm.peers["liar"].session
        liar.announcement.state = "training"
        liar.run.clock.start(0, {}, is_online=True)
        await asyncio.sleep(2 * OVERDUE_S)
        assert swarm.controls().file.read() == before
        assert "1 more trusted peer" in swarm.peers["honest"].why_waiting
        swarm.controls().start()
        await swarm.until("anna", "step")
        assert swarm.events("anna", "step")[0]["round"] == 0
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_the_start_needs_the_organiser_and_the_peers_say_so(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, sync__min_peers=2)
    async with story() as tasks:
        swarm.start(tasks, "anna", "ben")
        await swarm.until("anna", "waiting_for_peers", num_ready=2)
        assert "organiser's node is online" in swarm.peers["anna"].why_waiting
        async with swarm.organiser():
            await swarm.until("anna", "step")
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_peer_that_has_missed_the_start_gets_the_trained_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path, sync__min_peers=2)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "anna", step_s=STEP_S)
        await swarm.until("anna", "waiting_for_peers")
        with monkeypatch.context() as offline:
            offline.setattr(swarm.peers["anna"].node.facts, "update", lambda signed: False)
            swarm.start(tasks, "ben", step_s=STEP_S)
            await eventually(lambda: approved_round(swarm) >= 3)
        await swarm.until("anna", "training")
        assert swarm.events("anna", "snapshot_adopted")
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_machine_with_room_for_all_stages_counts_once(tmp_path: Path) -> None:
    staged = tiny_run(tmp_path / "run", model__num_layers=2, pipeline__stages=2)
    swarm = swarm_of(staged, tmp_path, total_rounds=2, sync__min_peers=2)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "anna", step_s=0.25)
        await asyncio.sleep(GONE_AFTER_S)
        assert "1 of 2 ready (anna)" in swarm.peers["anna"].why_waiting
        assert not swarm.events("organiser", "stages_missing")
        swarm.start(tasks, "ben", step_s=0.25)
        async with asyncio.timeout(GONE_AFTER_S):
            await swarm.until("anna", "iteration")
    assert all(summary.finished for summary in swarm.summaries.values())


def test_loading_peers_do_not_count_and_many_names_are_cut_off() -> None:
    records = [record(identity(number), state="waiting", name="x" * 32) for number in range(20)]
    text = attendance_text(count_attendance([*records, record(identity(20), state="joining")], min_peers=500))
    assert text == f"The run waits for 480 more peers: 20 of 500 ready ({'x' * 32}, {'x' * 32}, …); 1 still loading"


@pytest.mark.parametrize(("age_s", "num_ready"), [(4.0, 1), (12.0, 0)])
def test_a_peer_that_has_fallen_silent_does_not_count_as_ready(age_s: float, num_ready: int) -> None:
    manifest = samples.manifest()
    manifest = samples.replaced(manifest, sync=samples.replaced(manifest.sync, min_peers=2))
    with StatusStore(":memory:") as store:
        store.observe([samples.record(1, state="waiting")], now_s=samples.NOW_S - age_s)
        attendance = samples.status_of(store, manifest).swarm.attendance
    assert attendance is not None
    assert attendance.num_ready == num_ready

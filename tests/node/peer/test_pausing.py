"""Peers that follow their owners' limits, in a swarm."""

import asyncio
import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.amendments.amending import AmendOptions
from node.limits import own_pause
from node.limits.settings import change_limits
from node.storage.home import Home
from protocol.errors import UserError, first_leaf
from protocol.run.sizes import exchange_plan
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.bootstrap.stories import key_of, public_ticket, story
from tests.node.runs import Run, changed, in_slices, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import of_trainer, virtual
from tests.waiting import eventually


def swarm_with_limits(run: Run, folder: Path, **settings: object) -> tuple[VirtualSwarm, Home]:
    """A swarm of an endless run, and the home of its peer "a", which is the only one with limits."""
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0, **settings), folder)
    swarm.with_limits = {"a"}
    return swarm, Home.at(swarm.folder("a"))


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.0, 11.0, 14.0, 17.0])
@virtual
async def test_a_pause_at_any_moment_costs_no_partner_an_exchange(run: Run, tmp_path: Path, after_s: float) -> None:
    swarm, home = swarm_with_limits(run, tmp_path, sync__round_s=20.0, sync__partners=2, sync__snapshot_rounds=1000)
    swarm.network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=2000))  # an exchange takes 6 s
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", "c", step_s=4.0)
        await swarm.until("a", "exchange", outcome="averaged")
        await asyncio.sleep(after_s)
        own_pause.pause(home.pause)
        await swarm.until("a", "paused", reason="owner")
        await swarm.until("b", "exchange", round=3)
        swarm.stop()
    exchanges = [event for name in "bc" for event in swarm.events(name, "exchange") if event["round"] <= 3]
    assert {event["outcome"] for event in exchanges} - {"clipped"} == {"averaged"}  # a clipped update has arrived too
    assert {event["round"] for event in exchanges} == {0, 1, 2, 3}


@virtual
async def test_a_peer_frees_its_model_only_after_its_background_tasks_have_ended(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = []

    async def slow_to_cancel(_self: object) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(5.0)
            order.append("ended")

    monkeypatch.setattr("node.checkpoints.sharing.Sharing.keep_copies", slow_to_cancel)
    monkeypatch.setattr("node.peer.peer.release_freed_memory", lambda: order.append("freed"))
    swarm, _ = swarm_with_limits(run, tmp_path)
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=4.0)
        await swarm.until("a", "step")
        swarm.sensors.on_battery = True
        await swarm.until("a", "paused")
        swarm.stop()
    assert order == ["ended", "freed"]


@pytest.mark.slow
@virtual
async def test_a_paused_peer_has_no_model_says_why_and_rejoins_afterwards(run: Run, tmp_path: Path) -> None:
    swarm, _ = swarm_with_limits(run, tmp_path)
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b")
        await swarm.until("a", "exchange", outcome="averaged")
        peer = swarm.peers["a"]
        assert peer.session.announcement.is_relay
        learner = weakref.ref(peer.learner)
        swarm.sensors.on_battery = True
        await swarm.until("a", "paused", reason="battery")
        tokens = peer.progress.tokens
        await asyncio.sleep(40)
        assert learner() is None
        record = swarm.peers["b"].node.directory.peers[peer.session.identity.peer_id]
        assert (record.state, record.pause_reason, of_trainer(record).tokens) == ("paused", "battery", tokens)
        assert not record.is_relay
        round = swarm.peers["b"].progress.round
        swarm.sensors.on_battery = False
        await swarm.until("a", "exchange", outcome="averaged", round=round + 3)
        swarm.stop()
    assert peer.progress.tokens > tokens
    assert peer.session.announcement.pause_reason is None


@virtual
async def test_a_peer_that_starts_paused_downloads_nothing_and_can_be_stopped(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path)
    change_limits(home.limits, {"disk_gb": 0.001})
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a")
        await swarm.until("a", "paused", reason="disk")
        swarm.stop()
    assert (swarm.summaries["a"].tokens, swarm.summaries["a"].received_bytes) == (0, 0)


@pytest.mark.slow
@virtual
async def test_a_peer_leaves_before_it_exceeds_its_quota(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path, sync__round_s=10.0, sync__snapshot_rounds=1000)
    change_limits(home.limits, {"monthly_gb": 3e-4})
    async with asyncio.timeout(1200), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "b", step_s=4.0)
        summary = await swarm.live("a", step_s=4.0)
        swarm.stop()
    assert summary.is_out_of_quota
    assert 2e5 < summary.sent_bytes + summary.received_bytes < 3e5


@pytest.mark.slow
@virtual
async def test_a_peer_with_a_quota_takes_part_less_often_and_averages_every_slice(run: Run, tmp_path: Path) -> None:
    """The quota would allow 12 exchanges, and the run has 30 rounds."""
    sliced = in_slices(changed(run, sync__total_rounds=30, sync__snapshot_rounds=1000), 4)
    swarm = VirtualSwarm(sliced, tmp_path)
    swarm.with_limits = {"a"}
    quota_gb = 12 * 2e-9 * exchange_plan(sliced[0].manifest).payload_bytes
    change_limits(Home.at(swarm.folder("a")).limits, {"monthly_gb": quota_gb})
    async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", step_s=3.0, max_rounds=20)
    rounds = [event["round"] for event in swarm.events("a", "exchange") if event["outcome"] in ("averaged", "clipped")]
    assert not swarm.summaries["a"].is_out_of_quota
    assert len(rounds) <= 7
    assert {round % 4 for round in rounds} == {0, 1, 2, 3}


@pytest.mark.slow
@virtual
async def test_the_number_of_partners_follows_the_upload_limit(tmp_path: Path) -> None:
    run = tiny_run(tmp_path, model__hidden_size=128, model__intermediate_size=512)  # 150 kB per partner
    swarm, home = swarm_with_limits(run, tmp_path, sync__round_s=5.0, sync__partners=2)
    change_limits(home.limits, {"upload_mbit": 0.5})
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", "c", step_s=4.0)
        await swarm.until("a", "exchange", round=2)
        change_limits(home.limits, {"upload_mbit": 5.0})
        await swarm.until("a", "exchange", round=4)
        swarm.stop()
    rounds = [event["round"] for event in swarm.events("a", "exchange") if event["partner"]]
    assert [rounds.count(round) for round in (1, 2, 4)] == [1, 1, 2]


@pytest.mark.slow
@virtual
async def test_a_peer_with_an_upload_limit_leaves_publishing_snapshots_to_others(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path, sync__snapshot_rounds=1)
    change_limits(home.limits, {"upload_mbit": 5.0})
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b")
        await swarm.until("b", "exchange", round=8)
        swarm.stop()
    assert not swarm.events("a", "snapshot_published")
    assert len(swarm.events("b", "snapshot_published")) >= 8


@pytest.mark.slow
@virtual
async def test_a_pipeline_goes_on_while_a_stage_peer_pauses_and_takes_it_back(tmp_path: Path) -> None:
    run = tiny_run(
        tmp_path, model__num_layers=2, pipeline__stages=2, pipeline__microbatches=2, pipeline__microbatch_sequences=1
    )
    swarm, home = swarm_with_limits(run, tmp_path, sync__round_s=10.0)
    swarm.assign_stages(a=1, b=0, c=1, d=0)
    async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", "c", "d", step_s=0.3)
        await swarm.until("a", "exchange", round=1)
        own_pause.pause(home.pause)
        await swarm.until("a", "paused")
        before = {name: peer.summary().tokens for name, peer in swarm.peers.items()}
        await asyncio.sleep(20)
        assert {name for name, peer in swarm.peers.items() if peer.summary().tokens > before[name]} == set("bcd")
        own_pause.resume(home.pause)
        await asyncio.sleep(40)
        assert swarm.peers["a"].summary().tokens > before["a"]
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_pause_interrupts_the_wait_for_weights(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path, sync__round_s=20.0, sync__snapshot_rounds=1000)
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "b", step_s=5.0)
        await swarm.until("b", "exchange", round=1)
        swarm.start(tasks, "a", step_s=5.0)
        await swarm.until("a", "waiting_for_snapshot")
        own_pause.pause(home.pause)
        await swarm.until("a", "paused")
        assert not swarm.events("a", "snapshot_adopted")
        own_pause.resume(home.pause)
        await swarm.until("a", "step")
        assert swarm.events("a", "snapshot_adopted")
        warning = swarm.recorded["a"].named("waiting_for_snapshot")[0]
        assert {"snapshot_adopted", "resumed"} <= set(warning.until), "both ways to get weights end the warning"
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_paused_peer_leaves_when_the_others_have_finished_the_run(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path)
    async with asyncio.timeout(300), swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b")
        await swarm.until("a", "exchange", round=1)
        own_pause.pause(home.pause)
        await swarm.until("a", "paused")
        swarm.controls().finish(in_s=0.0)
    assert swarm.summaries["b"].finished
    assert swarm.summaries["a"].has_missed_end


@virtual
async def test_a_peer_that_is_stopped_while_it_leaves_for_its_quota_does_not_come_back(
    run: Run, tmp_path: Path
) -> None:
    swarm, home = swarm_with_limits(run, tmp_path)
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b")
        await swarm.until("a", "exchange", outcome="averaged")
        change_limits(home.limits, {"monthly_gb": 1e-6})
        await eventually(lambda: swarm.peers["a"].session.announcement.state == "leaving", poll_s=0.001)
        swarm.stop()
    assert not swarm.summaries["a"].is_out_of_quota


@pytest.mark.slow
@virtual
async def test_the_only_peers_of_two_stages_pause_one_after_the_other_and_continue(tmp_path: Path) -> None:
    run = tiny_run(
        tmp_path, model__num_layers=2, pipeline__stages=2, pipeline__microbatches=2, pipeline__microbatch_sequences=1
    )
    swarm, _ = swarm_with_limits(run, tmp_path, sync__round_s=10.0)
    swarm.with_limits = {"a", "b"}
    swarm.rooms = dict.fromkeys("ab", Room(1))
    async with asyncio.timeout(600), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", step_s=0.3)
        await swarm.until("a", "exchange", round=1)
        for name in "ab":
            own_pause.pause(Home.at(swarm.folder(name)).pause)
            await asyncio.sleep(30)
            assert swarm.events(name, "paused")
        before = swarm.peers["a"].summary().tokens
        for name in "ab":
            own_pause.resume(Home.at(swarm.folder(name)).pause)
        await asyncio.sleep(40)
        assert swarm.peers["a"].summary().tokens > before
        swarm.stop()


@pytest.mark.slow
@virtual
async def test_a_rollback_during_a_pause_applies_afterwards_and_a_revocation_at_once(run: Run, tmp_path: Path) -> None:
    swarm, home = swarm_with_limits(run, tmp_path)
    async with asyncio.timeout(300), swarm.organiser(), asyncio.TaskGroup() as tasks:
        living = asyncio.create_task(swarm.live("a"))
        swarm.start(tasks, "b")
        await swarm.until("a", "exchange", round=9)
        own_pause.pause(home.pause)
        await swarm.until("a", "paused")
        target = swarm.controls().roll_back(None).approved.round
        await asyncio.sleep(10)
        own_pause.resume(home.pause)
        await swarm.until("a", "snapshot_adopted")
        assert swarm.events("a", "snapshot_adopted")[-1]["round"] >= target
        assert not swarm.events("a", "resumed"), "its checkpoint is from before the rollback"
        own_pause.pause(home.pause)
        await asyncio.sleep(10)
        swarm.controls().revoke(swarm.peers["a"].session.identity.peer_id)
        await asyncio.wait([living])
        swarm.stop()
    error = living.exception()
    assert error is not None
    assert isinstance(first_leaf(error), UserError)


def limited_in_short_rounds(run: Run, folder: Path, monkeypatch: pytest.MonkeyPatch) -> VirtualSwarm:
    """Rounds last 3 s instead of the planned minute, and the upload limit of "a" allows one payload in 6 s."""
    swarm, home = swarm_with_limits(
        run, folder, sync__round_s=60.0, sync__min_round_s=3.0, sync__first_round_s=3.0, sync__pace_adapts=True
    )
    monkeypatch.setattr("node.limits.monitor.BYTES_PER_MBIT", exchange_plan(swarm.signed.manifest).payload_bytes / 6.0)
    change_limits(home.limits, {"upload_mbit": 1.0})
    return swarm


@pytest.mark.slow
@virtual
async def test_a_public_peer_pauses_while_the_rounds_are_too_short_for_its_limit(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = limited_in_short_rounds(run, tmp_path, monkeypatch)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "b", step_s=3.0)
        swarm.start(tasks, "a", step_s=3.0, invited=public_ticket(swarm))
        await swarm.until("b", "exchange")
        assert "upload limit is too low for this run's rounds of 3 s" in swarm.recorded["a"].texts("paused")[0]
        swarm.controls().amend(AmendOptions(round_s=10.0))
        await swarm.until("a", "pause_ended")
        await swarm.until("a", "exchange", outcome="averaged")
        swarm.stop()


@pytest.mark.slow
@pytest.mark.parametrize("has_limit", [True, False])
@virtual
async def test_a_peer_that_sends_too_slowly_for_short_rounds_is_told_why(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_limit: bool
) -> None:
    """With a limit, the peer is trusted. It does not pause, because the bootstrap node might make the rounds longer for it."""
    swarm = limited_in_short_rounds(run, tmp_path, monkeypatch)
    if not has_limit:
        swarm.with_limits.clear()
    slow = LinkSpec(latency_s=0.01, bytes_per_s=exchange_plan(swarm.signed.manifest).payload_bytes / 6.0)
    swarm.network.link = lambda source, _: slow if source == key_of("a").peer_id else swarm.network.default_link
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=3.0, invited=None if has_limit else public_ticket(swarm))
        swarm.start(tasks, "b", step_s=3.0)
        await swarm.until("a", "connection_slow", round_s=3.0, is_limited=has_limit)
        swarm.stop()
    assert not swarm.events("a", "paused")


@virtual
async def test_a_paused_peer_turns_its_relay_off(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm, home = swarm_with_limits(run, tmp_path)
    monkeypatch.setattr(MemoryTransport, "offer_relay", offer_relay := Mock())
    change_limits(home.limits, {"disk_gb": 0.001})
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a")
        await swarm.until("a", "paused")
        swarm.stop()
    offer_relay.assert_called_with(False)

"""Peers that take turns lose no training."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from llm_node.cli.reports.descriptions import summary_lines
from node.learners.full_model_learner import FullModelLearner
from node.limits import own_pause
from node.limits.settings import change_limits
from node.peer.hand_over import NewestSnapshot
from node.storage.home import Home
from protocol.discovery.directory import Directory
from protocol.run.records import LedgerState, SnapshotRef
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork
from tests.bootstrap.stories import public_ticket, story, swarm_of, write_texts
from tests.node.checkpoints.scenes import among
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

STAGES = {"model__num_layers": 2, "pipeline__stages": 2, "pipeline__skip_ratio": 0.0, "pipeline__microbatches": 1}


def shifts_of(run: Run, folder: Path, **settings: Any) -> VirtualSwarm:
    """No regular snapshot is due, and unless the settings say so, no round ends."""
    return swarm_of(run, folder, total_rounds=1000, **{"sync__round_s": 600.0, "sync__snapshot_rounds": 100} | settings)


async def train(swarm: VirtualSwarm, name: str, num_steps: int = 4) -> None:
    target = len(swarm.events(name, "step")) + num_steps
    await eventually(lambda: len(swarm.events(name, "step")) >= target, poll_s=0.1)


async def shift(swarm: VirtualSwarm, name: str, num_steps: int = 4, **options: Any) -> None:
    async with story() as tasks:
        swarm.start(tasks, name, **options)
        await train(swarm, name, num_steps)
        swarm.stop(name)


def lost_steps(swarm: VirtualSwarm, last: str) -> int:
    taken = [step for name in swarm.peers for step in swarm.events(name, "step") if not step.get("stage")]
    return len(taken) - swarm.peers[last].shown.node.facts.trained.num_steps


def farewell(swarm: VirtualSwarm, name: str) -> str:
    return " ".join(summary_lines(swarm.summaries[name]))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("data", ["shared", "local"])
@virtual
async def test_peers_that_never_meet_continue_from_each_other(run: Run, tmp_path: Path, data: str) -> None:
    local = {"data__kind": "local", "data__index": None, "data__train_tokens": 0} if data == "local" else {}
    options: dict[str, Any] = {"local_data": write_texts(tmp_path / "own.jsonl")} if local else {}
    swarm = shifts_of(run, tmp_path, **local)
    async with swarm.organiser():
        await shift(swarm, "a", **options)
        await shift(swarm, "b", **options)
        async with story() as tasks:
            swarm.start(tasks, "a", **options)
            await train(swarm, "a", 1)
            assert (learner := swarm.peers["b"].learner) is not None
            assert torch.equal(swarm.weights("a"), learner.flat.theta)
            swarm.stop("a")
    assert lost_steps(swarm, "a") == 0
    assert "only on this machine" not in farewell(swarm, "a")


@pytest.mark.slow
@pytest.mark.parametrize("has_organiser", [True, False])
@virtual
async def test_hours_that_begin_as_the_others_end_lose_nothing(run: Run, tmp_path: Path, has_organiser: bool) -> None:
    swarm = shifts_of(run, tmp_path)
    swarm.with_limits = {"a", "b"}
    change_limits(Home.at(swarm.folder("a")).limits, {"hours": "6-18"})
    change_limits(Home.at(swarm.folder("b")).limits, {"hours": "18-6"})
    async with swarm.organiser() if has_organiser else contextlib.nullcontext(), story() as tasks:
        swarm.start(tasks, "a", "b")
        for name in "ab":
            await train(swarm, name)
            swarm.sensors.advance(12 * 3600.0)
        await train(swarm, "a", 2)
        assert lost_steps(swarm, "a") == 0
        swarm.stop()


@virtual
async def test_a_peer_that_has_begun_just_before_takes_the_weights(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path, sync__round_s=30.0)
    async with story() as tasks:
        swarm.start(tasks, "a")
        await train(swarm, "a", 10)
        swarm.start(tasks, "b", step_s=8.0)
        await swarm.until("b", "training")
        swarm.stop("a")
        await swarm.until("a", "handed_over")
        swarm.stop("b")
    assert swarm.events("b", "snapshot_adopted")


@pytest.mark.slow
@virtual
async def test_only_the_last_of_the_peers_that_average_uploads(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path, sync__round_s=6.0, sync__partners=2)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", "c", step_s=2.0)
        await train(swarm, "a", 8)
        swarm.stop("a")
        await asyncio.sleep(1.0)
        assert "only on this machine" not in farewell(swarm, "a")
        swarm.stop("b", "c")
    assert sum(len(swarm.events(name, "handed_over")) for name in "abc") == 1


@pytest.mark.slow
@virtual
async def test_a_slow_upload_takes_as_long_as_it_needs_and_shows_its_progress(tmp_path: Path) -> None:
    swarm = shifts_of(
        tiny_run(tmp_path, model__intermediate_size=32_768, inner__lr=1e-4), tmp_path, sync__round_s=30.0
    )  # 12 MB
    swarm.network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=30_000))
    async with swarm.organiser():
        await shift(swarm, "a", 1)
    fractions = [event["fraction"] for event in swarm.events("a", "weights_progress")]
    assert len(fractions) > 10
    assert fractions == sorted(fractions)
    assert swarm.events("a", "handed_over")


@pytest.mark.parametrize("is_lost", [False, True])
@virtual
async def test_an_approved_checkpoint_counts_only_while_the_bootstrap_node_has_it(
    run: Run, learner: FullModelLearner, tmp_path: Path, is_lost: bool
) -> None:
    async with among(run, learner, tmp_path, 1) as scene:
        state = scene.session.run
        state.facts.trained.merge(LedgerState(start=8, num_steps=100))
        scene.approve(SnapshotRef(round=1, root="a" * 64, ledger=state.facts.trained.state))
        with mock.patch.object(type(state), "bootstrap_record", mock.Mock(wants_state=is_lost)):
            assert NewestSnapshot(scene.session).are_shared() != is_lost


@virtual
async def test_a_peer_leaves_if_no_node_downloads(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.checkpoints.downloads.handed_over_snapshots", lambda _: {})
    swarm = shifts_of(run, tmp_path, sync__round_s=10.0)
    async with swarm.organiser():
        await shift(swarm, "a")
    assert "the upload makes no progress" in farewell(swarm, "a")


@virtual
async def test_a_peer_says_that_no_node_can_take_its_weights(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path)
    await shift(swarm, "a")
    assert "no node that can take the weights is online" in farewell(swarm, "a")
    assert not swarm.events("a", "snapshot_published")


@virtual
async def test_a_paused_peer_hands_over_when_the_organiser_returns(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path)
    swarm.with_limits = {"a"}
    async with story() as tasks:
        swarm.start(tasks, "a")
        await train(swarm, "a")
        own_pause.pause(Home.at(swarm.folder("a")).pause)
        await swarm.until("a", "not_handed_over")
        assert swarm.peers["a"].learner is None
        async with swarm.organiser():
            await swarm.until("a", "handed_over")
        swarm.stop()
    assert "only on this machine" not in farewell(swarm, "a")


@pytest.mark.parametrize("cause", ["skipped", "quota"])
@virtual
async def test_the_owner_can_prevent_the_upload_but_keeps_the_checkpoint(run: Run, tmp_path: Path, cause: str) -> None:
    swarm = shifts_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await train(swarm, "a")
        swarm.stop("a")
        if cause == "quota":
            swarm.peers["a"].node.transport.traffic.quota_left_bytes = 1000
        else:
            assert swarm.peers["a"].hand_over.skip()
            assert not swarm.peers["a"].hand_over.skip()
    assert cause in farewell(swarm, "a")
    assert not swarm.events("organiser", "approved")
    await shift(swarm, "a", 1)
    assert lost_steps(swarm, "a") == 0


@virtual
async def test_a_public_peer_cannot_make_others_wait_for_its_weights(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", invited=public_ticket(swarm), step_s=4.0)
        await train(swarm, "a", 1)
        swarm.peers["a"].session.announcement.is_about_to_pause = True
        await shift(swarm, "b", 2)
        assert not swarm.peers["b"].node.directory.handing_over
        swarm.stop("a")
    assert swarm.events("b", "handed_over")


@pytest.mark.slow
@virtual
async def test_the_machines_of_a_pipeline_hand_over_one_after_the_other(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path, **STAGES)
    swarm.rooms = {"a": Room(1), "b": Room(1), "c": Room(2)}
    async with swarm.organiser():
        async with story() as tasks:
            swarm.start(tasks, "a", "b")
            await train(swarm, "a")
            for name in "ab":
                swarm.stop(name)
                await swarm.until(name, "handed_over")
        await shift(swarm, "c")
    assert lost_steps(swarm, "c") <= 1


@pytest.mark.slow
@virtual
async def test_a_peer_that_leaves_many_trainers_uploads_nothing(run: Run, tmp_path: Path) -> None:
    swarm = shifts_of(run, tmp_path, sync__round_s=6.0, sync__partners=2)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, *"abcde", step_s=2.0)
        await train(swarm, "a", 12)
        swarm.stop("a")
        await eventually(lambda: "a" in swarm.summaries)
        swarm.stop()
    assert not swarm.events("a", "hand_over_started")
    assert "only on this machine" not in farewell(swarm, "a")


@pytest.mark.parametrize("other", ["stops", "crashes"])
@virtual
async def test_a_stale_record_of_another_peer_does_not_replace_the_hand_over(
    run: Run, tmp_path: Path, other: str
) -> None:
    swarm = shifts_of(run, tmp_path, sync__round_s=6.0, sync__partners=2)
    read = Directory._read

    async def withhold_peers(directory: Directory, bucket: Any) -> list[Any]:
        records = await read(directory, bucket)
        return [record for record in records if "bootstrap" in (record.role, directory.own_record.role)]  # type: ignore[union-attr]

    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
        await train(swarm, "a", 8)
        with mock.patch.object(Directory, "_read", withhold_peers):
            if other == "crashes":
                swarm.network.partition([swarm.peers["b"].session.run.peer])
            swarm.stop("a", "b")
            await eventually(lambda: len(swarm.summaries) == 2)
    approved = swarm.controls().file.read().approved
    assert approved is not None
    assert approved.ledger.num_steps >= swarm.peers["a"].node.facts.trained.num_steps >= 8

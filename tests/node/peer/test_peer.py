"""Several complete peers train together in virtual time."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from model.training.memory_estimate import MemoryEstimate
from protocol.errors import UserError
from protocol.run.manifest_transfer import publish_manifest
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.node.peer.outcomes import NAMES, assert_one_model
from tests.node.runs import Run, changed, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, virtual

pytestmark = pytest.mark.slow


def test_the_owner_can_choose_how_a_peer_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = VirtualSwarm(
        tiny_run(tmp_path / "run", sync__total_rounds=0, model__num_layers=4, inner__sequence_tokens=64), tmp_path
    )
    swarm.train("a", max_rounds=1, precision="int8", micro_batch_size=2)
    swarm.train("a", max_rounds=1, precision="fp16", saves_memory=True)
    first, last = swarm.events("a", "training")
    assert (first["precision"][:4], first["micro_batch_size"], first["optimizations"]) == ("int8", 2, [])
    assert (last["precision"], last["optimizations"]) == ("fp16", ["activation checkpointing"])
    monkeypatch.setattr(
        MemoryEstimate, "needed_bytes", lambda _, stage=None, micro_batch_size=1, **__: 2**50 * (micro_batch_size - 1)
    )
    with pytest.raises(BaseExceptionGroup) as raised:
        swarm.train("a", micro_batch_size=3)
    assert raised.group_contains(
        UserError, match="--micro-batch-size 3 needs about [0-9.]+ GiB of memory and [0-9.]+ GiB are free"
    )


@virtual
async def test_a_slow_peer_does_not_delay_the_others_and_still_averages(run: Run, tmp_path: Path) -> None:
    """One step of the slow peer takes longer than a round."""
    swarm = VirtualSwarm(changed(run, sync__total_rounds=8), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(swarm.live("slow", step_s=5.0))
        swarm.start(tasks, *NAMES)
    rounds = [swarm.summaries[name].rounds for name in (*NAMES, "slow")]
    assert rounds == [8, 8, 8, 8]
    slow = swarm.summaries["slow"]
    assert 0 < slow.tokens < swarm.summaries["a"].tokens / 4
    assert slow.exchanges_ok >= 7
    assert_one_model(swarm, *NAMES, "slow")


@virtual
async def test_a_joiner_downloads_the_weights_and_takes_part_in_the_current_round(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=9), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, *NAMES)
        # A joiner reads the current round in the others' records, which may be one heartbeat (here one round) old.
        # So in round 5 all records say 4 or 5.
        await swarm.until("a", "step", round=5)
        tasks.create_task(swarm.live("joiner"))
    assert swarm.events("joiner", "snapshot_adopted")[0]["round"] >= 2
    assert swarm.events("joiner", "exchange")[0]["round"] >= 4
    assert_one_model(swarm, *NAMES, "joiner")


@virtual
async def test_a_peer_that_returns_soon_continues_from_its_checkpoint(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0, sync__snapshot_rounds=100), tmp_path)  # so none is newer
    async with asyncio.TaskGroup() as tasks:
        other = tasks.create_task(swarm.live("other"))
        await swarm.live("a", max_rounds=5)
        tokens = swarm.peers["a"].progress.tokens
        await swarm.until("other", "step", round=7)
        await swarm.live("a", max_rounds=1)
        (resumed,) = swarm.events("a", "resumed")
        assert resumed["tokens"] == tokens
        assert swarm.events("a", "step")[-1]["round"] >= 7
        swarm.peers["other"].stop()
        await other
    assert swarm.summaries["a"].rounds == 1


def test_a_run_whose_peers_all_slept_continues_where_it_stopped(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=20), tmp_path)

    async def story() -> None:
        async with asyncio.TaskGroup() as tasks:
            swarm.start(tasks, *NAMES[:2])
            await swarm.until(NAMES[0], "step", round=5)
            monkeypatch.setattr("protocol.simulated.network._EPOCH_S", 1.7e9 + 8 * 3600)

    run_virtual(story())
    assert all(swarm.summaries[name].rounds >= 18 for name in NAMES[:2])
    assert_one_model(swarm, *NAMES[:2])


@virtual
async def test_when_the_organiser_has_started_a_new_run_only_peers_that_may_follow_leave(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peer.peer.RETRY_RARELY_S", 4.0)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    new = SignedManifest.sign(run[0].manifest.model_copy(update={"name": "new"}), ORGANISER)
    async with MemoryTransport(swarm.network, ORGANISER.peer_id) as organiser, asyncio.TaskGroup() as tasks:
        publish_manifest(organiser, swarm.signed)
        follower = tasks.create_task(swarm.live("a", follows=True))
        tasks.create_task(swarm.live("stays"))
        await swarm.until("a", "step", round=4)
        assert not swarm.events("a", "new_run")
        publish_manifest(organiser, new)
        await asyncio.wait_for(follower, 30.0)
        await asyncio.sleep(15.0)
        assert "stays" not in swarm.summaries
        swarm.stop("stays")
    assert swarm.events("stays", "new_run_not_joined") == [{"name": "new"}]
    assert not swarm.summaries["stays"].is_replaced
    assert (swarm.events("a", "new_run"), swarm.summaries["a"].is_replaced) == ([{"name": "new"}], True)


@virtual
async def test_a_peer_that_returns_late_downloads_the_weights_of_the_others(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "other", "third")
        await swarm.live("a", max_rounds=2)
        await swarm.until("other", "step", round=12)
        await swarm.live("a", max_rounds=2)
        assert swarm.events("a", "snapshot_adopted")
        assert not swarm.events("a", "resumed")
        swarm.stop("other", "third")


@virtual
async def test_if_no_other_peer_trains_a_new_one_continues_from_the_copy_of_the_organiser(
    run: Run, tmp_path: Path
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with swarm.organiser():
        await swarm.live("first", max_rounds=4)
    async with swarm.organiser():  # also after a restart
        await swarm.live("second", max_rounds=1)
    assert [event["donors"] for event in swarm.events("second", "snapshot_adopted")] == [1]


@pytest.mark.parametrize("event", ["training", "exchange", "final_averaging"])
@virtual
async def test_a_peer_can_leave_within_seconds_at_any_time(run: Run, tmp_path: Path, event: str) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=3), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        leaver, *_ = [tasks.create_task(swarm.live(name)) for name in NAMES]
        await swarm.until("a", event)
        asked_s = asyncio.get_running_loop().time()
        swarm.peers["a"].stop()
        await leaver
        assert asyncio.get_running_loop().time() - asked_s < 5.0
    assert not swarm.summaries["a"].agreed
    assert_one_model(swarm, *NAMES[1:])


@pytest.mark.parametrize("others", [("b",), ("b", "c")])
@virtual
async def test_peers_that_started_apart_soon_train_in_the_same_round(
    run: Run, tmp_path: Path, others: tuple[str, ...]
) -> None:
    """The one that started first is many rounds ahead of the others."""
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(swarm.live("a"))
        await swarm.until("a", "step", round=20)
        swarm.network.partition([swarm.peers["a"].session.announcement.peer])
        for name in others:
            tasks.create_task(swarm.live(name))
            await swarm.until(name, "step", round=1)
        swarm.network.heal()
        await asyncio.sleep(60.0)
        swarm.stop()
    assert len({peer.progress.round for peer in swarm.peers.values()}) == 1
    assert all("averaged" in [event["outcome"] for event in swarm.events(name, "exchange")] for name in swarm.peers)


@pytest.mark.parametrize("has_loss", [True, False], ids=["full model", "like a pipeline stage"])
@virtual
async def test_a_peer_whose_weights_have_diverged_downloads_those_of_the_others(
    run: Run, tmp_path: Path, has_loss: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0, inner__lr=0.003), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        for name in (*NAMES, "diverged"):
            tasks.create_task(swarm.live(name, step_s=1.4))
        await swarm.until("diverged", "exchange", round=2)
        learner = swarm.peers["diverged"].learner
        assert learner is not None
        learner.state.replica.base.mul_(30.0)
        learner.flat.theta.mul_(30.0)
        if not has_loss:
            monkeypatch.setattr(learner, "evaluate", lambda weights=None: None)
        await swarm.until("diverged", "snapshot_adopted")
        await asyncio.sleep(6)
        swarm.stop()
    assert swarm.events("diverged", "diverged_from_swarm")
    assert not any(swarm.events(name, "diverged_from_swarm") for name in NAMES)


@virtual
async def test_a_script_cannot_join_the_run_of_a_language_model(run: Run, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="trains a language model"):
        await VirtualSwarm(run, tmp_path).live("a", script=Mock())


@virtual
async def test_the_others_keep_averaging_if_one_of_eight_peers_is_killed_every_30_seconds(
    run: Run, tmp_path: Path
) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=20.0, sync__total_rounds=100, sync__snapshot_rounds=2), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        lives = {name: tasks.create_task(swarm.live(name, step_s=10.0)) for name in "abcdefgh"}
        for name in "abcd":
            await asyncio.sleep(30.0)
            swarm.network.crash(swarm.peers[name].session.announcement.peer)
            lives[name].cancel()
            await asyncio.wait([lives[name]])
            swarm.start(tasks, name, step_s=10.0)
        await asyncio.sleep(50.0)
        swarm.stop()
    for name in "efgh":
        exchanges = swarm.events(name, "exchange")
        assert {event["round"] for event in exchanges if event["outcome"] in ("averaged", "clipped")} >= {*range(7)}

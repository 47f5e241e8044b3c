"""Several complete peers train together in virtual time."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch

from model.formats.checkpoint import load_newest, save_checkpoint
from node.results.trained_model import load_trained
from node.training.gradients import FastestFormat
from node.training.memory_estimate import Forecast
from protocol.blobs import BlobStore
from protocol.errors import CheckpointError, UserError, first_leaf
from protocol.manifest import SignedManifest, publish_manifest
from protocol.simulated.network import MemoryTransport, run_virtual
from tests.node.runs import ORGANISER, Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual

NAMES = ("a", "b", "c")


def assert_one_model(swarm: VirtualSwarm, *names: str) -> None:
    """All peers hold exactly the same weights, and report that they do."""
    assert all(swarm.summaries[name].finished for name in names)
    assert all(swarm.summaries[name].agreed for name in names)
    assert all(torch.equal(swarm.weights(names[0]), swarm.weights(name)) for name in names)


@pytest.mark.parametrize(("num_peers", "partners"), [(2, 2), (3, "all"), (4, 2), (5, 1)])
def test_peers_learn_together_and_save_the_same_final_model(
    run: Run, tmp_path: Path, num_peers: int, partners: int | str
) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners=partners, sync__total_rounds=4), tmp_path)
    names = "abcde"[:num_peers]
    swarm.train(*names)
    assert_one_model(swarm, *names)
    for name, summary in swarm.summaries.items():
        assert summary.exchanges_ok > 0
        assert summary.val_loss_start is not None
        assert summary.val_loss_end is not None
        assert summary.val_loss_end < summary.val_loss_start - 0.3
        saved = load_newest(swarm.folder(name) / "checkpoints")
        assert saved is not None
        assert torch.equal(saved.tensors["replica.base"], swarm.weights(name))


def test_peers_agree_on_a_model_even_if_measuring_its_loss_takes_longer_than_a_round(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=1.0, sync__total_rounds=12), tmp_path)
    swarm.train("a", "b", call_s=1.2)
    assert_one_model(swarm, "a", "b")


def test_a_peer_without_others_finishes_the_run_alone(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=3), tmp_path)
    swarm.train("a")
    assert swarm.summaries["a"].finished
    assert swarm.summaries["a"].agreed
    assert swarm.summaries["a"].exchanges_ok == 0


def test_the_owner_can_choose_how_a_peer_trains_and_its_measurements_are_kept(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.training.gradients.fast_dtype", lambda device: torch.bfloat16)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    for at_once, seconds in ((1, {"bf16": 2.0, "fp32": 1.0}), (1, {}), (2, {})):
        monkeypatch.setattr(FastestFormat, "measure", lambda self, _, seconds=seconds: self.seconds.update(seconds))
        swarm.train("a", max_rounds=1, precision="auto", sequences_at_once=at_once)
    swarm.train("a", max_rounds=1, precision="fp32", saves_memory=True)
    *told, last = (fields for event, fields in swarm.recorded["a"] if event == "training")
    assert [(each["precision"], each["at_once"]) for each in told] == [("fp32", 1), ("fp32", 1), ("bf16", 2)]
    assert (last["precision"], last["optimizer"], last["recomputes"]) == ("fp32", "stateless", True)
    monkeypatch.setattr(Forecast, "needed_bytes", lambda _, stage=None, at_once=1, **__: 2**50 * (at_once - 1))
    with pytest.raises(BaseExceptionGroup) as raised:
        swarm.train("a", sequences_at_once=3)
    assert raised.group_contains(
        UserError, match="--at-once 3 needs about [0-9.]+ GiB of memory and [0-9.]+ GiB are free"
    )


def test_without_averaging_each_peer_keeps_its_own_model(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners=0, sync__total_rounds=2), tmp_path)
    swarm.train("a", "b")
    assert not torch.equal(swarm.weights("a"), swarm.weights("b"))
    assert all(summary.exchanges_ok == 0 for summary in swarm.summaries.values())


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
    assert swarm.events("joiner", "state_adopted")[0]["round"] >= 2
    assert swarm.events("joiner", "exchange")[0]["round"] >= 4
    assert_one_model(swarm, *NAMES, "joiner")


@virtual
async def test_a_peer_that_returns_soon_continues_from_its_checkpoint(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        other = tasks.create_task(swarm.live("other"))
        await swarm.live("a", max_rounds=3)
        tokens = swarm.peers["a"].progress.tokens
        await swarm.until("other", "step", round=7)
        await swarm.live("a", max_rounds=1)
        (resumed,) = swarm.events("a", "resumed")
        assert resumed["tokens"] == tokens
        assert swarm.events("a", "step")[-1]["round"] >= 7
        swarm.peers["other"].stop()
        await other
    assert swarm.summaries["a"].rounds == 1


def test_the_final_model_is_saved_as_soon_as_there_is_space(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = iter(range(8))

    def save(*arguments: Any, **options: Any) -> None:
        if next(full, None) is not None:
            raise CheckpointError("No space left on device")
        save_checkpoint(*arguments, **options)

    monkeypatch.setattr("node.state.snapshots.save_checkpoint", save)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=2), tmp_path)
    swarm.train("a")
    events = [event for event, _ in swarm.recorded["a"]]
    assert events.index("checkpoint_saved") < events.index("finished")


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
async def test_a_peer_leaves_when_the_organiser_has_started_a_new_run(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peer.peer.NEW_RUN_S", 4.0)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    new = SignedManifest.sign(run[0].manifest.model_copy(update={"name": "new"}), ORGANISER)
    async with MemoryTransport(swarm.network, ORGANISER.peer_id) as organiser, asyncio.TaskGroup() as tasks:
        publish_manifest(organiser, swarm.signed)
        tasks.create_task(swarm.live("a"))
        await swarm.until("a", "step", round=4)
        assert not swarm.events("a", "new_run")
        publish_manifest(organiser, new)
    assert (swarm.events("a", "new_run"), swarm.summaries["a"].is_replaced) == ([{"name": "new"}], True)


@virtual
async def test_a_peer_that_returns_late_downloads_the_weights_of_the_others(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "other", "third")
        await swarm.live("a", max_rounds=2)
        await swarm.until("other", "step", round=12)
        await swarm.live("a", max_rounds=2)
        assert swarm.events("a", "state_adopted")
        assert not swarm.events("a", "resumed")
        swarm.stop("other", "third")


@virtual
async def test_the_organiser_gets_the_final_model_which_later_peers_cannot_replace(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=6), tmp_path)
    async with swarm.organiser() as home:
        await swarm.live("left early", max_rounds=3)
        assert load_trained(home, None).round < 6
        async with asyncio.TaskGroup() as tasks:
            swarm.start(tasks, *NAMES[:2])
        for name in ("left early", "a"):
            await swarm.live(name)
        assert_one_model(swarm, *NAMES[:2], "left early")
        with pytest.raises(ExceptionGroup) as caught:
            await swarm.live("late")
        assert "ask its organiser for the model" in str(first_leaf(caught.value))
    trained = load_trained(home, None)
    assert trained.round == 6
    assert torch.equal(torch.cat([p.detach().flatten() for p in trained.model.parameters()]), swarm.weights("a"))
    assert len(BlobStore(home.blobs).blobs()) == len(run[1].blobs()) + 1, "older copies must be deleted"


@virtual
async def test_if_no_other_peer_trains_a_new_one_continues_from_the_copy_of_the_organiser(
    run: Run, tmp_path: Path
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with swarm.organiser():
        await swarm.live("first", max_rounds=4)
    async with swarm.organiser():  # also after a restart
        await swarm.live("second", max_rounds=1)
    assert [event["donors"] for event in swarm.events("second", "state_adopted")] == [1]


@pytest.mark.parametrize("event", ["exchange", "final_averaging"])
@virtual
async def test_the_others_end_with_one_model_if_a_peer_crashes(run: Run, tmp_path: Path, event: str) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=3), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        survivors = [tasks.create_task(swarm.live(name)) for name in NAMES]
        victim = tasks.create_task(swarm.live("victim"))
        await swarm.until("a", event)
        swarm.network.crash(swarm.peers["victim"].progress.peer)
        victim.cancel()
        await asyncio.wait(survivors)
    assert_one_model(swarm, *NAMES)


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


@virtual
async def test_a_peer_whose_partner_left_does_not_claim_to_hold_the_common_model(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=8), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "last", "other")
        await swarm.until("last", "exchange", outcome="averaged")
        swarm.peers["other"].stop()
    assert swarm.summaries["last"].finished
    assert not swarm.summaries["last"].agreed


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
        swarm.network.partition([swarm.peers["a"].progress.peer])
        for name in others:
            tasks.create_task(swarm.live(name))
            await swarm.until(name, "step", round=1)
        swarm.network.heal()
        await asyncio.sleep(60.0)
        swarm.stop()
    assert len({peer.progress.round for peer in swarm.peers.values()}) == 1
    assert all("averaged" in [event["outcome"] for event in swarm.events(name, "exchange")] for name in swarm.peers)


@pytest.mark.parametrize("has_loss", [True, False], ids=["whole model", "like a pipeline stage"])
@virtual
async def test_a_peer_whose_weights_have_diverged_downloads_those_of_the_others(
    run: Run, tmp_path: Path, has_loss: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0, inner__lr=0.003), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        for name in (*NAMES, "diverged"):
            tasks.create_task(swarm.live(name, step_s=1.4))
        await swarm.until("diverged", "exchange", round=2)
        trainer = swarm.peers["diverged"].trainer
        assert trainer is not None
        trainer.replica.base.mul_(30.0)
        trainer.flat.theta.mul_(30.0)
        if not has_loss:
            monkeypatch.setattr(trainer, "evaluate", lambda weights=None: None)
        await swarm.until("diverged", "state_adopted")
        await asyncio.sleep(6)
        swarm.stop()
    assert swarm.events("diverged", "diverged_from_swarm")
    assert not any(swarm.events(name, "diverged_from_swarm") for name in NAMES)

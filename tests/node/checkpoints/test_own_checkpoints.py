"""How often a peer saves checkpoints."""

import asyncio
import itertools
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch

from llm_node.results.assemble import weights_in_checkpoint
from model.architectures.layers.precision import Precision
from model.formats.checkpoint import load_newest, save_checkpoint
from model.training.flat_parameters import LAYOUT_KEY
from model.training.memory_optimizations import MemoryOptimizations
from node.checkpoints.own_checkpoints import BYTES_PER_S, Checkpoints
from node.learners.full_model_learner import FullModelLearner
from protocol.deadlines import MAX_LOST_TRAINING_S
from protocol.errors import CheckpointError, OutOfMemoryError, UserError
from protocol.run.run_facts import RunFacts
from tests.events import recording
from tests.node.learners.learners import batches_of, learner_of, step
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import VirtualCompute, VirtualSwarm
from tests.protocol import samples
from tests.protocol.samples import virtual


@virtual
async def test_a_state_is_saved_rarely_to_spare_the_disk_and_always_when_leaving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, store = tiny_run(tmp_path)
    learner, (events, recorded) = learner_of(signed.manifest, store), recording()
    num_bytes = sum(tensor.nbytes for tensor in learner.state.checkpoint()[0].values())
    monkeypatch.setattr("node.checkpoints.own_checkpoints.BYTES_PER_S", num_bytes / 3590)
    checkpoints = Checkpoints(
        tmp_path / "saved",
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=events,
    )
    for wait_s, final, num_saved in ((0, False, 1), (3500, False, 1), (0, True, 2), (3500, False, 2), (200, False, 3)):
        await asyncio.sleep(wait_s)
        learner.state.count_step(1)
        await checkpoints.save(learner.state, final=final)
        assert recorded.names() == ["checkpoint_saved"] * num_saved


def as_large_as_8b(monkeypatch: pytest.MonkeyPatch, num_weights: int, *, has_room: bool = False) -> None:
    monkeypatch.setattr("node.checkpoints.own_checkpoints.BYTES_PER_S", BYTES_PER_S * num_weights / 8e9)
    monkeypatch.setattr("node.checkpoints.own_checkpoints.SMALL_MODEL_WEIGHTS", 0)
    if not has_room:
        monkeypatch.setattr("node.checkpoints.own_checkpoints.MAX_FULL_BYTES_PER_WEIGHT", 1 << 60)


@pytest.mark.parametrize("is_cluster_without_ram", [False, True])
@virtual
async def test_a_large_model_keeps_its_optimizer_over_a_pause_if_there_is_room(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cluster_without_ram: bool
) -> None:
    learner = learner_of(run[0].manifest, run[1])
    as_large_as_8b(monkeypatch, run[0].manifest.num_trained, has_room=True)
    monkeypatch.setattr("node.checkpoints.own_checkpoints.free_memory_bytes", lambda: 0)
    learner.gathers_state = is_cluster_without_ram
    facts, compute = RunFacts(samples.manifest()), VirtualCompute(seconds_per_call=0.0)
    checkpoints = Checkpoints(tmp_path, facts=facts, compute=compute, events=recording()[0])
    has_optimizer = []
    for final in (False, False, True):
        step(learner, batches_of(run[0].manifest, run[1]))
        await checkpoints.save(learner.state, final=final)
        saved = load_newest(tmp_path)
        assert saved is not None
        has_optimizer.append(any(name.startswith("optimizer.") for name in saved.tensors))
        await asyncio.sleep(MAX_LOST_TRAINING_S)
    assert has_optimizer == ([False] * 3 if is_cluster_without_ram else [True, False, True])
    (tmp_path / max(os.listdir(tmp_path))).unlink()  # as if the peer was killed during its last save
    saved = load_newest(tmp_path)
    assert saved is not None
    assert (saved.meta["tokens"] == learner.state.tokens) != is_cluster_without_ram


@virtual
async def test_without_room_a_large_model_saves_only_its_weights_and_their_ema_every_hour_and_when_leaving(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest, store = run[0].manifest, run[1]
    learner, (events, recorded) = learner_of(manifest, store), recording()
    as_large_as_8b(monkeypatch, manifest.num_trained)
    monkeypatch.setattr(learner, "state_dict", None)  # a cluster would gather the optimizer's state
    checkpoints = Checkpoints(
        tmp_path, facts=RunFacts(samples.manifest()), compute=VirtualCompute(seconds_per_call=0.0), events=events
    )
    step(learner, batches_of(manifest, store))
    for _ in range(3 * 60 + 1):
        await checkpoints.save(learner.state)
        await asyncio.sleep(60.0)
    assert len(recorded) == 4
    saved, resumed = await checkpoints.load(), learner_of(manifest, store, keeps_ema=True)
    assert saved is not None
    assert [*saved.tensors] == ["theta"]
    await checkpoints.restore(resumed.state, saved)
    for weights in (resumed.flat.theta, resumed.state.result):
        assert torch.equal(weights, learner.flat.theta)
    assert resumed.state.tokens == learner.state.tokens > 0
    torch.testing.assert_close(
        weights_in_checkpoint(manifest, saved, learner.flat), learner.flat.views(learner.flat.theta)
    )
    step(resumed, batches_of(manifest, store))
    await checkpoints.save(resumed.state, final=True)
    last = load_newest(tmp_path)
    assert last is not None
    assert {*last.tensors} == {"theta", "ema"}
    again = learner_of(manifest, store, keeps_ema=True)
    await checkpoints.restore(again.state, last)
    assert torch.equal(again.flat.theta, resumed.flat.theta)
    assert torch.equal(again.state.result, resumed.state.result)
    assert not torch.equal(again.state.result, again.flat.theta)


@virtual
async def test_after_a_slow_save_only_the_weights_are_saved(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.checkpoints.own_checkpoints.SAVING_FRACTION", 1e-12)
    state = learner_of(run[0].manifest, run[1]).state
    checkpoints = Checkpoints(
        tmp_path,
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=recording()[0],
    )
    for generation, is_full in ((1, True), (2, False), (3, False)):
        await checkpoints.save(state)
        assert (saved := load_newest(tmp_path)) is not None
        assert (saved.generation, "replica.base" in saved.tensors) == (generation, is_full)
        await asyncio.sleep(MAX_LOST_TRAINING_S)


@pytest.mark.parametrize(("slow_s", "num_weights_only"), [(270.0, 2), (36_000.0, 23)])
@virtual
async def test_full_checkpoints_return_after_one_slow_save(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow_s: float, num_weights_only: int
) -> None:
    times_s = itertools.chain([0.0], itertools.repeat(slow_s))
    monkeypatch.setattr("protocol.helpers.time_account.time", SimpleNamespace(perf_counter=lambda: next(times_s)))
    state = learner_of(run[0].manifest, run[1]).state
    checkpoints = Checkpoints(
        tmp_path,
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=recording()[0],
    )
    for is_full in [True, *[False] * num_weights_only, True, True]:
        await checkpoints.save(state)
        assert (saved := load_newest(tmp_path)) is not None
        assert ("replica.base" in saved.tensors) == is_full
        await asyncio.sleep(MAX_LOST_TRAINING_S + 1.0)


def save_to_small_disk(folder: Path, tensors: dict[str, torch.Tensor], *arguments: Any, **options: Any) -> None:
    if len(tensors) > 1:
        raise CheckpointError("No space left on device")
    save_checkpoint(folder, tensors, *arguments, **options)


@pytest.mark.expects_warning("checkpoint_failed")
@virtual
async def test_the_last_save_falls_back_to_the_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.checkpoints.own_checkpoints.save_checkpoint", save_to_small_disk)
    learner = learner_of(run[0].manifest, run[1])
    step(learner, batches_of(run[0].manifest, run[1]))
    checkpoints = Checkpoints(
        tmp_path,
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=recording()[0],
    )
    assert await checkpoints.save(learner.state, final=True)
    assert (saved := load_newest(tmp_path)) is not None
    assert torch.equal(saved.tensors["theta"], learner.flat.theta)


@pytest.mark.expects_warning("checkpoint_failed")
@virtual
async def test_if_only_the_weights_fit_on_the_disk_they_are_saved(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.checkpoints.own_checkpoints.save_checkpoint", save_to_small_disk)
    state = learner_of(run[0].manifest, run[1]).state
    events, recorded = recording()
    checkpoints = Checkpoints(
        tmp_path, facts=RunFacts(samples.manifest()), compute=VirtualCompute(seconds_per_call=0.0), events=events
    )
    assert not await checkpoints.save(state)
    assert checkpoints.is_overdue()
    assert await checkpoints.save(state)
    warning, end = recorded.named("checkpoint_failed", "checkpoint_saved")
    assert end.ends(warning)
    assert (saved := load_newest(tmp_path)) is not None
    assert [*saved.tensors] == ["theta"]

    monkeypatch.undo()  # the owner has made room
    await asyncio.sleep(MAX_LOST_TRAINING_S + 1.0)
    await checkpoints.save(state)
    assert (saved := load_newest(tmp_path)) is not None
    assert "replica.base" in saved.tensors


def test_a_weights_only_checkpoint_of_diverged_weights_has_the_last_good_ones(run: Run) -> None:
    learner = learner_of(run[0].manifest, run[1])
    good = learner.flat.theta.clone()
    learner.flat.theta.data[5] = torch.nan
    assert torch.equal(learner.state.weights_only_checkpoint()[0]["theta"], good)


@pytest.mark.slow
@pytest.mark.parametrize("num_stages", [1, 2])
@virtual
async def test_a_killed_peer_keeps_its_work_even_if_no_round_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_stages: int
) -> None:
    pipeline: dict[str, Any] = {"pipeline__stages": num_stages, "pipeline__microbatches": 1} if num_stages > 1 else {}
    run = tiny_run(tmp_path, sync__round_s=86_400.0, model__num_layers=2, **pipeline)
    as_large_as_8b(monkeypatch, run[0].manifest.num_trained)
    monkeypatch.setattr("node.checkpoints.own_checkpoints.MAX_LOST_TRAINING_S", 20.0)
    swarm, names = VirtualSwarm(run, tmp_path), "ab"[:num_stages]
    swarm.assign_stages(a=0, b=1)
    async with asyncio.timeout(200.0), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, *names)
        for name in names:
            await swarm.until(name, "training")
        await asyncio.sleep(45.0)
        assert all(len(swarm.events(name, "checkpoint_saved")) >= 2 for name in names)
        monkeypatch.setattr("node.checkpoints.own_checkpoints.save_checkpoint", lambda *_, **__: None)  # as if killed
        swarm.stop()
    async with asyncio.timeout(200.0), asyncio.TaskGroup() as tasks:
        swarm.recorded.clear()
        swarm.start(tasks, *names)
        for name in names:
            await swarm.until(name, "step")
            assert swarm.events(name, "resumed")[0]["tokens"] > 0
        swarm.stop()


@pytest.mark.parametrize("has_trained", [False, True])
@virtual
async def test_without_memory_the_last_save_has_the_weights_unless_a_full_checkpoint_has_them(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_trained: bool
) -> None:
    state = learner_of(run[0].manifest, run[1]).state
    checkpoints = Checkpoints(
        tmp_path,
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=recording()[0],
    )
    await checkpoints.save(state)
    if has_trained:
        state.count_step(64)
    monkeypatch.setattr(state, "checkpoint", Mock(side_effect=OutOfMemoryError("no memory")))
    assert await checkpoints.save(state, final=True)
    assert (saved := load_newest(tmp_path)) is not None
    assert (saved.meta["tokens"], "replica.base" in saved.tensors) == ((64, False) if has_trained else (0, True))


def test_a_weights_only_checkpoint_of_the_final_model_is_not_rounded(run: Run) -> None:
    state = learner_of(
        run[0].manifest,
        run[1],
        optimizations=MemoryOptimizations(bf16_weights=True),
        precision=Precision(torch.bfloat16),
    ).state
    state.end_training()
    final = state.result + 1e-5
    state.adopt(state.flat.views(final), 6)
    assert torch.equal(state.weights_only_checkpoint()[0]["theta"], final)


@virtual
async def test_a_checkpoint_of_another_model_is_not_confused_with_a_lack_of_memory(
    learner: FullModelLearner, tmp_path: Path
) -> None:
    checkpoints = Checkpoints(
        tmp_path,
        facts=RunFacts(samples.manifest()),
        compute=VirtualCompute(seconds_per_call=0.0),
        events=recording()[0],
    )
    await checkpoints.save(learner.state)
    saved = await checkpoints.load()
    assert saved is not None
    with patch.object(learner.state, "restore", side_effect=OutOfMemoryError("full")), pytest.raises(OutOfMemoryError):
        await checkpoints.restore(learner.state, saved)
    saved.tensors["theta"] = torch.zeros(3)
    with pytest.raises(UserError, match="does not fit this run"):
        await checkpoints.restore(learner.state, saved)


def test_the_weights_of_a_checkpoint_are_found_by_their_names(learner: FullModelLearner) -> None:
    """A later version may order the modules differently."""
    state = learner.state
    tensors, meta = state.checkpoint()
    weights = {name: view.clone() for name, view in reversed(state.flat.views(state.flat.theta).items())}
    tensors["theta"] = torch.cat([weight.flatten() for weight in weights.values()])
    meta[LAYOUT_KEY] = {name: [*weight.shape] for name, weight in weights.items()}
    state.flat.theta.zero_()
    state.restore(tensors, meta)
    torch.testing.assert_close(state.flat.views(state.flat.theta), weights)
    meta[LAYOUT_KEY]["renamed"] = meta[LAYOUT_KEY].popitem()[1]
    with pytest.raises(RuntimeError, match="missing, unknown or of another shape"):
        state.restore(tensors, meta)

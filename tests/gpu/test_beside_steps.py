"""A GPU trains while its weights are averaged and saved, with the results of a GPU that waits."""

import asyncio
import contextlib
import threading
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from averaging.rule.slice import RemoteUpdate
from model.formats.checkpoint import load_newest, save_checkpoint
from node.checkpoints.own_checkpoints import Checkpoints
from node.computing.compute import ThreadCompute
from node.learners.full_model_learner import FullModelLearner
from protocol.run.run_facts import RunFacts
from tests.events import recording
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import learner_on, train
from tests.gpu.scenarios import in_own_process, on
from tests.kills import copies_at_each_write
from tests.node.learners.learners import learner_with
from tests.node.pipeline.records import peer_id
from tests.node.runs import Run, changed, tiny_run

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(tmp_path_factory.mktemp("run"))


def threaded_learner(device: torch.device, run: Run) -> FullModelLearner:
    return learner_with(learner_on(device, run).trainer, ThreadCompute())


async def exchange_rounds(learners: list[FullModelLearner], run: Run, *, is_beside: bool) -> None:
    """Each peer takes steps between packing and averaging."""
    calls = [each.compute.run_beside_steps if is_beside else each.compute.run for each in learners]
    for round in range(3):
        updates = []
        for number, (learner, call) in enumerate(zip(learners, calls, strict=True)):
            train(learner, run, seed=10 * round + number)
            updates.append(await call(learner.state.end_round, round + 1))
            train(learner, run, seed=10 * round + number + 2)
        for learner, call, own, other in zip(learners, calls, updates, reversed(updates), strict=True):
            payload = memoryview(bytearray(other.payload))
            partners = [RemoteUpdate(peer=peer_id(1), round=round, tokens=other.tokens, payload=payload)]
            if round == 1:
                await call(learner.state.add, own, partners)
            assert (await call(learner.state.apply, own, partners)).kind in ("averaged", "clipped")


@on(GpuSpec())
@in_own_process
def test_averaging_beside_the_steps_gives_the_same_weights(gpu: Gpu, run: Run) -> None:
    for method in ("local-momentum", "diloco", "noloco"):
        exact = changed(run, sync__outer_optimizer=method, sync__codec="fp32")
        thetas = []
        for is_beside in (False, True):
            learners = [threaded_learner(gpu.device, exact) for _ in range(2)]
            start = learners[0].flat.theta.cpu().clone()
            asyncio.run(exchange_rounds(learners, exact, is_beside=is_beside))
            thetas.append(learners[0].flat.theta.cpu())
        assert torch.dist(thetas[0], thetas[1]) < 1e-3 * torch.dist(thetas[0], start), method


@on(GpuSpec(), real=False)
@in_own_process
def test_averaging_beside_the_steps_never_makes_the_compute_thread_wait(gpu: Gpu, run: Run) -> None:
    counts = Counter[tuple[str, str]]()
    mock.patch.object(FullModelLearner, "sample_loss", return_value=None).start()  # checks only unusual partners

    def observe(activity: Activity) -> None:
        if not (thread := threading.current_thread().name).startswith("Main"):
            counts[thread.partition("_")[0], activity.kind] += 1

    gpu.recorder.observers.append(observe)
    asyncio.run(exchange_rounds([threaded_learner(gpu.device, run) for _ in range(2)], run, is_beside=False))
    assert counts["compute", "sync"] >= 12
    counts.clear()
    asyncio.run(exchange_rounds([threaded_learner(gpu.device, run) for _ in range(2)], run, is_beside=True))
    assert counts["compute", "sync"] == counts["background", "launch"] == 0
    assert counts["compute", "to_host"] == 6  # once per round and peer


@on(GpuSpec())
@in_own_process
def test_steps_during_packing_are_kept_and_count_for_the_next_round(gpu: Gpu, run: Run) -> None:
    learner = threaded_learner(gpu.device, run)
    state, seen = learner.state, {}
    train(learner, run)
    tokens, at_copy = state.tokens, learner.flat.theta.cpu().clone()

    def go_on() -> None:
        learner.compute.between_steps(train, learner, run, seed=1)
        seen["theta"] = learner.flat.theta.cpu().clone()

    update = asyncio.run(learner.compute.run_beside_steps(state.end_round, 1, on_copied=go_on))
    assert torch.equal(state.replica.base, at_copy)
    assert torch.equal(learner.flat.theta.cpu(), seen["theta"])
    assert (update.tokens, state.round, state.steps_in_round) == (tokens, 1, 4)
    assert state.replica.take_training(1).tokens == state.tokens - tokens > 0

    learner.flat.theta[0] = torch.nan
    asyncio.run(learner.compute.run_beside_steps(state.end_round, 2))
    assert state.num_divergences == 1
    assert torch.equal(learner.flat.theta.cpu(), at_copy)


@on(GpuSpec())
@in_own_process
def test_a_checkpoint_has_the_state_of_its_start_and_needs_no_spare_ram(gpu: Gpu, run: Run, tmp_path: Path) -> None:
    for has_ram in (True, False):
        learner, folder, threads = threaded_learner(gpu.device, run), tmp_path / str(has_ram), list[str]()
        train(learner, run)
        expected = {name: tensor.cpu().clone() for name, tensor in learner.state.checkpoint()[0].items()}
        tokens = learner.state.tokens

        def slow_disk(
            *arguments: Any, learner: FullModelLearner = learner, threads: list[str] = threads, **options: Any
        ) -> None:
            threads.append(threading.current_thread().name.partition("_")[0])
            if learner.compute.is_beside_steps:
                learner.compute.between_steps(train, learner, run, seed=1)
            save_checkpoint(*arguments, **options)

        checkpoints = Checkpoints(
            folder, facts=RunFacts(run[0].manifest), compute=learner.compute, events=recording()[0]
        )
        no_ram = mock.patch("node.computing.staging.free_memory_bytes", return_value=0)
        with (
            mock.patch("node.checkpoints.own_checkpoints.save_checkpoint", slow_disk),
            contextlib.nullcontext() if has_ram else no_ram,
        ):
            assert learner.state.can_stage() == has_ram
            assert asyncio.run(checkpoints.save(learner.state))
        saved = load_newest(folder)
        assert saved is not None
        assert threads == ["background" if has_ram else "compute"]
        assert (learner.state.tokens > tokens, saved.meta["tokens"]) == (has_ram, tokens)
        torch.testing.assert_close(saved.tensors, expected, rtol=0, atol=0)


@on(GpuSpec())
@in_own_process
def test_a_kill_at_any_write_of_the_background_thread_leaves_a_whole_checkpoint(
    gpu: Gpu, run: Run, tmp_path: Path
) -> None:
    learner, folder = threaded_learner(gpu.device, run), tmp_path / "saved"
    checkpoints = Checkpoints(folder, facts=RunFacts(run[0].manifest), compute=learner.compute, events=recording()[0])
    states = {}

    def train_and_save(seed: int) -> None:
        train(learner, run, seed=seed)
        states[learner.state.tokens] = {name: t.cpu().clone() for name, t in learner.state.checkpoint()[0].items()}
        assert learner.state.can_stage()
        assert asyncio.run(checkpoints.save(learner.state))

    with (
        mock.patch("node.checkpoints.own_checkpoints.MAX_LOST_TRAINING_S", 0),
        mock.patch("node.checkpoints.own_checkpoints.DAY_S", 0),
    ):  # so each call saves, and in full
        train_and_save(0)
        with copies_at_each_write(folder, into=tmp_path / "killed", writer="model.formats.checkpoint") as copies:
            train_and_save(1)
    found = set()
    for saved in map(load_newest, copies):
        assert saved is not None
        torch.testing.assert_close(saved.tensors, states[saved.meta["tokens"]], rtol=0, atol=0)
        found.add(saved.meta["tokens"])
    assert found == states.keys()


@on(GpuSpec())
@in_own_process
def test_averaging_and_checkpoints_work_if_the_driver_pins_no_more_memory(gpu: Gpu, run: Run, tmp_path: Path) -> None:
    exact = changed(run, sync__codec="fp32")
    learner = threaded_learner(gpu.device, exact)
    state, run_beside = learner.state, learner.compute.run_beside_steps
    to, pin_memory = torch.Tensor.to, torch.Tensor.pin_memory

    def check_pinning(tensor: torch.Tensor) -> None:
        if tensor.numel() == state.flat.theta.numel():
            raise RuntimeError("CUDA error: out of memory")

    def limited_to(tensor: torch.Tensor, *arguments: Any, **options: Any) -> Any:
        if arguments == ("cpu",) and options.get("non_blocking"):
            check_pinning(tensor)
        return to(tensor, *arguments, **options)

    def limited_pin_memory(tensor: torch.Tensor) -> torch.Tensor:
        check_pinning(tensor)
        return pin_memory(tensor)

    partner = threaded_learner(gpu.device, exact).state.end_round(1)
    train(learner, run)
    trained = state.flat.theta.cpu().clone()
    checkpoints = Checkpoints(tmp_path, facts=RunFacts(run[0].manifest), compute=learner.compute, events=recording()[0])
    with mock.patch.multiple(torch.Tensor, to=limited_to, pin_memory=limited_pin_memory):
        own = asyncio.run(run_beside(state.end_round, 1))
        payload = memoryview(bytearray(partner.payload))
        asyncio.run(
            run_beside(state.apply, own, [RemoteUpdate(peer=peer_id(1), round=0, tokens=own.tokens, payload=payload)])
        )
        assert asyncio.run(checkpoints.save(state))
    saved = load_newest(tmp_path)
    assert saved is not None
    torch.testing.assert_close(saved.tensors["theta"], state.replica.base)
    assert not torch.allclose(saved.tensors["theta"], trained)

"""Peers whose memory runs out, or is taken by another program."""

import asyncio
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from model.training.memory_estimate import MemoryEstimate
from model.training.optimizer import InnerOptimizer
from node.learners.full_model_learner import FullModelLearner
from node.limits import own_pause
from node.peer.language_model_workload import LanguageModelWorkload
from node.peer.memory_budget import MAX_FAILURES, MemoryBudget
from node.peer.options import PeerOptions
from node.pipeline.passes.worker import StageWorker
from node.rounds.training_state import TrainingState
from node.storage.home import Home
from protocol.deadlines import FORGET_FAILURE_S, REFRESH_S, RETRY_LATER_S
from protocol.errors import OutOfMemoryError, first_leaf
from tests.model.hardware.fake_gpus import GIB
from tests.node.runs import Run, changed, tiny_run
from tests.node.virtual_swarm import VirtualCompute, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually


class Memory:
    """Lets the estimates treat the CPU as a GPU with its own memory, and records the estimate of each training."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.free_bytes = GIB
        self.planned_bytes: list[int] = []
        self._monkeypatch = monkeypatch
        for module in ("model.training.memory_estimate", "node.peer.memory_budget"):
            monkeypatch.setattr(f"{module}.has_own_memory", lambda device: True)
        monkeypatch.setattr("node.peer.memory_budget.total_bytes", lambda device: GIB)
        monkeypatch.setattr("model.training.memory_estimate.free_on", lambda device, main_bytes: self.free_bytes)
        monkeypatch.setattr("node.peer.memory_budget.allowed_gpu_bytes", lambda device: self.free_bytes)
        choose = LanguageModelWorkload.choose

        async def choose_and_record(workload: LanguageModelWorkload, chooser: Callable[..., Any]) -> Any:
            def recording(options: PeerOptions, estimate: MemoryEstimate, work_left: object) -> Any:
                self.planned_bytes.append(estimate.bytes_for_steps())
                return chooser(options, estimate, work_left)

            return await choose(workload, recording)

        monkeypatch.setattr(LanguageModelWorkload, "choose", choose_and_record)

    def runs_out(self, owner: type, name: str, *, when: Callable[[], bool] | None = None) -> list[weakref.ref[Any]]:
        """Let a method fail, by default once; returns a list to which its object is added at each failure."""
        method = getattr(owner, name)
        failed: list[weakref.ref[Any]] = []

        def failing(this: Any, *args: Any, **kwargs: Any) -> Any:
            if when() if when else not failed:
                failed.append(weakref.ref(this))
                raise torch.OutOfMemoryError("CUDA out of memory.\nSee the documentation")
            return method(this, *args, **kwargs)

        self._monkeypatch.setattr(owner, name, failing)
        return failed


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> Memory:
    return Memory(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (FullModelLearner, "__init__"),
        (InnerOptimizer, "update"),
        (TrainingState, "end_round"),
        (TrainingState, "checkpoint"),
        (TrainingState, "keep_better_result"),
    ],
)
@pytest.mark.expects_warning("memory ran out")
@virtual
async def test_a_peer_finishes_the_run_wherever_memory_runs_out(
    run: Run, tmp_path: Path, memory: Memory, caplog: pytest.LogCaptureFixture, owner: type, name: str
) -> None:
    failed = memory.runs_out(owner, name)
    swarm = VirtualSwarm(run, tmp_path)
    async with asyncio.timeout(300):
        assert (await swarm.live("a")).finished
    assert len(swarm.events("a", "finished")) == 1
    assert memory.planned_bytes == [GIB, int(0.8 * GIB)]
    assert failed[0]() is None, "the first model is deleted"
    assert caplog.messages == [
        "memory ran out (CUDA out of memory.); this peer continues from its checkpoint with less memory"
    ]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["forward", "loss", "backward"])
@pytest.mark.expects_warning("memory ran out")
@virtual
async def test_a_stage_goes_on_after_memory_ran_out_in_a_pass(
    run: Run, tmp_path: Path, memory: Memory, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0, model__num_layers=2, pipeline__stages=2), tmp_path)
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b", step_s=0.2)
        await swarm.until("a", "iteration", complete=True)
        memory.runs_out(StageWorker, name)
        await eventually(lambda: len(memory.planned_bytes) >= 3, poll_s=0.1)
        swarm.recorded["a"].clear()
        await swarm.until("a", "iteration", complete=True)
        await swarm.until("a", "iteration", complete=True, number=swarm.peers["a"].shown.progress.iteration + 2)
        swarm.stop()
    assert memory.planned_bytes[2] == int(0.8 * GIB)
    assert len(caplog.messages) == 1


@pytest.mark.slow
@virtual
async def test_a_peer_that_had_to_save_memory_uses_it_again_when_it_is_free(
    tmp_path: Path, memory: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peer.language_model_workload.FORGET_FAILURE_S", 20.0)
    run = tiny_run(tmp_path / "run", sync__total_rounds=0, model__num_layers=4, inner__sequence_tokens=64)
    memory.free_bytes = int(1.11 * MemoryEstimate(run[0].manifest).min_bytes())
    swarm = VirtualSwarm(run, tmp_path)
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=2.0)
        await asyncio.sleep(50.0)
        assert len(memory.planned_bytes) == 1
        memory.free_bytes = GIB
        await asyncio.sleep(80.0)
        swarm.stop()
    assert [bool(event["optimizations"]) for event in swarm.events("a", "training")] == [True, False]


@pytest.mark.slow
@pytest.mark.expects_warning("memory ran out")
@virtual
async def test_a_peer_that_never_trains_ends_with_one_line(run: Run, tmp_path: Path, memory: Memory) -> None:
    failed = memory.runs_out(InnerOptimizer, "update", when=lambda: True)
    with pytest.raises(ExceptionGroup) as caught:
        await VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path).live("a")
    assert isinstance(error := first_leaf(caught.value), OutOfMemoryError)
    assert "\n" not in str(error)
    assert len(failed) == MAX_FAILURES


@pytest.mark.slow
@pytest.mark.expects_warning("memory ran out")
@virtual
async def test_a_peer_that_has_trained_keeps_trying_slowly(run: Run, tmp_path: Path, memory: Memory) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    async with asyncio.timeout(3000), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", micro_batch_size=2)
        await swarm.until("a", "step")
        failed = memory.runs_out(InnerOptimizer, "update", when=lambda: len(failed) <= MAX_FAILURES)
        await asyncio.sleep(2.5 * RETRY_LATER_S)
        assert len(failed) == 4
        swarm.recorded["a"].clear()
        await swarm.until("a", "step")
        swarm.stop()


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 2])
@virtual
async def test_a_peer_waits_for_a_full_gpu_and_can_be_stopped_meanwhile(
    run: Run, tmp_path: Path, memory: Memory, stages: int
) -> None:
    swarm = VirtualSwarm(
        changed(run, sync__total_rounds=0, model__num_layers=stages, pipeline__stages=stages), tmp_path
    )
    memory.free_bytes = 0
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", "b")
        await asyncio.sleep(2 * REFRESH_S)
        (pause,) = swarm.recorded["a"].texts("paused")
        assert "too little memory is free" in pause
        swarm.stop("b")
        await asyncio.sleep(2.0)
        assert "b" in swarm.summaries
        memory.free_bytes = GIB
        await swarm.until("a", "training")
        swarm.stop()
    assert (swarm.summaries["a"].stages is None) == (stages == 1)


@pytest.mark.slow
@virtual
async def test_free_memory_is_measured_again_after_a_pause(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=0), tmp_path)
    swarm.with_limits = {"a"}
    home = Home.at(swarm.folder("a"))
    async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a")
        await swarm.until("a", "step")
        own_pause.pause(home.pause)
        await swarm.until("a", "paused", reason="owner")
        monkeypatch.setattr("node.peer.options.memory_for_training", lambda: -GIB)
        home.pause.unlink()
        await swarm.until("a", "paused", reason="load")
        swarm.stop()


@virtual
async def test_failures_are_forgotten_and_a_micro_batch_size_that_no_longer_fits_is_dropped(
    run: Run, memory: Memory
) -> None:
    options = PeerOptions(micro_batch_size=2, precision="fp32")
    budget = MemoryBudget(run[0].manifest, options, VirtualCompute(seconds_per_call=0.0))
    for tokens in (1, 2):
        budget.count_failure("memory ran out", tokens=tokens)
    assert await budget.pause() is None
    assert budget.estimate.usable_fraction == pytest.approx(0.64)
    await asyncio.sleep(FORGET_FAILURE_S + 1)
    await budget.pause()
    assert budget.estimate.usable_fraction == 1.0
    assert budget.options(has_trained=True).micro_batch_size == 2
    memory.free_bytes = 1000
    assert budget.options(has_trained=True).micro_batch_size == 0

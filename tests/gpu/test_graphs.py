"""Steps that are replayed as graphs never wait, and equal eager ones."""

import itertools
import logging.handlers
import math
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import Tensor

from bootstrap.creation.new_run import planned_run
from kernels import checks
from kernels.float_matmul import product_plus
from kernels.graphs import Graphs
from kernels.operation import HALVES, Operation, Version, random_rows
from model.architectures.layers.precision import Precision
from model.training import step_results
from model.training.adapter_check import small_layer, surviving_fraction
from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe_trial import RecipeTrial
from node.computing.compute import release_freed_memory
from node.learners.full_model_learner import FullModelLearner
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import CPU, learner_on, learner_with, loss_of, recipe_for
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.model.training.pairs import batch_of, chat_model, dpo_run, polite_pairs
from tests.node.learners.learners import backend_of, batches_of, weights_of
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed, tiny_run

pytestmark = [pytest.mark.net, pytest.mark.slow]

WITH_FLASH = GpuSpec(has_flash_attention=True)
RATES = 1.0, 0.2, 1.0, 0.05, 0.6


def replaying(
    gpu: Gpu, run: Run, *, precision: str = "bf16", replays: bool = True, quantized_state: bool = False
) -> FullModelLearner:
    recipe = recipe_for(gpu.device, precision, saves_memory=False)
    optimizations = MemoryOptimizations(quantized_state=quantized_state)
    return learner_with(replace(recipe, replays=replays, optimizations=optimizations), run)


def chats(number: int) -> Tensor:
    """Other conversations for each number, in batches of one shape."""
    return as_batch([chat[number % 2 :] for chat in conversations(*[9, 8] * (4 + number))[-8:]], 16)


def change_in_steps(learner: FullModelLearner) -> Tensor:
    before = learner.flat.theta.to("cpu", copy=True)
    for number, rate in enumerate(RATES):
        list(learner.train(chats(number), lr_scale=rate))
    return learner.flat.theta.cpu() - before


@on(GpuSpec(), WITH_FLASH)
@pytest.mark.parametrize("kind", ["muon", "adamw", "8-bit state", "int8 adapters", "granite", "qwen3_5"])
@in_own_process
def test_replayed_steps_with_other_batches_and_rates_equal_eager_ones(gpu: Gpu, tmp_path: Path, kind: str) -> None:
    with trials_in_this_process():
        if kind in ("muon", "adamw", "8-bit state"):
            run = changed(tiny_run(tmp_path), inner__optimizer="adamw" if kind == "adamw" else "muon")
        else:
            run = (
                run_from(tmp_path, inner__lora_rank=4) if "int8" in kind else run_of(tmp_path, kind, inner__lora_rank=4)
            )
    run = changed(run, inner__trained_tokens=[7, 9]) if run[0].manifest.inner.lora_rank else run
    precision = "int8" if "int8" in kind else "bf16"
    eager, replayed = (
        replaying(gpu, run, precision=precision, replays=replays, quantized_state=kind == "8-bit state")
        for replays in (False, True)
    )
    expected = change_in_steps(eager)
    assert (change_in_steps(replayed) - expected).norm() < 0.1 * expected.norm()
    assert backend_of(replayed).graphs.num_replays == 2 * (len(RATES) - 1)


@on(GpuSpec())
@in_own_process
def test_a_small_adapter_is_not_rounded_away(gpu: Gpu) -> None:
    for dtype in HALVES:
        assert surviving_fraction(small_layer(gpu.device), Precision(dtype)) == pytest.approx(1, abs=0.1)
        example = product_plus.example(torch.empty(0, dtype=dtype))
        assert product_plus.error(product_plus.versions[-1], example, gpu.device) < 0.01
        rounding_twice = Version("twice", lambda rows, weight, addend: rows @ weight.T + addend, lambda *_: True)
        assert product_plus.error(rounding_twice, example, gpu.device) > 0.9


@on(WITH_FLASH, real=False)
@pytest.mark.parametrize("replays", [False, True])
@in_own_process
def test_a_step_never_waits_and_reports_the_one_before_it(gpu: Gpu, tmp_path: Path, replays: bool) -> None:
    run = changed(tiny_run(tmp_path), inner__optimizer="muon")
    learner, on_cpu = replaying(gpu, run, replays=replays), learner_on(CPU, run)
    backend_of(learner).gradients.micro_batch_size = backend_of(learner).gradients._max_micro_batch_size = 1
    vars(step_results)["perf_counter"] = lambda: 0.0  # the emulated GPU computes on the host
    list(learner.train(chats(0)))  # checks the kernels
    (expected,) = on_cpu.train(chats(0))
    for number in range(1, 4):
        num_syncs, num_launches = gpu.meter.num_syncs, gpu.meter.num_launches
        (stats,) = learner.train(chats(number))
        assert gpu.meter.num_syncs == num_syncs
        assert stats is not None
        assert expected is not None
        assert stats.loss == pytest.approx(expected.loss, rel=0.001)
        assert stats.gradient_norm == pytest.approx(expected.gradient_norm, rel=0.02)
        assert stats.device_s > 0
        (expected,) = on_cpu.train(chats(number))
    assert (gpu.meter.num_launches - num_launches < 30) == replays


@on(WITH_FLASH, real=False)
@in_own_process
def test_steps_with_dpo_are_replayed_and_never_wait_even_for_new_pairs(gpu: Gpu, tmp_path: Path) -> None:
    run = dpo_run(tmp_path, chat_model(tmp_path / "model"))
    learner, on_cpu = replaying(gpu, run), learner_on(CPU, run)
    backend_of(learner).flat.theta.copy_(backend_of(on_cpu).flat.theta.normal_(std=0.1))
    vars(step_results)["perf_counter"] = lambda: 0.0  # the emulated GPU computes on the host
    pairs = polite_pairs(200)[100:]
    first, *batches = (batch_of(run, pairs[start : start + 4]) for start in (0, 4, 8, 0))
    list(learner.train(first))  # checks the kernels
    (expected,) = on_cpu.train(first)
    for batch in batches:
        num_syncs = gpu.meter.num_syncs
        (stats,) = learner.train(batch)
        assert gpu.meter.num_syncs == num_syncs
        assert stats is not None
        assert expected is not None
        assert stats.loss == pytest.approx(expected.loss, abs=0.005)
        assert stats.gradient_norm == pytest.approx(expected.gradient_norm, rel=0.05)
        (expected,) = on_cpu.train(batch)
    assert backend_of(learner).graphs.num_replays == 2 * len(batches)
    assert loss_of(learner) == pytest.approx(loss_of(on_cpu), abs=0.005)


@on(GpuSpec(), real=False)
@in_own_process
def test_a_peer_with_a_duty_cycle_waits_for_its_step_before_it_rests(gpu: Gpu, tmp_path: Path) -> None:
    learner = replaying(gpu, tiny_run(tmp_path))
    learner.compute.duty = 0.5
    (stats,) = learner.train(chats(0))
    assert stats is not None
    assert math.isfinite(stats.loss)
    assert stats.device_s == 0
    learner.compute.duty = 1.0
    vars(step_results)["perf_counter"] = itertools.count(0, 60).__next__  # as if each step compiled for a minute
    (next_stats,), (last_stats,) = learner.train(chats(1)), learner.train(chats(2))
    assert next_stats is not None
    assert last_stats is not None
    assert next_stats.loss == stats.loss, "no newer one is known yet"
    assert last_stats.device_s == 0, "the host's clock has counted that time"


@on(GpuSpec())
@in_own_process
def test_graphs_follow_other_weights_a_restart_and_a_restored_optimizer(gpu: Gpu, tmp_path: Path) -> None:
    run = changed(tiny_run(tmp_path), inner__optimizer="muon")
    other = learner_on(CPU, run)
    change_in_steps(other)
    other.state.end_round(1)
    results = []
    for replays in (False, True):
        learner = replaying(gpu, run, replays=replays)
        change_in_steps(learner)
        assert learner.evaluate(weights_of(other)) == pytest.approx(other.evaluate(weights_of(other)), rel=0.01)
        changes = [change_in_steps(learner)]
        learner.state.adopt(weights_of(other), 2)
        changes.append(change_in_steps(learner))
        learner.load_state_dict(other.state_dict())
        results.append([*changes, change_in_steps(learner)])
    for expected, found in zip(*results, strict=True):
        assert (found - expected).norm() < 0.1 * expected.norm()


@on(GpuSpec(), real=False)
@in_own_process
def test_graphs_give_their_memory_to_an_evaluation_and_back_at_the_end(gpu: Gpu, tmp_path: Path) -> None:
    run = tiny_run(tmp_path)
    learner = replaying(gpu, run, precision="fp32")
    sequences = batches_of(run[0].manifest, run[1]).next(backend_of(learner).gradients.micro_batch_size)
    for _ in range(2):
        list(learner.train(sequences))
    gpu.meter.foreign_bytes = gpu.spec.memory_bytes - gpu.meter.allocated_bytes
    assert math.isfinite(loss_of(learner))
    del learner
    release_freed_memory()
    assert torch.accelerator.memory_allocated() == 0


@on(GpuSpec())
@in_own_process
def test_work_that_waits_for_the_gpu_runs_eagerly(gpu: Gpu) -> None:
    graphs = Graphs(gpu.device, is_on=True)
    for number in range(3):
        found = graphs.run(lambda input: input * float(input[0]), torch.tensor([float(number)]), kind="square")
        assert found.item() == number**2
    assert "synchronizing" in graphs.failure
    assert torch.rand(1, device=gpu.device).item() < 1  # a spoilt capture would leave the generator unusable


@on(GpuSpec())
@in_own_process
def test_a_shape_that_needs_a_new_check_runs_eagerly_once(gpu: Gpu) -> None:
    version = Version("adding", lambda rows: rows + rows, lambda rows: True, depends_on_widths=True)
    double = Operation(lambda rows: 2 * rows, lambda rows: [random_rows(rows)], version)
    graphs = Graphs(gpu.device, is_on=True)
    for width in (1, 1, 2, 2):
        assert graphs.run(double, torch.ones(3, width), kind="double", shape=width).sum().item() == 6 * width
    assert (graphs.num_replays, graphs.failure, checks.failed_checks(gpu.device)) == (2, "", {})


def choice_and_warnings(gpu: Gpu) -> tuple[bool, list[str]]:
    logging.getLogger().addHandler(handler := logging.handlers.BufferingHandler(100))
    options = PeerOptions(device=str(gpu.device), threads=1, precision="bf16", compiles=False)
    recipe = choose_recipe(options, options.estimate_memory(planned_run("1m", overrides={"inner.sequence_tokens": 32})))
    return recipe.replays, [record.getMessage() for record in handler.buffer]


@on(GpuSpec(graphs="wrong"))
@pytest.mark.expects_warning("graphs fail")
@in_own_process
def test_wrong_graphs_are_not_used(gpu: Gpu) -> None:
    replays, (warning,) = choice_and_warnings(gpu)
    assert not replays
    assert "its steps differ from eager ones" in warning


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("graphs fail")
@in_own_process
def test_the_check_finds_a_rate_that_a_graph_has_frozen(gpu: Gpu) -> None:
    real_run = Graphs.run

    def run(graphs: Graphs, function, input: Tensor, **options):  # type: ignore[no-untyped-def]
        if options["kind"] != "update":
            return real_run(graphs, function, input, **options)
        rate = float(input[0, 0])
        return real_run(
            graphs, lambda values: function(values.index_fill(1, values[0, :1].long(), rate)), input, **options
        )

    with mock.patch.object(Graphs, "run", run):
        replays, (warning,) = choice_and_warnings(gpu)
    assert not replays
    assert "its steps differ from eager ones" in warning


@on(GpuSpec(driver_version="580.1"))
@in_own_process
def test_the_next_process_does_not_repeat_the_checks(gpu: Gpu, tmp_path: Path) -> None:
    with mock.patch("model.hardware.devices.private_cache", return_value=str(tmp_path)):
        assert choice_and_warnings(gpu) == (True, [])
        checks._problems.clear()
        with mock.patch.object(RecipeTrial, "check") as check, mock.patch.object(RecipeTrial, "check_replay") as replay:
            assert choice_and_warnings(gpu) == (True, [])
    assert (check.call_count, replay.call_count) == (0, 0)

"""A GPU that offloads its weights to RAM trains like one that holds them."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from model.architectures.layers.precision import Precision
from model.formats.checkpoint import load_newest, save_checkpoint
from model.training.device_backend import DeviceBackend
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_messages import shortage
from model.training.memory_policy import cheapest_optimizations
from model.training.offloading import _GradientCollector
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from node.computing.compute import release_freed_memory
from node.learners.full_model_learner import FullModelLearner
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import CPU, learner_on, learner_with, loss_of, recipe_for, train, train_a_round_together
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.streamed import TOKENS
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.node.learners.learners import backend_of, weights_of
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run_from(tmp_path_factory.mktemp("offloading"))


def recipes(gpu: Gpu, run: Run) -> list[Recipe]:
    """With the weights on the GPU, and with offloading."""
    recipe = replace(recipe_for(gpu.device, "bf16", saves_memory=True), micro_batch_size=1)
    offloading = replace(recipe.optimizations, num_streamed_layers=run[0].manifest.model.num_layers)
    return [recipe, replace(recipe, optimizations=offloading)]


@on(GpuSpec())
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
@in_own_process
def test_the_weights_are_those_of_an_ordinary_peer_after_steps_and_averages(gpu: Gpu, run: Run, optimizer: str) -> None:
    run = changed(run, inner__optimizer=optimizer)

    def trained_with(recipe: Recipe) -> FullModelLearner:
        torch.manual_seed(0)
        learner = learner_with(recipe, run)
        partner = learner_on(CPU, run)
        for round in (1, 2):
            train_a_round_together([partner, learner], run, round=round)
        return learner

    start = learner_on(CPU, run).flat.theta
    ordinary, offloading = map(trained_with, recipes(gpu, run))
    assert offloading.flat.theta.is_cpu
    expected, found = (learner.flat.theta.cpu().float() for learner in (ordinary, offloading))
    assert (found - expected).norm() < 0.1 * (expected - start).norm()
    assert loss_of(offloading) == pytest.approx(loss_of(ordinary), rel=0.002)
    del ordinary, offloading
    release_freed_memory()
    assert gpu.is_real or torch.accelerator.memory_allocated() == 0


@on(GpuSpec())
@pytest.mark.parametrize("family", ["gemma4", "qwen3_moe", "qwen3_5_moe", "gpt2"])
@in_own_process
def test_a_wrapped_model_has_the_same_gradient(gpu: Gpu, tmp_path: Path, family: str) -> None:
    with trials_in_this_process():
        run = run_of(tmp_path, family)
    tokens = torch.cat([as_batch(conversations(19, 8, 4), 32), TOKENS])
    ordinary, offloading = (DeviceBackend(run[0].manifest, store=run[1], recipe=recipe) for recipe in recipes(gpu, run))
    assert offloading.gradients.compute(tokens) == pytest.approx(ordinary.gradients.compute(tokens))
    expected = ordinary.gradients.vector.cpu()
    assert (offloading.gradients.vector - expected).float().norm() < 0.01 * expected.float().norm()


@on(GpuSpec())
@in_own_process
def test_it_pauses_measures_other_weights_resumes_and_recovers(gpu: Gpu, run: Run, tmp_path: Path) -> None:
    recipe = recipes(gpu, run)[1]
    learner, other = learner_with(recipe, run), learner_on(CPU, run)
    for trained in (other, other, learner):
        train(trained, run)
    gradients = backend_of(learner).gradients
    gradients.compute(TOKENS)
    undisturbed = gradients.vector.clone()
    losses = [learner.evaluate(weights_of(other)) for _ in gradients.compute_in_parts(TOKENS, must_pause=lambda: True)]
    assert losses == [pytest.approx(other.evaluate(weights_of(other)), rel=0.002)]
    assert torch.equal(gradients.vector, undisturbed)

    save_checkpoint(tmp_path, *learner.state.checkpoint(), generation=0)
    saved = load_newest(tmp_path)
    assert saved is not None
    restored = learner_with(recipe, run)
    restored.state.restore(saved.tensors, saved.meta)
    assert loss_of(restored) == pytest.approx(loss_of(learner), rel=0.002)
    train(restored, run)
    restored.flat.theta[0] = math.nan
    restored.state.end_round(4)
    assert math.isfinite(loss_of(restored))


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("memory ran out")
@in_own_process
def test_a_pass_that_runs_out_of_memory_leaves_nothing_in_the_gradient(gpu: Gpu, run: Run) -> None:
    backend = DeviceBackend(run[0].manifest, store=run[1], recipe=recipes(gpu, run)[1])
    backend.gradients.compute(TOKENS)
    expected = backend.gradients.vector.clone()
    backend.gradients.micro_batch_size = 2
    failures = [torch.OutOfMemoryError("out of memory")]

    add = _GradientCollector._add

    def fail_once(collector: Any, is_ready: Any, gradient: torch.Tensor, total: torch.Tensor) -> None:
        if failures and total is backend.model.embeddings[0].weight.grad:  # the last one of a pass
            raise failures.pop()
        add(collector, is_ready, gradient, total)

    with mock.patch.object(_GradientCollector, "_add", fail_once):
        backend.gradients.compute(TOKENS)
    assert not failures
    assert torch.equal(backend.gradients.vector, expected)


@on(GpuSpec())
@in_own_process
def test_the_check_at_first_contact_covers_offloading(gpu: Gpu, run: Run) -> None:
    trial = RecipeTrial.of_run(run[0].manifest, gpu.device)
    assert not trial.check(recipes(gpu, run)[1]).problem
    with mock.patch("model.training.offloading._GradientCollector._add"):
        assert trial.check(recipes(gpu, run)[1]).problem


@pytest.mark.parametrize(("vram_gib", "ram_gib", "offloads"), [(80, 58, False), (22, 58, True), (22, 28, False)])
def test_a_peer_offloads_only_if_nothing_else_fits_and_its_ram_is_enough(
    vram_gib: int, ram_gib: int, offloads: bool
) -> None:
    estimate = MemoryEstimate(
        planned_run("8b"), ram_gib << 30, "cuda", precision=Precision(torch.bfloat16), assumed_gpu_bytes=vram_gib << 30
    )
    assert cheapest_optimizations(estimate).offloading == offloads
    if ram_gib == 28:
        needed_gib = math.ceil((estimate.program_bytes + MEMORY_MARGIN * estimate.offloading_host_bytes()) / 2**30)
        assert str(shortage(estimate)).endswith(f"or provide {needed_gib} GiB of RAM for offloading")
    else:
        assert shortage(estimate) is None
        assert replace(estimate, usable_fraction=0.3).chooses_offloading, "after memory has run out several times"

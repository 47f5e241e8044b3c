"""The checks and choices before a peer first trains on a GPU."""

import logging.handlers
from unittest import mock

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from model.architectures import streaming
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.training import passes
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_policy import cheapest_optimizations
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from node.pipeline.memory import StageRecipes
from node.swarm.time_left import WorkLeft
from protocol.errors import UserError
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import learner_with
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import TOKENS, default_spec, run_of, trials_in_this_process
from tests.node.learners.learners import backend_of

pytestmark = [pytest.mark.net, pytest.mark.slow]

ALL_BYTES = 1 << 50


def choice_and_warnings(gpu: Gpu, requested: str, *, compiles: bool = False) -> tuple[str, list[str]]:
    logging.getLogger().addHandler(handler := logging.handlers.BufferingHandler(100))
    options = PeerOptions(device=str(gpu.device), threads=1, precision=requested, compiles=compiles)
    manifest = planned_run("1m", overrides={"inner.sequence_tokens": 64})
    return choose_recipe(options, options.estimate_memory(manifest)).mode, [
        record.getMessage() for record in handler.buffer
    ]


@on(GpuSpec())
@in_own_process
def test_a_sound_gpu_passes_in_every_precision(gpu: Gpu) -> None:
    for requested in ("fp32", "bf16", "fp16", "int8"):
        choice, warnings = choice_and_warnings(gpu, requested)
        assert (choice[:4], warnings) == (requested, [])


@on(GpuSpec(has_bf16=False))
@in_own_process
def test_frozen_experts_need_no_bf16(gpu: Gpu) -> None:
    for family in ("mixtral", "deepseek_v3", "llama4_text"):
        model = default_spec(family, num_hidden_layers=2, hidden_size=64, intermediate_size=64)
        trial = RecipeTrial(device=gpu.device, model=model, sequence_tokens=16, lora_rank=4)
        assert trial.check(Recipe(device=gpu.device)).error < 1e-4


@on(GpuSpec(wrong_in="int8"), GpuSpec(wrong_in="bf16"))
@pytest.mark.expects_warning("so that mode is not used|fails in integer_matmul")
@in_own_process
def test_a_precision_with_wrong_results_is_not_used(gpu: Gpu) -> None:
    assert gpu.spec.wrong_in is not None
    choice, (warning,) = choice_and_warnings(gpu, gpu.spec.wrong_in)
    assert gpu.spec.wrong_in not in choice
    assert f"fails in {gpu.spec.wrong_in.replace('int8', 'integer_matmul')}" in warning


@on(GpuSpec(), GpuSpec(compiler="wrong"), GpuSpec(compiler="fails"), real=False)
@pytest.mark.expects_warning("so that mode is not used|compiling failed")
@in_own_process
def test_a_wrapped_model_compiles_after_its_first_steps_if_the_compiler_is_right(gpu: Gpu) -> None:
    logging.getLogger().addHandler(handler := logging.handlers.BufferingHandler(100))
    with trials_in_this_process(), mock.patch.object(passes, "PASSES_BEFORE_COMPILING", 1):
        run = run_of(gpu.folder, "granite", inner__lora_rank=4)
        options = PeerOptions(device=str(gpu.device), threads=1, precision="bf16", compiles=True)
        estimate = options.estimate_memory(run[0].manifest)
        assert not choose_recipe(options, estimate, WorkLeft(limit_s=60.0)).compiles_layers
        backend = backend_of(learner_with(choose_recipe(options, estimate), run))
        assert isinstance(backend.model, WrappedModel)
        are_on = []
        for _ in range(3):
            backend.gradients.compute(TOKENS[:1])
            are_on.append(backend.model.compiler.is_on)
    assert are_on == [False, *[gpu.spec.compiler == "works"] * 2]
    assert sum(record.levelno == logging.WARNING for record in handler.buffer) == (gpu.spec.compiler != "works")


@on(GpuSpec(wrong_in="fp32"))
@in_own_process
def test_a_gpu_that_is_wrong_in_fp32_does_not_train(gpu: Gpu) -> None:
    with pytest.raises(UserError, match=r"cannot train \(its gradient differs"):
        choice_and_warnings(gpu, "fp32")


@on(GpuSpec(), real=False)
@in_own_process
def test_a_peer_that_would_stream_the_wrong_layer_does_not_train(gpu: Gpu) -> None:
    manifest = run_of(gpu.folder, "llama", inner__lora_rank=4, base_bits=4)[0].manifest
    manifest = manifest.model_copy(update={"optional_model": PRESETS["1m"]})
    options = PeerOptions(device=str(gpu.device), threads=1, saves_memory=True)
    copy = streaming.GpuLayerStream._copy
    with (
        mock.patch.object(streaming.GpuLayerStream, "_copy", lambda stream, number: copy(stream, number % 2)),
        pytest.raises(UserError, match=r"cannot train \(its gradient differs"),
    ):
        choose_recipe(options, options.estimate_memory(manifest))


@on(GpuSpec(wrong_in="bf16"))
@pytest.mark.expects_warning("fails in bf16, activation checkpointing")
@in_own_process
def test_stages_are_checked_with_their_optimizations(gpu: Gpu) -> None:
    options = PeerOptions(device=str(gpu.device), threads=1, precision="bf16", saves_memory=True, compiles=True)
    manifest = planned_run("1m", overrides={"pipeline.stages": 2, "inner.sequence_tokens": 64})
    recipes = StageRecipes(options, options.estimate_memory(manifest))
    assert recipes.choose([1]).mode.startswith("fp32, ")
    assert recipes.choose([1]) == recipes.cheapest([1])


@on(GpuSpec(memory_bytes=ALL_BYTES), real=False)
@in_own_process
def test_a_peer_gives_up_the_cheapest_thing_first(gpu: Gpu) -> None:
    def optimizations(gibibytes: float, dtype: torch.dtype = torch.bfloat16) -> list[str]:
        gpu.meter.foreign_bytes = ALL_BYTES - int(gibibytes * 2**30)
        estimate = MemoryEstimate(planned_run("1b"), ALL_BYTES, gpu.device, precision=Precision(dtype))
        return cheapest_optimizations(estimate).names()

    assert optimizations(40) == []
    assert optimizations(22.5) == optimizations(17) == ["8-bit optimizer state"]
    assert (
        optimizations(13) == optimizations(7.5, torch.float16) == ["8-bit optimizer state", "activation checkpointing"]
    )
    assert optimizations(7.5) == ["8-bit optimizer state", "activation checkpointing", "bf16 weights"]

"""Stages with the shapes of Llama 8B, on an emulated GPU that counts memory but computes no values."""

from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import torch

from bootstrap.creation.defaults import FINE_TUNING_STEP_TOKENS
from bootstrap.creation.new_run import planned_run
from kernels.operation import Operation
from model.architectures.layers.precision import Precision
from model.architectures.transformer import Stage, enable_activation_checkpointing
from model.training.initial_model import model_shapes
from model.training.memory_estimate import MemoryEstimate
from model.training.optimizer_table import FULL_FINE_TUNING_OPTIMIZER
from model.training.recipe import Recipe
from node.computing.compute import release_freed_memory
from node.peer.memory_budget import when_idle
from node.pipeline.advice import suitable_split
from node.pipeline.passes.stage_trainer import StageTrainer
from protocol.run.manifest import Manifest
from protocol.run.records import MachineNote
from protocol.run.stages import pack_stages
from protocol.run.step_rule import StepConditions, step_settings
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on

pytestmark = [pytest.mark.net, pytest.mark.slow]

RAM_BYTES = 24 << 30
BF16 = Precision(torch.bfloat16)


def fine_tuning(settings: dict[str, Any]) -> Manifest:
    defaults = {"inner.optimizer": FULL_FINE_TUNING_OPTIMIZER, "inner.step_sequences": FINE_TUNING_STEP_TOKENS // 1024}
    return planned_run("8b", overrides=defaults | settings)


def trainer_without_values(manifest: Manifest, stage: int, recipe: Recipe) -> StageTrainer:
    model = model_shapes(manifest, stage)
    assert isinstance(model, Stage)
    if recipe.optimizations.checkpointing:
        enable_activation_checkpointing(model)
    for parameter in model.parameters() if recipe.optimizations.bf16_weights else ():
        parameter.data = parameter.data.bfloat16()
    trainer = StageTrainer(manifest, model.to_empty(device=recipe.device), recipe=recipe)
    with mock.patch.object(Operation, "error", return_value=0.0):  # this GPU has no values to check
        trainer.optimizer.step()  # allocates its state
    return trainer


def train_with_full_slots(manifest: Manifest, stages: frozenset[int], recipe: Recipe) -> None:
    """The worst case: no stage has a free slot while the loss is computed."""
    trainers = [trainer_without_values(manifest, stage, recipe) for stage in sorted(stages, reverse=True)]
    tokens = torch.zeros(manifest.pipeline.microbatch_sequences, manifest.sequence_tokens + 1, dtype=torch.int64)
    hidden = torch.zeros(len(tokens), manifest.sequence_tokens, manifest.model.hidden_size)
    visits = []
    for trainer in trainers:
        for _ in range(manifest.pipeline.slots + 1):
            visits.append(trainer.worker.admit(hidden if trainer.stage else tokens, tokens))
            trainer.worker.forward(visits[-1])
        trainer.worker.backward(visits[-1], hidden)
    last = trainers[-1]
    if last.stage == 0:
        last.worker.loss(visits[-2], hidden)
    last.optimizer.update(step_settings(manifest, StepConditions()), torch.tensor(1.0))


@on(GpuSpec(memory_bytes=24 << 30, has_values=False))
@in_own_process
def test_llama_8b_fits_on_four_gpus_with_the_advised_stages(gpu: Gpu) -> None:
    machine = when_idle(MemoryEstimate(fine_tuning({}), RAM_BYTES, gpu.device, precision=BF16, has_bootstrap_node=True))
    organiser = suitable_split(fine_tuning, machine.within(RAM_BYTES))
    assert organiser.bootstrap_gpu_bytes > 0
    manifest = organiser.manifest
    machines = {"organiser": organiser} | dict.fromkeys("abc", replace(organiser, has_bootstrap_node=False))
    held = pack_stages(
        {name: MachineNote(memory=other.offer, flops=1.0) for name, other in machines.items()}, manifest.stages
    )
    assert sum(map(len, held.values())) == len(manifest.stages)
    for name in filter(held.get, machines):
        estimate = machines[name]
        optimizations, memory = next(entry for entry in estimate.memories.items() if entry[1].fits(held[name]))
        release_freed_memory()
        gpu.meter.peak_bytes = 0
        gpu.meter.foreign_bytes = estimate.bootstrap_gpu_bytes
        train_with_full_slots(
            manifest, held[name], Recipe(device=gpu.device, precision=BF16, optimizations=optimizations)
        )
        announced_bytes = memory.overhead_bytes + sum(memory.stage_bytes[stage] for stage in held[name])
        assert gpu.meter.peak_bytes < announced_bytes < 1.2 * gpu.meter.peak_bytes

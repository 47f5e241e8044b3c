"""A further inner optimizer needs only its entry in the table, and its name in the manifest."""

from pathlib import Path
from typing import get_args

import pytest
import torch
from torch import Tensor

from bootstrap.creation.defaults import inner_spec
from model.architectures.presets import PRESETS
from model.training.memory_optimizations import MemoryOptimizations
from model.training.optimizer import state_bytes
from model.training.optimizer_table import (
    INNER_OPTIMIZERS,
    ElementwiseRule,
    Hyperparameters,
    OptimizerEntry,
    StateLists,
)
from protocol.run.manifest import InnerSpec
from tests.node.learners.learners import batches_of, learner_of, step
from tests.node.runs import tiny_run


def lion_step(weights: list[Tensor], gradients: list[Tensor], state: StateLists, values: Hyperparameters) -> None:
    """Lion (arXiv 2302.06675)."""
    for weight, gradient, mean in zip(weights, gradients, state["slow_mean"], strict=True):
        weight -= values.lr * (mean.lerp(gradient, 0.1).sign() + values.weight_decay * weight)
        mean.lerp_(gradient, 0.01)


class SpecWithLion(InnerSpec):
    optimizer: str  # type: ignore[assignment]


@pytest.fixture
def lion(monkeypatch: pytest.MonkeyPatch) -> None:
    rule = ElementwiseRule(moments=("slow_mean",), step=lion_step)
    entry = OptimizerEntry(rule=rule, warmup_steps=7, lr_times_width=0.5, adapter_lr_factor=2.0)
    monkeypatch.setitem(INNER_OPTIMIZERS, "lion", entry)


def test_the_manifest_names_the_optimizers_of_the_table() -> None:
    assert set(get_args(InnerSpec.model_fields["optimizer"].annotation)) == set(INNER_OPTIMIZERS)


@pytest.mark.usefixtures("lion")
def test_a_new_optimizer_gets_its_own_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.creation.defaults.InnerSpec", SpecWithLion)
    full, adapters = (
        inner_spec(PRESETS["1m"], {"optimizer": "lion", "lora_rank": rank}, is_pretrained=True) for rank in (0, 4)
    )
    assert adapters.warmup_steps == 7
    assert adapters.lr == pytest.approx(2 * full.lr, rel=0.03)  # rates are rounded to two digits


@pytest.mark.slow_after(1)
@pytest.mark.usefixtures("lion")
@pytest.mark.parametrize("bits", [32, 8])
def test_a_new_optimizer_trains_and_keeps_its_state_through_a_checkpoint(tmp_path: Path, bits: int) -> None:
    signed, store = tiny_run(tmp_path)
    inner = signed.manifest.inner.model_copy(update={"optimizer": "lion"})
    manifest = signed.manifest.model_copy(update={"inner": inner})
    first, second = (
        learner_of(manifest, store, optimizations=MemoryOptimizations(quantized_state=bits == 8)) for _ in range(2)
    )
    batches = batches_of(manifest, store)
    untrained = first.evaluate()
    for _ in range(20):
        step(first, batches)
    assert first.evaluate() < untrained - 0.3
    state = first.state_dict().values()
    assert any(tensor.dtype == torch.uint8 for tensor in state) == (bits == 8)
    assert sum(tensor.nbytes for tensor in state if tensor.ndim) == state_bytes(
        first.trainer.backend.model, "lion", bits=bits
    )

    tensors, meta = first.state.checkpoint()
    second.state.restore({name: tensor.clone() for name, tensor in tensors.items()}, meta)
    before = first.flat.theta.clone()
    for learner in (first, second):
        step(learner, batches_of(manifest, store, seed=2))
    tolerance = 0.1 if bits == 8 else 0.0  # loading rounds an 8-bit state again
    assert (second.flat.theta - first.flat.theta).norm() <= tolerance * (first.flat.theta - before).norm()

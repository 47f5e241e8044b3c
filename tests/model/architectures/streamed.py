"""Backends that stream their layers, and their gradients."""

from dataclasses import replace

import torch
from torch import Tensor

from model.training.device_backend import DeviceBackend
from model.training.recipe import Recipe
from tests.node.runs import Run

TOKENS = torch.randint(1, 300, (2, 33), generator=torch.Generator().manual_seed(0))


def backend_of(run: Run, recipe: Recipe, *, num_streamed: int, recomputes: bool = True) -> DeviceBackend:
    """With random adapters, because those of a new run get no gradient in their first matrix."""
    optimizations = replace(recipe.optimizations, checkpointing=recomputes, num_streamed_layers=num_streamed)
    backend = DeviceBackend(
        run[0].manifest, store=run[1], recipe=replace(recipe, optimizations=optimizations, micro_batch_size=1)
    )
    backend.flat.theta.copy_(0.05 * torch.randn(len(backend.flat.theta), generator=torch.Generator().manual_seed(0)))
    return backend


def gradient_of(backend: DeviceBackend) -> Tensor:
    backend.gradients.compute(TOKENS)
    assert backend.gradients.vector.norm() > 0
    return backend.gradients.vector.cpu()

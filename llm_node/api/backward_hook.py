"""Calls a function after each backward pass, so that the peer gets answers during a long gradient accumulation.

The hooks are on parameters. Unlike hooks on modules, they also work under `torch.compile`, and are not copied with the
model. They never run in an evaluation, in which the script may have swapped in other weights.
"""

from collections.abc import Callable

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle


def call_after_backward(model: nn.Module, function: Callable[[], None]) -> list[RemovableHandle]:
    """Returns the hooks. `function` may be called twice per pass."""

    def on_gradient(parameter: torch.Tensor) -> None:
        torch.autograd.Variable._execution_engine.queue_callback(function)  # as DDP does

    trained = [each for each in model.parameters() if each.requires_grad]
    chosen = trained[:1] + trained[-1:]  # one of them may be unused
    return [each.register_post_accumulate_grad_hook(on_gradient) for each in chosen]  # type: ignore[no-untyped-call]

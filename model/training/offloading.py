"""Offloading: full training of a model whose weights do not fit into VRAM, as in ZeRO-Offload (arXiv 2101.06840).

The weights, their gradient and the optimizer's state are in RAM. The GPU has a copy of the model that streams its layers from
these weights (model/architectures/streaming.py). That copy reads them anew in each pass, so nothing on the GPU is ever outdated.
As soon as the backward pass has a parameter's gradient, a thread adds it to the one in RAM.

Unlike in ZeRO-Offload, the GPU also computes the optimizer's step, a few matrices at a time. Muon would be far too slow on a CPU.
"""

import contextlib
import functools
from collections import deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import torch
from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.architectures.streaming import GpuLayerStream, shallow_copy, streamed_tensors
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import apply_recipe
from model.training.moments import CHUNK_VALUES
from model.training.recipe import Recipe


class OffloadedModel:
    """A model in RAM, and its copy on the GPU. Compute with that copy only inside `one_pass`.

    Args:
        model: has its weights in RAM or in mapped files. They become trained views of `flat`, in bf16.
    """

    def __init__(self, model: LanguageModel, recipe: Recipe) -> None:
        self.flat = FlatParameters(model.requires_grad_(), dtype=torch.bfloat16)
        self.on_gpu = shallow_copy(model)
        stream = apply_recipe(self.on_gpu, recipe)
        assert isinstance(stream, GpuLayerStream)
        self._stream = stream
        self._names: dict[Tensor, str] = {weight: name for name, weight in model.named_parameters()}
        self._copies = {weight: self.on_gpu.get_parameter(name) for weight, name in self._names.items()}
        self._resident = self._names.keys() - streamed_tensors(model, recipe.optimizations.num_streamed_layers)
        self._other_weights: Mapping[str, Tensor] | None = None
        layer_bytes = max(sum(weight.nbytes for weight in layer.parameters()) for layer in model.layers)
        self._gradients = _GradientCollector(recipe.device, max_bytes=layer_bytes)

    @contextlib.contextmanager
    def one_pass(self) -> Iterator[None]:
        """Inside the block, `on_gpu` has the present weights. After it, the gradients in RAM include those of `on_gpu`."""
        self._stream.restart(self._values_of)
        for weight in self._resident:
            self._copies[weight].data.copy_(self._values_of(weight))
        with contextlib.ExitStack() as stack:
            stack.callback(self._stream.restart)
            stack.callback(self.on_gpu.zero_grad)
            stack.callback(self._gradients.finish)
            for weight, copy in self._copies.items():
                collect = functools.partial(self._gradients.collect, total=weight.grad)
                stack.enter_context(copy.register_post_accumulate_grad_hook(collect))  # type: ignore[no-untyped-call]
            yield

    @contextlib.contextmanager
    def using(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """Passes inside the block read these weights. Each is read only when it is needed, so the mapping may be lazy."""
        self._other_weights = weights
        try:
            yield
        finally:
            self._other_weights = None

    def _values_of(self, weight: Tensor) -> Tensor:
        return weight.detach() if self._other_weights is None else self._other_weights[self._names[weight]].detach()


class _GradientCollector:
    """Moves gradients from a GPU to RAM, while the GPU goes on computing.

    Args:
        max_bytes: the backward pass waits while gradients of a larger size wait for their copy.
    """

    def __init__(self, device: torch.device, *, max_bytes: int) -> None:
        self._gpu = torch.get_device_module(device)
        self._stream = self._gpu.Stream(device)
        self._max_bytes = max_bytes
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="gradients")
        self._pending: deque[tuple[Future[None], int]] = deque()

    def collect(self, parameter: Tensor, *, total: Tensor | None) -> None:
        """Take the gradient of a parameter on the GPU, and begin to add it to `total` in RAM."""
        gradient = parameter.grad
        assert gradient is not None
        assert total is not None
        parameter.grad = None
        is_ready = self._gpu.current_stream(gradient.device).record_event()
        self._pending.append((self._writer.submit(self._add, is_ready, gradient, total), gradient.nbytes))
        while len(self._pending) > 1 and sum(size for _, size in self._pending) > self._max_bytes:
            self._pending.popleft()[0].result()

    def finish(self) -> None:
        """Wait for all gradients. Even after an error, none is written later."""
        futures = [future for future, _ in self._pending]
        self._pending.clear()
        wait(futures)
        for future in futures:
            future.result()

    def _add(self, is_ready: Any, gradient: Tensor, total: Tensor) -> None:
        """The GPU adds, because the CPU is slow in bf16. Each copy blocks only this thread."""
        self._stream.wait_event(is_ready)
        with self._gpu.stream(self._stream):
            for new, old in zip(
                *(torch.split(tensor.view(-1), CHUNK_VALUES) for tensor in (gradient, total)), strict=True
            ):
                old.copy_(new.add_(old.to(new.device)))

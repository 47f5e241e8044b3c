"""The trained parameters of a model as one vector, which is the form that averaging needs."""

import bisect
import itertools
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from kernels.huge_pages import in_huge_pages
from model.hardware.mapped_memory import release_pages

LAYOUT_KEY = "layout"


class FlatWeights:
    """One vector θ that has the values of several tensors, one after the other.

    Args:
        shapes: of the tensors, by name.
        num_buffer_values: this many values at the end of θ are not learnt by gradients, such as BatchNorm's statistics.
    """

    def __init__(self, shapes: Mapping[str, torch.Size], theta: Tensor, *, num_buffer_values: int = 0) -> None:
        self.shapes = shapes
        self.theta = theta
        self.num_buffer_values = num_buffer_values

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """The parameters by name as views of any vector that is laid out like θ.

        Raises:
            RuntimeError: `flat` has another length.
        """
        chunks = torch.split(flat, [shape.numel() for shape in self.shapes.values()])
        return {name: chunk.view(shape) for (name, shape), chunk in zip(self.shapes.items(), chunks, strict=True)}

    def layout(self) -> dict[str, list[int]]:
        """The names and shapes in their order in θ, as a checkpoint stores them under LAYOUT_KEY."""
        return {name: [*shape] for name, shape in self.shapes.items()}

    def has_order_of(self, meta: Mapping[str, Any]) -> bool:
        """Whether the vectors of the checkpoint with these values are laid out like θ. They are if it has no names."""
        return [*meta.get(LAYOUT_KEY, self.layout()).items()] == [*self.layout().items()]

    def saved_views(self, flat: Tensor, meta: Mapping[str, Any]) -> dict[str, Tensor]:
        """Like `views`, for a vector of the checkpoint with these values. It may have the parameters in another order.

        Raises:
            RuntimeError: it has other names or shapes.
        """
        own = self.layout()
        saved = meta.get(LAYOUT_KEY, own)
        if different := [name for name in own | saved if own.get(name) != saved.get(name)]:
            raise RuntimeError(f"its tensor {different[0]} is missing, unknown or of another shape")
        views = FlatWeights({name: self.shapes[name] for name in saved}, flat).views(flat)
        return {name: views[name] for name in own}

    def names_in(self, span: slice) -> list[str]:
        """The names of the parameters that have values in θ[span]."""
        begin, end, _ = span.indices(self.theta.numel())
        ends = itertools.accumulate(shape.numel() for shape in self.shapes.values())
        places = zip(self.shapes, itertools.pairwise([0, *ends]), strict=True)
        return [name for name, (first, last) in places if first < end and begin < last]


class FlatParameters(FlatWeights):
    """All trained parameters of a module as one contiguous vector θ.

    The parameters become views of θ. So the optimizer writes into θ, and adding a correction to θ changes the model at
    once. Copying all parameters out and back in each round would need a second copy of the model.

    Args:
        module: its trained parameters must have one dtype and be on one device. Do not move it to another device
            afterwards.
        dtype: converts them to this dtype, one at a time.

    Raises:
        ValueError: there are no trained parameters, or they have several dtypes or are on several devices.
    """

    def __init__(self, module: nn.Module, *, dtype: torch.dtype | None = None) -> None:
        parameters = {name: p for name, p in module.named_parameters() if p.requires_grad}  # tied parameters once
        if not parameters:
            raise ValueError("module has no parameters to train")
        kinds = {(parameter.device, dtype or parameter.dtype) for parameter in parameters.values()}
        if len(kinds) > 1:
            raise ValueError("parameters must have one type and be on one device")
        self._parameters = parameters
        shapes = {name: parameter.shape for name, parameter in parameters.items()}
        numel = sum(shape.numel() for shape in shapes.values())
        device, dtype = kinds.pop()
        super().__init__(shapes, in_huge_pages(torch.empty(numel, device=device, dtype=dtype)))
        for name, view in self.views(self.theta).items():
            view.copy_(parameters[name].detach())
            release_pages(parameters[name])
            parameters[name].data = view

    def new_gradient(self) -> Tensor:
        """A vector of zeros that is laid out like θ. The `grad` of each parameter becomes a view of it."""
        vector = torch.zeros_like(self.theta)
        for name, view in self.views(vector).items():
            self._parameters[name].grad = view
        return vector


def writable_span(module: nn.Module, span: slice) -> Tensor:
    """θ[span] of `FlatParameters`, but only the parameters with values in it are copied. The others may stay in a file."""
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    starts = [0, *itertools.accumulate(parameter.numel() for parameter in parameters)]
    begin, end, _ = span.indices(starts[-1])
    first = bisect.bisect(starts, begin) - 1
    flat = FlatParameters(nn.ParameterList(parameters[first : bisect.bisect_left(starts, end)]))
    return flat.theta[begin - starts[first] : end - starts[first]]

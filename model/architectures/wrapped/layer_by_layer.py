"""Sends several batches through a model of `transformers`, so that each layer computes all of them before the next one begins.

A model that cannot keep packed conversations apart gets one batch for each group of lengths. In this order, a streamed layer is
still read only once in each pass. Autograd follows the reverse order, so that holds for the backward pass too.

Only the model's own forward pass knows the masks and positions that its layers need. So it runs twice for each batch, with a
stand-in for the layers. The first run records their arguments. The second one gets the result of the real layers.
The trial finds out whether this works for a family (`Findings.runs_layer_by_layer`).
"""

import functools
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from torch import Tensor, nn

from model.architectures.wrapped.network import layers_of, run_network

_stand_in: ContextVar[Callable[..., Tensor] | None] = ContextVar("stand_in", default=None)


class _Call(NamedTuple):
    layer: nn.Module
    hidden: Tensor
    arguments: tuple[Any, ...]
    options: dict[str, Any]


def allow_stand_in(network: nn.Module) -> None:
    """Prepare a network for `run_layer_by_layer`. Other passes do not change."""
    for layer in layers_of(network):
        layer.__class__ = _class_with_stand_in(type(layer))  # type: ignore[arg-type]


@functools.cache
def _class_with_stand_in(kind: type[nn.Module]) -> type[nn.Module]:
    def call(layer: nn.Module, /, *arguments: Any, **options: Any) -> Any:
        return (_stand_in.get() or kind.__call__)(layer, *arguments, **options)

    return type(kind.__name__, (kind,), {"__call__": call, "__module__": kind.__module__})


def run_layer_by_layer(network: nn.Module, batches: Sequence[Tensor], **options: Any) -> list[tuple[Tensor, Any]]:
    """The result of `run_network` for each batch. Only the first gets `options`. Its output has the router logits of all."""
    calls = [_calls_of_layers(network, ids) for ids in batches]

    @functools.cache
    def outputs() -> list[Tensor]:
        hidden = [own[0].hidden for own in calls]
        for of_layer in zip(*calls, strict=True):
            hidden = [
                _call_with_stand_in(None, call.layer, input, *call.arguments, **call.options)
                for call, input in zip(of_layer, hidden, strict=True)
            ]
        return hidden

    def output(number: int, /, *unused: Any, **unused_options: Any) -> Tensor:
        return outputs()[number]

    return [
        _call_with_stand_in(functools.partial(output, number), run_network, network, ids, **{} if number else options)
        for number, ids in enumerate(batches)
    ]


def _calls_of_layers(network: nn.Module, ids: Tensor) -> list[_Call]:
    calls: list[_Call] = []

    def record(layer: nn.Module, /, hidden_states: Tensor, *arguments: Any, **options: Any) -> Tensor:
        if calls and hidden_states is not calls[0].hidden:
            raise ValueError("the model changes the hidden states between its layers")
        calls.append(_Call(layer, hidden_states, arguments, options))
        return hidden_states

    _call_with_stand_in(record, run_network, network, ids)
    return calls


def _call_with_stand_in(
    stand_in: Callable[..., Tensor] | None, compute: Callable[..., Any], /, *arguments: Any, **options: Any
) -> Any:
    """Call `compute` while this function stands in for the layers; None for the real layers."""
    token = _stand_in.set(stand_in)
    try:
        return compute(*arguments, **options)
    finally:
        _stand_in.reset(token)

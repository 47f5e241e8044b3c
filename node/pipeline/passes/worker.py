"""Computes the passes of single micro-batches through one stage.

A forward pass keeps its autograd graph until the gradient arrives. With activation checkpointing, that is only the
input of each layer. Averaging may change the weights in between, and the backward pass may then use the new ones.

Gradients are sums over targets, the tokens that count in the loss. The inner step divides them by the number of targets
that visited this replica, so a replica that is skipped more often learns at the same rate.

Shapes: B sequences, T tokens, W width.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from kernels.threads import in_threads
from model.architectures.transformer import Stage, trained_parameters
from model.data.batch_format import token_ids
from model.data.batches import num_targets
from model.hardware.devices import is_cpu, synchronize
from model.training.mixed_precision import MixedPrecision
from model.training.recipe import PLAIN_RECIPE, Recipe
from node.pipeline.passes.codec import plain_tokens
from protocol.helpers.time_account import spending

_MIN_GRADIENT = 1e-12

_Graph = list[tuple[Tensor, Tensor]]
"""For each thread's sequences, the hidden states before and after the layers."""


@dataclass(slots=True)
class Visit:
    """A micro-batch between its forward and its backward pass.

    Args:
        inputs: hidden states [B, T, W]; at stage 0 the same as `tokens`.
        tokens: int64 [B, T + 1] in RAM (model/data/batch_format.py).
        graph: that of the forward pass; None if the backward pass must compute it.
        loss: in nats per target; NaN if it is unknown.
    """

    inputs: Tensor
    tokens: Tensor
    graph: _Graph | None = None
    loss: float = math.nan


class StageWorker:
    """Computes the passes of micro-batches through one stage, and sums their gradients.

    All methods but `admit` run on the compute thread.
    """

    def __init__(self, stage: Stage, recipe: Recipe = PLAIN_RECIPE) -> None:
        self.stage = stage
        self._mixed = MixedPrecision(stage.device, recipe.precision)
        self._saves_memory = recipe.optimizations.checkpointing
        self.num_tokens = 0
        """Tokens whose gradients are counted in this iteration."""
        self._num_targets = 0
        self._summed_loss = 0.0
        self._parameters = list(trained_parameters(stage).values())
        self._device = self._parameters[0].device
        self._sums = [torch.zeros_like(parameter) for parameter in self._parameters]
        """For each parameter, the sum of its gradients in this iteration."""
        for parameter, summed in zip(self._parameters, self._sums, strict=True):
            parameter.grad = summed

    @property
    def mean_loss(self) -> float:
        """The mean loss of the micro-batches that are counted in this iteration, in nats per target; NaN if it is unknown."""
        return self._summed_loss / self._num_targets if self._num_targets else math.nan

    def admit(self, inputs: Tensor, tokens: Tensor | None = None) -> Visit:
        """Begin the visit of a micro-batch. Neither stage 0 nor plain text needs `tokens`."""
        if tokens is None:
            tokens = plain_tokens(inputs) if self.stage.number else inputs
        return Visit(inputs, tokens)

    def forward(self, visit: Visit) -> Tensor:
        """Compute the hidden states [B, T, W] after this stage, and keep the graph for `backward`."""

        def run() -> list[Tensor]:
            visit.graph = None  # that of an attempt that has overflowed
            visit.graph = graph = self._new_graph(visit)
            return [after.detach() for _, after in graph]

        return _concatenate(self._mixed.without_overflow(run))

    def infer(self, inputs: Tensor) -> Tensor:
        """Like `forward`, without a graph."""
        return self.run_layers(self._embed(inputs), self.admit(inputs).tokens)

    def run_layers(self, hidden: Tensor, tokens: Tensor) -> Tensor:
        """Send the hidden states [B, T, W] of `tokens` through this stage's layers, without gradients."""
        parts = self._parts(hidden, tokens)
        return _concatenate(self._mixed.without_overflow(lambda: in_threads(torch.no_grad()(self._run), parts)))

    def loss(self, visit: Visit, hidden: Tensor) -> tuple[float, Tensor]:
        """Compute head and loss, at stage 0, and count the gradient of the head.

        Args:
            hidden: [B, T, W], from the last stage of the path.

        Returns:
            Mean loss in nats per token, and the gradient of the SUM over targets with respect to `hidden`.
        """
        targets = visit.tokens[:, 1:]
        loss = torch.zeros(())
        scale = self._mixed.loss_scale

        def run() -> Tensor:
            nonlocal loss
            leaf = hidden.detach().to(self._device).requires_grad_()
            with self._mixed.autocast():
                loss = self.stage.final_loss(leaf, targets)
            (loss * (scale * num_targets(visit.tokens))).backward()  # type: ignore[no-untyped-call]
            assert leaf.grad is not None
            return leaf.grad

        gradient = self._accumulate(run, scale=scale)
        return float(loss.detach()), gradient

    @torch.no_grad()
    @spending("evaluation")
    def evaluate(self, hidden: Tensor, tokens: Tensor) -> float:
        """Mean loss in nats per token, of token ids [B, T + 1] and their last hidden states [B, T, W]."""
        return float(self.stage.final_loss(hidden.to(self._device), tokens[:, 1:]))

    def backward(self, visit: Visit, gradient: Tensor) -> Tensor | None:
        """Count the micro-batch, given the `gradient` [B, T, W] of its outputs. Returns that of its inputs; None at stage 0."""
        scale = 1.0
        if self._mixed.precision.dtype == torch.float16:  # a gradient of size 1 is far from both ends of its range
            scale = 1.0 / max(float(gradient.square().mean().sqrt()), _MIN_GRADIENT)

        def run() -> Tensor:
            graph = visit.graph or self._new_graph(visit)
            visit.graph = None  # it can be used only once
            parts = (scale * gradient.to(self._device)).tensor_split(len(graph))
            # Given a gradient, `backward` would import sympy, which takes seconds.
            products = [(after * part).sum() for (_, after), part in zip(graph, parts, strict=True)]
            in_threads(torch.autograd.backward, products)
            return _concatenate([before.grad for before, _ in graph if before.grad is not None])

        onward = self._accumulate(run, scale=scale)
        self.num_tokens += visit.tokens[:, 1:].numel()
        self._num_targets += num_targets(visit.tokens)
        self._summed_loss += num_targets(visit.tokens) * visit.loss
        if self.stage.number:
            return onward
        if (summed := self.stage.model.embed_tokens.weight.grad) is not None:
            _add_embedding_gradient(summed, visit.tokens, onward)
        synchronize(self._device)  # so that the measured time of the pass is right
        return None

    def end_iteration(self) -> int:
        """Turn the summed gradients into their mean over targets, and return `num_tokens`. Call `clear` after the step."""
        for summed in self._sums if self._num_targets else ():
            summed.div_(self._num_targets)
        return self.num_tokens

    def clear(self) -> None:
        """Begin the next iteration."""
        torch._foreach_zero_(self._sums)
        self.num_tokens = 0
        self._num_targets = 0
        self._summed_loss = 0.0

    @torch.no_grad()
    def _embed(self, inputs: Tensor) -> Tensor:
        """The hidden states [B, T, W] with which the layers of this stage begin."""
        inputs = inputs.to(self._device)
        return self.stage.embed(inputs[:, :-1]) if self.stage.number == 0 else inputs

    def _parts(self, hidden: Tensor, tokens: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Split a batch into one part for each thread, so that threads do not wait for each other.

        GPUs get the whole batch. So do peers that save memory, because each part needs its own gradient of the
        layer that it has reached.
        """
        number = torch.get_num_threads() if is_cpu(self._device) and not self._saves_memory else 1
        number = min(number, len(tokens))
        return [*zip(hidden.to(self._device).tensor_split(number), tokens.tensor_split(number), strict=True)]

    def _run(self, part: tuple[Tensor, Tensor]) -> Tensor:
        with self._mixed.autocast():
            return self.stage.forward_batch(*part)

    def _new_graph(self, visit: Visit) -> _Graph:
        def run(part: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
            hidden, tokens = part
            before = hidden.detach().requires_grad_()
            return before, self._run((before, tokens))

        return in_threads(run, self._parts(self._embed(visit.inputs), visit.tokens))

    def _accumulate(self, run: Callable[[], Tensor], *, scale: float) -> Tensor:
        """Add the gradients of a backward pass to the sums, and return that of its input.

        Only fp16 needs memory for a second gradient of the weights, because its pass is scaled and may overflow.

        Args:
            run: computes the pass with its gradients multiplied by `scale`, and returns the gradient of its input.
        """
        if self._mixed.precision.dtype != torch.float16:
            return run()

        def attempt() -> list[Tensor]:
            for parameter in self._parameters:
                parameter.grad = None
            return [run(), *(parameter.grad for parameter in self._parameters if parameter.grad is not None)]

        try:
            scaled = self._mixed.without_overflow(attempt)[0]
            for parameter, summed in zip(self._parameters, self._sums, strict=True):
                if parameter.grad is not None:
                    summed.add_(parameter.grad, alpha=1.0 / scale)
        finally:
            for parameter, summed in zip(self._parameters, self._sums, strict=True):
                parameter.grad = summed
        return scaled / scale


def _concatenate(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat([*parts])


def _add_embedding_gradient(summed: Tensor, tokens: Tensor, gradient: Tensor) -> None:
    """Add the `gradient` [B, T, W] of the embedding's output to the rows of `summed`. Autograd would allocate all rows.

    Equal tokens are added up first, because `summed` may have only 16 bits.
    """
    ids, indices = torch.unique(token_ids(tokens[:, :-1]).flatten(), return_inverse=True)
    rows = gradient.new_zeros(len(ids), gradient.shape[2])
    rows.index_add_(0, indices.to(gradient.device), gradient.flatten(0, 1))
    summed.index_add_(0, ids.to(summed.device), rows.to(summed.dtype))

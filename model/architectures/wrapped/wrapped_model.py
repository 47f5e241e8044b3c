"""A model of `transformers` with the methods of our own `Transformer`, so that the same learners and commands can use it.

B sequences, T tokens, V vocabulary, W width.
"""

import contextlib
import copy
import functools
import json
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn

from model.architectures.activation_memory import MAX_BLOCKED_TOKENS
from model.architectures.compiling import LayerCompiler
from model.architectures.layers.attention_mask import tree_mask
from model.architectures.layers.checkpointing import reserve_activations, run_checkpointed
from model.architectures.layers.loss import HeadInput, HeadLoss, head_logits, next_token_loss
from model.architectures.layers.packed_attention import takes_starts
from model.architectures.layers.token_rows import TokenRows, add_token_rows
from model.architectures.wrapped.experts import forward_of_experts, has_experts
from model.architectures.wrapped.layer_by_layer import allow_stand_in, run_layer_by_layer
from model.architectures.wrapped.network import (
    Head,
    Network,
    build_network,
    cache_in,
    layers_of,
    left_padded,
    name_of,
    padding_options,
    run_network,
    set_tensor,
    text_config,
    tied_names,
)
from model.architectures.wrapped.optional_kernels import OptionalKernel, choose_kernels_by_device
from model.architectures.wrapped.packing import kernel_options
from model.architectures.wrapped.tiling import allow_tiling
from model.architectures.wrapped.trial import check_spec
from model.data.batch_format import one_per_row
from model.data.batches import num_targets
from model.data.planning import Batch, Layout, plan_batch
from protocol.errors import DataError, is_out_of_memory, one_line
from protocol.run.manifest import TransformersSpec

PREFIX = "network."
"""Our name of a parameter is this prefix, followed by its name in `transformers`."""


class WrappedModel(nn.Module):
    """The text part of a model. Its parameters are on the meta device until weights are loaded with `assign=True`.

    Args:
        is_shrunken: whether to build it from `Findings.small_settings`.

    Raises:
        DataError: see `check_spec`.
    """

    head_rows: TokenRows | None = None
    """See `Stage`."""
    replays_decoding = False
    """Whether text is generated with `ReplayedRows`. `Inference` sets this for its copy on a GPU."""

    def __init__(self, config: TransformersSpec, *, is_shrunken: bool = False) -> None:
        super().__init__()
        self.config = config
        self.findings = check_spec(config)
        self.compiler = LayerCompiler()
        """Turn it on to compile the layers, if the model `is_compilable`."""
        settings = self.findings.small_settings if is_shrunken else config.settings
        network = copy.deepcopy(_template(settings, self.findings.plain_layers))
        self.network = network.module
        self.transposed = network.transposed
        self._head_name = name_of(next(module for module in self.modules() if isinstance(module, Head)), self)
        self._layers = tuple(layers_of(self.network))
        self._has_optional_kernels = any(kernel.is_installed for kernel in choose_kernels_by_device(self.network))
        self._ties = tied_names(self)
        self.register_load_state_dict_post_hook(WrappedModel._tie)  # type: ignore[no-untyped-call]
        compiler = self.compiler if self.is_compilable else LayerCompiler()
        for layer in self.layers:
            vars(layer).update(checkpointing=False, forward=functools.partial(_forward_of_layer, layer, compiler))
            allow_tiling(layer)
        if self.findings.runs_layer_by_layer:
            allow_stand_in(self.network)
        for experts in filter(has_experts, self.modules()):
            vars(experts).update(forward=functools.partial(forward_of_experts, experts))

    def _tie(self, *unused: object) -> None:
        for name, first in self._ties.items():
            set_tensor(self, name, self.get_parameter(first))

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Self:
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        self._tie()  # leaving the meta device gives each name a parameter of its own
        return self

    @property
    def layers(self) -> list[nn.Module]:
        """The layers of the decoder."""
        return [*self._layers]

    @property
    def _head(self) -> Head:
        head = self.get_submodule(self._head_name)
        assert isinstance(head, Head)
        return head

    @property
    def head_weight(self) -> Tensor:
        """The matrix [V, W] that turns hidden states into logits."""
        return self._head.weight

    @property
    def embeddings(self) -> list[nn.Module]:
        """The embeddings and the head."""
        return [module for module in self.modules() if isinstance(module, nn.Embedding | Head)]

    @property
    def device(self) -> torch.device:
        """Where the layers compute."""
        return min(self._layers[0].parameters(), key=Tensor.numel).device  # the largest may stay in their files

    @property
    def is_compilable(self) -> bool:
        """Whether its layers are not recurrent. Loops over tokens would be compiled again for each length."""
        return self.findings.keeps_apart and not self.network.resets_states

    @property
    def tunes_kernels(self) -> bool:
        """See `Transformer`."""
        return self.compiler.is_on or (OptionalKernel.are_allowed and self._has_optional_kernels)

    @property
    def reads_layers_once(self) -> bool:
        """See `Transformer`."""
        return self.findings.keeps_apart or self.findings.runs_layer_by_layer

    def train_token_rows(self, ids: Sequence[int]) -> None:
        """See `Stage.train_token_rows`."""
        vars(self)["head_rows"] = add_token_rows(self.network.get_input_embeddings(), self._head, ids)

    def passes(self, tokens: Tensor) -> list[Tensor]:
        """The batches that `loss` computes for `tokens`, each in one forward pass."""
        return [tokens] if self.findings.keeps_apart else one_per_row(tokens)

    def plan(self, tokens: Tensor, *, has_fixed_shapes: bool = False) -> Batch:
        """See `Stage.plan`. The load-balancing loss would count each token of a tree only once, and one mask for all layers
        cannot have the sliding window of some."""
        findings = self.findings
        has_starts = findings.has_plain_attention and bool(findings.head_widths)
        has_starts = has_starts and all(
            own == other and takes_starts(self.device, width=own) for own, other in findings.head_widths
        )
        layout = Layout(
            keeps_apart=findings.keeps_apart,
            has_starts=has_starts,
            text_has_starts=True,
            is_flat=findings.takes_tree and not self._balance_weight and (has_starts or self.device.type == "cpu"),
            max_masked_tokens=MAX_BLOCKED_TOKENS,
            max_masked_depth=getattr(text_config(self.network.config), "sliding_window", None) or math.inf,
            has_fixed_shapes=has_fixed_shapes,
        )
        return plan_batch(tokens, layout)

    def loss(self, tokens: Tensor) -> Tensor:
        """See `Transformer.loss`."""
        return self.summed_loss(self.plan(tokens).to(self.device)) / num_targets(tokens)

    def summed_loss(self, batch: Batch, loss: HeadLoss = next_token_loss) -> Tensor:
        """See `Transformer.summed_loss`. In a mixture of experts, the gradient includes that of the load-balancing loss."""
        shapes = batch.groups or (batch.ids.shape,)
        parts = torch.split(batch.ids.flatten(), [shape.numel() for shape in shapes])
        hidden, outputs = zip(
            *self._run([*map(Tensor.view, parts, shapes, strict=True)], **self._options(batch)), strict=True
        )
        rows = torch.cat([inputs.flatten(0, 1) for inputs in hidden]) if batch.groups else hidden[0].flatten(0, 1)
        rows, weight = self._without_bias(rows if batch.trained is None else rows.index_select(0, batch.trained))
        total = loss(HeadInput(rows, weight, self.findings.logit_cap, self.head_rows), batch)
        found = (getattr(output, "aux_loss", None) for output in outputs)
        # Each is zero, so the value of the loss stays the same.
        if balances := [balance - balance.detach() for balance in found if isinstance(balance, Tensor)]:
            return total + self._balance_weight * (batch.targets >= 0).sum() * torch.stack(balances).mean()
        return total

    def _options(self, batch: Batch) -> dict[str, Any]:
        options: dict[str, Any] = {"output_router_logits": True} if self._balance_weight else {}
        if batch.positions is None:
            return options
        if batch.starts is not None:
            options |= kernel_options(batch, needs_mask=bool(self._balance_weight))
        elif batch.ends is not None:
            options["attention_mask"] = tree_mask(
                torch.empty(0), ends=batch.ends, positions=batch.positions, window=0
            ).bias
        return options | {"position_ids": batch.positions}

    def _run(self, batches: list[Tensor], **options: Any) -> list[tuple[Tensor, Any]]:
        """`run_network` for each batch. Settings that passed the trial can fail on a longer text, which raises DataError."""
        try:
            if len(batches) > 1 and self.findings.runs_layer_by_layer:
                return run_layer_by_layer(self.network, batches, **options)
            return [run_network(self.network, ids, **options) for ids in batches]
        except Exception as error:  # the code of any family can raise anything
            if is_out_of_memory(error):
                raise
            raise DataError(
                f"transformers cannot compute the run's {self.config.family} model on {batches[0].shape[1]:,} tokens "
                f"({type(error).__name__}: {one_line(error)}); tell the organiser"
            ) from error

    @property
    def _balance_weight(self) -> float:
        """The factor of the auxiliary loss of a mixture of experts. Adapters do not train the routers, so they need none."""
        is_trained = torch.is_grad_enabled() and self._head.weight.requires_grad
        has_routers = "router_logits" in (getattr(self.network, "_can_record_outputs", None) or ())
        if not (is_trained and has_routers):
            return 0.0
        return float(getattr(text_config(self.network.config), "router_aux_loss_coef", 0) or 0)

    def _without_bias(self, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Rows [N, W] and a weight [V, W] whose product is the scaled output of the head. A bias becomes a column."""
        weight = self.head_weight
        if (bias := self._head.bias) is not None:
            hidden = torch.cat([hidden, torch.ones_like(hidden[:, :1])], dim=1)
            weight = torch.cat([weight, bias[:, None]], dim=1)
        return hidden.float() * self.findings.logit_scale, weight

    def _last_logits(self, hidden: Tensor) -> Tensor:
        """The logits [B, V] after the last tokens of the head's input [B, T, W]."""
        last, weight = self._without_bias(hidden[:, -1])
        logits = head_logits(last, weight, cap=self.findings.logit_cap, token_rows=self.head_rows)
        return logits[:, : self.config.vocab_size]

    def next_logits(self, ids: Tensor, **options: Any) -> Tensor:
        """The logits [B, V] after `ids` [B, T], on the device. The `options` are those of `run_network`."""
        ((hidden, _),) = self._run([ids], **options)
        return self._last_logits(hidden)

    def reader(self, max_tokens: int) -> Callable[[list[int]], Tensor]:
        """See `Transformer.reader`. If the model has no cache, the whole text is computed in each call."""
        text: list[int] = []
        cache: dict[str, Any] = {}
        device = self.device

        @torch.no_grad()
        def read(tokens: list[int]) -> Tensor:
            text.extend(tokens)
            ids = torch.tensor([tokens if cache else text], device=device)
            ((hidden, output),) = self._run([ids], use_cache=self.findings.has_cache, **cache)
            cache.update(cache_in(output) if self.findings.has_cache else {})
            return self._last_logits(hidden)[0].cpu()

        return read

    def padded_reader(self) -> Callable[[Sequence[Sequence[int]]], Tensor]:
        """Like `reader`, for B texts at once, if the model `ignores_padding`. The function returns the logits [B, V]. Its
        first call takes the prompts, and each later one takes one token of each text."""
        cache: dict[str, Any] = {}
        masks: list[Tensor] = []
        device = self.device

        @torch.no_grad()
        def read(rows: Sequence[Sequence[int]]) -> Tensor:
            ids = left_padded(rows).to(device)
            masks.append(ids >= 0)
            options = padding_options(torch.cat(masks, dim=1), num_new=ids.shape[1])
            ((hidden, output),) = self._run([ids.clamp(min=0)], **options, **cache)
            cache.update(cache_in(output))
            return self._last_logits(hidden).cpu()

        return read


def optional_kernels(spec: TransformersSpec) -> list[OptionalKernel]:
    """The optional GPU kernels of a model's family. Raises DataError like `check_spec`."""
    return choose_kernels_by_device(_template(spec.settings, check_spec(spec).plain_layers).module)


@functools.lru_cache(maxsize=2)
def _template(settings: str, plain_layers: tuple[str, ...]) -> Network:
    """Memory estimates need many models, and a copy is made faster than a new one."""
    return build_network(json.loads(settings), plain_layers=plain_layers)


def _forward_of_layer(layer: nn.Module, compiler: LayerCompiler, /, *arguments: Any, **options: Any) -> Any:
    """The forward pass of a layer, with compiling and activation checkpointing. The checkpointing of
    `transformers` works only in training mode, which would turn dropout on."""
    if not torch.is_grad_enabled():
        return _compute(layer, arguments, options)
    if compiler.is_on and arguments and not arguments[0].requires_grad:  # else the first layer is compiled separately
        arguments = arguments[0].detach().requires_grad_(), *arguments[1:]
    if not layer.checkpointing or (arguments and reserve_activations(arguments[0])):
        with _own_router_logits():
            return compiler.call(_compute, layer, arguments, options)
    device = next(layer.parameters()).device.type
    with torch.autocast(device, enabled=torch.is_autocast_enabled(device), cache_enabled=False), _own_router_logits():
        return compiler.call(_compute_checkpointed, layer, arguments, options)


@contextlib.contextmanager
def _own_router_logits() -> Iterator[None]:
    """Let a layer record its router logits in an empty list. `transformers` appends those of all layers to one list, and
    torch would compile the layer again for each length of it."""
    from transformers.utils.output_capturing import _active_collector

    recorded = _active_collector.get() or {}
    if (earlier := recorded.get("router_logits")) is None:
        yield
        return
    recorded["router_logits"] = []
    try:
        yield
    finally:
        recorded["router_logits"] = earlier + recorded["router_logits"]


def _compute(layer: nn.Module, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    return type(layer).forward(layer, *arguments, **options)


def _compute_checkpointed(layer: nn.Module, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    compute = functools.partial(type(layer).forward, layer, **options)
    return run_checkpointed(compute, *arguments)

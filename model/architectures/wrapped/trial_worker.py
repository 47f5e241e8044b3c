"""The process that tries a model's settings (trial.py). It begins in `serve`.

A trial must be quick and small for a model of any size, and runs before the weights are downloaded. So all weights are views
of one short random vector, and a matmul with a weight matrix is replaced by picking values of its input. That keeps what the
trial looks at: the shapes, what autograd saves, and which tokens influence which.
"""

import contextlib
import functools
import hashlib
import json
import resource
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, cast

import psutil
import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from model.architectures.layers.linear import Linear
from model.architectures.shrinking import shrink_settings
from model.architectures.wrapped.experts import expert_weights, has_experts
from model.architectures.wrapped.layer_by_layer import allow_stand_in, run_layer_by_layer
from model.architectures.wrapped.network import (
    Head,
    build_network,
    cache_in,
    layers_of,
    padding_options,
    quiet_and_offline,
    run_network,
    set_tensor,
    text_config,
    text_settings,
)
from model.architectures.wrapped.packing import has_plain_attention
from model.architectures.wrapped.trial import ActivationSize, Findings
from protocol.errors import DataError, is_out_of_memory, one_line
from protocol.helpers.child_main import receive, reply, set_limits
from protocol.run.manifest import MAX_SEQUENCE_TOKENS, MAX_SETTINGS_CHARS

MEMORY_BYTES = 2 << 30
CPU_S = 300
_MEASURED_TOKENS = 250
"""Hardly any model has this width, so an array that is this long in two dimensions has a value for each pair of tokens."""
_MAX_EXTRA_KEYS = 5
"""Attention weights may have further columns, such as the sink of gpt-oss."""
_PREFIX_TOKENS, _FIRST_TOKENS, _ALL_TOKENS = 3, 7, 16
_TOLERANCE = 1e-3
_PROBES = 1e-3, 1e9, 7.0, -40.0
_DEFAULT_CONTEXT = 2048
_MAX_SMALL_PARAMETERS = 16_000_000


def examine(settings: Mapping[str, Any]) -> Findings:
    """Build a model and run it on short texts. Wrong settings can raise any error."""
    ids = torch.randint(3, 250, (1, _MEASURED_TOKENS), generator=torch.Generator().manual_seed(0))
    plain_layers = _layers_with_read_weights(build_network(settings).module, ids[:, :_ALL_TOKENS])
    module = build_network(settings, plain_layers=plain_layers).module
    shape = _shape(module)
    weights = _set_small_weights(module)
    original_weights = weights.clone()
    ids = ids[:, : int(shape["max_sequence_tokens"])]
    with quiet_and_offline(), _CheapMatmuls(weights):
        with _counting_unused(module) as num_unused:
            _check_is_causal(module, ids[:, :_ALL_TOKENS])
        shape["num_active_parameters"] = int(shape["num_parameters"]) - sum(num_unused.values())
        has_cache = _has_cache(module, ids[:, :_ALL_TOKENS])
        ignores_padding = has_cache and _ignores_padding(module, ids[:, :_ALL_TOKENS])
        keeps_apart = _keeps_apart(module, ids[:, :_ALL_TOKENS])
        runs_layer_by_layer = not keeps_apart and _runs_layer_by_layer(module, ids[:, :_ALL_TOKENS])
        takes_tree = keeps_apart and _takes_tree(module, ids[:, : _FIRST_TOKENS + _PREFIX_TOKENS])
        with _HeadWidths() as head_widths:
            scale, cap = _logit_function(module, ids[:, :_ALL_TOKENS])
        options = {"position_ids": _packed_positions(ids.shape[1])} if keeps_apart else {}
        with _AttentionPeak(ids.shape[1]) as peak:  # this pass keeps no arrays, so its peak is that without gradients
            sizes = _activation_sizes(module, ids, weights, options)
    if not torch.equal(weights, original_weights):
        raise DataError("its forward pass changes its weights")
    small_settings, is_plain = _try_small_model(settings, ids, keeps_apart=keeps_apart)
    return Findings(
        shape=shape,
        plain_layers=plain_layers,
        has_cache=has_cache,
        ignores_padding=ignores_padding,
        keeps_apart=keeps_apart,
        runs_layer_by_layer=runs_layer_by_layer,
        logit_scale=scale,
        logit_cap=cap,
        all_layers=ActivationSize(
            per_token_bytes=sum(size.per_token_bytes for size in sizes),
            per_pair_bytes=sum(size.per_pair_bytes for size in sizes),
            num_fused_heads=sum(size.num_fused_heads for size in sizes),
        ),
        largest_layer=max(sizes, key=lambda size: size.of_sequence(1024)).model_copy(
            update={"num_fused_heads": max(size.num_fused_heads for size in sizes)}
        ),
        peak_pair_bytes=peak.num_bytes / ids.shape[1] ** 2,
        small_settings=small_settings,
        has_plain_attention=is_plain,
        head_widths=tuple(sorted(head_widths.found)),
        takes_tree=takes_tree and is_plain,
    )


@torch.no_grad()
def _try_small_model(settings: Mapping[str, Any], ids: Tensor, *, keeps_apart: bool) -> tuple[str, bool]:
    """`small_settings` and `has_plain_attention` of `Findings`. Only the small model has a window that is shorter than `ids`."""
    with contextlib.suppress(Exception), quiet_and_offline():  # the code of any family can raise anything
        small = shrink_settings(settings)
        module = build_network(small).module
        if sum(weight.numel() for weight in module.parameters()) <= _MAX_SMALL_PARAMETERS:
            for name, parameter in [*module.named_parameters(remove_duplicate=False)]:
                set_tensor(module, name, nn.Parameter(torch.zeros(parameter.shape)))
            run_network(module, ids)
            return json.dumps(small), keeps_apart and has_plain_attention(module, ids, _packed_positions(ids.shape[1]))
    return "", False


def _shape(module: Any) -> dict[str, int | str]:
    shapes = [(name, list(parameter.shape)) for name, parameter in module.named_parameters()]
    linear = [layer for layer in module.modules() if isinstance(layer, Linear)]
    num_logits, width = _head(module).weight.shape
    config = text_config(module.config)
    context = getattr(config, "max_position_embeddings", None) or getattr(config, "max_seq_len", None)
    return {
        "family": config.model_type,
        "layout": hashlib.sha256(json.dumps(shapes).encode()).hexdigest(),
        "vocab_size": min(num_logits, len(module.get_input_embeddings().weight)),
        "hidden_size": width,
        "num_layers": len(layers_of(module)),
        "max_sequence_tokens": min(context if context and context > 0 else _DEFAULT_CONTEXT, MAX_SEQUENCE_TOKENS),
        "num_parameters": sum(parameter.numel() for parameter in module.parameters()),
        "linear_widths": sum(layer.in_features + layer.out_features for layer in linear),
    }


def _head(module: nn.Module) -> Head:
    return next(layer for layer in module.modules() if isinstance(layer, Head))


def _set_small_weights(module: nn.Module) -> Tensor:
    """Make all parameters views of one vector, and return that."""
    shapes = {name: parameter.shape for name, parameter in module.named_parameters(remove_duplicate=False)}
    length = 1 + max(sum(shape) for shape in shapes.values())
    values = torch.rand(length, generator=torch.Generator().manual_seed(0)) - 0.5
    for name, shape in shapes.items():
        set_tensor(module, name, nn.Parameter(values.as_strided(shape, [1] * len(shape))))
    return values


class _CheapMatmuls(TorchDispatchMode):
    """Replaces `input @ weight` by some columns of the input. Autograd still saves what the real matmul needs."""

    def __init__(self, weights: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._address = weights.untyped_storage().data_ptr()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        if name in ("mm", "bmm", "addmm", "_grouped_mm", "grouped_mm_fallback"):
            input, weight = args[1:3] if name == "addmm" else args[:2]
            if weight.untyped_storage().data_ptr() == self._address:
                columns = _random_columns(input.shape[-1], weight.shape[-1])
                return input.gather(-1, columns.expand(*input.shape[:-1], -1))
        return func(*args, **kwargs or {})


@functools.cache
def _random_columns(width: int, num_columns: int) -> Tensor:
    return torch.randint(width, (num_columns,), generator=torch.Generator().manual_seed(0))


@torch.no_grad()
def _layers_with_read_weights(module: Any, ids: Tensor) -> tuple[str, ...]:
    """See `Findings.plain_layers`. Some models convert an input to the dtype of a weight, which could be int8 for us."""
    weights = _set_small_weights(module)
    names = {layer: name for name, layer in module.named_modules() if isinstance(layer, Linear)}
    found = set[str]()

    class Watched(Linear):
        def forward(self, input: Tensor) -> Tensor:
            return nn.functional.linear(input, cast(Tensor, self._parameters["weight"]), self.bias)

        def __getattr__(self, name: str) -> Any:
            if name == "weight":
                found.add(names[self])
            return super().__getattr__(name)

    for layer in names:
        layer.__class__ = Watched
    with quiet_and_offline(), _CheapMatmuls(weights):
        run_network(module, ids)
    return tuple(sorted(found))


@torch.no_grad()
def _has_cache(module: Any, ids: Tensor) -> bool:
    expected = run_network(module, ids)[0][:, -1]
    try:
        cache = cache_in(run_network(module, ids[:, :-1], use_cache=True)[1])
        return bool(cache) and _are_equal(run_network(module, ids[:, -1:], use_cache=True, **cache)[0][:, -1], expected)
    except LookupError, TypeError, ValueError, RuntimeError:  # some families need a cache that only `generate` makes
        return False


@torch.no_grad()
def _ignores_padding(module: Any, ids: Tensor) -> bool:
    """Whether a padded text is continued as it is alone, whatever tokens its padding has."""
    alone = run_network(module, ids[:, _FIRST_TOKENS:])[0][0, -1]
    rows = torch.cat([ids, torch.cat([ids[:, :_FIRST_TOKENS] + 1, ids[:, _FIRST_TOKENS:]], dim=1)])
    is_token = (torch.arange(ids.shape[1]) >= _FIRST_TOKENS).expand_as(rows)
    try:
        output = run_network(module, rows[:, :-1], **padding_options(is_token[:, :-1], num_new=ids.shape[1] - 1))[1]
        found = run_network(module, rows[:, -1:], **padding_options(is_token, num_new=1), **cache_in(output))[0][:, -1]
    except Exception:  # the code of any family can raise anything
        return False
    return _are_equal(found[0], alone) and _are_identical(found[0], found[1])


def _are_identical(one: Tensor, other: Tensor) -> bool:
    """The influence of other tokens may be weak with these weights, so only the last bits may differ."""
    return torch.allclose(one, other, rtol=1e-6, atol=1e-6 * float(one.abs().max()))


def _are_equal(found: Tensor, expected: Tensor) -> bool:
    return bool((found - expected).abs().max() <= _TOLERANCE * expected.abs().max())


@torch.no_grad()
def _check_is_causal(module: Any, ids: Tensor) -> None:
    changed = torch.cat([ids[:, :_FIRST_TOKENS], ids[:, _FIRST_TOKENS:] + 1], dim=1)
    before, after = (run_network(module, tokens)[0][:, :_FIRST_TOKENS] for tokens in (ids, changed))
    if before.isfinite().all() and not _are_equal(after, before):
        raise DataError("its tokens see the tokens after them")


def _packed_positions(num_tokens: int) -> Tensor:
    return torch.cat([torch.arange(_FIRST_TOKENS), torch.arange(num_tokens - _FIRST_TOKENS)])[None]


@torch.no_grad()
def _keeps_apart(module: Any, ids: Tensor) -> bool:
    """Whether the second of two packed texts gets the same result as alone, and one that is independent of the first."""
    changed = torch.cat([ids[:, :_FIRST_TOKENS] + 1, ids[:, _FIRST_TOKENS:]], dim=1)
    alone = run_network(module, ids[:, _FIRST_TOKENS:])[0]
    positions = _packed_positions(ids.shape[1])
    try:
        found = [run_network(module, tokens, position_ids=positions)[0][:, _FIRST_TOKENS:] for tokens in (ids, changed)]
    except TypeError, ValueError:  # it takes no positions
        return False
    return _are_equal(found[0], alone) and _are_identical(found[0], found[1])


@torch.no_grad()
def _takes_tree(module: Any, ids: Tensor) -> bool:
    """Whether the second of two branches gets the same result as alone, and one that is independent of the first."""
    places = torch.arange(ids.shape[1])
    in_first = (places >= _PREFIX_TOKENS) & (places < _FIRST_TOKENS)
    in_second = places >= _FIRST_TOKENS
    is_hidden = (places > places[:, None]) | (in_second[:, None] & in_first)
    options = {
        "position_ids": (places - in_second * int(in_first.sum()))[None],
        "attention_mask": torch.zeros(is_hidden.shape).masked_fill(is_hidden, -torch.inf)[None, None],
    }
    try:
        found = [run_network(module, tokens, **options)[0][:, ~in_first] for tokens in (ids, ids + in_first)]
    except TypeError, ValueError, RuntimeError:  # it takes no such mask
        return False
    return _are_equal(found[0], run_network(module, ids[:, ~in_first])[0]) and _are_identical(*found)


@torch.no_grad()
def _runs_layer_by_layer(module: Any, ids: Tensor) -> bool:
    allow_stand_in(module)
    batches = [ids, ids[:, :_FIRST_TOKENS] + 1]
    try:
        results = run_layer_by_layer(module, batches)
    except Exception:  # the code of any family can raise anything
        return False
    pairs = zip(results, batches, strict=True)
    return all(_are_equal(found, run_network(module, batch)[0]) for (found, _), batch in pairs)


@contextlib.contextmanager
def _counting_unused(module: Any) -> Iterator[dict[nn.Module, int]]:
    """For the experts of each layer that runs inside the block, the number of parameters that a token does not use."""
    counts: dict[nn.Module, int] = {}

    def count(experts: Any, arguments: tuple[Tensor, ...], options: dict[str, Tensor]) -> None:
        num_chosen = (arguments[1] if len(arguments) > 1 else options["top_k_index"]).shape[-1]
        weights = expert_weights(experts).values()
        counts[experts] = sum(weight[num_chosen:].numel() for weight in weights)

    with contextlib.ExitStack() as hooks:
        for experts in filter(has_experts, module.modules()):
            hooks.enter_context(experts.register_forward_pre_hook(count, with_kwargs=True))
        yield counts


@torch.no_grad()
def _logit_function(module: Any, ids: Tensor) -> tuple[float, float]:
    """See `Findings`. Each family has its own names for these two numbers, so they are read from what the model does."""
    probes = torch.tensor(_PROBES)
    _head(module).reply[: len(probes)] = probes
    logits = run_network(module, ids)[1].logits.flatten()[: len(probes)]
    scale = float(f"{float(logits[0] / probes[0]):.6g}")
    cap = 0.0 if logits[1] > 0.5 * scale * probes[1] else float(logits[1])
    expected = cap * torch.tanh(scale * probes / cap) if cap else scale * probes
    if not torch.allclose(logits, expected, rtol=_TOLERANCE):
        raise DataError("it changes its logits in a way that llm-node does not know")
    return scale, cap


def _activation_sizes(module: Any, ids: Tensor, weights: Tensor, options: dict[str, Tensor]) -> list[ActivationSize]:
    """What autograd saves before the first layer, and then in each layer. The arrays are counted, but not kept."""
    num_tokens = ids.shape[1]
    seen = {_identity(weights)}
    sizes = [[0.0, 0.0]]
    num_heads = Counter[int]()

    def count(tensor: Tensor) -> None:
        if (key := _identity(tensor)) not in seen:
            seen.add(key)
            is_per_pair = _is_per_pair(tensor, num_tokens)
            sizes[-1][is_per_pair] += tensor.untyped_storage().nbytes() / num_tokens ** (1 + is_per_pair)

    for layer in layers_of(module):
        layer.register_forward_pre_hook(lambda layer, inputs: sizes.append([0.0, 0.0]))
    with (
        torch.autograd.graph.saved_tensors_hooks(count, lambda nothing: weights),
        _FusedAttentionCalls(lambda heads: num_heads.update({len(sizes) - 1: heads})),
    ):
        run_network(module, ids, **options)
    return [
        ActivationSize(per_token_bytes=size[0], per_pair_bytes=size[1], num_fused_heads=num_heads[number])
        for number, size in enumerate(sizes)
    ]


class _FusedAttentionCalls(TorchDispatchMode):
    """Calls `note` with the number of query heads whenever torch uses its fused attention kernel."""

    def __init__(self, note: Callable[[int], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._note = note

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten._scaled_dot_product_flash_attention_for_cpu.default:
            self._note(args[0].shape[1])
        return func(*args, **kwargs or {})


class _HeadWidths(TorchFunctionMode):
    """Collects `Findings.head_widths`."""

    def __init__(self) -> None:
        self.found: set[tuple[int, int]] = set()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is nn.functional.scaled_dot_product_attention and len(args) >= 3:
            self.found.add((args[0].shape[-1], args[2].shape[-1]))
        return func(*args, **kwargs or {})


class _AttentionPeak(TorchDispatchMode):
    """Measures the most memory that attention weights and masks take at one time."""

    def __init__(self, num_tokens: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.num_bytes = 0
        self._num_tokens = num_tokens
        self._sizes: dict[Any, int] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor) and _is_per_pair(result, self._num_tokens):
            self._sizes[_identity(result)] = result.untyped_storage().nbytes()
            self.num_bytes = max(self.num_bytes, sum(size for key, size in self._sizes.items() if not key.expired()))
        return result


def _is_per_pair(tensor: Tensor, num_tokens: int) -> bool:
    return tensor.ndim > 1 and all(0 <= size - num_tokens <= _MAX_EXTRA_KEYS for size in tensor.shape[-2:])


def _identity(tensor: Tensor) -> object:
    """Equal for tensors that share their memory. An address would be used again after the memory is freed."""
    return StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]


def reply_to(task: str, settings: str) -> dict[str, Any]:
    """The findings, the `settings` of the text part, or the `problem`."""
    try:
        if task == "findings":
            return examine(json.loads(settings)).model_dump()
        text = text_settings(json.loads(settings))
        if len(text) > MAX_SETTINGS_CHARS:
            raise DataError(f"the settings in its config.json have more than {MAX_SETTINGS_CHARS:,} characters")
        return {"settings": text}
    except DataError as error:
        return {"problem": str(error)}
    except Exception as error:  # the code of any family can raise anything
        if is_out_of_memory(error):
            return {"problem": "it needs too much memory for a short text"}
        return {"problem": f"it fails on a short text ({type(error).__name__}: {one_line(error)})"}


def reply_within_limits(task: str, settings: str) -> dict[str, Any]:
    """Limit the memory and the CPU time of this process, and call `reply_to`."""
    import transformers.modeling_utils  # noqa: F401  # before the limit, since its size differs between installations

    memory = psutil.Process().memory_info()
    set_limits({resource.RLIMIT_DATA: getattr(memory, "data", memory.vms) + MEMORY_BYTES, resource.RLIMIT_CPU: CPU_S})
    return reply_to(task, settings)


def serve(task: str, settings: str) -> dict[str, Any]:
    """Reply to this task, and to a second one within the same limits if the parent sends one."""
    reply(reply_within_limits(task, settings))
    return reply_to(*receive())

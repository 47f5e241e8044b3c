"""A decoder for the model families Llama, Mistral, Qwen 2 and Qwen 3.

All have RMSNorm, rotary positions, grouped-query attention, SwiGLU, and a tied or untied head. Parameter names and
shapes are exactly those of Hugging Face's classes, so checkpoints need no conversion. The results agree with these
classes to fp32 rounding. A model can be split into stages, whose parameters have the same names as in the whole model.

The loss is computed in chunks of positions, because the logits of all positions and their gradient
would be the largest arrays of a small model. The gradient of a chunk, (softmax − one-hot)/N, is computed in
the forward pass. torch's own `linear_cross_entropy` is not used, because it gave a wrong loss with bf16 inputs.

B sequences, T tokens, N = B·T positions, V vocabulary, W width, H query heads, K key/value heads, D head width.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from kernels.compiled import compilable
from model.presets import ATTENTION_BLOCK, CHUNK_POSITIONS, MAX_BLOCKED_TOKENS
from protocol.errors import DataError
from protocol.manifest import ModelSpec


@dataclass(frozen=True)
class RotaryTables:
    """Cosine and signed sine, each fp32 [T, 1, D], for consecutive positions."""

    cos: Tensor
    sin: Tensor


def rotary_tables(config: ModelSpec) -> RotaryTables:
    """Tables for every position up to `max_sequence_tokens`, in main memory.

    A pair (a, b) is rotated to (a·cos − b·sin, b·cos + a·sin), where a is in the first half of a head and b in the
    second. The first half of the sine table is negated, so that `_rotate` needs no other sign.
    """
    exponents = torch.arange(0, config.head_dim, 2, dtype=torch.float32, device="cpu") / config.head_dim
    inverse = _stretched(1.0 / (config.rope_theta**exponents), config.rope_factor)
    positions = torch.arange(config.max_sequence_tokens, dtype=torch.float32, device="cpu")
    angles = torch.outer(positions, inverse)[:, None, :]
    cos, sin = angles.cos(), angles.sin()
    return RotaryTables(torch.cat((cos, cos), dim=-1), torch.cat((-sin, sin), dim=-1))


def _stretched(inverse: Tensor, factor: float) -> Tensor:
    """Llama 3.1's rotary angles per token for contexts beyond 8192 tokens.

    Angles with a period of more than 8192 tokens are divided by `factor`. Those with a period below 2048 stay as they
    are. Between the two, both are mixed.
    """
    periods = 8192 * inverse / (2 * math.pi)  # in 8192 tokens
    share = ((periods - 1.0) / 3.0).clamp(0.0, 1.0)
    return (1.0 - share) * inverse / factor + share * inverse


class KeyValueCache:
    """Rotated keys and values of one sequence. The memory is allocated once, for `max_tokens` tokens."""

    def __init__(self, config: ModelSpec, *, max_tokens: int, device: torch.device) -> None:
        shape = (config.num_layers, 2, 1, config.num_kv_heads, max_tokens, config.head_dim)
        self._room = torch.empty(shape, device=device)
        self.num_tokens = 0
        """Number of tokens that have passed all layers."""

    def extend(self, layer: int, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
        """Append keys and values [1, K, T, D] of one layer, and return all of the layer's keys and values."""
        end = self.num_tokens + keys.shape[2]
        assert end <= self._room.shape[4], "the cache is too small for these tokens"
        room = self._room[layer]
        room[0, :, :, self.num_tokens : end] = keys
        room[1, :, :, self.num_tokens : end] = values
        return room[0, :, :, :end], room[1, :, :, :end]


class Attention(nn.Module):
    """Causal self-attention of one layer."""

    def __init__(self, config: ModelSpec, layer: int) -> None:
        super().__init__()
        self._layer = layer
        self._head_dim, self._eps = config.head_dim, config.norm_eps
        width, kv_width = config.hidden_size, config.num_kv_heads * config.head_dim
        query_width, has_bias = config.num_heads * config.head_dim, config.family == "qwen2"
        self.q_proj = nn.Linear(width, query_width, bias=has_bias)
        self.k_proj = nn.Linear(width, kv_width, bias=has_bias)
        self.v_proj = nn.Linear(width, kv_width, bias=has_bias)
        self.o_proj = nn.Linear(query_width, width, bias=False)
        has_norms = config.family == "qwen3"
        self.q_norm = RMSNorm(config.head_dim, config.norm_eps) if has_norms else None
        self.k_norm = RMSNorm(config.head_dim, config.norm_eps) if has_norms else None

    def forward(self, hidden: Tensor, tables: RotaryTables, cache: KeyValueCache | None) -> Tensor:
        """Apply attention to `hidden` [B, T, W]. The tables cover exactly these T positions."""
        batch, tokens, _ = hidden.shape
        split = (batch, tokens, -1, self._head_dim)
        q_weight, k_weight = (None if norm is None else norm.weight for norm in (self.q_norm, self.k_norm))
        queries = _rotate(self.q_proj(hidden).view(split), tables.cos, tables.sin, q_weight, self._eps).transpose(1, 2)
        keys = _rotate(self.k_proj(hidden).view(split), tables.cos, tables.sin, k_weight, self._eps).transpose(1, 2)
        values = self.v_proj(hidden).view(split).transpose(1, 2)
        if cache is not None:
            keys, values = cache.extend(self._layer, keys, values)
        if cache is None and hidden.device.type == "cpu" and tokens <= MAX_BLOCKED_TOKENS:
            mixed = _BlockedAttention.apply(queries, keys, values)  # type: ignore[no-untyped-call]
        else:
            mixed = _torch_attention(queries, keys, values)
        out: Tensor = self.o_proj(mixed.transpose(1, 2).reshape(batch, tokens, -1))
        return out


def _torch_attention(queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
    """Causal attention of queries [B, H, T, D] to keys and values [B, K, past + T, D], with torch's kernels."""
    tokens, past = queries.shape[2], keys.shape[2] - queries.shape[2]
    mask = None
    if past and tokens > 1:  # a new token attends to all cached tokens, to earlier new ones and to itself
        mask = torch.ones(tokens, past + tokens, dtype=torch.bool, device=queries.device).tril(past)
    if queries.device.type != "cpu" and queries.dtype == torch.float32:
        # Graphics cards have no fast fp32 kernel for shared keys. With torch's slow one, memory grows with T².
        keys, values = (each.repeat_interleave(queries.shape[1] // each.shape[1], dim=1) for each in (keys, values))
    is_causal, shares_keys = past == 0 and tokens > 1, keys.shape[1] < queries.shape[1]
    return F.scaled_dot_product_attention(
        queries, keys, values, attn_mask=mask, is_causal=is_causal, enable_gqa=shares_keys
    )


class _BlockedAttention(torch.autograd.Function):
    """Causal attention of queries [B, H, T, D] to keys and values [B, K, T, D], for one block of queries at a time.

    On processors this is faster than torch's kernel. Each block skips the keys after its last query, which the causal
    mask would discard. The attention weights are kept for the backward pass instead of being computed again. The G = H / K
    query heads that share their keys are treated as one matrix with G rows per position.
    """

    @staticmethod
    def forward(ctx: Any, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        ctx.group = group = queries.shape[1] // keys.shape[1]
        ctx.scale = queries.shape[-1] ** -0.5
        rows, values = _as_rows(queries * ctx.scale, group), values.contiguous()
        # Subtracting the mean key does not change the softmax. It keeps the scores small enough for bfloat16.
        keys = (keys - keys.mean(dim=2, keepdim=True)).contiguous()
        mask = rows.new_full((ATTENTION_BLOCK, ATTENTION_BLOCK), -math.inf).triu_(1).repeat_interleave(group, dim=0)
        mixed, kept = [], []
        for number, block in enumerate(torch.split(rows, ATTENTION_BLOCK * group, dim=2)):
            start, size = number * ATTENTION_BLOCK, block.shape[2] // group
            scores = block @ keys[:, :, : start + size].mT
            scores[..., start:] += mask[: size * group, :size]
            kept.append(scores.softmax(dim=-1))
            mixed.append(kept[-1] @ values[:, :, : start + size])
        ctx.save_for_backward(rows, keys, values, *kept)
        return _as_heads(torch.cat(mixed, dim=2), group)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        rows, keys, values, *kept = ctx.saved_tensors
        blocks = (each.split(ATTENTION_BLOCK * ctx.group, dim=2) for each in (rows, _as_rows(grads[0], ctx.group)))
        of_rows, of_keys, of_values = [], torch.zeros_like(keys), torch.zeros_like(values)
        for weights, block, of_mixed in zip(kept, *blocks, strict=True):
            end = weights.shape[-1]
            of_values[:, :, :end] += weights.mT @ of_mixed
            of_scores = torch.ops.aten._softmax_backward_data(of_mixed @ values[:, :, :end].mT, weights, -1, rows.dtype)
            of_keys[:, :, :end] += of_scores.mT @ block
            of_rows.append(of_scores @ keys[:, :, :end])
        return _as_heads(torch.cat(of_rows, dim=2) * ctx.scale, ctx.group), of_keys, of_values


def _as_rows(heads: Tensor, group: int) -> Tensor:
    """[B, K·G, T, D] → [B, K, T·G, D]."""
    return torch.unflatten(heads, 1, (-1, group)).transpose(2, 3).flatten(2, 3).contiguous()


def _as_heads(rows: Tensor, group: int) -> Tensor:
    """[B, K, T·G, D] → [B, K·G, T, D]."""
    return torch.unflatten(rows, 2, (-1, group)).transpose(2, 3).flatten(1, 2)


@compilable
def _rotate(x: Tensor, cos: Tensor, sin: Tensor, norm_weight: Tensor | None, eps: float) -> Tensor:
    """Rotate the pairs of x [B, T, heads, D] by the angles of their positions. With a weight [D], normalise x first."""
    if norm_weight is not None:
        x = F.rms_norm(x, norm_weight.shape, norm_weight.to(x.dtype), eps).to(x.dtype)
    first, second = x.chunk(2, dim=-1)
    return torch.addcmul(x * cos.to(x.dtype), torch.cat((second, first), dim=-1), sin.to(x.dtype))


_ROWS_AT_ONCE = 1024
"""Rows of a 16-bit weight or gradient that are converted to fp32 at once. On processors, 8192 take a quarter longer."""


def head_loss(hidden: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
    """Mean cross entropy of `hidden @ weight.T` against the targets.

    Args:
        hidden: [N, W].
        weight: [V, W], fp32 or 16 bits.
        targets: int64 [N].

    Returns:
        fp32 scalar.
    """
    if not torch.is_grad_enabled():
        weight = weight.detach()  # otherwise its gradient would be computed
    loss: Tensor = _ChunkedLoss.apply(hidden, weight, targets)  # type: ignore[no-untyped-call]
    return loss


class _ChunkedLoss(torch.autograd.Function):
    """Loss and gradients, computed chunk by chunk in the forward pass. The backward pass only scales the gradients."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, targets: Tensor) -> Tensor:
        num_positions, device = hidden.shape[0], hidden.device.type
        grad_hidden = torch.empty_like(hidden) if ctx.needs_input_grad[0] else None
        grad_weight = torch.zeros_like(weight, dtype=torch.float32) if ctx.needs_input_grad[1] else None
        total = torch.zeros((), dtype=torch.float32, device=hidden.device)
        dtype = _product_dtype(hidden)
        factor = weight if dtype == torch.float32 else weight.to(dtype)
        pieces = torch.split(factor, len(factor) if factor.dtype == dtype else _ROWS_AT_ONCE)
        with torch.autocast(device, enabled=False):  # it would convert the weight again for every chunk
            for start in range(0, num_positions, CHUNK_POSITIONS):
                chunk = slice(start, start + CHUNK_POSITIONS)
                rows = hidden[chunk].to(dtype)
                loss, grad_logits = _loss_and_gradient(_logits(rows, pieces), targets[chunk, None])
                total += loss
                if grad_hidden is not None:
                    parts = torch.split(grad_logits, [len(piece) for piece in pieces], dim=1)
                    grad_hidden[chunk] = sum(
                        (part @ piece.to(dtype)).float() for part, piece in zip(parts, pieces, strict=True)
                    )
                if grad_weight is not None and dtype == torch.float32:
                    grad_weight.addmm_(grad_logits.t(), rows)
                elif grad_weight is not None:
                    # On a processor, `+=` makes an fp32 copy of the product, so add it in small pieces.
                    size = _ROWS_AT_ONCE if device == "cpu" else len(weight)
                    for some, part in zip(*(torch.split(x, size) for x in (grad_weight, grad_logits.t())), strict=True):
                        some += part @ rows
        ctx.save_for_backward(grad_hidden, None if grad_weight is None else grad_weight.to(weight.dtype))
        ctx.num_positions = num_positions
        return total / num_positions

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        # In place, because the gradient of the weight is large.
        return *(None if each is None else each.mul_(grads[0] / ctx.num_positions) for each in ctx.saved_tensors), None


def _logits(rows: Tensor, pieces: Sequence[Tensor]) -> Tensor:
    """Logits [N, V] of hidden states [N, W], in their type. `pieces` are consecutive rows of the head's weight."""
    products = [F.linear(rows, piece.to(rows.dtype)) for piece in pieces]
    return products[0] if len(products) == 1 else torch.cat(products, dim=1)


@compilable
def _loss_and_gradient(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """The summed loss of logits [N, V] for int64 targets [N, 1], and its gradient, which overwrites the logits."""
    values = logits.float()
    above_target = values.amax(dim=-1, keepdim=True) - values.gather(1, targets)
    probabilities = torch.softmax(values, dim=-1, out=values)
    # The target's probability may underflow, so use log p_target = log p_max − (logit_max − logit_target).
    loss = (above_target - probabilities.amax(dim=-1, keepdim=True).log()).sum()
    of_targets = (probabilities.gather(1, targets) - 1.0).to(logits.dtype)
    return loss, logits.copy_(probabilities).scatter_(1, targets, of_targets)


def _product_dtype(hidden: Tensor) -> torch.dtype:
    """The type in which matrix products with `hidden` are computed."""
    device = hidden.device.type
    is_cast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_cast else hidden.dtype


class RMSNorm(nn.Module):
    """Divide by the root mean square over the last axis, then scale by a learnt vector."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self._eps = eps

    def forward(self, hidden: Tensor) -> Tensor:
        """Normalise `hidden` [..., width]. The result has the type that the following matrix products need."""
        return _normalise(hidden, self.weight, self._eps, _product_dtype(hidden))


@compilable
def _normalise(hidden: Tensor, weight: Tensor, eps: float, dtype: torch.dtype) -> Tensor:
    return F.rms_norm(hidden, weight.shape, weight.to(hidden.dtype), eps).to(dtype)  # the fast kernel needs equal types


@compilable
def _gate(gate: Tensor, up: Tensor) -> Tensor:
    return F.silu(gate) * up


class FeedForward(nn.Module):
    """SwiGLU: down(silu(gate(x)) · up(x))."""

    def __init__(self, config: ModelSpec) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        """Transform `hidden` [B, T, W]."""
        out: Tensor = self.down_proj(_gate(self.gate_proj(hidden), self.up_proj(hidden)))
        return out


class DecoderLayer(nn.Module):
    """Attention and feed-forward, each on a normed copy of the residual stream."""

    recomputes = False
    """Whether the backward pass computes this layer again. Then the forward pass keeps only the layer's input."""

    def __init__(self, config: ModelSpec, layer: int) -> None:
        super().__init__()
        self.self_attn = Attention(config, layer)
        self.mlp = FeedForward(config)
        self.input_layernorm = RMSNorm(config.hidden_size, config.norm_eps)
        self.post_attention_layernorm = RMSNorm(config.hidden_size, config.norm_eps)

    def forward(self, hidden: Tensor, tables: RotaryTables, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden` [B, T, W]."""
        if self.recomputes and torch.is_grad_enabled():
            trained = [parameter for parameter in self.parameters() if parameter.requires_grad]
            again: Tensor = _Recomputed.apply(hidden, self, tables, *trained)  # type: ignore[no-untyped-call]
            return again
        return self.compute(hidden, tables, cache)

    def compute(self, hidden: Tensor, tables: RotaryTables, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden`, and keep what the backward pass needs."""
        hidden = hidden + self.self_attn(self.input_layernorm(hidden), tables, cache)
        out: Tensor = hidden + self.mlp(self.post_attention_layernorm(hidden))
        return out


class _Recomputed(torch.autograd.Function):
    """A layer that is computed again in the backward pass.

    `torch.utils.checkpoint` does the same, but its first use loads torch's compiler, which takes seconds and 70 MB.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, layer: DecoderLayer, tables: RotaryTables, *trained: Tensor) -> Tensor:
        ctx.save_for_backward(hidden)
        device = hidden.device.type
        # The last value: converted weights must not be shared with the backward pass of another thread.
        ctx.autocast = device, torch.get_autocast_dtype(device), torch.is_autocast_enabled(device), False
        ctx.layer, ctx.tables, ctx.trained = layer, tables, trained
        with torch.autocast(*ctx.autocast):
            return layer.compute(hidden, tables, None)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        hidden = ctx.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad(), torch.autocast(*ctx.autocast):
            # With `grad_outputs` instead of the product, torch would load its compiler: seconds, and 70 MB.
            product = (ctx.layer.compute(hidden, ctx.tables, None) * grads[0]).sum()
        of_hidden, *of_trained = torch.autograd.grad(product, (hidden, *ctx.trained))
        return of_hidden, None, None, *of_trained


def recompute_layers(model: nn.Module) -> bool:
    """Compute all layers again in each backward pass, which needs less memory and is slower. Returns False if the model
    already does so."""
    layers = [module for module in model.modules() if isinstance(module, DecoderLayer) and not module.recomputes]
    for layer in layers:
        layer.recomputes = True
    return bool(layers)


def _empty_embedding(config: ModelSpec) -> nn.Embedding:
    """An embedding of zeros. Random values would take seconds on the `meta` device, because they import a compiler."""
    zeros = torch.zeros(config.vocab_size, config.hidden_size)
    embedding: nn.Embedding = nn.Embedding.from_pretrained(zeros, freeze=False)  # type: ignore[no-untyped-call]
    return embedding


def stage_layers(num_layers: int, num_stages: int) -> tuple[range, ...]:
    """The layers of each stage. Their numbers differ by at most one. Stage 0 has the fewest, because it also has the
    embedding and the head.

    Raises:
        DataError: there are fewer layers than stages.
    """
    if not 1 <= num_stages <= num_layers:
        raise DataError(f"{num_layers} layers cannot make {num_stages} stages; choose between 1 and {num_layers}")
    ends = [num_layers * (stage + 1) // num_stages for stage in range(num_stages)]
    return tuple(range(start, end) for start, end in zip((0, *ends), ends, strict=False))


class _Modules(nn.Module):
    """The modules of a stage that Hugging Face's classes keep under the name `model`."""

    def __init__(self, config: ModelSpec, layers: range, *, has_ends: bool) -> None:
        super().__init__()
        if has_ends:
            self.embed_tokens = _empty_embedding(config)
        self.layers = nn.ModuleDict({str(layer): DecoderLayer(config, layer) for layer in layers})
        if has_ends:
            self.norm = RMSNorm(config.hidden_size, config.norm_eps)


class Stage(nn.Module):
    """One stage of a model that is split over several peers. Stage 0 has the embedding and some layers, and after the
    last stage it also computes the final norm, the head and the loss. The other stages only have layers.

    Each layer only adds to the residual stream. So a microbatch may skip a stage, or pass the stages in another order.

    Call `model.weights.initialise` or load weights before the first use.

    Args:
        config: shape of the whole model.
        number: number of this stage, from 0.
        num_stages: number of all stages.

    Raises:
        DataError: the model has fewer layers than stages.
    """

    cos: Tensor
    sin: Tensor

    def __init__(self, config: ModelSpec, number: int, num_stages: int) -> None:
        super().__init__()
        self.config, self.number = config, number
        self.model = _Modules(config, stage_layers(config.num_layers, num_stages)[number], has_ends=number == 0)
        if number == 0 and not config.tie_embeddings:
            self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        tables = rotary_tables(config)
        self.register_buffer("cos", tables.cos, persistent=False)
        self.register_buffer("sin", tables.sin, persistent=False)

    @property
    def head_weight(self) -> Tensor:
        """The matrix [V, W] that turns hidden states into logits. Stage 0 only."""
        return self.model.embed_tokens.weight if self.config.tie_embeddings else self.lm_head.weight

    def embed(self, tokens: Tensor) -> Tensor:
        """Hidden states [B, T, W] of int64 `tokens` [B, T]. Stage 0 only."""
        hidden: Tensor = self.model.embed_tokens(tokens).float()  # fixed weights may have 16 bits
        return hidden

    def forward(self, hidden: Tensor, cache: KeyValueCache | None = None) -> Tensor:
        """Send hidden states [B, T, W] through this stage's layers. Their positions follow those of the cached tokens."""
        start = cache.num_tokens if cache is not None else 0
        end = start + hidden.shape[1]
        assert end <= self.cos.shape[0], "more tokens than max_sequence_tokens"
        tables = RotaryTables(self.cos[start:end], self.sin[start:end])
        for layer in self.model.layers.values():
            hidden = layer(hidden, tables, cache)
        if cache is not None:
            cache.num_tokens = end
        return hidden

    def final_loss(self, hidden: Tensor, targets: Tensor) -> Tensor:
        """Mean cross entropy in nats per token. Stage 0 only.

        Args:
            hidden: output of the last stage of the path, [B, T, W].
            targets: int64 [B, T].
        """
        return head_loss(self.model.norm(hidden).flatten(0, 1), self.head_weight, targets.reshape(-1))


class Transformer(Stage):
    """The whole language model, as a single stage."""

    def __init__(self, config: ModelSpec) -> None:
        super().__init__(config, 0, 1)

    def logits(self, tokens: Tensor, cache: KeyValueCache | None = None) -> Tensor:
        """Logits [B, T, V] of int64 `tokens` [B, T], fp32 outside autocast."""
        return F.linear(self.model.norm(self(self.embed(tokens), cache)), self.head_weight.float())

    def loss(self, tokens: Tensor) -> Tensor:
        """Mean cross entropy, in nats per token, of predicting tokens 1…T from tokens 0…T−1.

        Args:
            tokens: int64 [B, T + 1].

        Returns:
            A scalar that can be differentiated.
        """
        return self.final_loss(self(self.embed(tokens[:, :-1])), tokens[:, 1:])

"""Gated DeltaNet (arXiv 2412.06464), the linear attention of Qwen3.5, for sequences that have several conversations.

No token sees an earlier conversation, so these layers can take packed batches of a fixed shape. The recurrence runs over chunks
of tokens, as in the paper. Everything but one matmul per chunk is computed for all chunks at once.

B sequences, T tokens, H heads, K key width, V value width, N chunks of C tokens.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

CHUNK_TOKENS = 64


def packed_convolution(x: Tensor, weight: Tensor, bias: Tensor | None, positions: Tensor) -> Tensor:
    """The causal convolution of each channel of `x` [B, T, channels] with its `weight` [channels, taps].

    Args:
        positions: int64 [B, T], the position of each token in its conversation.
    """
    taps = weight.T.to(x.dtype).contiguous()
    padded = F.pad(x, (0, 0, len(taps) - 1, 0))
    total = x * taps[-1] if bias is None else x * taps[-1] + bias.to(x.dtype)
    for start, tap in enumerate(taps[:-1]):
        is_own = (positions >= len(taps) - 1 - start)[..., None]
        total = total + padded[:, start : start + x.shape[1]] * (is_own * tap)
    return total


def packed_delta_rule(
    queries: Tensor, keys: Tensor, values: Tensor, log_decay: Tensor, rates: Tensor, positions: Tensor
) -> Tensor:
    """The output [B, T, H, V] for queries and keys [B, T, H, K], which are normalised here, and values [B, T, H, V].

    Args:
        log_decay: [B, T, H], the logarithm of the factor by which each token shrinks the state.
        rates: [B, T, H], how much of its value each token writes.
        positions: see `packed_convolution`.
    """
    num_tokens, width = queries.shape[1], queries.shape[3]
    # The factor 1 / √K of the queries is in `reads` and `from_start`.
    q, k = (_in_chunks(F.rms_norm(x, [width], eps=1e-6 / width).to(values.dtype)) for x in (queries, keys))
    v, rates = _in_chunks(values), _in_chunks(rates[..., None].float())
    between, from_start = _decays(_in_chunks(log_decay.float()), _in_chunks(positions[..., None]))
    k = k * width**-0.5
    # Row i of `solved` says how the values of a chunk make up what token i writes.
    overlaps = (k @ k.mT) * (between * rates)
    identity = torch.eye(CHUNK_TOKENS, device=k.device).expand_as(overlaps)
    solved = torch.linalg.solve_triangular(overlaps, identity, upper=False, unitriangular=True) * rates.mT
    written, erased = solved.to(v.dtype) @ v, (solved * from_start.mT).to(v.dtype) @ k
    to_end = (k * between[..., -1, :, None].to(k.dtype)).mT
    states = _states(to_end @ erased, to_end @ written, from_start[..., -1:, :]).to(v.dtype)
    reads = ((q @ k.mT) * (between / width)).to(v.dtype)
    output: Tensor = (q * (from_start / width).to(q.dtype)) @ states + reads @ (written - erased @ states)
    return output.permute(1, 0, 3, 2, 4).flatten(1, 2)[:, :num_tokens]


def _in_chunks(x: Tensor) -> Tensor:
    """[B, T, H, ...] → [N, B, H, C, ...]."""
    if missing := -x.shape[1] % CHUNK_TOKENS:
        x = F.pad(x, (0, 0) * (x.ndim - 2) + (0, missing))
    return torch.unflatten(x, 1, (-1, CHUNK_TOKENS)).transpose(0, 1).transpose(2, 3).contiguous()


def _decays(log_decay: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
    """What token i still sees of token j in its chunk [..., C, C], and of the state before the chunk [..., C, 1]."""
    places = torch.arange(CHUNK_TOKENS, device=positions.device)
    distances = places[:, None] - places
    is_visible = (distances >= 0) & (distances <= positions[..., None])
    sums = (log_decay[..., None, :] * is_visible).sum(dim=-1, keepdim=True)
    between = (sums - sums.mT).masked_fill(~is_visible, -torch.inf).exp()
    return between, sums.exp() * (positions > places)[..., None]


def _states(erasing: Tensor, adding: Tensor, decays: Tensor) -> Tensor:
    """The state [N, B, H, K, V] before each chunk, in fp32. A chunk turns S into (decay − erasing) · S + adding."""
    with torch.autocast(adding.device.type, enabled=False):
        factors = torch.diag_embed(decays[..., 0].expand(erasing.shape[:-1])) - erasing
        chunks = zip(factors.flatten(1, 2).unbind()[:-1], adding.float().flatten(1, 2).unbind(), strict=False)
        states = [factors.new_zeros(adding.shape[1:]).flatten(0, 1)]
        for factor, added in chunks:
            states.append(torch.baddbmm(added, factor, states[-1]))
        return torch.stack(states).view(adding.shape)

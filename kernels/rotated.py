"""A format with a few bits per value, for the activations and gradients that pipeline stages exchange.

Plain rounding fails below 8 bits, because a few channels and a few tokens of a trained model are
hundreds of times as large as the rest. So the sender centres and scales each channel, and rotates each
token's vector at random. The values of a token are then close to normally distributed, and are rounded
to levels that suit this distribution. The largest tokens can also be sent in 16 bits (`encode_largest`).

    payload = means (bfloat16 [W]) | channel scales (bfloat16 [W]) | token scales (bfloat16 [N]) | codes
    x       = rotate(levels[codes] · token scales) · channel scales + means

The rotation is fixed; the signs of the channel scales make it random. The token scales make the result
unbiased, as in EDEN (arXiv 2108.08842). All functions compute on the device of their argument, and
never wait for it. N: tokens. W: width.
"""

import math

import torch
from torch import Tensor
from torch.nn import functional as F

_GROUP = 8
"""This many codes fill a whole number of bytes."""
_LEVEL_SPREAD = math.sqrt(6.0)
"""The best levels for a standard normal value are about the quantiles of a normal distribution with variance 3
(Panter and Dite, 1951). Its distribution function is (1 + erf(x / √6)) / 2."""
_CHANNEL_POWER = 0.5
"""A channel's scale is its root mean square to this power, which gives the least squared error."""
_TINY = 1e-30


def rotated_bytes(num_tokens: int, width: int, *, bits: int) -> int:
    """Exact number of bytes of a payload."""
    return 2 * (2 * width + num_tokens) + bits * -(-num_tokens * width // _GROUP)


def encode_rotated(x: Tensor, *, bits: int) -> Tensor:
    """fp32 [N, W] → uint8 [rotated_bytes(N, W)], with 1 to 7 bits per code.

    If `x` contains infinity or NaN, the receiver decodes values that are not finite.
    """
    means = _channel_means(x).bfloat16()
    centred = x - means.float()
    channel_scales = _channel_scales(centred).bfloat16()
    rotated = _rotate(centred.div_(channel_scales.float()))
    norms = rotated.norm(dim=1, keepdim=True)
    standard = rotated.mul_(math.sqrt(x.shape[1]) / norms.clamp(min=_TINY))
    quantiles = (standard / _LEVEL_SPREAD).erf_().add_(1.0)
    codes = quantiles.mul_(2 ** (bits - 1)).nan_to_num_(0.0).clamp_(0, 2**bits - 1).long()
    # With this scale, the error is orthogonal to the token's vector. With the least error, gradients would shrink.
    overlaps = standard.mul_(_levels(codes, bits)).sum(dim=1, keepdim=True)
    token_scales = (norms * math.sqrt(x.shape[1]) / overlaps.clamp(min=_TINY)).bfloat16()
    statistics = torch.cat((means, channel_scales, token_scales.view(-1)))
    return torch.cat((statistics.view(torch.uint8), _pack(codes.view(-1), bits)))


def decode_rotated(payload: Tensor, num_tokens: int, width: int, *, bits: int) -> Tensor:
    """uint8 [rotated_bytes(N, W)] → fp32 [N, W]. Any bytes can be decoded, but the values need not be finite."""
    start = 2 * (2 * width + num_tokens)
    statistics = payload[:start].view(torch.bfloat16).float()
    means, channel_scales, token_scales = statistics.tensor_split([width, 2 * width])
    codes = _unpack(payload[start:], bits)[: num_tokens * width].view(num_tokens, width)
    return _rotate(_levels(codes, bits).mul_(token_scales[:, None])).mul_(channel_scales).add_(means)


def largest_bytes(count: int, width: int) -> int:
    """Exact number of bytes of `encode_largest`."""
    return count * (4 + 2 * width)


def encode_largest(x: Tensor, count: int) -> Tensor:
    """The `count` tokens of fp32 [N, W] with the largest norm: their indices (int32) | their values (bfloat16).

    A trained model makes the first token of a text huge, and all later tokens attend to it. Its rounding error would be
    several times as large as a whole ordinary token.
    """
    indices = x.norm(dim=1).topk(count).indices
    values = x.index_select(0, indices).bfloat16()
    return torch.cat((indices.int().view(torch.uint8), values.view(-1).view(torch.uint8)))


def restore_largest(payload: Tensor, x: Tensor, count: int) -> Tensor:
    """Write the tokens of `encode_largest` into `x` [N, W], and return it. Indices count modulo N, so any bytes are safe."""
    indices = payload[: 4 * count].clone().view(torch.int32).long() % len(x)
    values = payload[4 * count :].clone().view(torch.bfloat16)  # copied, because the payload need not be aligned
    return x.index_copy_(0, indices, values.float().view(count, x.shape[1]))


def _channel_means(x: Tensor) -> Tensor:
    """[N, W] → [W]. Large tokens count less: the first of a sequence can be a hundred times as large as the rest."""
    norms = x.norm(dim=1).clamp(min=_TINY)
    weights: Tensor = (norms.median() / norms).clamp(max=1.0).square()
    return weights @ x / weights.sum()


def _channel_scales(centred: Tensor) -> Tensor:
    """[N, W] → [W], never 0, with random signs. All tokens count equally, whatever their size."""
    fractions = F.normalize(centred, dim=1, eps=_TINY).square_().mean(dim=0) + 1e-4 / centred.shape[1]
    # The lowest bit of a float is as good as random, and needs no state. If all stages used the same rotation, a stage
    # would round its output back to its input wherever it has changed little.
    signs = 1 - 2 * (fractions.view(torch.int32) & 1)
    return fractions ** (_CHANNEL_POWER / 2) * signs


def _rotate(x: Tensor) -> Tensor:
    """Multiply each row of [N, W] by an orthogonal matrix that is its own inverse.

    A row is read as a matrix that is as square as possible, and gets a Hartley transform along both axes. Unlike a
    Hadamard transform, this works for any width.
    """
    width = x.shape[1]
    num_rows = max(factor for factor in range(1, math.isqrt(width) + 1) if width % factor == 0)
    matrices = x.reshape(len(x), num_rows, -1) @ _hartley(width // num_rows, x.device)
    return (_hartley(num_rows, x.device) @ matrices).reshape(x.shape)


def _hartley(size: int, device: torch.device) -> Tensor:
    indices = torch.arange(size, device=device)
    angles = indices.outer(indices) % size * (2 * math.pi / size)
    return (angles.cos() + angles.sin()) / math.sqrt(size)


def _levels(codes: Tensor, bits: int) -> Tensor:
    """The value of each code, fp32."""
    middles: Tensor = (torch.arange(2**bits, device=codes.device) + 0.5) / 2 ** (bits - 1) - 1.0
    return (_LEVEL_SPREAD * middles.erfinv()).index_select(0, codes.view(-1)).view(codes.shape)


def _pack(codes: Tensor, bits: int) -> Tensor:
    """int64 [M] → uint8 [bits · ⌈M / 8⌉], lowest bit first."""
    groups = F.pad(codes, (0, -len(codes) % _GROUP)).view(-1, _GROUP)
    words = groups.bitwise_left_shift_(bits * torch.arange(_GROUP, device=codes.device)).sum(dim=1, keepdim=True)
    return words.view(torch.uint8)[:, :bits].reshape(-1)


def _unpack(packed: Tensor, bits: int) -> Tensor:
    """The inverse of `_pack`, with its padding."""
    words = F.pad(packed.view(-1, bits), (0, 8 - bits)).view(torch.int64)
    shifted = words.bitwise_right_shift(bits * torch.arange(_GROUP, device=packed.device))
    return shifted.bitwise_and_((1 << bits) - 1).view(-1)

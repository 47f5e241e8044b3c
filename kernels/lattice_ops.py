"""The three operations of the 4-bit codec on all weights of a slice.

    pack      base ← θ, and encode it for the partners                    before the exchange
    measure   distance between a partner's weights and ours               after the exchange
    average   m ← mean of the weights;  θ ← θ + (m − base);  base ← m

Weights are sent in the 4-bit format of kernels/lattice.py. The difference to a partner is computed from the rounded
weights that both have sent. So both partners compute the same difference, and rounding does not change their mean.

    θ         the weights being trained, [N]
    base      θ at the end of the last round, then the mean of it and the partners' weights, [N]
    distance  expected distance to a partner's weights in each block (root mean square), [B]; 0 if not known yet

The three operations exist twice: in plain torch below, and in kernels/lattice_ops.c. The C version gives the same bits but
is faster, because it reads and writes each vector only once. Their vectors are fp32, contiguous and in RAM.
N: values. B: blocks of 256 values.
"""

import ctypes
import functools
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch
from torch import Tensor

from kernels import lattice
from kernels.native import library_named

_CHUNK = 1 << 22
"""Number of values that a thread processes at a time; a multiple of the block size."""
_FIRST_DISTANCE = 2.0
"""Expected distance to the first partner, divided by the distance that θ moved in the round."""
_MIN_DISTANCE, _MAX_DISTANCE = 2.0**-14, 16.0
"""Bounds of the expected distance, divided by the largest weight of the block. The upper bound is so high that even
peers with unrelated weights can read each other's payloads."""
_SMALL_WEIGHT = 2.0**-8
"""For the upper bound, the largest weight counts as at least this. LoRA's B matrices start at zero."""


class PayloadPair(NamedTuple):
    """The two payloads of an exchange, both uint8. The partner's need not be valid."""

    ours: Tensor
    theirs: Tensor


def pack(theta: Tensor, base: Tensor, distance: Tensor, payload: Tensor | None, *, drift: float) -> float:
    """Copy θ to `base`, and encode it into `payload` for partners at the expected distance.

    Let d be the distance that the block has moved since the last round (root mean square). At first, the next partner is
    expected at the distance 2 d. Later it is expected at the distance of the last exchange, but at least at d. After a round
    without a partner, d is added, because the replicas have moved apart. The largest weight of the block is the limit.

    Args:
        theta: θ; all values must be finite.
        payload: uint8 [lattice.payload_bytes(N)], overwritten; None to encode nothing.
        drift: 1 after a round without a partner, else 0.

    Returns:
        ‖θ − base‖, with `base` as it was before.
    """
    numel = theta.numel()
    if (library := _library()) is not None:
        vectors = theta, base, distance, payload, lattice.checksum_weights()
        squares = _in_chunks(numel, functools.partial(library.llm_node_pack, *_pointers(*vectors), drift))
        return math.sqrt(sum(squares))
    squares_moved = _squares(theta - base)
    motion = _rms(squares_moved, numel)
    peaks = lattice.in_blocks(theta).abs().amax(dim=1)
    drifted = torch.minimum(distance + drift * motion, peaks)
    grown = torch.where(
        distance > 0.0, torch.maximum(torch.maximum(distance, drifted), motion), _FIRST_DISTANCE * motion
    )
    distance.copy_(grown.clamp(_MIN_DISTANCE * peaks, _MAX_DISTANCE * peaks.clamp(min=_SMALL_WEIGHT)))
    if payload is not None:
        payload.copy_(lattice.encode(theta, distance))
    base.copy_(theta)
    return math.sqrt(float(squares_moved.double().sum()))


def measure(base: Tensor, payloads: PayloadPair) -> Tensor:
    """The squared distance between a partner's packed weights and ours.

    Returns:
        Per block Σ (theirs − ours)², fp32 [B]; −1 for an unreadable block.
    """
    if (library := _library()) is not None:
        squares = torch.empty(lattice.num_blocks(base.numel()))
        vectors = base, *payloads, lattice.checksum_weights(), squares
        _in_chunks(base.numel(), functools.partial(library.llm_node_measure, *_pointers(*vectors)))
        return squares
    difference, readable = _difference(base, *payloads)
    return torch.where(readable, _squares(difference), -1.0)


def average(theta: Tensor, base: Tensor, partners: Sequence[tuple[PayloadPair, float]]) -> None:
    """Replace `base` by the mean of the packed weights, and correct θ by the difference.

    So what θ has learnt since `pack` is kept.

    Args:
        theta: may also be `base` itself, if only the mean is wanted.
        partners: the payloads of each exchange, and the partner's fraction of the mean. Our own weights have the rest of the mean.
    """
    if (library := _library()) is not None:
        ours = (ctypes.c_void_p * len(partners))(*_pointers(*(payloads.ours for payloads, _ in partners)))
        theirs = (ctypes.c_void_p * len(partners))(*_pointers(*(payloads.theirs for payloads, _ in partners)))
        fractions = (ctypes.c_float * len(partners))(*(fraction for _, fraction in partners))
        arguments = *_pointers(theta, base, lattice.checksum_weights()), ours, theirs, fractions, len(partners)
        _in_chunks(theta.numel(), functools.partial(library.llm_node_average, *arguments))
        return
    mean = base.clone()
    for payloads, fraction in partners:
        mean += _difference(base, *payloads)[0] * fraction
    theta.sub_(base).add_(mean)  # exactly the mean if θ has not changed since `pack`
    base.copy_(mean)


def _difference(base: Tensor, ours: Tensor, theirs: Tensor) -> tuple[Tensor, Tensor]:
    """theirs − ours, both as sent, fp32 [N], 0 in unreadable blocks; and which blocks are readable, bool [B]."""
    values, readable = lattice.decode(theirs, base)
    blocks = lattice.in_blocks(values - lattice.as_sent(base, ours))
    return torch.where(readable[:, None], blocks, 0.0).view(-1)[: base.numel()], readable


def _squares(x: Tensor) -> Tensor:
    """Σ x² per block, [N] → [B]. It adds in the same order as the C library, so that both give the same bits."""
    sums = lattice.in_blocks(x).square()
    while sums.shape[1] > 1:
        first, second = sums.chunk(2, dim=1)
        sums = first + second
    return sums[:, 0]


def _rms(squares: Tensor, numel: int) -> Tensor:
    """Σ x² per block → root mean square per block, [B]. Uses fp64, since torch's fp32 root is sometimes inexact."""
    return (squares / lattice.block_sizes(numel)).double().sqrt().float()


# ---- calling C


@functools.cache
def _library() -> ctypes.CDLL | None:
    library = library_named("lattice_ops")
    if library is not None:
        pointer = ctypes.c_void_p
        number = ctypes.c_float
        chunk = [ctypes.c_int64] * 3
        library.llm_node_pack.argtypes = [*[pointer] * 5, number, *chunk]
        library.llm_node_pack.restype = ctypes.c_double
        library.llm_node_measure.argtypes = [*[pointer] * 5, *chunk]
        library.llm_node_measure.restype = None
        library.llm_node_average.argtypes = [*[pointer] * 6, ctypes.c_int32, *chunk]
        library.llm_node_average.restype = None
    return library


def _pointers(*tensors: Tensor | None) -> list[int | None]:
    assert all(tensor is None or (tensor.is_cpu and tensor.is_contiguous()) for tensor in tensors)
    return [None if tensor is None else tensor.data_ptr() for tensor in tensors]


def _in_chunks(numel: int, work: Callable[[int, int, int], float]) -> list[float]:
    """Call `work(begin, end, numel)` for all chunks, in as many threads as torch uses. C code runs without the GIL."""
    begins = range(0, numel, _CHUNK)
    if len(begins) == 1:
        return [work(0, numel, numel)]
    with ThreadPoolExecutor(min(torch.get_num_threads(), len(begins))) as threads:
        return list(threads.map(lambda begin: work(begin, min(begin + _CHUNK, numel), numel), begins))

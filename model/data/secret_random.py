"""Random numbers that others cannot predict or reconstruct, for the protection of local data (model/training/privacy.py).

The generators of torch and numpy are not made for this. Their state can be computed from their output, and on CPUs torch
keeps only 32 bits of a seed, so all seeds can be tried. Here the bits come from the stream cipher ChaCha20 (RFC 8439),
with a new key from the operating system for each chunk. That is faster than asking the system for all bits.
"""

import math
import secrets

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from torch import Tensor

CHUNK_VALUES = 1 << 15
"""Numbers are made in chunks of this size, so they need about 1 MB of memory, which fits into the CPU's cache."""
_BITS = 53
"""Random bits per number; as many as fp64 holds."""


def add_normal_noise(values: Tensor, *, std: float) -> None:
    """Add independent normal numbers with mean 0 to a contiguous tensor on any device.

    The numbers are computed in fp64 with the Box-Muller transform, and then rounded. In fp32, many values could never
    occur, and none would be beyond 5.8 standard deviations. Both would weaken the protection.
    """
    for chunk in torch.split(values.view(-1), CHUNK_VALUES):
        first, second = _uniform(len(chunk) + len(chunk) % 2).view(2, -1)
        radius = first.neg_().add_(1.0).log_().mul_(-2.0).sqrt_().mul_(std)
        angle = second.mul_(2.0 * math.pi)
        noise = torch.stack([angle.cos(), angle.sin()]).mul_(radius).view(-1)[: len(chunk)]
        chunk.add_(noise.to(chunk.dtype).to(chunk.device))


def poisson_sample(count: int, *, probability: float) -> Tensor:
    """Draw each number below `count` independently with this probability (Poisson sampling).

    Returns:
        The drawn numbers in ascending order, int64 [any number].
    """
    starts = range(0, count, CHUNK_VALUES)
    return torch.cat([_uniform(min(CHUNK_VALUES, count - start)) < probability for start in starts]).nonzero().view(-1)


def _uniform(count: int) -> Tensor:
    """Numbers in [0, 1), fp64 [count]."""
    key = secrets.randbits(256).to_bytes(32, "little")
    cipher = Cipher(algorithms.ChaCha20(key, nonce=bytes(16)), mode=None)  # a key is used once, so any nonce is safe
    words = torch.frombuffer(bytearray(cipher.encryptor().update(bytes(8 * count))), dtype=torch.int64)
    return words.bitwise_and_((1 << _BITS) - 1).double().mul_(2.0**-_BITS)

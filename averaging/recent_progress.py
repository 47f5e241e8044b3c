"""Limits how much of our recent progress a public partner can undo.

The loss check cannot do this. Old weights pass it, because any mean has less noise than one replica. Let m be our weights
after the slice's last turn, and u the way that they have moved in the two periods before that. A partner with the weights w
*lags* by −(w − m)·u / |u|². That is 0 if it is level with m, and 1 if it is where we were two periods ago.

    bound     an update that lags by more than MAX_LAG gets the weight MAX_LAG / lag, so more lag undoes no more progress
    refusal   such an update is useless if it also lies on our own path, because then it contains nothing new

Lag alone is no reason to refuse. Two honest peers that have trained apart both seem to lag, and must be able to meet again.
Large slices are measured on a secret sample of their blocks, so this needs almost no memory.
"""

import hashlib
import random
from collections import deque
from dataclasses import dataclass

import torch
from torch import Tensor

from kernels import lattice

MAX_LAG = 0.25
ON_PATH_COSINE = 0.7
"""A partner lies on our path if the cosine between w − m and −u is larger than this."""
NUM_PERIODS = 2
SAMPLE_BLOCKS = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Lag:
    """The factor for a partner's share of the mean, and whether it has only sent old weights."""

    weight: float = 1.0
    is_old: bool = False


class RecentProgress:
    """The last positions of one slice. They are not saved, so a restarted peer has no limit in its first period."""

    def __init__(self) -> None:
        self._blocks: Tensor | None = None
        """The numbers of the sampled blocks; None if the slice is so small that all count."""
        self._starts: deque[Tensor] = deque(maxlen=NUM_PERIODS + 1)

    def begin_turn(self, *, start: Tensor, end: Tensor) -> None:
        """Note the weights after the last turn and now, fp32 [N] each. Without training between them, there is no limit."""
        num_blocks = len(end) // lattice.BLOCK
        if not self._starts and num_blocks > SAMPLE_BLOCKS:
            secret = hashlib.sha256(end[:1024].numpy().tobytes()).digest()  # partners get these only rounded
            self._blocks = torch.tensor(random.Random(secret).sample(range(num_blocks), SAMPLE_BLOCKS))
        self._starts.append(self._sample(start))
        if torch.equal(self._starts[-1], self._sample(end)):
            self.forget()

    def forget(self) -> None:
        """Call this after our weights were replaced."""
        self._starts.clear()

    def lag_of(self, payload: Tensor, base: Tensor) -> Lag:
        """Measure a partner's payload. `base` has our weights in this exchange, which count for its unreadable blocks."""
        if len(self._starts) < 2:
            return Lag()
        near = self._sample(base)
        values, is_readable = lattice.decode(self._sample_of_payload(payload, lattice.num_blocks(len(base))), near)
        values = torch.where(is_readable.repeat_interleave(lattice.BLOCK)[: len(near)], values, near)
        behind = (self._starts[-1] - values).double()
        path = (self._starts[-1] - self._starts[0]).double()
        product = float(behind @ path)
        allowed = MAX_LAG * float(path @ path)
        if product <= allowed:
            return Lag()
        return Lag(weight=allowed / product, is_old=product > ON_PATH_COSINE * float(behind.norm() * path.norm()))

    def _sample(self, weights: Tensor) -> Tensor:
        if self._blocks is None:
            return weights.clone()
        whole = weights[: len(weights) - len(weights) % lattice.BLOCK]
        return whole.view(-1, lattice.BLOCK)[self._blocks].view(-1)

    def _sample_of_payload(self, payload: Tensor, num_blocks: int) -> Tensor:
        if self._blocks is None:
            return payload
        parts = torch.tensor_split(payload, (2 * num_blocks, 4 * num_blocks))  # steps, checksums, codes
        return torch.cat([part.view(num_blocks, -1)[self._blocks].view(-1) for part in parts])

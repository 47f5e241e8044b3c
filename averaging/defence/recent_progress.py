"""Limits how much of our recent progress a public partner can undo.

The loss check cannot do this. Old weights pass it, because any mean has less noise than one replica. Let m be our weights
after the slice's last exchange, and u their displacement in the two periods before that. A partner with the weights w
*lags* by −(w − m)·u / |u|². That is 0 if it is level with m, and 1 if it is where we were two periods ago.

    bound     an update that lags by more than `max_lag` gets the weight `max_lag` / lag, so more lag undoes no more progress
    refusal   an update is useless if it lies behind us on our own path, because then it contains nothing new

Lag alone is no reason to refuse. Two honest peers that have trained apart both seem to lag, and must be able to meet again.
Large slices are measured on a secret sample of their blocks, so this needs almost no memory.
"""

import hashlib
import random
from collections import deque
from dataclasses import dataclass

import torch
from torch import Tensor

from averaging.config import LagConfig
from kernels import lattice

SAMPLE_BLOCKS = 128


@dataclass(frozen=True, slots=True, kw_only=True)
class Lag:
    """The factor for a partner's share of the mean, and whether it has only sent old weights."""

    weight: float = 1.0
    is_old: bool = False


def secret_of(weights: Tensor) -> bytes:
    """A seed that partners cannot predict, since they get our weights only rounded. It depends on values from all parts of
    `weights` (fp32 [N]), because some parts never change in training."""
    return hashlib.sha256(weights[:: max(len(weights) // 1024, 1)].numpy().tobytes()).digest()


class RecentProgress:
    """The last positions of one slice. They are not saved, so a restarted peer has no bound in its first period."""

    def __init__(self, config: LagConfig) -> None:
        self._config = config
        self._blocks: Tensor | None = None
        """The numbers of the sampled blocks; None if the slice is so small that all count."""
        self._starts: deque[Tensor] = deque(maxlen=len(config.on_path_cosines))

    def begin_round(self, *, start: Tensor, end: Tensor) -> None:
        """Note the weights after the last exchange and now, fp32 [N] each. Without training between them, there is no limit."""
        num_blocks = len(end) // lattice.BLOCK
        if not self._starts and num_blocks > SAMPLE_BLOCKS:
            self._blocks = torch.tensor(random.Random(secret_of(end)).sample(range(num_blocks), SAMPLE_BLOCKS))
        self._starts.append(self._sample(start))
        if torch.equal(self._starts[-1], self._sample(end)):
            self.forget()

    def forget(self) -> None:
        """Call this after our weights were replaced."""
        self._starts.clear()

    def lag_of(self, payload: Tensor, base: Tensor) -> Lag:
        """Measure a partner's payload. `base` has our weights in this exchange, which count for its unreadable blocks."""
        if not self._starts:
            return Lag()
        near = self._sample(base)
        values, is_readable = lattice.decode(self._sample_of_payload(payload, lattice.num_blocks(len(base))), near)
        is_read = is_readable.repeat_interleave(lattice.BLOCK)[: len(near)]
        values = torch.where(is_read, values, near)
        is_old = self._is_on_path(back=(near - values).double(), path=((near - self._starts[0]) * is_read).double())
        path = (self._starts[-1] - self._starts[0]).double()
        behind = float((self._starts[-1] - values).double() @ path)
        allowed = self._config.max_lag * float(path @ path)
        return Lag(weight=allowed / behind if behind > allowed else 1.0, is_old=is_old)

    def _is_on_path(self, *, back: Tensor, path: Tensor) -> bool:
        """Whether the partner lies well behind us on our path.

        Args:
            back: our weights minus the partner's.
            path: our weights minus those at the start of the path.
        """
        product = back @ path
        is_far_behind = product > self._config.max_lag * (path @ path)
        is_aligned = product > self._config.on_path_cosines[len(self._starts) - 1] * back.norm() * path.norm()
        return bool(is_far_behind and is_aligned)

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

"""Reads the loss and the gradient norm of a step from a GPU only when the next step is queued, so that it is never idle."""

import math
from time import perf_counter
from typing import Any, NamedTuple

import torch
from torch import Tensor

from model.hardware.devices import record_event


class StepResult(NamedTuple):
    """`token_s` is the device's time per token, if the host's clock could not measure it; otherwise 0."""

    loss: float = math.nan
    gradient_norm: float = math.nan
    token_s: float = 0.0


class _Queued(NamedTuple):
    values: Tensor
    start: Any
    end: Any
    num_tokens: int
    host_s: float


class StepResults:
    """The results of the steps on one device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._start: Any = None
        self._started_s = 0.0
        self._queued: _Queued | None = None
        self._latest = StepResult()

    def begin_step(self) -> None:
        self._start = record_event(self._device)
        self._started_s = perf_counter()

    def end_step(self, loss: Tensor, gradient_norm: Tensor, *, num_tokens: int, waits: bool) -> StepResult:
        """The result of the previous step; that of this one if the caller `waits` for it, or if it is already in RAM."""
        previous, self._queued = self._queued, None
        if waits or loss.is_cpu or gradient_norm.is_cpu or self._start is None:
            self._latest = StepResult(float(loss), float(gradient_norm))
            return self._latest
        values = torch.stack([loss, gradient_norm.float()]).to("cpu", non_blocking=True)
        host_s = perf_counter() - self._started_s
        self._queued = _Queued(values, self._start, record_event(self._device), num_tokens, host_s)
        if previous is None:
            return self._latest
        previous.end.synchronize()
        seconds = previous.start.elapsed_time(previous.end) / 1000
        if previous.host_s > seconds / 2:  # the host was the slow part, perhaps while it compiled
            seconds = 0.0
        return StepResult(float(previous.values[0]), float(previous.values[1]), seconds / max(previous.num_tokens, 1))

"""Computes the gradient of a step on one device, within its memory.

A step is split into micro-batches. On a CPU, each thread computes the gradient of different
sequences, so threads do not wait for each other. If memory runs out, the micro-batch size is halved.
From time to time the dtypes are compared on one layer (node/training/dtypes.py).
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
from collections.abc import Callable, Generator, Sequence

import torch
from torch import Tensor

from averaging.flat_parameters import FlatParameters
from kernels.threads import in_threads
from model.data.batches import num_targets
from model.layers.rotary import RotaryTables
from model.transformer import Transformer, enable_activation_checkpointing, trained_parameters
from node.machine.compute import is_out_of_memory
from node.training.dtypes import FastestDtype, in_bfloat16
from protocol.errors import OutOfMemoryError, UserError

logger = logging.getLogger(__name__)

LONGEST_PART_S = 60.0
"""A part is one thread's share of a micro-batch. Training can pause only between two parts, and by default a round
lasts a minute. If a part would take a single thread longer than this, all threads share it."""
MEASURING_SHARE = 0.002
"""The dtypes are compared repeatedly, so seldom that this takes 0.2 % of the time."""
GROW_S = 3600.0
"""This long after memory has run out, the micro-batch size is doubled again. Another program may have used the memory, such as a
game."""


class Gradients:
    """Computes the gradient of a model on one device.

    Args:
        model: the model, on its device.
        flat: its trained parameters.
        dtypes: the dtypes to compare.
        micro_batch_size: sequences per micro-batch, for all threads together. It is halved whenever memory runs out,
            and grows again later. If even one sequence does not fit, activation checkpointing is turned on.
        momentum: before each step, the old gradient is multiplied by this instead of set to zero (see
            `StatelessOptimizer`).
    """

    def __init__(
        self,
        model: Transformer,
        flat: FlatParameters,
        *,
        dtypes: Sequence[str],
        micro_batch_size: int,
        momentum: float = 0.0,
    ) -> None:
        self.micro_batch_size = micro_batch_size
        self._momentum = momentum
        self._max_micro_batch_size = micro_batch_size
        self._grows_at_s = 0.0
        self._compares_at_s = 0.0
        self.vector = torch.zeros_like(flat.theta)
        """The gradient [P], of the same type as the weights. The `grad` of each parameter is a view of it."""
        self._model = model
        self._device = flat.theta.device
        self.dtype = FastestDtype(["bf16"] if flat.theta.dtype == torch.bfloat16 else dtypes)
        self._part_s = 0.0
        """Estimate of how long a part takes a single thread."""
        trained = trained_parameters(model)
        for name, view in flat.views(self.vector).items():
            trained[name].grad = view

    @property
    def part_sequences(self) -> int:
        """The number of sequences in one thread's share of a micro-batch."""
        return max(1, self.micro_batch_size // (torch.get_num_threads() if self._device.type == "cpu" else 1))

    def compare_dtypes(self, sequence_tokens: int) -> None:
        """Measure the forward pass of the first layer in all dtypes, if that is due.

        Whole steps would show the speed better, but they would need the memory of the largest dtype.
        """
        if len(self.dtype.seconds) == 1 or (started_s := time.monotonic()) < self._compares_at_s:
            return
        model = self._model
        hidden = torch.ones(self.part_sequences, sequence_tokens, model.config.hidden_size, device=self._device)
        tables = RotaryTables(model.cos[:sequence_tokens], model.sin[:sequence_tokens])

        @torch.no_grad()
        def compute(name: str) -> Tensor:
            with in_bfloat16(self.vector, always=name == "bf16"):
                return torch.sum(model.model.layers["0"](hidden, tables, None))

        self.dtype.measure(compute)
        self._compares_at_s = started_s + (time.monotonic() - started_s) / MEASURING_SHARE

    def compute(self, sequences: Tensor) -> float:
        """Compute the gradient of the mean loss of `sequences`, int64 [B, T + 1].

        Returns:
            This loss, in nats per token.

        Raises:
            UserError: there is not enough memory for a single sequence.
        """
        computing = self.compute_in_parts(sequences)
        while True:
            try:
                next(computing)
            except StopIteration as end:
                return float(end.value)
            except OutOfMemoryError as error:  # the callers cannot repeat a step
                raise UserError(str(error)) from None

    def compute_in_parts(
        self, sequences: Tensor, *, must_pause: Callable[[], bool] = lambda: False
    ) -> Generator[None, None, float]:
        """Like `compute`, but yields soon after `must_pause()` has become true. Then no thread is computing.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """
        while True:
            if self.micro_batch_size < self._max_micro_batch_size and time.monotonic() >= self._grows_at_s:
                self.micro_batch_size = min(2 * self.micro_batch_size, self._max_micro_batch_size)
                self._grows_at_s = time.monotonic() + GROW_S
            if self._momentum:  # after memory ran out, the gradient of the failed attempt stays in the momentum
                self.vector.mul_(self._momentum)
            else:
                self.vector.zero_()
            num_threads = self.micro_batch_size // self.part_sequences
            size = min(self.part_sequences, math.ceil(len(sequences) / num_threads))  # so that no thread is idle
            loss = 0.0
            parts: Sequence[Tensor] = torch.split(sequences, size)
            most = num_threads if self._part_s < LONGEST_PART_S else 1
            try:
                self.compare_dtypes(sequences.shape[1] - 1)
                while parts:
                    add = functools.partial(
                        self._add, share=1.0 / num_targets(sequences), must_pause=must_pause, started=set[int]()
                    )
                    losses = in_threads(add, parts, most=most)
                    loss += sum(value for value in losses if value is not None)
                    parts = [part for part, value in zip(parts, losses, strict=True) if value is None]
                    if parts:
                        yield
                return loss
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                problem = str(error).splitlines()[0][:200]
            if self._device.type != "cpu":
                getattr(torch, self._device.type).empty_cache()  # some libraries cannot use the memory that torch keeps
            if self.micro_batch_size > 1:
                self.micro_batch_size //= 2
                self._grows_at_s = time.monotonic() + GROW_S
                logger.warning("memory ran out; for an hour, the micro-batch size is at most %d", self.micro_batch_size)
            elif enable_activation_checkpointing(self._model):
                logger.warning(
                    "memory ran out; from now on this peer uses activation checkpointing and trains more slowly"
                )
            else:
                raise OutOfMemoryError(
                    f"not enough memory to train on one sequence ({problem}); use a machine with more memory"
                )

    def _add(self, part: Tensor, *, share: float, must_pause: Callable[[], bool], started: set[int]) -> float | None:
        """Add the gradient of `share` times the loss summed over the trained tokens of `part`, and return this loss.

        If training must pause, this does nothing and returns None, unless this thread has computed nothing yet. So
        training always makes progress, and no core is idle while another one computes.

        Args:
            started: the ids of the threads that have computed a part.
        """
        if must_pause() and threading.get_ident() in started:
            return None
        started.add(threading.get_ident())
        started_s = time.perf_counter()
        with in_bfloat16(self.vector, always=self.dtype.best == "bf16"):
            loss = self._model.loss(part.to(self._device)) * (share * num_targets(part))
        loss.backward()  # type: ignore[no-untyped-call]
        value = float(loss.detach())
        self._part_s = (time.perf_counter() - started_s) * torch.get_num_threads()
        return value

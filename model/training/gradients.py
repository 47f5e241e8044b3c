"""Computes the gradient of a step on one device, within its memory.

A step is split into micro-batches. On a CPU, each thread computes the gradient of different
sequences, so threads do not wait for each other. Only a small batch of conversations is computed by all threads together,
because each thread would otherwise repeat their common prompt. If memory runs out, the micro-batch size is halved.
A GPU takes one micro-batch after the other, and always has the next one queued.
"""

import contextlib
import functools
import logging
import math
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

import torch
from torch import Tensor

from kernels.threads import in_threads
from model.architectures.activation_memory import MAX_BLOCKED_TOKENS
from model.architectures.layers.checkpointing import activation_budget
from model.architectures.transformer import enable_activation_checkpointing
from model.data.batch_format import is_packed
from model.hardware.devices import empty_cache, is_cpu, record_event, synchronize
from model.training.flat_parameters import FlatParameters
from model.training.passes import Passes
from protocol.deadlines import FORGET_FAILURE_S
from protocol.errors import OutOfMemoryError, is_out_of_memory, one_line

logger = logging.getLogger(__name__)

MAX_PART_S = 60.0
"""Each thread computes one part of a micro-batch. Training can pause only between two parts, and by default a round
lasts a minute. If a part would take a single thread longer than this, all threads share it."""
_CHUNK_VALUES = 1 << 24


class Gradients:
    """Computes the gradient of a model on one device.

    Args:
        flat: the trained parameters of the model of `passes`.
        micro_batch_size: sequences per micro-batch, for all threads together. It is halved whenever memory runs out,
            and grows again later. If even one sequence does not fit, activation checkpointing is turned on.
        spare_tokens: see `Recipe`.
    """

    def __init__(self, passes: Passes, flat: FlatParameters, *, micro_batch_size: int, spare_tokens: int = 0) -> None:
        self.micro_batch_size = micro_batch_size
        self._max_micro_batch_size = micro_batch_size
        self._spare_tokens = spare_tokens
        self._grows_at_s = 0.0
        """When the micro-batch size is doubled again. Another program, such as a game, may have used the memory."""
        self.vector = flat.new_gradient()
        """The gradient [P], of the same type as the weights. The `grad` of each parameter is a view of it."""
        self._passes = passes
        self._mixed = passes.mixed
        self._device = passes.model.device
        self._part_s = 0.0
        """Estimate of how long a part takes a single thread."""

    @property
    def part_sequences(self) -> int:
        """The number of sequences in one thread's part of a micro-batch."""
        return max(1, self.micro_batch_size // (torch.get_num_threads() if is_cpu(self._device) else 1))

    def compute(self, sequences: Tensor) -> float:
        """Compute the gradient of the mean loss of `sequences`, int64 [B, T + 1].

        Returns:
            This loss, in nats per token, or per whatever else the objective counts.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """
        computing = self.compute_in_parts(sequences)
        while True:
            try:
                next(computing)
            except StopIteration as end:
                return float(end.value)

    def compute_in_parts(
        self, sequences: Tensor, *, must_pause: Callable[[], bool] = lambda: False
    ) -> Generator[None, None, Tensor]:
        """Like `compute`, but the loss stays on the device. This yields soon after `must_pause()` has become true. Then
        nothing is computing."""
        if self.micro_batch_size < self._max_micro_batch_size and time.monotonic() >= self._grows_at_s:
            self.micro_batch_size = min(2 * self.micro_batch_size, self._max_micro_batch_size)
            self._grows_at_s = time.monotonic() + FORGET_FAILURE_S
        while True:
            try:
                loss = yield from self._try(sequences, must_pause)
                if not self._mixed.must_repeat([self.vector]):
                    return loss
                continue
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                problem = one_line(error)
            self._use_less_memory(problem)  # not above, where the error still keeps the tensors alive

    @contextlib.contextmanager
    def vector_as_scratch(self) -> Iterator[Tensor]:
        """`vector` may be overwritten inside the block, also while a step has paused.

        Its values are kept in RAM, in bf16. That rounding is much smaller than the noise of a gradient.
        """
        chunks = torch.split(self.vector, _CHUNK_VALUES)  # converting all at once would need memory for another copy
        saved = torch.split(torch.empty(len(self.vector), dtype=torch.bfloat16), _CHUNK_VALUES)
        for chunk, copy in zip(chunks, saved, strict=True):
            copy.copy_(chunk)
        try:
            yield self.vector
        finally:
            for chunk, copy in zip(chunks, saved, strict=True):
                chunk.copy_(copy)

    def _try(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, Tensor]:
        self.vector.zero_()
        objective = self._passes.objective
        compute = self._in_threads if is_cpu(self._device) else self._in_turn
        losses = yield from compute(objective.begin_step(sequences), must_pause)
        count = objective.count(sequences)
        self.vector.mul_(1.0 / (count * self._mixed.loss_scale))
        return torch.stack(losses).sum() / count

    def _in_turn(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, list[Tensor]]:
        """With more than two micro-batches in a GPU's queue, a pause would have to wait for all of them."""
        losses: list[Tensor] = []
        ends: list[Any] = []
        for part in torch.split(sequences, self.micro_batch_size):
            if len(ends) > 1 and ends[-2] is not None:
                ends[-2].synchronize()
            if losses and must_pause():
                synchronize(self._device)  # so that the GPU is idle during the pause, and its time counts for this step
                yield
            losses.append(self._passes.add(part))
            ends.append(record_event(self._device))
        return losses

    def _in_threads(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, list[Tensor]]:
        num_threads = self.micro_batch_size // self.part_sequences
        size = min(self.part_sequences, math.ceil(len(sequences) / num_threads))  # so that no thread is idle
        parts = [sequences] if self._is_one_tree(sequences) else torch.split(sequences, size)
        max_workers = num_threads if self._part_s < MAX_PART_S else 1
        spare_tokens = self._spare_tokens // min(max_workers, len(parts))
        losses = []
        while parts:
            add = functools.partial(self._add, must_pause=must_pause, started=set[int](), spare_tokens=spare_tokens)
            found = in_threads(add, parts, max_workers=max_workers)
            losses += [loss for loss in found if loss is not None]
            if parts := [part for part, loss in zip(parts, found, strict=True) if loss is None]:
                yield
        return losses

    def _is_one_tree(self, sequences: Tensor) -> bool:
        """Whether the whole batch should become one prefix tree (model/data/planning.py)."""
        fits = len(sequences) <= self.micro_batch_size and sequences[:, 1:].numel() <= MAX_BLOCKED_TOKENS
        return fits and is_packed(sequences)

    def _use_less_memory(self, problem: str) -> None:
        self._passes.graphs.forget()
        empty_cache(self._device)  # some libraries cannot use the memory that torch keeps
        if self._spare_tokens:
            self._spare_tokens = 0
        elif self.micro_batch_size > 1:
            self.micro_batch_size //= 2
            self._grows_at_s = time.monotonic() + FORGET_FAILURE_S
            logger.warning("memory ran out; for an hour, the micro-batch size is at most %d", self.micro_batch_size)
        elif enable_activation_checkpointing(self._passes.model):
            logger.warning("memory ran out; from now on this peer uses activation checkpointing and trains more slowly")
        else:
            raise OutOfMemoryError(
                f"not enough memory to train on one sequence ({problem}); use a machine with more memory"
            )

    def _add(
        self, part: Tensor, *, must_pause: Callable[[], bool], started: set[int], spare_tokens: int
    ) -> Tensor | None:
        """`Passes.add` in one of a CPU's threads.

        If training must pause, this does nothing and returns None, unless this thread has computed nothing yet. So
        training always makes progress, and no core is idle while another one computes.

        Args:
            started: the ids of the threads that have computed a part.
        """
        if must_pause() and threading.get_ident() in started:
            return None
        started.add(threading.get_ident())
        started_s = time.perf_counter()
        with activation_budget(spare_tokens):
            loss = self._passes.add(part)
        self._part_s = (time.perf_counter() - started_s) * torch.get_num_threads()
        return loss

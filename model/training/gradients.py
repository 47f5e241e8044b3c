"""Computes the gradient of a step on one device, within its memory.

A step is split into micro-batches. On a CPU, each thread computes the gradient of different
sequences, so threads do not wait for each other. Only a small batch of conversations is computed by all threads together,
because each thread would otherwise repeat their common prompt. If memory runs out, the micro-batch size is halved.
A GPU gets all sequences at once, and the loss is read only at the end, so that the GPU never waits for this thread.
"""

import contextlib
import functools
import logging
import math
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from kernels.threads import in_threads
from model.architectures.activation_memory import MAX_BLOCKED_TOKENS
from model.architectures.language_model import LanguageModel
from model.architectures.layers.checkpointing import activation_budget
from model.architectures.transformer import enable_activation_checkpointing
from model.data.batch_format import is_packed, known_packing, num_inner_starts
from model.data.batches import num_targets
from model.hardware.devices import empty_cache, is_cpu, synchronize
from model.training.flat_parameters import FlatParameters
from model.training.mixed_precision import MixedPrecision
from protocol.deadlines import FORGET_FAILURE_S
from protocol.errors import OutOfMemoryError, is_out_of_memory, one_line

logger = logging.getLogger(__name__)

MAX_PART_S = 60.0
"""Each thread computes one part of a micro-batch. Training can pause only between two parts, and by default a round
lasts a minute. If a part would take a single thread longer than this, all threads share it."""
_CHUNK_VALUES = 1 << 24


class _BatchPart(NamedTuple):
    sequences: Tensor
    num_targets: int
    num_starts: int


class Gradients:
    """Computes the gradient of a model on one device.

    Args:
        model: the model, on its device.
        flat: its trained parameters.
        mixed: its precision.
        micro_batch_size: sequences per micro-batch, for all threads together. It is halved whenever memory runs out,
            and grows again later. If even one sequence does not fit, activation checkpointing is turned on.
        spare_tokens: see `Recipe`.
        one_pass: gives a block around each forward and backward pass (see `OffloadedModel`).
    """

    def __init__(
        self,
        model: LanguageModel,
        flat: FlatParameters,
        *,
        mixed: MixedPrecision,
        micro_batch_size: int,
        spare_tokens: int = 0,
        one_pass: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
    ) -> None:
        self.micro_batch_size = micro_batch_size
        self._max_micro_batch_size = micro_batch_size
        self._spare_tokens = spare_tokens
        self._grows_at_s = 0.0
        """When the micro-batch size is doubled again. Another program, such as a game, may have used the memory."""
        self.vector = flat.new_gradient()
        """The gradient [P], of the same type as the weights. The `grad` of each parameter is a view of it."""
        self._model = model
        self._mixed = mixed
        self._one_pass = one_pass
        self._device = model.device
        self._part_s = 0.0
        """Estimate of how long a part takes a single thread."""

    @property
    def part_sequences(self) -> int:
        """The number of sequences in one thread's part of a micro-batch."""
        return max(1, self.micro_batch_size // (torch.get_num_threads() if is_cpu(self._device) else 1))

    def compute(self, sequences: Tensor) -> float:
        """Compute the gradient of the mean loss of `sequences`, int64 [B, T + 1].

        Returns:
            This loss, in nats per token.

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
    ) -> Generator[None, None, float]:
        """Like `compute`, but yields soon after `must_pause()` has become true. Then no thread is computing."""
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

    def _try(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, float]:
        self.vector.zero_()
        num_threads = self.micro_batch_size // self.part_sequences
        size = min(self.part_sequences, math.ceil(len(sequences) / num_threads))  # so that no thread is idle
        if self._is_one_tree(sequences):
            size = len(sequences)
        counts = [num_targets(part) for part in torch.split(sequences, size)]
        starts = map(num_inner_starts, torch.split(sequences, size))
        parts = [*map(_BatchPart, torch.split(sequences.to(self._device), size), counts, starts, strict=False)]
        max_workers = num_threads if self._part_s < MAX_PART_S else 1
        spare_tokens = self._spare_tokens // min(max_workers, len(parts))
        losses = []
        while parts:
            add = functools.partial(self._add, must_pause=must_pause, started=set[int](), spare_tokens=spare_tokens)
            found = in_threads(add, parts, max_workers=max_workers)
            losses += [loss for loss in found if loss is not None]
            parts = [part for part, loss in zip(parts, found, strict=True) if loss is None]
            if parts:
                synchronize(self._device)  # so that the GPU is idle during the pause, and its time counts for this step
                yield
        self.vector.mul_(1.0 / (sum(counts) * self._mixed.loss_scale))
        return float(torch.stack(losses).sum()) / sum(counts)

    def _is_one_tree(self, sequences: Tensor) -> bool:
        """Whether the whole batch should become one prefix tree (model/architectures/layers/prefix_tree.py)."""
        fits = len(sequences) <= self.micro_batch_size and sequences[:, 1:].numel() <= MAX_BLOCKED_TOKENS
        return fits and is_cpu(self._device) and is_packed(sequences)

    def _use_less_memory(self, problem: str) -> None:
        empty_cache(self._device)  # some libraries cannot use the memory that torch keeps
        if self._spare_tokens:
            self._spare_tokens = 0
        elif self.micro_batch_size > 1:
            self.micro_batch_size //= 2
            self._grows_at_s = time.monotonic() + FORGET_FAILURE_S
            logger.warning("memory ran out; for an hour, the micro-batch size is at most %d", self.micro_batch_size)
        elif enable_activation_checkpointing(self._model):
            logger.warning("memory ran out; from now on this peer uses activation checkpointing and trains more slowly")
        else:
            raise OutOfMemoryError(
                f"not enough memory to train on one sequence ({problem}); use a machine with more memory"
            )

    def _add(
        self, part: _BatchPart, *, must_pause: Callable[[], bool], started: set[int], spare_tokens: int
    ) -> Tensor | None:
        """Add the scaled gradient of the loss summed over the trained tokens of `part`, and return this loss.

        If training must pause, this does nothing and returns None, unless this thread has computed nothing yet. So
        training always makes progress, and no core is idle while another one computes.

        Args:
            started: the ids of the threads that have computed a part.
        """
        if must_pause() and threading.get_ident() in started:
            return None
        started.add(threading.get_ident())
        started_s = time.perf_counter()
        with self._one_pass():
            with self._mixed.autocast(), known_packing(part.num_starts), activation_budget(spare_tokens):
                loss = self._model.loss(part.sequences) * part.num_targets
            (loss * self._mixed.loss_scale).backward()  # type: ignore[no-untyped-call]
        self._part_s = (time.perf_counter() - started_s) * torch.get_num_threads()
        return loss.detach()

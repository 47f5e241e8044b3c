"""Computes the gradient of one layer on a device, compares it with the CPU's in fp32, and times it.

A wrong kernel, driver or compiler would otherwise send bad updates to other peers for days. The device gets a batch
that repeats one sequence. Its mean gradient is that of the sequence, so the CPU has little to do.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from kernels import int8
from model.architectures.initial_weights import initialise
from model.architectures.layers.precision import FP32, Precision
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.hardware.devices import is_cpu, synchronize
from model.training.mixed_precision import MixedPrecision
from protocol.errors import is_out_of_memory, one_line
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import ModelSpec, TransformersSpec

_LARGEST = PRESETS["1b"]
"""Larger layers would show nothing new."""
_LARGEST_ON_CPU = PRESETS["100m"]
"""A trial must not need more memory than streaming does."""
_VOCABULARY = 256
_MIN_SEQUENCE_TOKENS, _MAX_SEQUENCE_TOKENS = 64, 512
_GPU_SEQUENCES = 8
_SLOW_PRODUCT_S = 0.002
"""If the product for one sequence takes this long, the GPU is slow, and one sequence is enough to keep it busy."""
_NUM_TIMINGS, _ENOUGH_S = 5, 1.0
"""Each computation is timed twice, and then again until one of these limits is reached."""
_STEP_LENGTH = 0.02
_TOLERANCES = {torch.float32: 0.02, torch.float16: 0.02, torch.bfloat16: 0.08}
_INT8_TOLERANCE = 0.15
"""The largest relative error of a parameter's gradient, about four times what rounding causes. fp32 may use TF32."""


class ComputeMode(NamedTuple):
    """A way to compute."""

    precision: Precision
    compiles: bool = False

    def __str__(self) -> str:
        return f"{self.precision}{', compiled' * self.compiles}"


class TrialResult(NamedTuple):
    """Whether a device computes correctly in one mode.

    Attributes:
        error: the largest relative difference of a parameter's gradient from the CPU's.
        problem: why the mode must not be used; empty if it may.
    """

    error: float = math.nan
    problem: str = ""


class LayerTrial:
    """A model with one layer of the given shape. All methods raise torch's error if memory runs out.

    Args:
        sequence_tokens: the length of the run's sequences.
    """

    def __init__(self, shape: ModelSpec | TransformersSpec, device: torch.device, *, sequence_tokens: int) -> None:
        self.device = device
        length = min(max(sequence_tokens, _MIN_SEQUENCE_TOKENS), _MAX_SEQUENCE_TOKENS)
        if isinstance(shape, TransformersSpec):  # the kernels are the same, so one of our layers is tried instead
            width = shape.hidden_size
            shape = min(PRESETS.values(), key=lambda preset: abs(preset.hidden_size - width))
        largest = _LARGEST_ON_CPU if is_cpu(device) else _LARGEST
        shape = shape if shape.hidden_size <= largest.hidden_size else largest
        self.shape = shape.model_copy(
            update={"num_layers": 1, "vocab_size": _VOCABULARY, "max_sequence_tokens": length}
        )
        self._sequence = torch.randint(_VOCABULARY, (1, length + 1), generator=torch.Generator().manual_seed(0))
        self._num_sequences = 1
        if not is_cpu(device) and self.product_s(torch.float32) < _SLOW_PRODUCT_S:
            self._num_sequences = _GPU_SEQUENCES

    @property
    def has_compiling_failed(self) -> bool:
        """Whether compiling has failed. The compiler has then logged its own warning."""
        return bool(self._model.compiler.failure)

    def check(self, mode: ComputeMode) -> TrialResult:
        """Compare the gradient with the CPU's."""
        while True:
            try:
                return self._check(mode)
            except (RuntimeError, AssertionError, TypeError) as error:  # what torch raises for a missing kernel
                if not is_out_of_memory(error):
                    return TrialResult(problem=one_line(error))
                if self._num_sequences == 1:
                    raise
                self._num_sequences //= 2

    def tokens_per_s(self, modes: Sequence[ComputeMode]) -> dict[ComputeMode, float]:
        """The speed of the forward and backward pass in modes that have passed `check`; on a CPU, of one core."""
        seconds = self._fastest_s([functools.partial(self._gradients, mode) for mode in modes])
        num_tokens = self._num_sequences * self.shape.max_sequence_tokens
        return {mode: num_tokens / each for mode, each in zip(modes, seconds, strict=True)}

    def product_s(self, dtype: torch.dtype) -> float:
        """The seconds of one matrix product in a float dtype or in int8; infinite if the device has none. This is quick
        even where the dtype is a hundred times slower than fp32."""
        rows, width = self._num_sequences * self.shape.max_sequence_tokens, self.shape.hidden_size
        if is_cpu(self.device):
            rows, width = min(rows, 128), min(width, 512)
        product = int8.integer_product if dtype == torch.int8 else torch.mm
        try:
            left = torch.ones(rows, width, dtype=dtype, device=self.device)
            right = torch.ones(4 * width, width, dtype=dtype, device=self.device).T
            product(left, right)  # the first call chooses a kernel
            return self._fastest_s([lambda: product(left, right)])[0]
        except (RuntimeError, AssertionError, TypeError) as error:
            if is_out_of_memory(error):
                raise
            return math.inf

    def _check(self, mode: ComputeMode) -> TrialResult:
        if mode.precision.int8 and not int8.has_exact_sums(self.device):
            return TrialResult(problem="its int8 sums are missing or not exact")
        exact = self._exact
        if is_cpu(self.device) and mode == ComputeMode(FP32):
            return TrialResult(0.0, "" if self._lowers_loss(exact) else "it computes wrong results")
        found = self._gradients(mode)
        if mode.compiles and self.has_compiling_failed:
            return TrialResult(problem=f"compiling failed: {escaped(self._model.compiler.failure)}")
        errors = [(mine.cpu() - right).norm() / right.norm() for mine, right in zip(found, exact, strict=True)]
        error = float(torch.stack(errors).max())
        if error <= (_INT8_TOLERANCE if mode.precision.int8 else _TOLERANCES[mode.precision.dtype]):
            return TrialResult(error)
        return TrialResult(error, f"its gradient differs from the CPU's by {100 * error:.0f} %")

    @torch.no_grad()
    def _lowers_loss(self, gradients: Sequence[Tensor]) -> bool:
        """Whether a short step against the gradient lowers the loss. The CPU's fp32 has nothing else to be compared with."""
        model = copy.deepcopy(self._model)
        MixedPrecision(model, FP32)
        before = model.loss(self._sequence)
        length = torch.nn.utils.get_total_norm(gradients)
        for parameter, gradient in zip(model.parameters(), gradients, strict=True):
            parameter.sub_(gradient * (_STEP_LENGTH / length))
        return bool(model.loss(self._sequence) < before)

    @functools.cached_property
    def _model(self) -> Transformer:
        model = Transformer(self.shape)
        initialise(model, 0)
        return model

    @functools.cached_property
    def _exact(self) -> list[Tensor]:
        """Computed first, while the model is still in main memory."""
        return _gradients(self._model, ComputeMode(FP32), self._sequence)

    def _gradients(self, mode: ComputeMode) -> list[Tensor]:
        tokens = self._sequence.repeat(self._num_sequences, 1).to(self.device)
        return _gradients(self._model.to(self.device), mode, tokens)

    def _fastest_s(self, computations: Sequence[Callable[[], object]]) -> list[float]:
        """The shortest time of each computation. They alternate, because the speed of a busy machine changes. A CPU is
        timed with one thread and that thread's own clock."""
        clock = time.thread_time if is_cpu(self.device) else time.perf_counter
        found = [math.inf] * len(computations)
        with _one_thread():
            for repeat, (number, compute) in itertools.product(range(_NUM_TIMINGS), enumerate(computations)):
                if repeat >= 2 and repeat * sum(found) > _ENOUGH_S:
                    break
                synchronize(self.device)
                started_s = clock()
                compute()
                synchronize(self.device)
                found[number] = max(min(found[number], clock() - started_s), 1e-9)
        return found


def _gradients(model: Transformer, mode: ComputeMode, tokens: Tensor) -> list[Tensor]:
    """The gradients of the mean loss. It is scaled like the summed loss of one sequence, because the batch repeats one."""
    mixed = MixedPrecision(model, mode.precision, compiles=mode.compiles)
    scale = mixed.loss_scale * tokens.shape[1]
    with mixed.autocast():
        loss = model.loss(tokens) * scale
    return [gradient.div_(scale) for gradient in torch.autograd.grad(loss, list(model.parameters()))]


@contextlib.contextmanager
def _one_thread() -> Iterator[None]:
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(num_threads)

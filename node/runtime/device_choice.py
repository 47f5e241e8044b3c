"""Finds out whether torch can use a device, and runs inference on a GPU that other programs may need too.

Inference copies the model to the GPU for each piece of work, and gives the memory back afterwards. It streams the layers
that do not fit according to `MemoryEstimate.inference_bytes`. The peer of `llm-node train` leaves room by the same formula.
The model in main memory stays as it is, so the CPU can take over at any time. That always gets a warning.

Matmuls use 16 bits where training does, but only if the matrices are stored in 16 or 4 bits. Rounding trained or merged
fp32 weights would erase a part of the training.
"""

import bisect
import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import torch
from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import FP32, Precision
from model.architectures.streaming import frozen_matrices, place, shallow_copy
from model.hardware.devices import (
    all_devices,
    best_device,
    has_fused_attention,
    is_cpu,
    limit_gpu_memory,
    select_device,
)
from model.hardware.memory import free_memory_bytes, free_on
from model.training.choose_precision import inference_precision
from model.training.memory_estimate import MemoryEstimate
from model.training.recipe import Recipe
from node.runtime.compute import release_freed_memory
from protocol.errors import DataError, OutOfMemoryError, UserError, is_out_of_memory, one_line
from protocol.run.manifest import Manifest

logger = logging.getLogger(__name__)

T = TypeVar("T")

MIN_PARAMETERS_FOR_TRIAL = 100_000_000
"""A CPU runs smaller models in fp32, because measuring bf16 would take longer than it saves."""


def usable_device(wanted: str) -> str:
    """The device with this name. `auto` stands for the GPUs, or for the CPU if torch cannot use them. A GPU whose
    memory is full counts as usable.

    Raises:
        UserError: torch cannot use the device.
    """
    device = best_device() if wanted == "auto" else wanted
    try:
        torch.zeros(1, device=all_devices(device)[0]).add_(1)
    except (RuntimeError, AssertionError, ImportError) as error:
        if is_out_of_memory(error):
            return device
        reason = one_line(error)
        if wanted != "auto":
            raise UserError(
                f"cannot use --device {device!r} ({reason}); use cpu, or install a PyTorch build for this device"
            ) from None
        _warn_once(f"torch cannot use the GPU ({reason}), so the CPU computes; see `llm-node doctor`")
        return "cpu"
    return device


@functools.cache
def _warn_once(message: str) -> None:
    logger.warning(message)
    if logging.lastResort is not None:
        logging.lastResort.flush()  # a command holds warnings back until its end, which may now be hours away


@dataclass(frozen=True, slots=True)
class InferenceDevice:
    """Where inference runs.

    Args:
        name: the value of `--device`, which has passed `usable_device`.
        must_finish: whether the CPU also takes over from a GPU that the user has named.
        is_shared: whether the peer of `train` uses this GPU. Memory beyond the planned minimum may seem free, but is the peer's.
    """

    name: str = "auto"
    must_finish: bool = False
    is_shared: bool = False

    def stream(self, work: Callable[[torch.device], Iterable[T]]) -> Iterator[T]:
        """Yield the results of `work(device)`, which must not be on the GPU. If the GPU fails, `work` is called again with the CPU.

        Raises:
            UserError: the memory of the named device ran out.
        """
        may_fall_back = self.must_finish or self.name == "auto"
        device = all_devices(usable_device("auto") if self.name == "auto" else self.name)[0]
        if not is_cpu(device):
            with _releasing_gpu():
                try:
                    select_device(device)
                    limit_gpu_memory(device)  # the peer in this process may have had a lower limit
                    torch.set_float32_matmul_precision("highest")  # TF32 would change a loss in its fourth digit
                    yield from work(device)
                    return
                except (RuntimeError, MemoryError, DataError) as error:
                    is_full = is_out_of_memory(error)
                    if not is_full and not (may_fall_back and isinstance(_unwrapped(error), RuntimeError)):
                        raise
            if not may_fall_back:
                raise OutOfMemoryError(f"memory ran out on {self.name}; close other programs, or use --device cpu")
            cause = "has too little free memory" if is_full else "has failed"
            remedy = "close other programs that use the GPU" if is_full else "see `llm-node doctor`"
            _warn_once(f"{device} {cause}, so the CPU measures losses and writes text, which is much slower; {remedy}")
        yield from work(torch.device("cpu"))


@contextlib.contextmanager
def _releasing_gpu() -> Iterator[None]:
    """Restore torch's precision after the block, and give the GPU's memory back."""
    precision = torch.get_float32_matmul_precision()
    try:
        yield
    finally:
        torch.set_float32_matmul_precision(precision)
        release_freed_memory()


@dataclass
class Inference:
    """Runs a mapped model (model/training/initial_model.py) without gradients.

    Args:
        needs_fp32: for losses whose small differences matter. An overflow in fp16 also sets it.
        generates: whether the work generates text, and so needs a key/value cache.
        keeps_copy: whether the model stays on the GPU between two pieces of work.
    """

    manifest: Manifest
    model: LanguageModel
    device: InferenceDevice
    needs_fp32: bool = False
    generates: bool = False
    keeps_copy: bool = False
    _copy: LanguageModel | None = None
    _has_room_for: Callable[[int], bool] = lambda num_tokens: False

    def run(self, work: Callable[[LanguageModel], T], *, num_tokens: int) -> T:
        """Like `stream`, for work with a single result."""
        (result,) = self.stream(lambda model: map(work, [model]), num_tokens=num_tokens)
        return result

    def stream(self, work: Callable[[LanguageModel], Iterator[T]], *, num_tokens: int) -> Iterator[T]:
        """Like `InferenceDevice.stream`, but `work` gets the model on the device. It must be lazy, and not yield None.

        Args:
            num_tokens: of the largest batch, or of all prompts and generated texts in one cache.
        """
        return self.device.stream(functools.partial(self._results, work, num_tokens))

    def _results(
        self, work: Callable[[LanguageModel], Iterator[T]], num_tokens: int, device: torch.device
    ) -> Iterator[T]:
        precision = self._precision(device)
        try:
            results = work(self.model if is_cpu(device) else self._copy_to(device, precision, num_tokens))
            # Autocast is off while the caller has a result.
            yield from iter(torch.no_grad()(precision.autocast(device)(lambda: next(results, None))), None)
            return
        except (FloatingPointError, DataError, RuntimeError) as error:
            self._copy = None
            if not isinstance(_unwrapped(error), FloatingPointError):
                raise
        finally:
            if not self.keeps_copy:
                self._copy = None
        self.needs_fp32 = True
        results = iter(())  # it holds the old copy
        release_freed_memory()
        yield from self._results(work, num_tokens, device)

    def _precision(self, device: torch.device) -> Precision:
        if self.needs_fp32 or (is_cpu(device) and self.manifest.num_parameters < MIN_PARAMETERS_FOR_TRIAL):
            return FP32
        has_fp32 = any(each.ndim > 1 and each.dtype == torch.float32 for each in frozen_matrices(self.model))
        return FP32 if has_fp32 else inference_precision(device)

    def _copy_to(self, device: torch.device, precision: Precision, num_tokens: int) -> LanguageModel:
        if self._copy is not None:
            if self._has_room_for(num_tokens):
                return self._copy
            self._copy = None
            release_freed_memory()
        estimate = MemoryEstimate(
            self.manifest, device=device, has_fused_attention=has_fused_attention(device, precision.dtype)
        )
        needed_bytes = functools.partial(estimate.inference_bytes, self.model, generates=self.generates)
        free_bytes = free_on(device, free_memory_bytes())

        def fits(num_streamed: int, num_tokens: int) -> bool:
            return needed_bytes(num_streamed=num_streamed, num_tokens=num_tokens) <= free_bytes

        num_streamed = len(self.model.layers)
        if not self.device.is_shared:
            planned_tokens = 4 * num_tokens if self.keeps_copy else num_tokens  # a conversation grows
            num_streamed = bisect.bisect(range(num_streamed), False, key=lambda number: fits(number, planned_tokens))
        copy = shallow_copy(self.model)
        if precision.dtype == torch.float16:
            place(
                copy,
                device,
                num_streamed=num_streamed,
                frozen_dtype=Recipe(device=device, precision=precision).frozen_dtype,
            )
            copy.layers[-1].register_forward_hook(_raise_on_overflow)
        else:
            place(copy, device, num_streamed=num_streamed)
        self._has_room_for = functools.partial(fits, num_streamed)
        self._copy = copy
        return copy


def _unwrapped(error: Exception) -> BaseException | None:
    """A wrapped model raises DataError from the errors of its layers."""
    return error.__cause__ if isinstance(error, DataError) else error


def _raise_on_overflow(layer: object, inputs: object, output: Tensor | tuple[Tensor, ...]) -> None:
    if not (output if isinstance(output, Tensor) else output[0]).isfinite().all():
        raise FloatingPointError

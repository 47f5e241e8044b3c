"""Finds out whether torch can use a device, and runs inference on a GPU that other programs may need too.

Inference copies the model to the GPU, and streams the layers that do not fit according to `MemoryEstimate.inference_bytes`.
The peer of `llm-node train` leaves room by the same formula, for streaming all layers.
The model in RAM stays as it is, so the CPU can take over at any time. That always gets a warning.

Matmuls use 16 bits where training does, but only if the matrices are stored in 16 or 4 bits. Rounding trained or merged
fp32 weights would erase a part of the training.
"""

import bisect
import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from kernels.checks import find_problem, has_graphs, is_capturing
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import FP32, Precision
from model.architectures.streaming import frozen_matrices, gpu_bytes, place, shallow_copy
from model.architectures.transformer import Transformer
from model.hardware.devices import (
    all_devices,
    best_device,
    free_on,
    has_fused_attention,
    is_cpu,
    limit_gpu_memory,
    select_device,
)
from model.hardware.memory import free_memory_bytes
from model.hardware.torch_builds import gpu_remedy, may_be_slower_than_cpu, missing_gpu_problem
from model.training.choose_precision import check_optional_kernels, inference_precision, likely_precision
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_policy import unconstrained_bytes
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from model.training.speed_trial import measure_speed
from node.computing.compute import release_freed_memory
from protocol.errors import DataError, OutOfMemoryError, UserError, is_out_of_memory, one_line
from protocol.run.manifest import Manifest

logger = logging.getLogger(__name__)


MIN_PARAMETERS_FOR_TRIAL = 100_000_000
"""A CPU runs smaller models in fp32, because measuring bf16 would take longer than it saves."""


def usable_device(requested: str) -> str:
    """The device with this name. `auto` stands for the GPUs, or for the CPU if torch cannot use them or an integrated
    GPU is slower. A GPU whose memory is full counts as usable.

    Raises:
        UserError: torch cannot use the device.
    """
    device = best_device() if requested == "auto" else requested
    if requested == "auto" and (problem := missing_gpu_problem()):
        _warn_once(f"a GPU is not used, because {problem.cause}; {problem.remedy}")
    try:
        first = all_devices(device)[0]
        torch.zeros(1, device=first).add_(1)
    except (RuntimeError, AssertionError, ImportError) as error:
        if is_out_of_memory(error):
            return device
        reason = one_line(error)
        remedy = gpu_remedy(device)
        if requested != "auto":
            raise UserError(f"cannot use --device {device!r} ({reason}); {remedy}, or use cpu") from None
        _warn_once(f"torch cannot use the GPU ({reason}), so the CPU computes; {remedy}")
        return "cpu"
    if requested == "auto" and may_be_slower_than_cpu(first) and not _is_faster_than_cpu(first):
        return "cpu"
    return device


@functools.cache
def _is_faster_than_cpu(gpu: torch.device) -> bool:
    old_precision = torch.get_float32_matmul_precision()
    try:
        return measure_speed(gpu).flops > measure_speed(torch.device("cpu")).flops
    except UserError as error:
        _warn_once(f"the CPU computes, because the integrated GPU could not be compared with it: {error}")
        return False
    finally:
        torch.set_float32_matmul_precision(old_precision)  # the GPU's trial lowers it, also for the CPU
        release_freed_memory()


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
        is_shared: whether the peer of `train` uses this GPU. Memory that the peer may still need does not count as free.
    """

    name: str = "auto"
    must_finish: bool = False
    is_shared: bool = False

    def stream[T](self, work: Callable[[torch.device], Iterable[T]]) -> Iterator[T]:
        """Yield the results of `work(device)`, which must not be on the GPU. If the GPU fails, `work` is called again with the CPU.

        Raises:
            UserError: the memory of the named device ran out.
        """
        device = all_devices(usable_device("auto") if self.name == "auto" else self.name)[0]
        if not is_cpu(device):
            old_precision = torch.get_float32_matmul_precision()
            try:
                select_device(device)
                limit_gpu_memory(device)  # the peer in this process may have had a lower limit
                torch.set_float32_matmul_precision("highest")  # TF32 would change a loss in its fourth digit
                yield from work(device)
                return
            except (RuntimeError, MemoryError, DataError) as error:
                self._warn_or_raise(device, error)
            finally:
                torch.set_float32_matmul_precision(old_precision)
                release_freed_memory()
        yield from work(torch.device("cpu"))

    def _warn_or_raise(self, gpu: torch.device, error: Exception) -> None:
        may_fall_back = self.must_finish or self.name == "auto"
        effect = "so the CPU measures losses and writes text, which is much slower"
        if is_out_of_memory(error):
            if not may_fall_back:
                raise OutOfMemoryError(f"memory ran out on {self.name}; close other programs, or use --device cpu")
            _warn_once(f"{gpu} has too little free memory, {effect}; close other programs that use the GPU")
        elif may_fall_back and isinstance(cause := _unwrap(error), RuntimeError):
            _warn_once(f"{gpu} has failed ({one_line(cause)}), {effect}; see `llm-node doctor`")
        else:
            raise error


@dataclass(frozen=True, kw_only=True)
class _GpuCopy:
    """A copy of the mapped model `source`. For fp16, it `is_rounded`."""

    source: LanguageModel
    model: LanguageModel
    num_streamed: int
    is_rounded: bool


@dataclass
class _GpuSlot:
    copy: _GpuCopy | None = None

    def clear(self) -> None:
        if self.copy is not None:
            self.copy = None
            release_freed_memory()


_kept_slot: ContextVar[_GpuSlot | None] = ContextVar("kept_slot", default=None)


@contextlib.contextmanager
def keeping_model_on_gpu() -> Iterator[None]:
    """In this block or function, each `Inference` leaves its model on the GPU for the next one, until another model needs
    the memory. No model may be changed in it, and nothing else may need the GPU."""
    if _kept_slot.get() is not None:
        yield
        return
    with _kept_slot.set(slot := _GpuSlot()):
        try:
            yield
        finally:
            slot.clear()


@dataclass
class Inference:
    """Runs a mapped model (model/training/initial_model.py) without gradients.

    Args:
        needs_fp32: for losses whose small differences matter. An overflow in fp16 also sets it.
        generates: whether the work generates text, and so needs a key/value cache.
    """

    manifest: Manifest
    model: LanguageModel
    device: InferenceDevice
    needs_fp32: bool = False
    generates: bool = False
    _own_slot: _GpuSlot = field(default_factory=_GpuSlot)

    @property
    def _slot(self) -> _GpuSlot:
        return _kept_slot.get() or self._own_slot

    def run[T](self, work: Callable[[LanguageModel], T], *, num_tokens: int) -> T:
        """Like `stream`, for work with a single result. It gives the GPU's memory back, except in `keeping_model_on_gpu`."""

        def once(model: LanguageModel) -> Iterator[T]:
            result = work(model)
            self._finish()
            yield result

        (result,) = self.stream(once, num_tokens=num_tokens)
        return result

    def run_and_finish_in_fp32(self, work: Callable[[LanguageModel], bool], *, num_tokens: int) -> None:
        """Like `run`. If `work` returns False, it is called again in fp32, for what 16 bits have left undecided."""

        def first(model: LanguageModel) -> Iterator[bool]:
            is_finished = work(model)
            if is_finished:
                self._finish()
            yield is_finished

        (is_finished,) = self.stream(first, num_tokens=num_tokens)
        if not is_finished:
            self.needs_fp32 = True
            self.run(work, num_tokens=num_tokens)

    def _finish(self) -> None:
        """A copy that streams layers is not kept, because the next work may leave room for them."""
        slot = self._slot
        if slot is self._own_slot or (slot.copy is not None and slot.copy.num_streamed):
            slot.copy = None

    def stream[T](self, work: Callable[[LanguageModel], Iterator[T]], *, num_tokens: int) -> Iterator[T]:
        """Like `InferenceDevice.stream`, but the generator `work` gets the model. That stays on the GPU for the next call.

        Args:
            num_tokens: of the largest batch, or of all prompts and generated texts in one cache.
        """

        def on_device(device: torch.device) -> Iterator[T]:
            try:
                yield from self._attempt(work, device, num_tokens)
                return
            except (FloatingPointError, DataError) as error:
                if not isinstance(_unwrap(error), FloatingPointError):
                    raise
            self.needs_fp32 = True
            release_freed_memory()
            yield from self._attempt(work, device, num_tokens)

        return self.device.stream(on_device)

    def _attempt[T](
        self, work: Callable[[LanguageModel], Iterator[T]], device: torch.device, num_tokens: int
    ) -> Iterator[T]:
        precision = self._precision(device)
        check_optional_kernels(self.manifest.model, device, precision.dtype)
        results = work(self.model if is_cpu(device) else self._copy_to(device, precision, num_tokens))
        while True:
            try:
                with torch.no_grad(), precision.autocast(device):  # around `yield`, they would affect the caller
                    result = next(results)
            except StopIteration:
                return
            except Exception:
                self._slot.copy = None
                raise
            yield result

    def _precision(self, device: torch.device) -> Precision:
        if self.needs_fp32 or (is_cpu(device) and self.manifest.num_parameters < MIN_PARAMETERS_FOR_TRIAL):
            return FP32
        has_fp32 = any(matrix.ndim > 1 and matrix.dtype == torch.float32 for matrix in frozen_matrices(self.model))
        return FP32 if has_fp32 else inference_precision(device)

    def _copy_to(self, gpu: torch.device, precision: Precision, num_tokens: int) -> LanguageModel:
        slot = self._slot
        is_rounded = precision.dtype == torch.float16
        if slot.copy is not None and (slot.copy.source is not self.model or slot.copy.is_rounded != is_rounded):
            slot.clear()
        num_streamed = self._layers_to_stream(gpu, precision, num_tokens)
        if slot.copy is not None and num_streamed > slot.copy.num_streamed:
            slot.clear()
        is_resident = not (num_streamed if slot.copy is None else slot.copy.num_streamed)
        replays = self.generates and is_resident and self._can_replay(gpu, precision)
        if slot.copy is None:
            copy = shallow_copy(self.model)
            if is_rounded:
                frozen_dtype = Recipe(device=gpu, precision=precision).frozen_dtype
                place(copy, gpu, num_streamed=num_streamed, frozen_dtype=frozen_dtype)
                copy.layers[-1].register_forward_hook(_raise_on_overflow)
            else:
                place(copy, gpu, num_streamed=num_streamed)
            slot.copy = _GpuCopy(source=self.model, model=copy, num_streamed=num_streamed, is_rounded=is_rounded)
        if isinstance(slot.copy.model, Transformer):
            slot.copy.model.replays_decoding = replays
        return slot.copy.model

    def _can_replay(self, gpu: torch.device, precision: Precision) -> bool:
        if not (isinstance(self.model, Transformer) and has_graphs(gpu)):
            return False
        trial = RecipeTrial.of_run(self.manifest, gpu)
        name = "decoding", trial.model, trial.lora_rank, trial.base_bits, precision
        consequence = f"generating with graphs fails on {gpu} ({{problem}}), so slower code replaces it"
        return not find_problem(name, gpu, functools.partial(trial.check_decoding, precision), consequence=consequence)

    def _layers_to_stream(self, gpu: torch.device, precision: Precision, num_tokens: int) -> int:
        model = self.model
        if self.device.is_shared and self.manifest.stages:  # that peer takes as many stages as fit
            return len(model.layers)
        is_fused = has_fused_attention(gpu, precision.dtype)
        estimate = MemoryEstimate(self.manifest, device=gpu, has_fused_attention=is_fused)
        needed_bytes = functools.partial(estimate.inference_bytes, num_tokens=num_tokens, generates=self.generates)
        free_bytes = free_on(gpu, free_memory_bytes())
        if (copy := self._slot.copy) is not None:
            free_bytes += gpu_bytes(model, copy.num_streamed)
        if self.device.is_shared:  # what the peer already has is unknown here, so it counts twice
            free_bytes -= unconstrained_bytes(replace(estimate, precision=likely_precision(gpu)))
        numbers = range(len(model.layers))
        return bisect.bisect(numbers, False, key=lambda number: needed_bytes(model, num_streamed=number) <= free_bytes)


def _unwrap(error: Exception) -> BaseException | None:
    """A wrapped model raises DataError from the errors of its layers."""
    return error.__cause__ if isinstance(error, DataError) else error


def _raise_on_overflow(layer: object, inputs: object, output: Tensor | tuple[Tensor, ...]) -> None:
    """A graph cannot wait for this, so a `ReplayedReader` checks its own results."""
    hidden = output if isinstance(output, Tensor) else output[0]
    if not is_capturing(hidden.device) and not hidden.isfinite().all():
        raise FloatingPointError

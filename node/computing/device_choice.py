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
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from kernels.checks import find_problem, has_graphs, is_capturing
from kernels.operation import triton_devices
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import FP32, Precision
from model.architectures.streaming import frozen_matrices, gpu_bytes, place, resident_matrices, shallow_copy
from model.architectures.transformer import Transformer
from model.architectures.wrapped.experts import has_experts
from model.hardware.devices import (
    all_devices,
    best_device,
    free_on,
    has_fused_attention,
    is_cpu,
    limit_gpu_memory,
    select_device,
)
from model.hardware.kept_weights import KEPT_WEIGHTS
from model.hardware.memory import free_memory_bytes
from model.hardware.torch_builds import gpu_remedy, may_be_slower_than_cpu, missing_gpu_problem
from model.training.choose_precision import allow_triton, check_optional_kernels, inference_precision, likely_precision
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
_MAX_FRACTION_WITH_KEPT = 0.85
"""The kept weights of other models stay only well within the free memory. Running out would cost far more than an upload."""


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
                KEPT_WEIGHTS.release()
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
    """A copy of a mapped model. For fp16, it `is_rounded`."""

    model: LanguageModel
    num_streamed: int
    is_rounded: bool


@contextlib.contextmanager
def keeping_weights_on_gpu() -> Iterator[None]:
    """In this block or function, frozen weights stay on the GPU for the next model that has them, as long as there is room
    (model/hardware/kept_weights.py). None of them may be changed."""
    is_outermost = not KEPT_WEIGHTS.is_keeping
    with KEPT_WEIGHTS.keeping():
        try:
            yield
        finally:
            if is_outermost:
                release_kept_weights()


def gpu_for_early_upload(name: str) -> torch.device | None:
    """The GPU to which a new run uploads its base, for this `--device`. There is none outside `keeping_weights_on_gpu`, or
    if several GPUs would train."""
    if not KEPT_WEIGHTS.is_keeping:
        return None
    first, *others = all_devices(usable_device(name))
    return None if others or is_cpu(first) else first


def release_kept_weights() -> None:
    """Give the memory of the kept weights back to the system."""
    if KEPT_WEIGHTS.release():
        release_freed_memory()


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
    _copy: _GpuCopy | None = field(default=None, init=False)

    def run[T](self, work: Callable[[LanguageModel], T], *, num_tokens: int) -> T:
        """Like `stream`, for work with a single result. It gives the GPU's memory back, but for kept weights."""

        def once(model: LanguageModel) -> Iterator[T]:
            result = work(model)
            self._copy = None
            yield result

        (result,) = self.stream(once, num_tokens=num_tokens)
        return result

    def run_and_finish_in_fp32(self, work: Callable[[LanguageModel], bool], *, num_tokens: int) -> None:
        """Like `run`. If `work` returns False, it is called again in fp32, for what 16 bits have left undecided."""

        def first(model: LanguageModel) -> Iterator[bool]:
            is_finished = work(model)
            if is_finished:
                self._copy = None
            yield is_finished

        (is_finished,) = self.stream(first, num_tokens=num_tokens)
        if not is_finished:
            self.needs_fp32 = True
            self.run(work, num_tokens=num_tokens)

    def stream[T](self, work: Callable[[LanguageModel], Iterator[T]], *, num_tokens: int) -> Iterator[T]:
        """Like `InferenceDevice.stream`, but the generator `work` gets the model. That stays on the GPU for the next call.
        The work begins again after an overflow in fp16, or if the kept weights of other models have left too little memory.

        Args:
            num_tokens: of the largest batch, or of all prompts and generated texts in one cache.
        """

        def on_device(device: torch.device) -> Iterator[T]:
            try:
                yield from self._attempt(work, device, num_tokens)
                return
            except (FloatingPointError, DataError, RuntimeError) as error:
                if isinstance(_unwrap(error), FloatingPointError):
                    self.needs_fp32 = True
                elif not (is_out_of_memory(error) and KEPT_WEIGHTS.release(keep=frozen_matrices(self.model))):
                    raise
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
                self._copy = None
                raise
            yield result

    def _precision(self, device: torch.device) -> Precision:
        if self.needs_fp32 or (is_cpu(device) and self.manifest.num_parameters < MIN_PARAMETERS_FOR_TRIAL):
            return FP32
        has_fp32 = any(matrix.ndim > 1 and matrix.dtype == torch.float32 for matrix in frozen_matrices(self.model))
        return FP32 if has_fp32 else inference_precision(device)

    def _copy_to(self, gpu: torch.device, precision: Precision, num_tokens: int) -> LanguageModel:
        is_rounded = precision.dtype == torch.float16
        num_streamed = self._make_room(gpu, precision, num_tokens)
        if self._copy and (self._copy.is_rounded != is_rounded or num_streamed > self._copy.num_streamed):
            self._copy = None
            release_freed_memory()
        is_resident = not (self._copy.num_streamed if self._copy else num_streamed)
        replays = self.generates and is_resident and self._can_replay(gpu, precision)
        if self._copy is None:
            copy = shallow_copy(self.model)
            if is_rounded:
                frozen_dtype = Recipe(device=gpu, precision=precision).frozen_dtype
                place(copy, gpu, num_streamed=num_streamed, frozen_dtype=frozen_dtype, kept=KEPT_WEIGHTS)
                copy.layers[-1].register_forward_hook(_raise_on_overflow)
            else:
                place(copy, gpu, num_streamed=num_streamed, kept=KEPT_WEIGHTS)
            self._copy = _GpuCopy(model=copy, num_streamed=num_streamed, is_rounded=is_rounded)
        self._copy.model.replays_decoding = replays
        return self._copy.model

    def _can_replay(self, gpu: torch.device, precision: Precision) -> bool:
        if not has_graphs(gpu):
            return False
        if not self.device.is_shared and any(map(has_experts, self.model.modules())):
            allow_triton(gpu, is_training=False)  # without its kernel, each layer of experts waits for the GPU
        trial = RecipeTrial.of_run(self.manifest, gpu)
        name = "decoding", trial.model, trial.lora_rank, trial.base_bits, precision, gpu in triton_devices
        consequence = f"generating with graphs fails on {gpu} ({{problem}}), so slower code replaces it"
        if not isinstance(self.model, Transformer):  # some wrapped models always wait for the GPU
            consequence = ""
        return not find_problem(name, gpu, functools.partial(trial.check_decoding, precision), consequence=consequence)

    def _make_room(self, gpu: torch.device, precision: Precision, num_tokens: int) -> int:
        """Release the kept weights that are in the way, and return the number of layers to stream."""
        model = self.model
        if self.device.is_shared and self.manifest.stages:  # that peer takes as many stages as fit
            return len(model.layers)
        is_fused = has_fused_attention(gpu, precision.dtype)
        estimate = MemoryEstimate(self.manifest, device=gpu, has_fused_attention=is_fused)
        needed_bytes = functools.partial(estimate.inference_bytes, num_tokens=num_tokens, generates=self.generates)
        free_bytes = free_on(gpu, free_memory_bytes())
        kept_bytes = KEPT_WEIGHTS.size_bytes(gpu)
        other_models_bytes = KEPT_WEIGHTS.size_bytes(gpu, without=frozen_matrices(model))
        if self._copy is not None:  # its kept weights have been counted
            free_bytes += gpu_bytes(model, self._copy.num_streamed) - (kept_bytes - other_models_bytes)
        if self.device.is_shared:  # what the peer already has is unknown here, so it counts twice
            free_bytes -= unconstrained_bytes(replace(estimate, precision=likely_precision(gpu)))
        numbers = range(len(model.layers))
        num_streamed = bisect.bisect(
            numbers, False, key=lambda number: needed_bytes(model, num_streamed=number) <= free_bytes
        )
        if needed_bytes(model, num_streamed=0) + other_models_bytes > _MAX_FRACTION_WITH_KEPT * free_bytes:
            KEPT_WEIGHTS.release(keep=resident_matrices(model, num_streamed))
        return num_streamed


def _unwrap(error: Exception) -> BaseException | None:
    """A wrapped model raises DataError from the errors of its layers."""
    return error.__cause__ if isinstance(error, DataError) else error


def _raise_on_overflow(layer: object, inputs: object, output: Tensor | tuple[Tensor, ...]) -> None:
    """A graph cannot wait for this, so a `ReplayedReader` checks its own results."""
    hidden = output if isinstance(output, Tensor) else output[0]
    if not is_capturing(hidden.device) and not hidden.isfinite().all():
        raise FloatingPointError

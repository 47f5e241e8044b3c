"""Chooses the precision by measuring it on the device, and makes sure that its gradients are correct.

A single matmul first shows which precisions are worth timing (model/training/recipe_trial.py). They are timed without
compiling. Only a long run also times int8 in compiled layers, where rounding its inputs costs little.
If a recipe gives wrong results, a safer one is tried: without int8, then in fp32.
Optional kernels of other packages are checked first, so that a wrong one does not cost a fast precision.
"""

import functools
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import torch

from model.architectures.layers import packed_attention
from model.architectures.layers.precision import DTYPES, FP32, Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.optional_kernels import OptionalKernel, has_kernels, missing_packages
from model.architectures.wrapped.wrapped_model import optional_kernels
from model.hardware.devices import has_bf16, is_cpu
from model.hardware.torch_builds import gpu_remedy
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.errors import UserError, is_out_of_memory, one_line
from protocol.helpers.install_hints import install_command
from protocol.run.manifest import ModelSpec, TransformersSpec

logger = logging.getLogger(__name__)

MIN_SPEEDUP = 1.05
"""A less precise candidate must be this much faster."""
CLEAR_SPEEDUP = 1.5
"""A GPU prefers bf16, which needs no loss scaling, and then fp16, which needs less memory than fp32. Another dtype
must multiply this much faster."""
MIN_COMPILED_S = 300.0
"""Compiling takes about a minute. If it saves a fifth of each step, it breaks even after this much training."""
MIN_COMPILED_TIMING_S = 3600.0
"""Timing two compiled layers takes about two minutes. This much training repays that if the faster one saves 3 %."""
_KERNEL_CHECK_TOKENS = 160
"""Linear attention works on chunks of 64 tokens, so this has two full chunks and a partial one."""


class PrecisionChoice(NamedTuple):
    """The fastest precision without compiling, and with it; None if the layers are not to be compiled."""

    eager: Precision
    compiled: Precision | None = None


def choose_precision(trial: RecipeTrial, requested: str, *, left_s: Callable[[float], float] | None) -> PrecisionChoice:
    """Choose by speeds that are measured once per process.

    Args:
        requested: auto, or the owner's choice: fp32, bf16, fp16 or int8.
        left_s: how long the run would still take if this device made so many tokens per second; None forbids compiling.
    """
    precisions = candidates(trial, requested)
    if len(precisions) == 1 and left_s is None:
        return PrecisionChoice(precisions[0])
    speeds = measured_speeds(trial, *precisions)
    best = _fastest(speeds)
    training_s = 0.0 if left_s is None else left_s(speeds[best] / trial.model.num_active_parameters)
    if training_s < MIN_COMPILED_S:
        return PrecisionChoice(best)
    last = precisions[-1]
    if training_s < MIN_COMPILED_TIMING_S or not last.int8 or requested == "int8":
        return PrecisionChoice(best, best)
    return PrecisionChoice(best, _fastest(measured_speeds(trial, Precision(last.dtype), last, compiles=True)))


def _fastest(speeds: dict[Precision, float]) -> Precision:
    """`speeds` begins with the most precise one."""
    return functools.reduce(lambda best, other: other if speeds[other] > MIN_SPEEDUP * speeds[best] else best, speeds)


@functools.cache
def inference_precision(device: torch.device) -> Precision:
    """The dtype that training would choose. The trial has a small layer, because a peer may be using most of the GPU."""
    trial = RecipeTrial(device=device, model=PRESETS["25m"], sequence_tokens=128)
    fastest = Precision(_fast_dtypes(trial)[-1])
    return FP32 if fastest == FP32 or trial.check(Recipe(device=device, precision=fastest)).problem else fastest


def likely_precision(device: torch.device | str, requested: str = "auto") -> Precision:
    """The precision to plan memory for, before any is measured. int8 would need less."""
    if requested in DTYPES:
        return Precision(DTYPES[requested])
    return FP32 if is_cpu(device) else Precision(torch.bfloat16 if has_bf16(device) else torch.float16)


def candidates(trial: RecipeTrial, requested: str = "auto") -> list[Precision]:
    """The precisions that are worth a trial, the most precise one first."""
    if requested in DTYPES:
        return [Precision(DTYPES[requested])]
    floats = [*map(Precision, _fast_dtypes(trial))]
    if trial.base_bits == 4:  # see `AdaptedLinear.forward`
        return floats
    with_int8 = [replace(mode, int8=True) for mode in floats]
    if requested == "int8":
        return with_int8
    return floats + [mode for mode in with_int8 if _matmul_s(trial, torch.int8) < _matmul_s(trial, mode.dtype)]


def _fast_dtypes(trial: RecipeTrial) -> list[torch.dtype]:
    """The float dtypes that are worth a trial. The one with the fastest matmul is last."""
    matmul_s = functools.partial(_matmul_s, trial)
    if is_cpu(trial.device):
        return [torch.float32, *[torch.bfloat16] * (matmul_s(torch.bfloat16) < matmul_s(torch.float32))]
    preferred = [*[torch.bfloat16] * has_bf16(trial.device), torch.float16, torch.float32]
    min_s = min(map(matmul_s, preferred))
    return [next(dtype for dtype in preferred if matmul_s(dtype) <= CLEAR_SPEEDUP * min_s)]


def checked_recipe(trial: RecipeTrial, choice: PrecisionChoice, plan: Callable[[Precision], Recipe]) -> Recipe:
    """The fastest recipe whose results are correct. Each is checked once per process, and gets a warning if it is wrong.

    Args:
        plan: gives the recipe for a precision and the memory that is free now.

    Raises:
        UserError: the device computes wrong results even in fp32.
    """

    def problem(recipe: Recipe) -> str:
        optimizations = replace(recipe.optimizations, quantized_state=False)  # kernels/blockwise.py checks that
        mode = Recipe(device=trial.device, precision=recipe.precision, compiles_layers=recipe.compiles_layers)
        return _problem(trial, replace(mode, optimizations=optimizations))

    def first_correct(fastest: Precision) -> Recipe:
        for precision in (fastest, Precision(fastest.dtype), FP32):
            check_optional_kernels(trial.model, trial.device, precision.dtype)
            recipe = plan(precision)
            if not problem(recipe):
                recipe = plan(precision)  # the check may have loaded libraries, which leave less memory
            if not problem(recipe):
                return recipe
        raise cannot_train(trial.device, problem(recipe))

    if choice.compiled and not problem(compiled := replace(first_correct(choice.compiled), compiles_layers=True)):
        return compiled
    return first_correct(choice.eager)


@functools.cache
def check_optional_kernels(model: ModelSpec | TransformersSpec, device: torch.device, dtype: torch.dtype) -> None:
    """Before a GPU computes in 16 bits, tell its owner which packages would speed up the model, and check the installed ones.
    If their results are wrong, this process does not use them."""
    if isinstance(model, ModelSpec) or not has_kernels(device) or dtype == torch.float32:
        return
    kernels = optional_kernels(model)
    if missing := missing_packages(kernels):
        logger.warning(
            "This model is much faster on a GPU with the kernels of %s; install them with: %s",
            *(" and ".join(missing), " && ".join(install_command(package, extra="") for package in missing)),
        )
    if not (installed := sorted({kernel.package for kernel in kernels if kernel.is_installed})):
        return
    trial = RecipeTrial(device=device, model=model, sequence_tokens=_KERNEL_CHECK_TOKENS)
    if not OptionalKernel.are_allowed or not (problem := _training_or_generation_problem(trial, Precision(dtype))):
        return
    OptionalKernel.are_allowed = False
    if _training_or_generation_problem(trial, Precision(dtype)):  # the dtype is the cause, which is reported later
        OptionalKernel.are_allowed = True
        return
    logger.warning(
        "%s fails with the kernels of %s (%s), so slower ones are used; update these packages",
        *(device, " and ".join(installed), problem),
    )


def _training_or_generation_problem(trial: RecipeTrial, precision: Precision) -> str:
    try:
        problem = trial.check(Recipe(device=trial.device, precision=precision)).problem
        return problem or trial.check_generation(precision).problem
    except Exception as error:  # the code of other packages can raise anything
        if is_out_of_memory(error):
            raise
        return one_line(error.__cause__ or error)


def cannot_train(device: torch.device, reason: str) -> UserError:
    """The error for a device that fails even in fp32."""
    return UserError(f"{device} cannot train ({reason}); {gpu_remedy(device)}, or join with another --device")


@functools.cache
def measured_speeds(trial: RecipeTrial, *precisions: Precision, compiles: bool = False) -> dict[Precision, float]:
    """See `RecipeTrial.speeds`."""
    return trial.speeds(precisions, compiles=compiles)


@functools.cache
def _matmul_s(trial: RecipeTrial, dtype: torch.dtype) -> float:
    return trial.matmul_s(dtype)


@functools.cache
def _problem(trial: RecipeTrial, recipe: Recipe) -> str:
    if recipe == PLAIN_RECIPE and not (trial.lora_rank or trial.is_packed):  # it would be compared with itself
        return ""
    found = trial.check(recipe)
    has_failed = found.problem and not found.has_compiling_failed
    if has_failed and packed_attention.is_to_blame(recipe.precision.dtype, lambda: not trial.check(recipe).problem):
        return ""
    if has_failed and (recipe.precision != FP32 or recipe.compiles_layers):
        logger.warning(
            "%s fails in %s (%s), so that mode is not used; please send us the output of `llm-node doctor --report`",
            *(trial.device, recipe.mode, found.problem),
        )
    return found.problem

"""Chooses the precision by measuring it on the device, and makes sure that its gradients are correct.

A single matmul first shows which precisions are worth timing (model/training/recipe_trial.py). They are timed without
compiling, so at most one is compiled. If a recipe gives wrong results, a safer one is tried: without int8, then in fp32.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import torch

from model.architectures.layers.precision import DTYPES, FP32, Precision
from model.architectures.presets import PRESETS
from model.hardware.devices import has_bf16, is_cpu
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.errors import UserError

logger = logging.getLogger(__name__)

MIN_SPEEDUP = 1.05
"""A less precise candidate must be this much faster."""
CLEAR_SPEEDUP = 1.5
"""A GPU prefers bf16, which needs no loss scaling, and then fp16, which needs less memory than fp32. Another dtype
must multiply this much faster. So must int8 in compiled layers, where rounding its inputs costs little."""
MIN_COMPILED_S = 300.0
"""Compiling takes about a minute (docs/log.md). If it saves a fifth of each step, it breaks even after this much training."""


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
    best = functools.reduce(lambda best, other: other if speeds[other] > MIN_SPEEDUP * speeds[best] else best, speeds)
    if left_s is None or left_s(speeds[best] / trial.model.num_parameters) < MIN_COMPILED_S:
        return PrecisionChoice(best)
    last = precisions[-1]
    gains_from_int8 = last.int8 and CLEAR_SPEEDUP * _matmul_s(trial, torch.int8) < _matmul_s(trial, last.dtype)
    return PrecisionChoice(best, last if gains_from_int8 else best)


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
            recipe = plan(precision)
            if not problem(recipe):
                recipe = plan(precision)  # the check may have loaded libraries, which leave less memory
            if not problem(recipe):
                return recipe
        raise cannot_train(trial.device, problem(recipe))

    if choice.compiled and not problem(compiled := replace(first_correct(choice.compiled), compiles_layers=True)):
        return compiled
    return first_correct(choice.eager)


def cannot_train(device: torch.device, reason: str) -> UserError:
    """The error for a device that fails even in fp32."""
    return UserError(
        f"{device} cannot train ({reason}); update its driver, install a torch build for this device, or join with "
        "another --device"
    )


@functools.cache
def measured_speeds(trial: RecipeTrial, *precisions: Precision) -> dict[Precision, float]:
    """See `RecipeTrial.speeds`."""
    return trial.speeds(precisions)


@functools.cache
def _matmul_s(trial: RecipeTrial, dtype: torch.dtype) -> float:
    return trial.matmul_s(dtype)


@functools.cache
def _problem(trial: RecipeTrial, recipe: Recipe) -> str:
    if recipe == PLAIN_RECIPE and not (trial.lora_rank or trial.is_packed):  # it would be compared with itself
        return ""
    found = trial.check(recipe)
    if found.problem and not found.has_compiling_failed and (recipe.precision != FP32 or recipe.compiles_layers):
        logger.warning(
            "%s fails in %s (%s), so that mode is not used; please send us the output of `llm-node doctor --report`",
            *(trial.device, recipe.mode, found.problem),
        )
    return found.problem

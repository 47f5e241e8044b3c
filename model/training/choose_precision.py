"""Chooses the precision by measuring it on the device, and makes sure that its gradients are correct.

A single matmul first shows which precisions are worth timing (model/training/recipe_trial.py). If a recipe gives wrong results, a
safer one is tried: without int8, then in fp32. Single kernels have their own checks, so that a wrong one does not cost a fast
precision. Graphs and compiled layers are checked last. kernels/checks.py runs all these checks, and stores their results.
"""

import functools
import importlib.util
import logging
import threading
from collections.abc import Callable
from dataclasses import replace

import torch

from kernels import int8
from kernels.adamw import adamw
from kernels.checks import failed_checks, find_problem, has_graphs
from kernels.operation import triton_devices
from model.architectures.layers.precision import DTYPES, FP32, Precision
from model.architectures.presets import PRESETS
from model.architectures.wrapped.optional_kernels import OptionalKernel, has_kernels, missing_packages
from model.architectures.wrapped.wrapped_model import WrappedModel, optional_kernels
from model.hardware.devices import has_bf16, is_cpu
from model.hardware.torch_builds import compile_remedy, gpu_remedy
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.errors import UserError
from protocol.helpers.install_hints import install_command
from protocol.helpers.private_folders import use_private_compile_cache
from protocol.run.manifest import ModelSpec, TransformersSpec

logger = logging.getLogger(__name__)

MIN_SPEEDUP = 1.05
"""A less precise candidate must be this much faster."""
CLEAR_SPEEDUP = 1.5
"""A GPU prefers bf16, which needs no loss scaling, and then fp16, which needs less memory than fp32. Another dtype
must multiply this much faster."""
MIN_COMPILED_S = 600.0
"""Compiling and its check take up to two minutes. If it saves a fifth of each step, it breaks even after this much training."""
MIN_INT8_WIDTH = 2048
"""In narrower layers, quantizing the inputs costs a GPU more than int8 saves. Its trial would still compile for seconds."""
_REPORT = "please send us the output of `llm-node doctor --report`"
_KERNEL_CHECK_TOKENS = 160
"""Linear attention works on chunks of 64 tokens, so this has two full chunks and a partial one."""


_is_triton_refused = threading.Event()


def refuse_triton() -> None:
    """Let `allow_triton` do nothing in this process, because the user wants no compiling."""
    _is_triton_refused.set()


def allow_triton(device: torch.device, *, is_training: bool = True) -> None:
    """Let this process use the kernels of kernels/gpu on a device, if Triton can compile for it. Otherwise this warns.

    Args:
        is_training: whether the warning may advise an option of `train` and `join`.
    """

    def check() -> str:
        example = adamw.example(torch.empty(0), 1e-8)
        return "" if adamw.error(adamw.versions[0], example, device) < 0.01 else "its results are wrong"

    if device.type in ("cuda", "xpu") and not _is_triton_refused.is_set() and importlib.util.find_spec("triton"):
        use_private_compile_cache()
        remedy = compile_remedy(device) if is_training else "see `llm-node doctor`"
        consequence = f"compiling failed ({{problem}}), so the GPU is slower; {remedy}"
        if not find_problem("Triton", device, check, consequence=consequence):
            triton_devices.add(device)


def choose_precision(trial: RecipeTrial, requested: str) -> Precision:
    """Choose by speeds that are measured once per process.

    Args:
        requested: auto, or the owner's choice: fp32, bf16, fp16 or int8.
    """
    precisions = candidates(trial, requested)
    return precisions[0] if len(precisions) == 1 else _fastest(measured_speeds(trial, *precisions))


def pays_to_compile(trial: RecipeTrial, precision: Precision, *, left_s: Callable[[float], float]) -> bool:
    """Whether the layers are to be compiled. `left_s` says how long the run would take at so many tokens per second."""
    if isinstance(trial.model, ModelSpec) or not WrappedModel(trial.model).is_compilable:
        return False
    return left_s(measured_speeds(trial, precision)[precision] / trial.model.num_active_parameters) >= MIN_COMPILED_S


def late_compiling(trial: RecipeTrial, recipe: Recipe) -> Callable[[], bool] | None:
    """The argument `may_compile` of `Passes`. Compiled code calls FlashAttention itself, so that must not have failed."""

    def passes_check() -> bool:
        has_failed = any("FlashAttention" in repr(name) for name in failed_checks(recipe.device))
        if has_failed or recipe_problem(trial, recipe):
            return False
        return not (recipe.replays and replay_problem(trial, recipe, compiles_layers=True))

    return passes_check if recipe.compiles_layers else None


def _fastest(speeds: dict[Precision, float]) -> Precision:
    """`speeds` begins with the most precise one."""
    return functools.reduce(lambda best, other: other if speeds[other] > MIN_SPEEDUP * speeds[best] else best, speeds)


@functools.cache
def inference_precision(device: torch.device) -> Precision:
    """The dtype that training would choose. The trial has a small layer, because a peer may be using most of the GPU."""
    trial = RecipeTrial(device=device, model=PRESETS["25m"], sequence_tokens=128)
    fastest = Precision(_fast_dtypes(trial)[-1])
    return FP32 if fastest == FP32 or recipe_problem(trial, Recipe(device=device, precision=fastest)) else fastest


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
    is_narrow = requested != "int8" and not is_cpu(trial.device) and trial.model.hidden_size < MIN_INT8_WIDTH
    if trial.base_bits == 4 or is_narrow or not int8.is_supported(trial.device):  # see `use_int8`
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


def checked_recipe(trial: RecipeTrial, fastest: Precision, plan: Callable[[Precision], Recipe]) -> Recipe:
    """The fastest recipe whose results are correct. Each is checked once per process, and gets a warning if it is wrong.

    Args:
        plan: gives the recipe for a precision and the memory that is free now.

    Raises:
        UserError: the device computes wrong results even in fp32.
    """
    for precision in (fastest, Precision(fastest.dtype), FP32):
        check_optional_kernels(trial.model, trial.device, precision.dtype)
        recipe = plan(precision)
        if not recipe_problem(trial, recipe):
            recipe = plan(precision)  # the check may have loaded libraries, which leave less memory
        if not recipe_problem(trial, recipe):
            return replace(recipe, uses_triton=trial.device in triton_devices)
    raise cannot_train(trial.device, recipe_problem(trial, recipe))


def recipe_problem(trial: RecipeTrial, recipe: Recipe) -> str:
    """Why the gradients of a recipe are wrong; empty if they are right."""
    optimizations = replace(recipe.optimizations, quantized_state=False)  # kernels/blockwise.py checks that
    mode = replace(_without_sizes(recipe), optimizations=optimizations, compiles_layers=recipe.compiles_layers)
    if mode == PLAIN_RECIPE and not (trial.lora_rank or trial.is_packed):  # it would be compared with itself
        return ""

    def check() -> str:
        found = trial.check(mode)
        if found.problem and not found.has_compiling_failed and (mode.precision != FP32 or mode.compiles_layers):
            logger.warning(
                "%s fails in %s (%s), so that mode is not used; %s", trial.device, mode.mode, found.problem, _REPORT
            )
        return found.problem

    return find_problem(("gradient", _kernels_of(trial), mode), trial.device, check)


def replay_problem(trial: RecipeTrial, recipe: Recipe, *, compiles_layers: bool = False) -> str:
    """Why the steps of a recipe cannot be replayed as graphs; empty if they can. Some wrapped models always wait for the GPU,
    so only our decoder gets a warning."""
    if not has_graphs(trial.device) or recipe.optimizations.num_streamed_layers or recipe.is_sharded:
        return "they do not suit this device or this use of its memory"
    mode = replace(_without_sizes(recipe), compiles_layers=compiles_layers)
    consequence = f"graphs fail on {trial.device} ({{problem}}), so training is slower; {_REPORT}"
    return find_problem(
        ("graphs", _kernels_of(trial), mode),
        trial.device,
        lambda: trial.check_replay(mode).problem,
        consequence=consequence if isinstance(trial.model, ModelSpec) else "",
    )


def _without_sizes(recipe: Recipe) -> Recipe:
    return Recipe(device=recipe.device, precision=recipe.precision, optimizations=recipe.optimizations)


def _kernels_of(trial: RecipeTrial) -> object:
    """All that decides which kernels a check runs."""
    return replace(trial, step_tokens=0), trial.device in triton_devices, OptionalKernel.are_allowed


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
    trial = RecipeTrial(device=device, model=model, sequence_tokens=_KERNEL_CHECK_TOKENS, is_packed=True)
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
    def check() -> str:
        return (
            trial.check(Recipe(device=trial.device, precision=precision)).problem
            or trial.check_generation(precision).problem
        )

    return find_problem(("optional kernels", _kernels_of(trial), precision), trial.device, check)


def cannot_train(device: torch.device, reason: str) -> UserError:
    """The error for a device that fails even in fp32."""
    return UserError(f"{device} cannot train ({reason}); {gpu_remedy(device)}, or join with another --device")


@functools.cache
def measured_speeds(trial: RecipeTrial, *precisions: Precision) -> dict[Precision, float]:
    """See `RecipeTrial.speeds`."""
    return trial.speeds(precisions)


@functools.cache
def _matmul_s(trial: RecipeTrial, dtype: torch.dtype) -> float:
    return trial.matmul_s(dtype)

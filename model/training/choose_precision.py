"""Chooses the precision by measuring it on the device, and makes sure that its gradients are right.

A single matrix product first shows which precisions are worth a trial (model/training/layer_trial.py). If a mode
gives wrong results, the next safer one is tried: first without compiling, then without int8, then in fp32.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator

import torch

from model.architectures.layers.precision import DTYPES, FP32, Precision
from model.hardware.devices import has_bf16, is_cpu
from model.training.layer_trial import ComputeMode, LayerTrial, TrialResult
from protocol.errors import UserError
from protocol.run.manifest import ModelSpec, TransformersSpec

logger = logging.getLogger(__name__)

LEAST_GAIN = 1.05
"""A less precise candidate must be this much faster."""
CLEAR_GAIN = 1.5
"""A GPU prefers bf16, which needs no loss scaling, and then fp16, which needs less memory than fp32. Another dtype
must multiply this much faster."""


@functools.cache
def choose_precision(
    shape: ModelSpec | TransformersSpec, device: torch.device, *, wanted: str, compiles: bool, sequence_tokens: int
) -> ComputeMode:
    """The fastest mode whose results are right. It is measured once per process.

    Args:
        wanted: auto, or the owner's choice: fp32, bf16, fp16 or int8.
        compiles: whether the layers may be compiled.

    Raises:
        UserError: the device computes wrong results even in fp32.
    """
    trial = LayerTrial(shape, device, sequence_tokens=sequence_tokens)
    precisions = candidates(trial, wanted)
    if is_cpu(device) and precisions == [FP32] and not compiles:  # it would be compared with itself
        return ComputeMode(FP32)
    best, _ = fastest_correct(trial, precisions, compiles=compiles)
    if compiles:
        torch.compiler.reset()  # after a second shape, torch would generate slower code for all shapes
    return best


def likely_precision(device: torch.device | str, wanted: str = "auto") -> Precision:
    """The precision to plan memory for, before any is measured. int8 would need less."""
    if wanted in DTYPES:
        return Precision(DTYPES[wanted])
    return FP32 if is_cpu(device) else Precision(torch.bfloat16 if has_bf16(device) else torch.float16)


def candidates(trial: LayerTrial, wanted: str = "auto") -> list[Precision]:
    """The precisions that are worth a trial, the most precise one first."""
    if wanted in DTYPES:
        return [Precision(DTYPES[wanted])]
    product_s = functools.cache(trial.product_s)
    if is_cpu(trial.device):
        dtypes = [torch.float32, *[torch.bfloat16] * (product_s(torch.bfloat16) < product_s(torch.float32))]
    else:
        preferred = [*[torch.bfloat16] * has_bf16(trial.device), torch.float16, torch.float32]
        least_s = min(map(product_s, preferred))
        dtypes = [next(dtype for dtype in preferred if product_s(dtype) <= CLEAR_GAIN * least_s)]
    if wanted == "int8":
        return [Precision(dtype, int8=True) for dtype in dtypes]
    with_int8 = [Precision(dtype, int8=True) for dtype in dtypes if product_s(torch.int8) < product_s(dtype)]
    return [*map(Precision, dtypes), *with_int8]


def fastest_correct(trial: LayerTrial, precisions: list[Precision], *, compiles: bool) -> tuple[ComputeMode, float]:
    """The fastest mode whose results are right, and its tokens per second. Each wrong one gets a warning.

    Raises:
        UserError: all are wrong.
    """

    @functools.cache
    def verdict(mode: ComputeMode) -> TrialResult:
        found = trial.check(mode)
        is_reported_elsewhere = mode == ComputeMode(FP32) or (mode.compiles and trial.has_compiling_failed)
        if found.problem and not is_reported_elsewhere:
            logger.warning(
                "%s fails in %s (%s), so that mode is not used; please send us the output of `llm-node doctor --report`",
                *(trial.device, mode, found.problem),
            )
        return found

    def first_correct(precision: Precision) -> ComputeMode:
        for mode in _with_fallbacks(precision, compiles=compiles):
            if not (mode.compiles and trial.has_compiling_failed) and not verdict(mode).problem:
                return mode
        raise cannot_train(trial.device, verdict(ComputeMode(FP32)).problem)

    right = [*map(first_correct, precisions)]
    if trial.has_compiling_failed:  # perhaps only for a later precision
        right = [*map(first_correct, precisions)]
    speeds = trial.tokens_per_s([*dict.fromkeys(right)])
    best = functools.reduce(lambda best, other: other if speeds[other] > LEAST_GAIN * speeds[best] else best, speeds)
    return best, speeds[best]


def cannot_train(device: torch.device, reason: str) -> UserError:
    """The error for a device that fails even in fp32."""
    return UserError(
        f"{device} cannot train ({reason}); update its driver, install a torch build for this device, or join with "
        "another --device"
    )


def _with_fallbacks(precision: Precision, *, compiles: bool) -> Iterator[ComputeMode]:
    for each in dict.fromkeys((precision, Precision(precision.dtype), FP32)):
        if compiles:
            yield ComputeMode(each, compiles=True)
        yield ComputeMode(each)

"""Trains one layer for a moment, to find out whether a device really works and how fast it is."""

from dataclasses import replace
from typing import NamedTuple

import torch

from model.architectures.initial_weights import initialise
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.hardware.devices import is_cpu, num_cores, select_device
from model.training.choose_precision import candidates, cannot_train, checked_recipe, choose_precision, measured_speeds
from model.training.flat_parameters import FlatParameters
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.errors import OutOfMemoryError, is_out_of_memory, one_line
from protocol.run.manifest import Manifest

FLOPS_PER_WEIGHT = 6
"""Operations per weight and token in a forward and a backward pass (Kaplan et al. 2020, section 2.1)."""
TRIAL_PRESET, TRIAL_SEQUENCE_TOKENS = "100m", 512


class Speed(NamedTuple):
    """The operations per second with which a device trains, and its fastest precision."""

    flops: float
    precision: Precision


def standard_trial(device: torch.device) -> RecipeTrial:
    """The trial with which devices are compared."""
    select_device(device)
    return RecipeTrial(
        device=device, model=PRESETS[TRIAL_PRESET], sequence_tokens=TRIAL_SEQUENCE_TOKENS, is_packed=True
    )


def measure_speed(device: torch.device, manifest: Manifest | None = None) -> Speed:
    """The speed of our decoder. For a CPU, it is that of one core times the number of cores.

    Args:
        manifest: a CPU measures a layer of this run, because narrow layers reach far fewer operations per second. A GPU
            takes the standard trial, because it would train narrow layers with larger batches than a trial has.

    Raises:
        OutOfMemoryError: the device's memory is in use.
        UserError: the device fails, or its results are wrong.
    """
    try:
        trial = standard_trial(device)
        if manifest and is_cpu(device):
            trial = replace(trial, model=manifest.model, sequence_tokens=manifest.inner.sequence_tokens)
        if is_cpu(device) and not _cpu_learns():
            raise cannot_train(device, "it computes wrong results")
        choice = choose_precision(trial, "auto")
        precision = checked_recipe(trial, choice, lambda mode: Recipe(device=device, precision=mode)).precision
        speed = measured_speeds(trial, *dict.fromkeys([*candidates(trial), precision]))[precision]
    except (RuntimeError, AssertionError, MemoryError) as error:
        if is_out_of_memory(error):
            raise OutOfMemoryError(f"{device} has no free memory for a test; close the programs that use it") from None
        raise cannot_train(device, one_line(error)) from None
    return Speed(FLOPS_PER_WEIGHT * speed * (num_cores() if is_cpu(device) else 1), precision)


def _cpu_learns() -> bool:
    """Whether a short step lowers the loss. The CPU in fp32 is the reference of all other checks, so it has none itself."""
    model = Transformer(PRESETS["1m"])
    initialise(model, 0)
    flat = FlatParameters(model)
    gradient = flat.new_gradient()
    tokens = torch.arange(65)[None]
    torch.autograd.backward(loss := model.loss(tokens))
    flat.theta.sub_(0.02 * gradient / gradient.norm())
    return bool(model.loss(tokens) < loss)

"""Trains one layer for a moment, to find out whether a device really works and how fast it is."""

from typing import NamedTuple

import torch

from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.hardware.devices import empty_cache, is_cpu, num_cores, select_device
from model.training.choose_precision import candidates, cannot_train, fastest_correct
from model.training.layer_trial import LayerTrial
from protocol.errors import OutOfMemoryError, is_out_of_memory, one_line
from protocol.run.manifest import Manifest

FLOPS_PER_WEIGHT = 6
"""Operations per weight and token in a forward and a backward pass (Kaplan et al. 2020, section 2.1)."""
TRIAL_PRESET, TRIAL_SEQUENCE_TOKENS = "100m", 512


class Speed(NamedTuple):
    """The operations per second with which a device trains, and its fastest precision."""

    flops: float
    precision: Precision


def standard_trial(device: torch.device) -> LayerTrial:
    """The trial with which devices are compared."""
    select_device(device)
    return LayerTrial(PRESETS[TRIAL_PRESET], device, sequence_tokens=TRIAL_SEQUENCE_TOKENS)


def _trial_of_run(device: torch.device, manifest: Manifest) -> LayerTrial:
    select_device(device)
    return LayerTrial(manifest.model, device, sequence_tokens=manifest.inner.sequence_tokens)


def measure_speed(device: torch.device, manifest: Manifest | None = None) -> Speed:
    """The speed without compiling. For a CPU, it is that of one core times the number of cores.

    Args:
        manifest: a CPU measures a layer of this run, because narrow layers reach far fewer operations per second. A GPU
            takes the standard trial, because it would train narrow layers with larger batches than a trial has.

    Raises:
        OutOfMemoryError: the device's memory is in use.
        UserError: the device fails, or its results are wrong.
    """
    try:
        trial = _trial_of_run(device, manifest) if manifest and is_cpu(device) else standard_trial(device)
        mode, tokens_per_s = fastest_correct(trial, candidates(trial), compiles=False)
    except (RuntimeError, AssertionError, MemoryError) as error:
        if is_out_of_memory(error):
            raise OutOfMemoryError(f"{device} has no free memory for a test; close the programs that use it") from None
        raise cannot_train(device, one_line(error)) from None
    flops = FLOPS_PER_WEIGHT * trial.shape.num_parameters * tokens_per_s * (num_cores() if is_cpu(device) else 1)
    del trial
    empty_cache(device)
    return Speed(flops, mode.precision)

"""Chooses how this machine trains: micro-batch size, dtypes, activation checkpointing and compiling."""

import functools
import logging
from dataclasses import replace
from pathlib import Path

import torch

from kernels.compiled import Compiler
from node.machine.devices import all_devices
from node.machine.memory import has_memory_to_compile
from node.peer.options import PeerOptions
from node.training.dtypes import possible_dtypes
from node.training.memory_estimate import MemoryEstimate
from node.training.recipe import Recipe
from node.training.step_size import largest_step_sequences
from protocol.errors import UserError

logger = logging.getLogger(__name__)


def choose_recipe(options: PeerOptions, estimate: MemoryEstimate, *, stage: int | None, folder: Path | None) -> Recipe:
    """Choose a recipe from the owner's options and the free memory, and configure torch for it.

    Call this on the compute thread, because some of torch's settings hold per thread.

    Args:
        stage: the stage to train; None for the whole model.
        folder: the run's folder, for compiled code; None compiles nothing.

    Raises:
        UserError: the owner's micro-batch size does not fit into memory.
    """
    device = all_devices(options.device)[0]
    estimate = replace(estimate, device=device)
    torch.set_num_threads(estimate.num_threads)
    if device.type == "cuda":
        torch.cuda.set_device(device)  # torch chooses some of its kernels for the current GPU
        torch.set_float32_matmul_precision("high")  # many times faster, and precise enough for gradients
    saves_memory = options.saves_memory
    if not saves_memory and not estimate.fits(stage):
        saves_memory = True
        logger.warning("there is little free memory, so this peer saves some and trains more slowly")
    size = _micro_batch_size(options, estimate, stage=stage, saves_memory=saves_memory)
    dtypes = possible_dtypes(device, options.precision)
    if not replace(estimate, precision=dtypes[-1]).fits(stage, micro_batch_size=size, saves_memory=saves_memory):
        dtypes = dtypes[:1]
    compiler = None
    # The ranks of a cluster wait for each other, and only rank 0 has a folder for compiled code.
    # On MPS, torch crashes if a second thread compiles.
    if options.compiles and folder and not options.cluster and device.type != "mps":
        has_memory = functools.partial(has_memory_to_compile, limit_bytes=options.memory_bytes)
        compiler = Compiler(folder / "compiled", has_memory)
    return Recipe(
        device=device,
        dtypes=dtypes,
        micro_batch_size=size,
        saves_memory=saves_memory,
        keeps_ema=estimate.ema_bytes() > 0,
        noise=options.noise,
        compiler=compiler,
    )


def _micro_batch_size(options: PeerOptions, estimate: MemoryEstimate, *, stage: int | None, saves_memory: bool) -> int:
    if options.noise:
        return 1  # the gradient of each sequence is clipped separately
    if stage is not None:
        return estimate.manifest.pipeline.microbatch_sequences
    if not options.micro_batch_size:
        return estimate.micro_batch_size(saves_memory=saves_memory)
    size = min(options.micro_batch_size, largest_step_sequences(estimate.manifest))
    needed_bytes = estimate.needed_bytes(micro_batch_size=size, saves_memory=saves_memory)
    if needed_bytes > (free_bytes := estimate.bytes_for_steps()):
        raise UserError(
            f"--micro-batch-size {size} needs about {needed_bytes / 2**30:.2f} GiB of memory and "
            f"{free_bytes / 2**30:.2f} GiB are free; choose a smaller number, or leave out this option"
        )
    return size

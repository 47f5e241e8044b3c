"""Chooses how this machine trains: precision, compiling, micro-batch size, and memory optimizations."""

import functools
import logging
from dataclasses import replace

import torch

from model.architectures.layers.precision import Precision
from model.hardware.devices import empty_cache, has_fused_attention, is_cpu, limit_gpu_memory, select_device
from model.training.choose_precision import (
    allow_triton,
    checked_recipe,
    choose_precision,
    pays_to_compile,
    replay_problem,
)
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import NO_OPTIMIZATIONS, MemoryOptimizations
from model.training.memory_policy import all_optimizations, best_micro_batch_size, cheapest_optimizations, spare_tokens
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from node.learners.cluster.memory import ClusterEstimate
from node.peer.options import PeerOptions
from node.swarm.time_left import ENDLESS, WorkLeft
from protocol.errors import UserError
from protocol.run.step_rule import largest_batch_size

logger = logging.getLogger(__name__)


def choose_recipe(options: PeerOptions, estimate: MemoryEstimate, work_left: WorkLeft = ENDLESS) -> Recipe:
    """Choose a recipe from the owner's options and the free memory, check it, and configure torch for it.

    Call this on the compute thread, because some of torch's settings hold per thread.

    Raises:
        UserError: the owner's micro-batch size does not fit into memory, or the device computes wrong results.
    """
    trial, fastest = measure_precision(options, estimate)
    if isinstance(estimate, ClusterEstimate):  # its ranks get dequantized weights
        trial = replace(trial, base_bits=16)
    in_precision = functools.cache(functools.partial(with_precision, estimate))
    recipe = checked_recipe(trial, fastest, lambda precision: _plan(options, in_precision(precision)))
    warn_of_optimizations(options, recipe.optimizations)
    num_devices = estimate.num_ranks if isinstance(estimate, ClusterEstimate) else 1
    # Compiled code could keep the activations of all tiles, and so exceed the memory estimate.
    compiles = options.compiles and not is_cpu(trial.device) and not recipe.optimizations.tiling
    return replace(
        recipe,
        replays=not replay_problem(trial, recipe),
        compiles_layers=compiles
        and pays_to_compile(trial, recipe.precision, left_s=lambda speed: work_left.training_s(num_devices * speed)),
    )


def _plan(options: PeerOptions, estimate: MemoryEstimate) -> Recipe:
    if isinstance(estimate, ClusterEstimate):
        estimate = replace(estimate, is_sharded=options.saves_memory or not _fits_on_each_rank(estimate))
    optimizations = all_optimizations(estimate) if options.saves_memory else cheapest_optimizations(estimate)
    micro_batch_size = _micro_batch_size(options, estimate, optimizations=optimizations)
    return Recipe(
        device=torch.device(estimate.device),
        precision=estimate.precision,
        micro_batch_size=micro_batch_size,
        optimizations=optimizations,
        spare_tokens=0
        if options.saves_memory
        else spare_tokens(estimate, optimizations, micro_batch_size=micro_batch_size),
        keeps_ema=estimate.ema_bytes() > 0,
        averages_on_disk=estimate.missing_host_bytes() > 0,
        noise=options.noise,
        is_sharded=isinstance(estimate, ClusterEstimate) and estimate.is_sharded,
    )


def measure_precision(options: PeerOptions, estimate: MemoryEstimate) -> tuple[RecipeTrial, Precision]:
    """Configure torch, and find the fastest precision."""
    trial = RecipeTrial.of_run(estimate.manifest, torch.device(estimate.device))
    if is_cpu(trial.device) and trial.lora_rank:
        optimizations = all_optimizations(estimate) if options.saves_memory else cheapest_optimizations(estimate)
        trial = replace(trial, streams_on_cpu=optimizations.num_streamed_layers > 0)
    torch.set_num_threads(estimate.num_threads)
    select_device(trial.device)
    if options.compiles:
        allow_triton(trial.device)
    return trial, choose_precision(trial, options.precision)


def with_precision(estimate: MemoryEstimate, precision: Precision) -> MemoryEstimate:
    """The estimate in this precision. This also keeps torch from taking the VRAM that it leaves for the bootstrap node."""
    device = torch.device(estimate.device)
    empty_cache(device)
    estimate = replace(estimate, precision=precision, has_fused_attention=has_fused_attention(device, precision.dtype))
    if estimate.has_bootstrap_node:
        limit_gpu_memory(device, leave_bytes=estimate.bootstrap_gpu_bytes)
    return estimate


def warn_of_optimizations(options: PeerOptions, optimizations: MemoryOptimizations) -> None:
    """Tell the owner about optimizations that `--save-memory` has not asked for."""
    if optimizations != NO_OPTIMIZATIONS and not options.saves_memory:
        logger.warning("there is little free memory, so this peer uses %s", " and ".join(optimizations.names()))


def _fits_on_each_rank(estimate: ClusterEstimate) -> bool:
    """Whether each rank has room for a whole copy, without being slowed by activation checkpointing."""
    copies = replace(estimate, is_sharded=False)
    return any(
        copies.fits(optimizations) for optimizations in (NO_OPTIMIZATIONS, MemoryOptimizations(quantized_state=True))
    )


def _micro_batch_size(options: PeerOptions, estimate: MemoryEstimate, *, optimizations: MemoryOptimizations) -> int:
    if options.noise:
        return 1  # the gradient of each sequence is clipped separately
    if not options.micro_batch_size:
        return best_micro_batch_size(estimate, optimizations)
    size = min(options.micro_batch_size, largest_batch_size(estimate.manifest))
    needed_bytes = estimate.needed_bytes(optimizations, micro_batch_size=size)
    if needed_bytes > (free_bytes := estimate.bytes_for_steps()):
        raise UserError(
            f"--micro-batch-size {size} needs about {needed_bytes / 2**30:.2f} GiB of memory and "
            f"{free_bytes / 2**30:.2f} GiB are free; choose a smaller number, or leave out this option"
        )
    return size

"""Chooses how this machine trains: precision, compiling, micro-batch size, and what it gives up to save memory."""

import functools
import logging
from collections.abc import Collection
from dataclasses import replace

import torch

from model.architectures.layers.precision import Precision
from model.hardware.devices import empty_cache, has_fused_attention, is_cpu, limit_gpu_memory, num_cores, select_device
from model.training.batch_size import largest_batch_size
from model.training.choose_precision import PrecisionChoice, checked_recipe, choose_precision
from model.training.memory_estimate import MemoryEstimate
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from model.training.savings import NO_SAVINGS, Savings
from model.training.speed_trial import measure_speed
from node.learners.cluster.memory import ClusterEstimate
from node.peer.options import PeerOptions
from node.swarm.time_left import ENDLESS, WorkLeft
from protocol.errors import UserError
from protocol.run.records import StageMemory

logger = logging.getLogger(__name__)


def choose_recipe(options: PeerOptions, estimate: MemoryEstimate, work_left: WorkLeft = ENDLESS) -> Recipe:
    """Choose a recipe from the owner's options and the free memory, check it, and configure torch for it.

    Call this on the compute thread, because some of torch's settings hold per thread.

    Raises:
        UserError: the owner's micro-batch size does not fit into memory, or the device computes wrong results.
    """
    trial, choice = _measure(options, estimate, work_left)
    if isinstance(estimate, ClusterEstimate):  # its ranks get dequantized weights
        trial = replace(trial, base_bits=16)
    in_precision = functools.cache(functools.partial(_with_precision, estimate))
    recipe = checked_recipe(trial, choice, lambda precision: _plan(options, in_precision(precision)))
    _warn_of_savings(options, recipe.savings)
    return recipe


def _plan(options: PeerOptions, estimate: MemoryEstimate) -> Recipe:
    if isinstance(estimate, ClusterEstimate):
        estimate = replace(estimate, is_sharded=options.saves_memory or not _fits_on_each_rank(estimate))
    savings = estimate.most_savings(None) if options.saves_memory else estimate.cheapest_savings(None)
    micro_batch_size = _micro_batch_size(options, estimate, savings=savings)
    return Recipe(
        device=torch.device(estimate.device),
        precision=estimate.precision,
        micro_batch_size=micro_batch_size,
        savings=savings,
        spare_tokens=0 if options.saves_memory else estimate.spare_tokens(savings, micro_batch_size=micro_batch_size),
        keeps_ema=estimate.ema_bytes() > 0,
        averages_on_disk=estimate.missing_main_memory_bytes() > 0,
        noise=options.noise,
        is_sharded=isinstance(estimate, ClusterEstimate) and estimate.is_sharded,
    )


class StageRecipes:
    """The recipes with which this machine can train stages. Create it on the compute thread, like `choose_recipe`."""

    def __init__(self, options: PeerOptions, estimate: MemoryEstimate, work_left: WorkLeft) -> None:
        self._options = options
        self._estimate = estimate
        self._trial, self._choice = _measure(options, estimate, work_left)
        self._recipe = Recipe(
            device=self._trial.device, micro_batch_size=estimate.manifest.pipeline.microbatch_sequences
        )
        self._memories: dict[Savings, StageMemory] = {}
        """In the precision of `_recipe`. The cheapest comes first."""
        self._plan([], self._choice.compiled or self._choice.eager)

    @property
    def most_room(self) -> StageMemory:
        """The memory with the recipe in which the largest part of the model fits."""
        return max(
            self._memories.values(),
            key=lambda each: (min(each.stage_bytes) <= each.room_bytes, each.room_bytes / sum(each.stage_bytes)),
        )

    def cheapest(self, stages: Collection[int]) -> Recipe:
        """The fastest recipe in which these stages fit, or else that of `most_room`."""
        fitting = [savings for savings, memory in self._memories.items() if memory.fits(stages)]
        if not fitting or self._options.saves_memory:
            fitting = [savings for savings, memory in self._memories.items() if memory is self.most_room]
        return replace(self._recipe, savings=fitting[0])

    def choose(self, stages: Collection[int]) -> Recipe:
        """Like `cheapest`, but this makes sure that the recipe works. Call it on the compute thread."""
        self._recipe = checked_recipe(self._trial, self._choice, functools.partial(self._plan, stages))
        precision = self._recipe.precision
        self._choice = PrecisionChoice(precision, precision if self._recipe.compiles_layers else None)
        _warn_of_savings(self._options, self._recipe.savings)
        return self._recipe

    def _plan(self, stages: Collection[int], precision: Precision) -> Recipe:
        if precision != self._recipe.precision or not self._memories:
            estimate = _with_precision(self._estimate, precision)
            self._memories = {savings: estimate.stage_memory(savings) for savings in estimate.possible_savings(0)}
            self._recipe = replace(self._recipe, precision=precision)
        return replace(self.cheapest(stages), compiles_layers=False)

    def measure_flops(self) -> float:
        """The operations per second in a short trial. Call this on the compute thread."""
        device = torch.device(self._estimate.device)
        flops = measure_speed(device, self._estimate.manifest).flops
        return flops * min(self._estimate.num_threads / num_cores(), 1.0) if is_cpu(device) else flops


def _measure(
    options: PeerOptions, estimate: MemoryEstimate, work_left: WorkLeft
) -> tuple[RecipeTrial, PrecisionChoice]:
    """Configure torch, and find the fastest precision."""
    trial = RecipeTrial.of_run(estimate.manifest, torch.device(estimate.device))
    torch.set_num_threads(estimate.num_threads)
    select_device(trial.device)
    num_devices = estimate.num_ranks if isinstance(estimate, ClusterEstimate) else 1
    may_compile = options.compiles and not is_cpu(trial.device)
    left_s = (lambda tokens_per_s: work_left.training_s(num_devices * tokens_per_s)) if may_compile else None
    return trial, choose_precision(trial, options.precision, left_s=left_s)


def _with_precision(estimate: MemoryEstimate, precision: Precision) -> MemoryEstimate:
    """This also keeps torch from taking the GPU memory that the new estimate leaves for the bootstrap node."""
    device = torch.device(estimate.device)
    empty_cache(device)
    estimate = replace(estimate, precision=precision, has_fused_attention=has_fused_attention(device, precision.dtype))
    if estimate.has_bootstrap_node:
        limit_gpu_memory(device, leave_bytes=estimate.bootstrap_gpu_bytes)
    return estimate


def _warn_of_savings(options: PeerOptions, savings: Savings) -> None:
    if savings != NO_SAVINGS and not options.saves_memory:
        logger.warning("there is little free memory, so this peer uses %s", " and ".join(savings.names()))


def _fits_on_each_rank(estimate: ClusterEstimate) -> bool:
    """Whether each rank has room for a whole copy, without being slowed by activation checkpointing."""
    copies = replace(estimate, is_sharded=False)
    return any(copies.fits(savings=savings) for savings in (NO_SAVINGS, Savings(quantized_state=True)))


def _micro_batch_size(options: PeerOptions, estimate: MemoryEstimate, *, savings: Savings) -> int:
    if options.noise:
        return 1  # the gradient of each sequence is clipped separately
    if not options.micro_batch_size:
        return estimate.micro_batch_size(savings)
    size = min(options.micro_batch_size, largest_batch_size(estimate.manifest))
    needed_bytes = estimate.needed_bytes(micro_batch_size=size, savings=savings)
    if needed_bytes > (free_bytes := estimate.bytes_for_steps()):
        raise UserError(
            f"--micro-batch-size {size} needs about {needed_bytes / 2**30:.2f} GiB of memory and "
            f"{free_bytes / 2**30:.2f} GiB are free; choose a smaller number, or leave out this option"
        )
    return size

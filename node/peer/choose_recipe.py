"""Chooses how this machine trains: precision, compiling, micro-batch size, and what it gives up to save memory."""

import logging
from collections.abc import Collection
from dataclasses import replace

import torch

from model.hardware.devices import empty_cache, has_fused_attention, is_cpu, num_cores, select_device
from model.training.batch_size import largest_batch_size
from model.training.choose_precision import choose_precision
from model.training.memory_estimate import MemoryEstimate
from model.training.moments import has_bitsandbytes
from model.training.recipe import Recipe
from model.training.savings import NO_SAVINGS, Savings
from model.training.speed_trial import measure_speed
from node.learners.cluster.memory import ClusterEstimate
from node.peer.options import PeerOptions
from protocol.errors import UserError
from protocol.run.records import StageMemory

logger = logging.getLogger(__name__)


def choose_recipe(options: PeerOptions, estimate: MemoryEstimate) -> Recipe:
    """Choose a recipe from the owner's options and the free memory, and configure torch for it.

    Call this on the compute thread, because some of torch's settings hold per thread.

    Raises:
        UserError: the owner's micro-batch size does not fit into memory, or the device computes wrong results.
    """
    estimate, compiles_layers = _with_precision(options, estimate)
    if isinstance(estimate, ClusterEstimate):
        estimate = replace(estimate, is_sharded=options.saves_memory or not _fits_on_each_rank(estimate))
    savings = _choose_savings(options, estimate)
    return Recipe(
        device=torch.device(estimate.device),
        precision=estimate.precision,
        micro_batch_size=_micro_batch_size(options, estimate, savings=savings),
        savings=savings,
        keeps_ema=estimate.ema_bytes() > 0,
        averages_on_disk=estimate.missing_main_memory_bytes() > 0,
        noise=options.noise,
        is_sharded=isinstance(estimate, ClusterEstimate) and estimate.is_sharded,
        compiles_layers=compiles_layers,
    )


class StageRecipes:
    """The recipes with which this machine can train stages. Create it on the compute thread, like `choose_recipe`."""

    def __init__(self, options: PeerOptions, estimate: MemoryEstimate) -> None:
        self._estimate, compiles_layers = _with_precision(options, estimate)
        self._saves_memory = options.saves_memory
        self._memories: dict[Recipe, StageMemory] = {}
        """The cheapest comes first."""
        for savings in self._estimate.possible_savings(0):
            recipe = Recipe(
                device=torch.device(estimate.device),
                precision=self._estimate.precision,
                micro_batch_size=estimate.manifest.pipeline.microbatch_sequences,
                savings=savings,
                compiles_layers=compiles_layers,
            )
            self._memories[recipe] = self._estimate.stage_memory(savings)

    @property
    def most_room(self) -> StageMemory:
        """The memory with the recipe in which the largest part of the model fits."""
        return max(
            self._memories.values(),
            key=lambda each: (min(each.stage_bytes) <= each.room_bytes, each.room_bytes / sum(each.stage_bytes)),
        )

    def cheapest(self, stages: Collection[int]) -> Recipe:
        """The fastest recipe in which these stages fit, or else that of `most_room`."""
        fitting = [recipe for recipe, memory in self._memories.items() if memory.fits(stages)]
        if fitting and not self._saves_memory:
            return fitting[0]
        return next(recipe for recipe, memory in self._memories.items() if memory is self.most_room)

    def choose(self, stages: Collection[int]) -> Recipe:
        """Like `cheapest`, but this makes sure that the recipe works. Call it on the compute thread."""
        recipe = self.cheapest(stages)
        if _lacks_bitsandbytes(recipe.savings, self._estimate):
            self._memories = {
                each: memory for each, memory in self._memories.items() if not each.savings.quantized_state
            }
            return self.choose(stages)
        if recipe != next(iter(self._memories)) and not self._saves_memory:
            _warn_of_savings(recipe.savings)
        return recipe

    def measure_flops(self) -> float:
        """The operations per second in a short trial. Call this on the compute thread."""
        device = torch.device(self._estimate.device)
        flops = measure_speed(device, self._estimate.manifest).flops
        return flops * min(self._estimate.num_threads / num_cores(), 1.0) if is_cpu(device) else flops


def _with_precision(options: PeerOptions, estimate: MemoryEstimate) -> tuple[MemoryEstimate, bool]:
    """Configure torch. Returns the estimate with the measured precision, and whether to compile the layers."""
    device = torch.device(estimate.device)
    torch.set_num_threads(estimate.num_threads)
    select_device(device)
    precision, compiles_layers = choose_precision(
        estimate.manifest.model,
        device,
        wanted=options.precision,
        compiles=options.compiles and not is_cpu(device),
        sequence_tokens=estimate.manifest.inner.sequence_tokens,
    )
    if estimate.manifest.stored_bits == 4:  # see `AdaptedLinear.forward`
        precision = replace(precision, int8=False)
    empty_cache(device)
    is_fused = has_fused_attention(device, precision.dtype)
    return replace(estimate, precision=precision, has_fused_attention=is_fused), compiles_layers


def _choose_savings(options: PeerOptions, estimate: MemoryEstimate) -> Savings:
    savings = estimate.most_savings(None) if options.saves_memory else estimate.cheapest_savings(None)
    if _lacks_bitsandbytes(savings, estimate):
        return _choose_savings(options, replace(estimate, has_bitsandbytes=False))
    if savings != estimate.possible_savings(None)[0] and not options.saves_memory:
        _warn_of_savings(savings)
    return savings


def _lacks_bitsandbytes(savings: Savings, estimate: MemoryEstimate) -> bool:
    is_lacking = savings.quantized_state and not has_bitsandbytes(torch.device(estimate.device))
    if is_lacking:
        logger.warning("bitsandbytes does not work on %s, so the optimizer's state keeps 32 bits", estimate.device)
    return is_lacking


def _warn_of_savings(savings: Savings) -> None:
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

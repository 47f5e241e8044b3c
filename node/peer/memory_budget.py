"""Decides with how much memory each training phase of a peer plans, and when the peer waits for memory.

Other programs, such as games, take and free memory at any time. So it is measured before each training phase. If not even
the most frugal settings fit, the peer pauses. If memory runs out all the same, the estimate was too low or another
program has grown. Then the next training phase plans with a smaller fraction of what is free.
"""

import asyncio
import bisect
import contextlib
import math
from dataclasses import replace

import psutil

from model.data.sequence_length import LENGTH_MULTIPLE, length_limit
from model.hardware.devices import allowed_gpu_bytes, has_own_memory, is_cpu, total_bytes
from model.hardware.wsl import ram_remedy
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_messages import shortage
from model.training.memory_policy import all_optimizations, cheapest_optimizations
from node.computing.compute import Compute, release_freed_memory
from node.limits.monitor import Pause
from node.peer.options import PeerOptions
from protocol.deadlines import FORGET_FAILURE_S, REFRESH_S, RETRY_LATER_S
from protocol.errors import OutOfMemoryError
from protocol.run.manifest import Manifest
from protocol.run.step_rule import with_sequence_tokens

FRACTION_AFTER_FAILURE = 0.8
MAX_FAILURES = 6
"""A peer that has never trained ends at this failure. By then it has planned with a third of the free memory."""
MORE_MEMORY_FACTOR = 1.25
"""A peer that was slowed by a lack of VRAM starts its training again if it could have this much more."""
_MAX_FREE_FRACTION = 0.9
"""More of a GPU's memory is never free, because the driver and the desktop use the rest."""
_LONG_SEQUENCES_FRACTION = 0.9
"""Sequences grow only within this fraction of the free memory, so that a small change of it does not pause the peer."""


def fits_when_idle(estimate: MemoryEstimate) -> bool:
    """Whether the model or one of its stages fits, at least when no other program uses the GPU's own memory."""
    return shortage(estimate) is None or shortage(when_idle(estimate)) is None


def when_idle(estimate: MemoryEstimate) -> MemoryEstimate:
    """The estimate for a time when no other program uses the GPU's own memory."""
    if not has_own_memory(estimate.device):
        return estimate
    return replace(estimate, assumed_gpu_bytes=int(_MAX_FREE_FRACTION * total_bytes(estimate.device)))


def _affordable_sequence_tokens(estimate: MemoryEstimate) -> int:
    manifest = estimate.manifest

    def fits(length: int) -> bool:
        longer = replace(
            estimate, manifest=with_sequence_tokens(manifest, length), usable_fraction=_LONG_SEQUENCES_FRACTION
        )
        is_slower = longer.chooses_offloading and not estimate.chooses_offloading
        return not is_slower and longer.fits(all_optimizations(longer)) and shortage(longer) is None

    lengths = range(length_limit(manifest).num_tokens, manifest.sequence_tokens, -LENGTH_MULTIPLE)
    first: int = 0 if lengths and fits(lengths[0]) else bisect.bisect(lengths, False, key=fits)
    return lengths[first] if first < len(lengths) else manifest.sequence_tokens


class MemoryBudget:
    """The memory of one peer.

    Raises:
        UserError: the model does not fit, and waiting for the GPU would not help.
    """

    def __init__(
        self,
        manifest: Manifest,
        options: PeerOptions,
        compute: Compute,
        estimate_type: type[MemoryEstimate] = MemoryEstimate,
    ) -> None:
        self._manifest = manifest
        self._options = options
        self._compute = compute
        compute.uses_spare_ram = not options.memory_bytes
        self.estimate = options.estimate_memory(manifest, estimate_type)
        """The latest measurement, for the next training phase."""
        if not fits_when_idle(self.estimate) and (problem := shortage(self.estimate)):
            raise problem
        self._first_free_bytes = self.estimate.free_bytes
        self._first_resident_bytes: int = psutil.Process().memory_info().rss
        self._planned_gpu_bytes = math.inf
        self._num_failures = 0
        self._failed_at_s = -math.inf
        self._tokens_at_failure = 0
        self._waits_until_s = -math.inf

    async def affordable_sequence_tokens(self) -> int:
        """The longest sequence for local data that fits with all optimizations but offloading; at least the run's length."""
        return await self._compute.run(_affordable_sequence_tokens, self.estimate)

    def use_sequence_tokens(self, sequence_tokens: int) -> None:
        """Plan all training phases with this length."""
        if sequence_tokens != self._manifest.sequence_tokens:
            self._manifest = with_sequence_tokens(self._manifest, sequence_tokens)
            self.estimate = replace(self.estimate, manifest=self._manifest)

    async def pause(self) -> Pause | None:
        """Measure the free memory; returns why the peer must wait, or None. Call this only without a model."""
        now_s = asyncio.get_running_loop().time()
        self._forget_old_failures(now_s)
        if now_s >= self._waits_until_s:
            with contextlib.suppress(OutOfMemoryError):  # a full GPU may fail even to answer questions
                if await self._compute.run(self._measure):
                    return None
            await self._compute.run(release_freed_memory)  # a pass of the last stage may have ended only now
            self._waits_until_s = now_s + REFRESH_S
        if is_cpu(self._options.device):
            return Pause("load", "too little memory is free; training goes on when other programs have freed it")
        return Pause(
            "load",
            "too little memory is free for the GPU; training goes on when other programs have freed it, or join with "
            "--device cpu",
        )

    def _measure(self) -> bool:
        """Update `estimate`; returns whether the model or one of its stages fits."""
        found = self._options.estimate_memory(self._manifest, type(self.estimate))
        # Memory that this process itself has taken since its start counts as free, because waiting would not free it.
        grown_bytes = psutil.Process().memory_info().rss - self._first_resident_bytes
        free_bytes = max(found.free_bytes, min(self._first_free_bytes, found.free_bytes + grown_bytes))
        self.estimate = replace(
            found, free_bytes=free_bytes, usable_fraction=FRACTION_AFTER_FAILURE**self._num_failures
        )
        self._planned_gpu_bytes = self._gpu_bytes()
        return shortage(self.estimate) is None

    async def has_grown(self) -> bool:
        """Whether other programs have freed much of the GPU's memory since the last training was planned."""
        return await self._compute.run(self._gpu_bytes) > MORE_MEMORY_FACTOR * self._planned_gpu_bytes

    def _gpu_bytes(self) -> int:
        device = self.estimate.device
        return allowed_gpu_bytes(device) if has_own_memory(device) else 0

    def count_failure(self, cause: str, *, tokens: int) -> None:
        """Plan with less memory from now on.

        Args:
            tokens: how many this peer has trained since its start.

        Raises:
            OutOfMemoryError: memory has run out too often, and this peer has never trained.
        """
        now_s = asyncio.get_running_loop().time()
        self._forget_old_failures(now_s)
        self._num_failures += 1
        if not tokens and self._num_failures >= MAX_FAILURES:
            remedy = "use a machine with more memory" if has_own_memory(self.estimate.device) else ram_remedy()
            raise OutOfMemoryError(
                f"{cause}, {MAX_FAILURES} times before the first step; close other programs, choose another --device, or "
                f"{remedy}"
            )
        if tokens and tokens == self._tokens_at_failure:
            # A peer that has trained before keeps trying, even without a step between two failures.
            self._waits_until_s = now_s + RETRY_LATER_S
        self._failed_at_s = now_s
        self._tokens_at_failure = tokens

    def _forget_old_failures(self, now_s: float) -> None:
        if now_s >= self._failed_at_s + FORGET_FAILURE_S:
            self._num_failures = 0

    def options(self, *, has_trained: bool) -> PeerOptions:
        """The options for the next training phase. The owner's micro-batch size must fit only at the start."""
        options = self._options
        size = options.micro_batch_size
        if not size or not (has_trained or self._num_failures):
            return options
        estimate = self.estimate
        optimizations = all_optimizations(estimate) if options.saves_memory else cheapest_optimizations(estimate)
        fits = estimate.fits(optimizations, micro_batch_size=size)
        return options if fits else replace(options, micro_batch_size=0)

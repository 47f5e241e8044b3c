"""The micro-batches that this peer holds in the current iteration. They determine which tasks it accepts.

Every task belongs to one iteration, and so to one version of the weights. An iteration ends when
every origin (first-stage peer) has announced its end, or at a deadline. Then each peer drops the micro-batches that it
still holds.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from statistics import median_low
from typing import Literal

from node.pipeline.passes.messages import MicrobatchKey, Refusal, Task
from node.pipeline.passes.routing import StageMap
from node.pipeline.passes.scheduler import Scheduler
from node.pipeline.passes.terms import StageTerms
from node.pipeline.passes.worker import Visit
from protocol.deadlines import SPREAD_S
from protocol.errors import LlmNodeError
from protocol.helpers.changes import Changes
from protocol.identity import PeerId

MAX_WAITING = 4
"""Number of micro-batches that a peer accepts in addition to its slots."""
MAX_LEAD = 1024
"""Iterations by which other peers may be ahead; a peer that is further behind must join again."""


class MicrobatchLostError(LlmNodeError):
    """A micro-batch did not come back to its origin."""


@dataclass(slots=True, kw_only=True)
class Held:
    """A micro-batch at this peer, from the arrival of its activations until its gradient has been passed on.

    Args:
        path: all peers that the micro-batch visits, as far as this peer has been told.
        has_slot: whether the micro-batch occupies a slot.
        visit: what the backward pass needs; None before the forward pass, and after the micro-batch has been removed.
        phase: "new" until its forward pass is computed, "out" until the gradient arrives, and then "back". At the origin,
            "turned" comes before "back", as soon as the activations for the loss have arrived.
        loss: in nats per token, once it is known.
        finished: only at the origin; receives the loss when all gradients are counted.
    """

    path: list[str]
    has_slot: bool = False
    visit: Visit | None = None
    phase: Literal["new", "out", "turned", "back"] = "new"
    loss: float = math.nan
    finished: asyncio.Future[float] | None = None

    def lose(self, reason: str) -> None:
        """Record that the micro-batch will not come back; without effect except at the origin."""
        if self.finished is not None and not self.finished.done():
            self.finished.set_exception(MicrobatchLostError(reason))
            self.finished.exception()  # marks the error as seen, or asyncio warns if no task waits for it


class Microbatches:
    """The micro-batches at one peer, and the iteration that they belong to."""

    def __init__(self, terms: StageTerms, peer: PeerId, stages: StageMap, scheduler: Scheduler) -> None:
        self.iteration = 0
        self._terms = terms
        self._peer = peer
        self._stages = stages
        self._scheduler = scheduler
        self._held: dict[MicrobatchKey, Held] = {}
        self._ended: dict[PeerId, int] = {}
        """The last iteration that each origin has ended."""
        self._announced: dict[PeerId, int] = {}
        """The last iteration whose end each origin has sent in a message. Records arrive later, and do not count."""
        self._num_trained: dict[PeerId, int] = {}
        self.changes = Changes()
        """Reports changes of the micro-batches, the iterations and the stage map."""
        self._is_open = True
        self._has_left = False

    def take(self, key: MicrobatchKey, held: Held) -> Held:
        """Add a micro-batch."""
        assert key not in self._held
        self._held[key] = held
        return held

    def get(self, task: Task) -> Held | None:
        """The micro-batch of a task; None if it is not here or its iteration is not in progress."""
        return self.find(task.key, task.iteration)

    def find(self, key: MicrobatchKey, iteration: int) -> Held | None:
        """The micro-batch with this key; None if it is not here or its iteration is not in progress."""
        return self._held.get(key) if self._is_open and iteration == self.iteration else None

    def forget(self, task: Task, held: Held) -> None:
        """Remove a micro-batch, unless it has already been removed."""
        if self.get(task) is held:
            self.remove(task.key)

    def remove(self, key: MicrobatchKey) -> None:
        """Free the slot and the memory of a micro-batch that is here."""
        held = self._held.pop(key)
        self.free_slot(held)
        held.visit = None  # frees its activations, although a task may still refer to `held`
        self.changes.notify()

    def free_slot(self, held: Held) -> None:
        """Free the slot of a micro-batch, if it has one."""
        if held.has_slot:
            held.has_slot = False
            self._scheduler.free_slot()

    def lose_stranded(self, iterations: Mapping[str, int]) -> None:
        """Stop waiting for this peer's own micro-batches that cannot come back, although no peer has reported that.

        A machine with several stages may fail while it holds one. And peers do not wait for an origin that joins during
        an iteration.

        Args:
            iterations: those of the other peers, according to their records.
        """
        for held in self._held.values():
            if self._stages.is_broken(held.path):
                held.lose("a peer of its path has left")
            elif any(iterations.get(peer, 0) > self.iteration for peer in held.path):
                held.lose("a peer of its path has ended the iteration")

    # ---- iterations

    def note_end(
        self, origin: PeerId, iteration: int, *, by_record: bool = False, num_trained: int | None = None
    ) -> None:
        """Record that an origin has ended an iteration. Iterations more than MAX_LEAD ahead are ignored.

        Args:
            by_record: whether this comes from the origin's record and not from one of its messages.
            num_trained: see `Notice`; None if no notice has arrived.
        """
        if iteration <= self.iteration + MAX_LEAD:
            self._ended[origin] = max(iteration, self._ended.get(origin, -1))
            if not by_record:
                self._announced[origin] = max(iteration, self._announced.get(origin, -1))
            if num_trained is not None:
                self._num_trained[origin] = min(num_trained, self._terms.per_origin)
            self.changes.notify()

    @property
    def num_trained(self) -> int:
        """The micro-batches of all origins in the current iteration. If a notice is late, the one before it counts."""
        return sum(self._num_trained.get(origin, 0) for origin in self._stages.holders(0) if self.has_ended(origin))

    def has_ended(self, origin: PeerId) -> bool:
        """Whether the origin has ended the current iteration."""
        return self._ended.get(origin, -1) >= self.iteration

    def has_announced_end(self, origin: PeerId) -> bool:
        """Whether this peer knows from a message of the origin that the origin has ended the current iteration."""
        return self._announced.get(origin, -1) >= self.iteration

    async def wait_for_end(
        self, origins: Callable[[], Iterable[PeerId]], *, enough: Callable[[Iterable[bool]], bool] = all
    ) -> bool:
        """Wait until all origins have ended the iteration, or one if `enough` is `any`. There is no deadline.

        Args:
            origins: returns the live origins. It is called after every change, because peers that have left are not
                waited for. Origins that joined after the first call are not waited for either.

        Returns:
            False if the wait ended because the swarm is more than one iteration ahead.
        """
        requested = set(origins())
        while not enough(self.has_ended(peer) for peer in requested.intersection(origins())):
            if self._swarm_iteration() > self.iteration + 1:
                return False
            await self.changes.wait()
        return True

    def close(self, *, for_good: bool = False) -> None:
        """End the iteration: remove all micro-batches, and accept none until the next iteration begins.

        Args:
            for_good: whether this peer leaves, so that no other iteration begins.
        """
        self._is_open = False
        self._has_left = self._has_left or for_good
        for key, held in list(self._held.items()):
            held.lose("the iteration is over")
            self.remove(key)
        self.changes.notify()

    def begin(self, iteration: int | None = None) -> None:
        """Begin an iteration; by default the next one, or the swarm's iteration if that is later."""
        self.close()
        self.iteration = max(self.iteration + 1, self._swarm_iteration()) if iteration is None else iteration
        self._is_open = True
        self.changes.notify()

    def _swarm_iteration(self) -> int:
        """The median iteration of the origins and this peer.

        If there is only one origin, this is the later of its iteration and ours, because it starts all micro-batches.
        """
        origins = [peer for peer in self._ended if self._stages.stage_of(peer) == 0]
        known = [self.iteration, *(self._ended[peer] + 1 for peer in origins if peer != self._peer)]
        return median_low(known) if len(origins) > 1 else max(known)

    # ---- incoming tasks

    async def refusal(self, task: Task, sender: PeerId) -> Refusal | None:
        """The reason to refuse a task, or None.

        A task of the next iteration waits here until that iteration begins, and a task that finds no room waits until
        there is some. So the sender does not skip a stage that is only busy. A task whose path has a new peer waits
        until this peer has read the new peer's record.
        """
        if task.run != self._terms.run:
            return "wrong-run"
        if task.kind == "forward" and sender == task.path[0] and self._stages.stage_of(sender) == 0:
            self.note_end(sender, task.iteration - 1)  # in case the notice of that end was lost
        settling_s = min(SPREAD_S, self._terms.hop_timeout_s / 2)  # an unknown peer may be dead
        await self.changes.until(lambda: self._has_left or self._stages.is_path(task.path), timeout_s=settling_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._terms.hop_timeout_s):
                while not self._has_left and (
                    task.iteration == self.iteration + 1
                    or self._waits_for_room(task)
                    or None in (self._stages.stage_of(sender), self._stages.stage_of(task.path[0]))
                ):
                    await self.changes.wait()
        if task.iteration > self.iteration and not self._has_left:
            return "early"
        if task.iteration < self.iteration or not self._is_open:
            return "stale"
        if not self._leads_here(task, sender):
            return "not-for-me"
        held = self._held.get(task.key)
        if task.kind == "forward":
            return None if held is None and self._has_room and not self._is_at_limit(task.path[0]) else "full"
        due = "turned" if task.kind == "backward" and task.position == 0 else "out"
        if held is None or held.phase != due:
            return "unknown"
        is_same_path = task.kind == "loss" or task.path[: task.position + 1] == held.path[: task.position + 1]
        return None if is_same_path else "not-for-me"

    @property
    def _has_room(self) -> bool:
        return len(self._held) < self._terms.slots + MAX_WAITING

    def _is_at_limit(self, origin: str) -> bool:
        """Whether this peer already holds as many micro-batches of an origin as it may."""
        return sum(started == origin for started, _ in self._held) >= self._terms.per_origin

    def _waits_for_room(self, task: Task) -> bool:
        is_due = self._is_open and task.iteration == self.iteration and task.kind == "forward"
        return is_due and not self._has_room and not self._is_at_limit(task.path[0])

    def _leads_here(self, task: Task, sender: PeerId) -> bool:
        """Whether the path is valid, has this peer at `task.position`, and leads from the sender to this peer."""
        path = task.path
        position = task.position
        if position >= len(path) or path[position] != self._peer or not self._stages.is_path(path):
            return False
        if task.is_local and not self._stages.share_machine(sender, self._peer):
            return False
        if task.kind == "loss":
            return position == 0 and path[-1] == sender
        if task.kind == "forward":
            return position > 0 and path[position - 1] == sender
        return path[(position + 1) % len(path)] == sender

"""The iterations of a pipeline, as one peer runs them.

    first-stage peer     send micro-batches ─► wait until they have come back ─► tell all peers
    every peer           compute tasks until every first-stage peer has finished, or until the deadline ─► inner step

There is no coordinator. Peers stop waiting for a first-stage peer (an *origin*) that was silent in two iterations, until
they hear from it again. A peer that is behind the others, because it was suspended or has just
joined, continues with their iteration.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import Tensor

from node.learners.pipeline.microbatches import MicrobatchLostError
from node.learners.pipeline.server import StageServer
from protocol.identity import PeerId

PATIENCE = 2
"""Number of silent iterations after which an origin is no longer waited for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IterationStats:
    """One iteration of one peer.

    Args:
        loss: mean loss of the micro-batches that this peer started and that came back, in nats per token; NaN if there
            are none.
        tokens: number of tokens in the gradient of the inner step; 0 if there was no step.
        returned, lost: number of this peer's own micro-batches that came back, and that did not.
        is_complete: whether every origin has announced the end of the iteration.
        seconds: length of the iteration without the inner step.
    """

    number: int
    loss: float
    tokens: int
    returned: int
    lost: int
    is_complete: bool
    seconds: float


class Iterations:
    """Runs iterations.

    Args:
        step_optimizer: takes the inner step of an iteration, and returns its number of tokens.
        choose_paths: returns the paths for an iteration, given its number and the number of micro-batches.
    """

    def __init__(
        self,
        server: StageServer,
        *,
        stage: int,
        step_optimizer: Callable[[], int],
        choose_paths: Callable[[int, int], Sequence[list[PeerId]]],
    ) -> None:
        self._server = server
        self._stage = stage
        self._step_optimizer = step_optimizer
        self._choose_paths = choose_paths
        self._silent: dict[PeerId, int] = {}
        """For each origin: the number of iterations since its last message."""

    async def run(self, batches: Sequence[Tensor] = (), *, timeout_s: float) -> IterationStats:
        """Run one iteration. If it is cancelled, it takes no inner step or a whole one.

        Args:
            batches: token ids [B, T + 1] of this peer's own micro-batches; only at stage 0.
        """
        server = self._server
        microbatches = self._server.microbatches
        loop = asyncio.get_running_loop()
        number = microbatches.iteration
        started_s = loop.time()
        losses: list[float] = []
        is_complete = False
        server.stages.begin_iteration()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if self._stage == 0:
                    if not batches:  # do not end the iteration before another peer has trained
                        await microbatches.wait_for_end(lambda: server.stages.holders(0), enough=any)
                    await self._send(number, batches, losses)
                is_complete = await microbatches.wait_for_end(self.awaited)
        seconds = loop.time() - started_s
        for origin in server.stages.holders(0):
            self._silent[origin] = 0 if microbatches.has_announced_end(origin) else self._silent.get(origin, 0) + 1
        microbatches.close()
        tokens = await server.compute.run(self._step_optimizer)
        microbatches.begin()
        return IterationStats(
            number=number,
            loss=sum(losses) / len(losses) if losses else math.nan,
            tokens=tokens,
            returned=len(losses),
            lost=len(batches) - len(losses),
            is_complete=is_complete,
            seconds=seconds,
        )

    async def _send(self, number: int, batches: Sequence[Tensor], losses: list[float]) -> None:
        """Send all micro-batches concurrently, and wait until they have come back or are lost."""

        async def send(tokens: Tensor, path: list[PeerId]) -> None:
            with contextlib.suppress(MicrobatchLostError):
                losses.append(await self._server.train(tokens, path=path))

        try:
            async with asyncio.TaskGroup() as tasks:
                for tokens, path in zip(batches, self._choose_paths(number, len(batches)), strict=True):
                    tasks.create_task(send(tokens, path))
        finally:
            # This is not awaited, because one peer that does not answer would delay the iteration.
            self._server.announce_end(self._server.stages.peers)

    def awaited(self) -> list[PeerId]:
        """The origins that the current iteration waits for."""
        return [
            peer
            for peer in self._server.stages.holders(0)
            if self._silent.get(peer, 0) < PATIENCE or self._server.microbatches.has_ended(peer)
        ]

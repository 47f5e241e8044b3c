"""Begins the ending (ending_machine.py) when a script stops training before the run is over.

While the script waits, its peer goes on averaging with the others. The last trusted peers then agree on one result, and
hand it over (hand_over.py). The run does not end here yet, because the scripts may be started again.
"""

import asyncio
import functools

from node.checkpoints.snapshots import Snapshots
from node.learners.script.shared_memory import Counters
from node.peer.ending import Ending
from node.peer.ending_machine import EndingStep
from node.rounds.loop import RoundLoop
from node.swarm.session import Session

_POLL_S = 0.1


class StoppedScript:
    """Connects a script to the `Ending`.

    Args:
        counters: those that the peer shares with its script.
    """

    def __init__(self, session: Session, *, snapshots: Snapshots, rounds: RoundLoop, counters: Counters) -> None:
        self._session = session
        self._counters = counters
        self._new_ending = functools.partial(Ending, session, snapshots=snapshots, rounds=rounds)

    async def wait_until_ending_is_due(self) -> None:
        """Call this while the rounds run."""
        while not self._counters.is_done:  # noqa: ASYNC110  # another process writes it
            await asyncio.sleep(_POLL_S)
        if not self._counters.is_waiting:
            return
        await self._announce()
        ending = self._new_ending(start=EndingStep.MIXING)
        if not ending.facts().are_others_done:
            self._session.events.warn(
                "waiting_for_trainers",
                "This script has finished. It waits for the other peers, so that all get the same model; "
                "Ctrl-C ends the wait",
            )
        async with asyncio.TaskGroup() as tasks:
            mixing = tasks.create_task(ending.run(until=EndingStep.STOPPED_EARLY))
            while self._counters.is_waiting and not mixing.done():
                await asyncio.wait([mixing], timeout=_POLL_S)
            mixing.cancel()

    async def run_ending(self) -> None:
        """Call this after the rounds have stopped. It starts a new machine, whose round and deadline are those of now."""
        await self._announce()
        await self._new_ending(start=EndingStep.STOPPED_EARLY, has_trained=self._counters.num_samples > 0).run()

    async def _announce(self) -> None:
        """A heartbeat first writes and then reads. So of two peers that stop together, at least one sees that it is last."""
        self._session.announcement.is_done = True
        await self._session.node.beat()

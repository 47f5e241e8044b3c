"""The event loop that runs in virtual time."""

import asyncio
import os
import time

import pytest

from protocol.simulated.virtual_time import DeadlockError, run_virtual
from tests.protocol.samples import now_s


def test_virtual_time_jumps_to_the_next_timer() -> None:
    async def scenario() -> list[tuple[str, float]]:
        log: list[tuple[str, float]] = []

        async def note(name: str, delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            log.append((name, now_s()))

        async with asyncio.TaskGroup() as group:
            for name, delay_s in (("c", 3600.0), ("a", 1.0), ("b", 2.0)):
                group.create_task(note(name, delay_s))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(600):
                await asyncio.Event().wait()
        return [*log, ("end", now_s())]

    assert run_virtual(scenario()) == [("a", 1.0), ("b", 2.0), ("c", 3600.0), ("end", 4200.0)]


def test_a_deadlock_is_reported_and_exceptions_are_raised() -> None:
    with pytest.raises(DeadlockError, match="all tasks wait"):
        run_virtual(asyncio.Event().wait())
    with pytest.raises(KeyError, match="mine"):
        run_virtual(asyncio.to_thread(os.environ.__getitem__, "mine"))


def test_virtual_time_stands_still_while_a_thread_works() -> None:
    async def work() -> float:
        timer = asyncio.ensure_future(asyncio.sleep(100))
        await asyncio.to_thread(time.sleep, 0.01)
        after_s = now_s()
        await timer
        return after_s

    assert run_virtual(work()) == 0.0


def test_rounding_errors_do_not_stop_virtual_time() -> None:
    async def tick() -> float:
        for _ in range(5000):
            await asyncio.sleep(0.1)
        return now_s()

    assert run_virtual(tick()) == pytest.approx(500.0, abs=1e-3)

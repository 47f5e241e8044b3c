"""Waiting for changes."""

import asyncio

import pytest

from protocol.helpers.changes import Changes
from tests.protocol.samples import now_s, virtual


@virtual
async def test_a_change_wakes_all_tasks_that_wait_but_no_later_one() -> None:
    changes = Changes()
    asyncio.get_running_loop().call_later(1.0, changes.notify)
    await asyncio.gather(changes.wait(), changes.wait(5.0))
    assert now_s() == 1.0
    await changes.wait(5.0)
    assert now_s() == 6.0


@pytest.mark.parametrize(("holds_at_s", "expected"), [(0.0, (True, 0.0)), (2.0, (True, 2.0)), (9.0, (False, 5.0))])
@virtual
async def test_other_changes_neither_end_nor_extend_a_wait(holds_at_s: float, expected: tuple[bool, float]) -> None:
    changes = Changes()
    for at_s in (1.0, 2.0, 3.0):
        asyncio.get_running_loop().call_later(at_s, changes.notify)
    assert (await changes.until(lambda: now_s() >= holds_at_s, timeout_s=5.0), now_s()) == expected


@virtual
async def test_a_change_before_the_waiting_task_starts_is_not_lost() -> None:
    changes = Changes()
    waiting = asyncio.create_task(changes.wait(10.0))
    changes.notify()
    assert await waiting

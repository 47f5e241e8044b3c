"""Ending tasks in the background."""

import asyncio

from protocol.helpers.background_tasks import BackgroundTasks


async def test_ending_does_not_hang_if_the_last_task_has_just_finished() -> None:
    async def nothing() -> None:
        pass

    tasks = BackgroundTasks()
    task = tasks.spawn(nothing())
    await asyncio.sleep(0)
    assert task.done()
    assert task in tasks
    await tasks.end()
    assert not tasks

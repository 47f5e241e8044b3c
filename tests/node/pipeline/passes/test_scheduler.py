"""The order in which a stage peer computes its tasks."""

import asyncio

from node.pipeline.passes.scheduler import Scheduler
from tests.protocol.samples import virtual


@virtual
async def test_tasks_are_computed_in_order_of_arrival_but_forward_passes_wait_for_a_slot() -> None:
    scheduler, served = Scheduler(1), list[str]()

    async def serve(name: str) -> None:
        async with scheduler.acquire(takes_slot=name.startswith("forward")):
            served.append(name)
            await asyncio.sleep(1.0)

    names = ("forward 1", "forward 2", "loss", "cancelled", "backward")
    tasks = {name: asyncio.create_task(serve(name)) for name in names}
    await asyncio.sleep(0.5)
    tasks["cancelled"].cancel()
    await asyncio.sleep(9.0)
    assert served == ["forward 1", "loss", "backward"]
    scheduler.free_slot()
    await asyncio.sleep(0.5)
    tasks["forward 3"] = asyncio.create_task(serve("forward 3"))
    tasks["forward 2"].cancel()
    await asyncio.sleep(9.0)
    assert served[3:] == ["forward 2"], "a forward pass that was cancelled after its start must keep its slot"
    assert scheduler.free_slots == 0
    tasks["forward 3"].cancel()


@virtual
async def test_a_task_that_is_cancelled_just_as_its_turn_comes_passes_the_cpu_and_the_slot_on() -> None:
    scheduler = Scheduler(1)

    async def forward() -> None:
        async with scheduler.acquire(takes_slot=True):
            pass

    async with scheduler.acquire():
        first, second = (asyncio.create_task(forward()) for _ in range(2))
        await asyncio.sleep(1.0)
    first.cancel()
    await asyncio.wait_for(second, 1.0)
    assert scheduler.free_slots == 0

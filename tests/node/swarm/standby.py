"""A swarm in which some peers stand by."""

import asyncio

from tests.node.virtual_swarm import VirtualSwarm


async def start_crowd(swarm: VirtualSwarm, tasks: asyncio.TaskGroup) -> None:
    """Returns when c, d and e stand by."""
    swarm.start(tasks, "a", "b", step_s=2.0)
    swarm.start(tasks, *"cde", step_s=20.0)
    for name in "cde":
        await swarm.until(name, "paused", reason="standby")

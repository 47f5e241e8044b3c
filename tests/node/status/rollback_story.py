"""A run of complete peers in virtual time that is rolled back to a checkpoint, and then to its start."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from node.status.document import StatusDocument, ask_for_status
from protocol.run.control import Approved
from tests.bootstrap.stories import approved_round, kept, story, swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER
from tests.waiting import eventually


class Shown(NamedTuple):
    """The documents of one node."""

    trained: StatusDocument
    rolled_back: StatusDocument
    """The first one that knows of the rollback."""
    continued: StatusDocument
    """When the peer has measured the checkpoint."""
    trained_again: StatusDocument
    restarted: StatusDocument
    """Soon after the rollback to the start."""
    target: Approved
    target_loss: float
    initial_loss: float
    """These losses are from the peer's events."""


async def rollback_story(run: Run, folder: Path) -> dict[str, Shown]:
    """What "organiser" and "volunteer" show. The volunteer's page is open all the time."""
    swarm = swarm_of(run, folder, total_rounds=60)
    with patch("node.status.status_node.STATUS_AGE_S", -1.0):
        async with swarm.organiser(), story() as tasks:
            swarm.start(tasks, "kitchen-laptop")
            await swarm.until("kitchen-laptop", "heldout_loss")
            shown = await _roll_back_twice(swarm, "kitchen-laptop")
            swarm.stop_without_hand_over()
    return shown


async def _roll_back_twice(swarm: VirtualSwarm, name: str) -> dict[str, Shown]:
    node = swarm.peers[name].status_node
    node.on_heartbeat(node._extend_timeline)  # as with `--http`, which needs a real socket
    node.on_heartbeat(node._ask_bootstrap_node)

    async def when(is_ready: Callable[[StatusDocument], object]) -> tuple[StatusDocument, StatusDocument]:
        """The first such document of each node."""

        async def organisers() -> StatusDocument:
            while not is_ready(document := await ask_for_status(node.transport, ORGANISER.peer_id)):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            return document

        async def volunteers() -> StatusDocument:
            await eventually(lambda: is_ready(node._status_for_page()), poll_s=0.5)
            return node.status()

        return await asyncio.gather(organisers(), volunteers())

    await eventually(lambda: approved_round(swarm) >= 10, poll_s=1.0)
    trained = await when(lambda shown: len(shown.samples) > 2)
    target = next(checkpoint.approved for checkpoint in kept(swarm) if checkpoint.approved.round >= 2)
    swarm.controls().roll_back(target.round)
    rolled_back = await when(lambda shown: shown.curve.num_rollbacks)
    announcement = swarm.peers[name].session.announcement
    await eventually(lambda: announcement.num_rollbacks, poll_s=0.01)
    assert announcement.progress.round == target.round, "a peer that loads the checkpoint reports no discarded round"
    continued = await when(lambda shown: shown.swarm.heldout_loss and shown.samples)
    trained_again = await when(lambda shown: (shown.swarm.heldout_round or 0) >= 8)
    swarm.controls().roll_back_to_start()
    restarted = await when(lambda shown: len(shown.curve.rollbacks) == 2 and shown.swarm.heldout_loss and shown.samples)
    losses = swarm.events(name, "snapshot_adopted")[0]["loss"], swarm.events(name, "heldout_loss")[0]["loss"]
    by_node = zip(trained, rolled_back, continued, trained_again, restarted, strict=True)
    return {
        viewer: Shown(*documents, target, *losses)
        for viewer, documents in zip(("organiser", "volunteer"), by_node, strict=True)
    }

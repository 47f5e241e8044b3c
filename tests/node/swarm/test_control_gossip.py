"""A node gets the newest control record even if it no longer sees the records of the nodes that have it."""

import asyncio
from pathlib import Path

import pytest

from node.swarm.swarm_node import REPORT_AFTER_S
from protocol.identity import PeerId
from protocol.simulated.dht import MemoryDht
from tests.bootstrap.stories import error_of, key_of, seen_by, story, swarm_of
from tests.node.runs import Run
from tests.protocol.samples import virtual
from tests.waiting import eventually


@virtual
async def test_revoked_peers_that_see_only_each_other_learn_why(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In the real DHT, the other nodes stop answering them, and stop storing records on them."""
    swarm = swarm_of(run, tmp_path)
    revoked = {key_of(name).peer_id for name in "xy"}

    def nearest(key: str, asker: PeerId, *, trusted_only: bool) -> list[MemoryDht]:
        return swarm.network.keyspace.nearest_among(
            key, lambda peer: (peer in revoked) == (asker in revoked), trusted_only=trusted_only
        )

    async with story() as tasks, swarm.organiser():
        invited = swarm.controls().invite(kind="trusted", name="neighbours")
        errors = [tasks.create_task(error_of(swarm, name, invited=invited)) for name in "xy"]
        await eventually(lambda: seen_by(swarm, "x") and seen_by(swarm, "y"))
        monkeypatch.setattr(swarm.network, "nearest", nearest)
        swarm.controls().revoke("neighbours")
        async with asyncio.timeout(REPORT_AFTER_S + 10.0):
            assert all("revoked" in line for line in await asyncio.gather(*errors))
        assert not swarm.events("x", "alone") + swarm.events("x", "swarm_unreachable")
    async with asyncio.timeout(10.0):  # now no other node is online
        assert "revoked" in await error_of(swarm, "x", invited=invited)
    assert len(swarm.events("x", "training")) == 1

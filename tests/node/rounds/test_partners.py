"""Which trainers a peer exchanges its weights with."""

import asyncio
from pathlib import Path

import pytest

from averaging.public_partners import PublicPartners
from protocol.simulated.virtual_time import run_virtual
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ticket


@pytest.mark.parametrize("others", [(), ("b",)])
def test_a_banned_peer_is_a_partner_only_if_there_is_no_other(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, others: tuple[str, ...]
) -> None:
    monkeypatch.setattr(PublicPartners, "is_banned", lambda self, peer: True)
    swarm = VirtualSwarm(run, tmp_path)
    public = ticket("forum", kind="public", run=run[0].manifest.run_id)

    async def story() -> None:
        async with asyncio.TaskGroup() as tasks:
            swarm.start(tasks, "a", *others)
            swarm.start(tasks, "banned", invited=public)

    run_virtual(story())
    partners = {event["partner"] for event in swarm.events("a", "exchange") if 2 <= event["round"] <= 4}
    assert (swarm.peers["banned"].session.identity.peer_id in partners) == (not others)

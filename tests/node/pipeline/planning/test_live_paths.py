"""A stage peer chooses its own paths when there is no usable plan."""

from unittest.mock import Mock

import pytest

from node.events import EventLog
from node.pipeline.planning.live_paths import LivePaths
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.pipeline.records import peer_id
from tests.node.pipeline.stages import staged_manifest
from tests.protocol.samples import virtual


@pytest.mark.parametrize("own", [0, 1], ids=["the plan leaves out a stage", "the leader is offline"])
@virtual
async def test_no_path_is_prescribed_without_a_usable_plan(monkeypatch: pytest.MonkeyPatch, own: int) -> None:
    peers = [*map(peer_id, range(4))]
    plan = Mock(partition=[(0, 1), (2,), (3,)], paths=[(0, 2), (1, 2)])
    monkeypatch.setattr(LivePaths, "_route", lambda *_: (None, Mock(plans=[plan]), peers))
    stages = Mock(peers=peers, num_stages=3, records={}, holders=lambda stage: peers[:2])
    async with MemoryTransport(MemoryNetwork(), peers[own]) as transport:
        paths = LivePaths(staged_manifest(3), stages=stages, transport=transport, events=EventLog())
        await paths.update_plan(0)
    paths.choose(0, 1)
    assert stages.path.call_args.kwargs["planned"] == []

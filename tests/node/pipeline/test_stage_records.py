"""What the records say about each stage."""

from typing import Any

from node.pipeline.stage_records import StageView
from tests.node.pipeline.records import FixedView, peer_id, swarm


def test_the_view_of_a_stage_shows_only_the_peers_of_that_stage() -> None:
    directory: Any = FixedView(*swarm(0, 1, 1).values())
    assert set(StageView(directory, 1).peers) == {peer_id(1), peer_id(2)}

"""What the records say about each stage."""

from typing import Any

import pytest

from node.pipeline.stage_records import StageView, machine_seconds
from tests.node.pipeline.records import FixedView, on_machine, peer_id, record, swarm
from tests.node.pipeline.stages import CONFIG, staged_manifest


def test_the_view_of_a_stage_shows_only_the_peers_of_that_stage() -> None:
    directory: Any = FixedView(*swarm(0, 1, 1).values())
    assert set(StageView(directory, 1).peers) == {peer_id(1), peer_id(2)}


@pytest.mark.parametrize("loss_s", [7.0, 0.0])
def test_the_time_of_a_machine_includes_all_its_stages_and_the_head(loss_s: float) -> None:
    records = {
        peer_id(0): record(0, 0, forward_s=1.0, loss_s=loss_s, certificate=on_machine(9)),
        peer_id(1): record(1, 1, forward_s=2.0, backward_s=6.0, certificate=on_machine(9)),
        peer_id(2): record(2, 2, forward_s=2.0),
    }
    head_s = loss_s or 3 * CONFIG.vocab_size * CONFIG.hidden_size / CONFIG.layer_parameters
    assert machine_seconds(records, staged_manifest(6)) == pytest.approx({peer_id(9): 11.0 + head_s, peer_id(2): 6.0})

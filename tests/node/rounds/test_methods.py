"""Whole runs with each outer optimizer, and with the one that docs/contributors/recipes.md adds."""

from pathlib import Path
from unittest import mock

import pytest
import torch

from averaging.rule import outer_optimizers
from tests.averaging.contributed import EXAMPLE, example_pasted_in
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm

pytestmark = pytest.mark.slow


def check_run(run: Run, folder: Path, *, optimizer: str, codec: str, num_partners: int) -> None:
    """Three peers take the optimizer's steps, learn, and end with one model."""
    settings = {"sync__outer_optimizer": optimizer, "sync__codec": codec, "sync__total_rounds": 4}
    swarm = VirtualSwarm(changed(run, **settings), folder)
    kind = outer_optimizers.OUTER_OPTIMIZERS[optimizer]
    with mock.patch.object(kind, "after_exchange", autospec=True, side_effect=kind.after_exchange) as outer_step:
        swarm.train("a", "b", "c")
    assert outer_step.call_count == 3 * 4
    rounds = [event["round"] for event in swarm.events("a", "exchange") if event["outcome"] == "averaged"]
    assert max(map(rounds.count, range(4))) == num_partners
    first, *_, last = swarm.events("a", "heldout_loss")
    assert last["loss"] < first["loss"] - 0.1
    assert all(torch.equal(swarm.weights("a"), swarm.weights(other)) for other in "bc")


@pytest.mark.parametrize(("optimizer", "codec", "num_partners"), [("noloco", "4bit", 1), ("diloco", "fp32", 2)])
def test_a_swarm_trains_with_a_papers_method(
    run: Run, tmp_path: Path, optimizer: str, codec: str, num_partners: int
) -> None:
    check_run(run, tmp_path, optimizer=optimizer, codec=codec, num_partners=num_partners)


def test_the_recipe_for_a_new_outer_optimizer_works(run: Run, tmp_path: Path) -> None:
    with example_pasted_in():
        check_run(run, tmp_path, optimizer=EXAMPLE, codec="4bit", num_partners=2)

"""Clusters that change their size, pause, or lose a rank."""

import multiprocessing
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest

from node.cluster.rank import Rank
from node.cluster.torchrun import Place
from node.training.whole_trainer import WholeTrainer
from protocol.errors import UserError
from tests.node.cluster.clusters import assert_same_state, cluster_of, train, trainer_on
from tests.node.runs import tiny_run
from tests.protocol.nodes import free_port

pytestmark = pytest.mark.net


def continued(trainer: WholeTrainer, earlier: WholeTrainer) -> WholeTrainer:
    trainer.restore(*earlier.checkpoint())
    return trainer


def test_a_checkpoint_fits_any_number_of_ranks_and_a_lost_rank_ends_the_peer(tmp_path: Path) -> None:
    """Three ranks cannot divide the 32 rows of most parameters evenly."""
    run = tiny_run(tmp_path, inner__optimizer="muon")
    expected, first = trainer_on(None, run), trainer_on(None, run)
    train(expected, run, range(6))
    train(first, run, range(2))
    with cluster_of(3) as cluster:
        trainer_on(cluster, run)
        cluster.unload()  # as in a pause
        second = continued(trainer_on(cluster, run), first)
        train(second, run, range(2, 4))
        third = continued(trainer_on(None, run), second)
        train(third, run, range(4, 6))
        assert_same_state(third, expected)

        process, _ = (each for each in multiprocessing.active_children() if each.daemon)
        process.kill()
        process.join()
        for fails in (lambda: train(second, run, range(1)), lambda: second.checkpoint()):
            with pytest.raises(UserError, match=r"^another rank of this peer has ended[^\n]*last checkpoint$"):
                fails()
    assert not [each for each in multiprocessing.active_children() if each.daemon]


def start_without_rank_0() -> None:
    with mock.patch("node.cluster.rank.PATIENCE", timedelta(seconds=0.5)):
        Rank(Place(1, 2, 0, 1, f"tcp://127.0.0.1:{free_port()}"))


def test_a_rank_does_not_wait_for_ever_if_rank_0_never_starts() -> None:
    """In a new process, because after a failed start torch cannot connect this one to any other."""
    with (
        multiprocessing.get_context("spawn").Pool(1) as pool,
        pytest.raises(UserError, match=r"^rank 1 cannot reach the other ranks[^\n]*$"),
    ):
        pool.apply(start_without_rank_0)

"""Clusters that change their size, pause, or lose a rank."""

import multiprocessing
import threading
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import distributed as dist

from model.training.recipe import PLAIN_RECIPE
from model.training.recipe_trial import RecipeTrial
from node.learners.cluster.rank import PATIENCE, Rank
from node.learners.cluster.torchrun import RankPlace
from node.learners.full_model_learner import FullModelLearner
from protocol.errors import OutOfMemoryError, UserError
from protocol.helpers.child_process import ChildEndedError
from tests.kernels.unchecked import nothing_checked
from tests.node.learners.cluster.clusters import assert_same_state, cluster_of, learner_on, other_ranks, train
from tests.node.runs import Run, tiny_run
from tests.protocol.nodes import free_port

pytestmark = pytest.mark.net


def continued(learner: FullModelLearner, earlier: FullModelLearner) -> FullModelLearner:
    learner.state.restore(*earlier.state.checkpoint())
    return learner


@pytest.mark.slow
def test_a_checkpoint_fits_any_number_of_ranks_and_a_lost_rank_ends_the_peer(tmp_path: Path) -> None:
    """Three ranks cannot divide the 32 rows of most parameters evenly."""
    run = tiny_run(tmp_path, inner__optimizer="muon")
    expected, first = learner_on(None, run), learner_on(None, run)
    train(expected, run, range(6))
    train(first, run, range(2))
    with cluster_of(3) as cluster:
        learner_on(cluster, run)
        cluster.unload()  # as in a pause
        second = continued(learner_on(cluster, run), first)
        train(second, run, range(2, 4))
        third = continued(learner_on(None, run), second)
        train(third, run, range(4, 6))
        assert_same_state(third, expected)

        process, _ = other_ranks()
        process.kill()
        process.wait()
        for fails in (lambda: train(second, run, range(1)), lambda: second.state.checkpoint()):
            with pytest.raises(UserError, match=r"^another rank of this peer has ended[^\n]*last checkpoint$"):
                fails()
    assert not other_ranks()


ABORTED = threading.Event()


def allocate_too_much(model: object, rank: int) -> None:
    """The other rank waits as in a collective of NCCL, which notices no exit, and returns without an error if it is aborted."""
    if dist.get_rank() == rank:
        torch.empty(1 << 60)
    assert ABORTED.wait(PATIENCE.total_seconds())


@pytest.fixture
def _like_nccl(monkeypatch: pytest.MonkeyPatch) -> None:
    destroy = dist.destroy_process_group

    def destroy_unless_it_hangs() -> None:
        assert ABORTED.is_set() or other_ranks(), "NCCL would wait for the rank that has ended"
        ABORTED.clear()
        destroy()

    monkeypatch.setattr(dist.ProcessGroup, "abort", lambda group: ABORTED.set())
    monkeypatch.setattr(dist, "destroy_process_group", destroy_unless_it_hangs)


@pytest.mark.slow
@pytest.mark.usefixtures("_like_nccl")
def test_the_ranks_of_one_machine_start_again_after_memory_ran_out_on_any_of_them(tmp_path: Path) -> None:
    run = tiny_run(tmp_path)
    expected = train(learner_on(None, run), run, range(2))
    with cluster_of(2) as cluster:
        learner_on(cluster, run)
        for rank in (0, 1):
            with pytest.raises(OutOfMemoryError, match=f"^memory ran out on rank {rank}"):
                cluster.run(allocate_too_much, rank)
            cluster.unload()
            assert not other_ranks()
            assert train(learner_on(cluster, run), run, range(2)) == pytest.approx(expected, abs=1e-4)


def start_without_rank_0() -> None:
    with mock.patch("node.learners.cluster.rank.PATIENCE", timedelta(seconds=0.5)):
        Rank(RankPlace(1, 2, 0, 1, f"tcp://127.0.0.1:{free_port()}"))


@pytest.mark.slow
def test_a_rank_does_not_wait_for_ever_if_rank_0_never_starts() -> None:
    """In a new process, because after a failed start torch cannot connect this one to any other."""
    with (
        multiprocessing.get_context("spawn").Pool(1) as pool,
        pytest.raises(UserError, match=r"^rank 1 cannot reach the other ranks[^\n]*$"),
    ):
        pool.apply(start_without_rank_0)


def test_ranks_with_different_versions_do_not_start() -> None:
    def gather(versions: list[str], own: str) -> None:
        versions[:] = [own, "999.0.0"]

    with (
        mock.patch("node.learners.cluster.rank.dist", all_gather_object=gather),
        pytest.raises(UserError, match=r"and 999\.0\.0; install one version on all machines"),
    ):
        Rank(RankPlace(1, 2, 0, 1, "tcp://127.0.0.1:1"))


@pytest.mark.parametrize(("gpu", "words"), [(1, "rank 1 has no GPU"), (0, "rank 1 cannot train in .*wrong loss")])
def test_a_rank_needs_a_gpu_that_computes_correctly(run: Run, gpu: int, words: str) -> None:
    plan = mock.Mock(
        device_type="cuda",
        manifest=run[0].manifest,
        precision=PLAIN_RECIPE.precision,
        uses_triton=False,
        recipe=lambda device: replace(PLAIN_RECIPE, device=device),
    )
    with (
        nothing_checked(),
        mock.patch.multiple(
            "node.learners.cluster.rank", dist=mock.Mock(), select_device=mock.Mock(), all_gpus=lambda: [0]
        ),
        mock.patch.object(
            RecipeTrial, "check", return_value=mock.Mock(problem="wrong loss", has_compiling_failed=False)
        ),
        pytest.raises(UserError, match=words),
    ):
        Rank(RankPlace(1, 2, gpu, 2, "env://")).load(plan)


def test_a_rank_that_ends_at_its_start_is_reported() -> None:
    with mock.patch("node.learners.cluster.local.Child") as child, cluster_of(2) as cluster:
        child.return_value.receive.side_effect = ChildEndedError(1)
        with pytest.raises(UserError, match="ended at its start"):
            cluster.connect()

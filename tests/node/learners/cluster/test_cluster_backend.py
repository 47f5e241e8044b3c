"""Two ranks train like one process."""

import os
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import distributed as dist

from averaging.rule.slice import RemoteUpdate
from model.architectures.layers.precision import Precision
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.rehearsal_file import encode_rehearsal, read_rehearsal
from model.training.memory_optimizations import MemoryOptimizations
from model.training.passes import PASSES_BEFORE_COMPILING
from node.learners.cluster.commands import Cluster
from node.learners.cluster.rank_model import RankModel
from node.learners.cluster.sharded_model import ShardedModel
from protocol.helpers.child_process import Child
from tests.families.table import FAMILIES
from tests.model.architectures.wrapped.families import publish, run_of, trials_in_this_process
from tests.model.training.keeping_runs import keeping_run
from tests.node.learners.cluster import local_rank
from tests.node.learners.cluster.clusters import assert_same_state, cluster_of, learner_on, other_ranks, train
from tests.node.learners.learners import batch_size_of, batches_of, step, weights_of
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed, in_slices, tiny_run, write_conversations
from tests.protocol.samples import identity

pytestmark = [pytest.mark.net, pytest.mark.slow]

LR = 0.001
"""At 0.01, AdamW turns rounding errors into differences of 3e-5, also between two micro-batch sizes of one process."""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(tmp_path_factory.mktemp("run"), inner__lr=LR)


@pytest.fixture(scope="module")
def two() -> Iterator[Cluster]:
    with cluster_of(2) as cluster:
        with mock.patch("node.learners.cluster.local.Child", return_value=Child(f"{local_rank.__name__}:main")):
            cluster.connect()
        yield cluster


@pytest.fixture(params=["sharded", "replicated"])
def is_sharded(request: pytest.FixtureRequest) -> bool:
    return bool(request.param == "sharded")


def assert_trains_like_one(cluster: Cluster, run: Run, **recipe: object) -> None:
    alone, together = learner_on(None, run), learner_on(cluster, run, **recipe)
    start = alone.flat.theta.clone()
    assert train(together, run, range(3)) == pytest.approx(train(alone, run, range(3)), abs=1e-5)
    assert together.evaluate() == pytest.approx(alone.evaluate(), abs=1e-5)
    assert_same_state(together, alone)
    assert (together.flat.theta - start).abs().max() > LR / 2
    found, expected = (
        step(learner, batches_of(run[0].manifest, run[1])).gradient_norm for learner in (together, alone)
    )
    assert found == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize(("optimizer", "is_tied"), [("adamw", True), ("muon", False)])
def test_two_ranks_reach_the_weights_of_one_process(
    two: Cluster, tmp_path: Path, optimizer: str, is_tied: bool, is_sharded: bool
) -> None:
    """In the second micro-batch of each step, one rank has no sequence."""
    run = tiny_run(
        tmp_path,
        inner__lr=LR,
        inner__optimizer=optimizer,
        model__tie_embeddings=is_tied,
        model__num_layers=2,
        inner__step_sequences=5,
    )
    assert_trains_like_one(
        two,
        run,
        micro_batch_size=2,
        optimizations=MemoryOptimizations(checkpointing=not is_tied),
        is_sharded=is_sharded,
    )


def test_each_trained_token_counts_the_same_on_all_ranks(two: Cluster, tmp_path: Path, is_sharded: bool) -> None:
    chats = write_conversations(tmp_path / "chats.jsonl")
    run = tiny_run(tmp_path, data=chats, inner__lr=LR, inner__sequence_tokens=48, inner__step_sequences=3)
    assert_trains_like_one(two, run, is_sharded=is_sharded)


def test_the_ranks_keep_skills_like_one_process(two: Cluster, tmp_path: Path) -> None:
    """With the model's true predictions, the first gradient would be a rounding error, which AdamW enlarges."""
    run = keeping_run(tmp_path, inner__lr=LR)
    rehearsal = read_rehearsal(run[0].manifest, run[1])
    assert rehearsal
    other = replace(rehearsal, probabilities=rehearsal.probabilities.flip(1))
    assert_trains_like_one(two, changed(run, data__rehearsal=run[1].put(encode_rehearsal(other))), is_sharded=True)


@pytest.mark.parametrize("family", ["lfm2", "qwen3_5"])
def test_a_wrapped_model_with_recurrent_layers_trains_like_in_one_process(
    two: Cluster, tmp_path: Path, family: str, is_sharded: bool
) -> None:
    """Its head is tied, and the ranks have conversations of different lengths. LFM2 cannot keep those apart in one row."""
    tied = {"tie_word_embeddings": True}
    parts = {"text_config": FAMILIES[family].text | tied} if FAMILIES[family].other_parts else {}
    publish(tmp_path / "model", family, **tied, **parts)
    settings = {"inner__lr": LR / 10, "inner__sequence_tokens": 64, "inner__step_sequences": 3, "heldout_tokens": 512}
    with trials_in_this_process():
        run = run_of(tmp_path, family, data=[str(write_conversations(tmp_path / "chats.jsonl"))], **settings)
    alone, together = learner_on(None, run), learner_on(two, run, is_sharded=is_sharded)
    before = alone.evaluate()
    assert train(together, run, range(3)) == pytest.approx(train(alone, run, range(3)), abs=1e-3)
    assert together.evaluate() == pytest.approx(alone.evaluate(), abs=1e-3)
    assert together.evaluate() < before - 0.05


@pytest.mark.parametrize("bits", [16, 4])
def test_adapters_train_on_frozen_weights(two: Cluster, tmp_path: Path, bits: int, is_sharded: bool) -> None:
    """With a rank of 1, the second process has no rows of half of the adapters' matrices."""
    run = run_from(
        tmp_path, inner__lora_rank=1, inner__trained_tokens=[*range(0, 300, 3)], inner__optimizer="muon", base_bits=bits
    )
    assert_trains_like_one(two, run, is_sharded=is_sharded)


def cause_overflow(model: RankModel) -> None:
    model._mixed.loss_scale = 2.0**24


@pytest.mark.parametrize(
    "precision", [Precision(torch.bfloat16), Precision(torch.float16), Precision(int8=True)], ids=str
)
def test_in_low_precision_the_loss_is_about_the_same(
    two: Cluster, run: Run, precision: Precision, is_sharded: bool
) -> None:
    alone, together = learner_on(None, run), learner_on(two, run, precision=precision, is_sharded=is_sharded)
    if precision.dtype == torch.float16:
        two.run(cause_overflow)
    assert train(together, run, range(3)) == pytest.approx(train(alone, run, range(3)), rel=0.005)
    assert together.evaluate() == pytest.approx(alone.evaluate(), rel=0.005)


def test_a_weights_only_checkpoint_has_the_newest_weights_of_the_ranks(
    two: Cluster, run: Run, is_sharded: bool
) -> None:
    alone, together = learner_on(None, run), learner_on(two, run, is_sharded=is_sharded)
    train(alone, run, range(2))
    train(together, run, range(2))
    tensors, meta = together.state.weights_only_checkpoint()
    torch.testing.assert_close(tensors["theta"], alone.flat.theta, atol=1e-5, rtol=0)
    restarted = learner_on(two, run, is_sharded=is_sharded)
    restarted.state.restore(tensors, meta)
    assert restarted.evaluate() == pytest.approx(alone.evaluate(), abs=1e-4)


def test_an_optimizer_state_of_8_bits_moves_between_a_cluster_and_one_process(
    two: Cluster, tmp_path: Path, is_sharded: bool
) -> None:
    run = tiny_run(tmp_path, inner__lr=LR, inner__optimizer="muon", model__intermediate_size=320)
    small = MemoryOptimizations(quantized_state=True)
    alone, together = (
        learner_on(None, run, optimizations=small),
        learner_on(two, run, optimizations=small, is_sharded=is_sharded),
    )
    train(alone, run, range(2))
    together.state.restore(*alone.state.checkpoint())
    assert train(together, run, range(2, 5)) == pytest.approx(train(alone, run, range(2, 5)), abs=1e-3)
    last = learner_on(None, run)
    last.state.restore(*together.state.checkpoint())
    assert train(last, run, range(5, 8)) == pytest.approx(train(alone, run, range(5, 8)), abs=1e-3)


@pytest.mark.very_slow
def test_ranks_with_compiled_layers_reach_the_weights_of_one_process(
    two: Cluster, tmp_path: Path, is_sharded: bool
) -> None:
    with trials_in_this_process():
        run = run_of(tmp_path, "granite", inner__lr=LR / 10)
    alone, together = learner_on(None, run), learner_on(two, run, compiles_layers=True, is_sharded=is_sharded)
    two.run(compile_after_one_pass)
    assert train(together, run, range(3)) == pytest.approx(train(alone, run, range(3)), abs=1e-5)
    assert_same_state(together, alone)
    assert two.run(has_compiled)


def compile_after_one_pass(model: RankModel) -> None:
    model._passes._num_passes = PASSES_BEFORE_COMPILING - 1


def has_compiled(model: RankModel) -> bool:
    assert isinstance(model._model, WrappedModel)
    return model._model.compiler.is_on and not model._model.compiler.failure


def held_bytes(model: ShardedModel) -> list[int]:
    """The memory of the parameters, the gradient and the optimizer state on each rank."""
    tensors = [tensor for parameter in model._model.parameters() for tensor in (parameter, parameter.grad)]
    own = [tensor.to_local() for tensor in tensors]  # type: ignore[union-attr]
    own += [tensor for state in model._optimizer.state.values() for tensor in state.values()]
    found = [0, 0]
    dist.all_gather_object(
        found, sum({tensor.untyped_storage().data_ptr(): tensor.untyped_storage().nbytes() for tensor in own}.values())
    )
    return found


def test_each_rank_holds_half_of_the_parameters_gradient_and_optimizer_state(two: Cluster, run: Run) -> None:
    together = learner_on(two, run, is_sharded=True)
    train(together, run, range(1))
    together.evaluate()
    whole_bytes = (4 + 4 + 8) * run[0].manifest.num_trained
    assert two.run(held_bytes) == pytest.approx([whole_bytes / 2] * 2, rel=0.01)


@pytest.mark.parametrize("num_slices", [1, 3])
def test_averaging_and_loss_checks_keep_the_steps_taken_meanwhile(
    two: Cluster, run: Run, num_slices: int, is_sharded: bool
) -> None:
    run = in_slices(run, num_slices)
    partner = learner_on(None, run)
    train(partner, run, range(7, 9))
    sent = partner.state.end_round(2)
    partner.state.end_training()
    learners = learner_on(None, run), learner_on(two, run, is_sharded=is_sharded)
    losses = []
    for learner in learners:
        train(learner, run, range(2))
        own = learner.state.end_round(2)
        train(learner, run, range(2, 3))
        losses.append(learner.evaluate(partner.flat.views(partner.state.result)))
        train(learner, run, range(3, 4))
        # So many tokens cause a loss check.
        update = RemoteUpdate(peer=identity(2).peer_id, round=1, tokens=9 * sent.tokens, payload=sent.payload)
        assert learner.state.apply(own, [update]).kind == "averaged"
        train(learner, run, range(4, 5))
    assert losses == pytest.approx([partner.evaluate()] * 2, abs=1e-5)
    assert_same_state(*learners)


def test_a_step_is_dropped_if_the_weights_are_replaced_during_it(two: Cluster, run: Run, is_sharded: bool) -> None:
    alone, together = learner_on(None, run), learner_on(two, run, micro_batch_size=1, is_sharded=is_sharded)
    train(together, run, range(1))
    parts = together.train(batches_of(run[0].manifest, run[1]).next(batch_size_of(together)), must_pause=lambda: True)
    assert next(parts) is None
    together.state.adopt(weights_of(alone), 0)
    assert [stats and stats.tokens for stats in parts][-1] == 0
    for learner in (alone, together):
        train(learner, run, range(2))
    assert_same_state(together, alone)


def test_a_round_that_diverges_is_undone_on_all_ranks(two: Cluster, run: Run, is_sharded: bool) -> None:
    together = learner_on(two, run, is_sharded=is_sharded)
    before = together.evaluate()
    two.run(
        RankModel.scatter_weights, ["model.norm.weight"], weights={"model.norm.weight": torch.full((32,), torch.nan)}
    )
    train(together, run, range(1))
    assert together.state.end_round(1).tokens == 0
    assert together.evaluate() == before


def test_the_other_ranks_stay_when_signals_ask_the_peer_to_leave(two: Cluster, run: Run) -> None:
    together = learner_on(two, run)
    (process,) = other_ranks()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        os.kill(process.pid, number)
    train(together, run, range(1))
    assert "optimizer.0.exp_avg" in together.state.checkpoint()[0]

"""The batch size follows the peer's speed."""

import math
from pathlib import Path

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from model.training.batch_size import (
    AMPLE_STEPS,
    STEPS_PER_PERIOD,
    BatchSize,
    choose_batch_size,
)
from model.training.learning_rate import MAX_BATCH_FACTOR, RateFactors, step_settings
from protocol.run.sizes import exchange_plan
from tests.node.learners.learners import batches_of, learner_of, step
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm

RTX_4090_TOKENS_PER_S = 7500.0


def test_a_gpu_takes_a_few_large_batches_in_a_period_with_a_higher_learning_rate() -> None:
    run = planned_run("1b")
    size = choose_batch_size(run, tokens_per_s=RTX_4090_TOKENS_PER_S / 2, run_tokens=2e9)
    step_s = size.sequences * run.inner.sequence_tokens / (RTX_4090_TOKENS_PER_S / 2)
    assert exchange_plan(run).planned_period_s / step_s == pytest.approx(STEPS_PER_PERIOD, rel=0.01)
    settings = step_settings(run.inner, factors=RateFactors(), batch_size=size)
    assert settings.learning_rate / run.inner.lr == pytest.approx(math.sqrt(size.sequences / run.inner.step_sequences))
    assert settings.smoothing == 1.0


@pytest.mark.parametrize("tokens_per_s", [0.0, RTX_4090_TOKENS_PER_S / 100])
def test_a_slow_or_new_peer_uses_the_smallest_batch_size(tokens_per_s: float) -> None:
    run = planned_run("1b")
    assert choose_batch_size(run, tokens_per_s=tokens_per_s, run_tokens=math.inf) == BatchSize.of(32)


def test_a_short_run_still_has_many_steps() -> None:
    size = choose_batch_size(
        planned_run("1b"), tokens_per_s=RTX_4090_TOKENS_PER_S, run_tokens=120 * 60 * RTX_4090_TOKENS_PER_S
    )
    assert 120 * 60 * RTX_4090_TOKENS_PER_S / (1024 * size.sequences) == pytest.approx(AMPLE_STEPS, rel=0.01)


@pytest.mark.parametrize(("num_peers", "sequences"), [(1, 23), (2, 12), (8, 3), (32, 3), (200, 1)])
def test_the_batch_follows_a_peers_share_of_a_short_run_until_the_optimizer_would_take_most_of_the_time(
    num_peers: int, sequences: int
) -> None:
    size = choose_batch_size(planned_run("1m"), tokens_per_s=6000.0, run_tokens=3e6 / num_peers)
    assert size == BatchSize.of(sequences)


def test_steps_are_never_larger_than_suits_the_model() -> None:
    size = choose_batch_size(planned_run("50m"), tokens_per_s=1e9, run_tokens=math.inf)
    assert 1024 * size.sequences == pytest.approx(262_144, rel=0.1)


def test_a_fixed_size_stays_and_the_means_of_the_optimizer_cover_more_steps() -> None:
    run = planned_run("1b", overrides={"inner.step_sequences": 32})
    size = choose_batch_size(run, tokens_per_s=RTX_4090_TOKENS_PER_S / 8, run_tokens=math.inf)
    settings = step_settings(run.inner, factors=RateFactors(), batch_size=size)
    assert (size.sequences, settings.learning_rate) == (32, run.inner.lr)
    assert settings.smoothing == pytest.approx(
        exchange_plan(run).planned_period_s * RTX_4090_TOKENS_PER_S / 8 / STEPS_PER_PERIOD / 32_768, rel=0.02
    )


@pytest.mark.parametrize(("optimizer", "state"), [("muon", "momentum_buffer"), ("adamw", "exp_avg")])
def test_the_optimizer_uses_the_learning_rate_and_the_smoothing_of_the_batch_size(
    run: Run, optimizer: str, state: str
) -> None:
    signed, store = changed(run, inner__optimizer=optimizer, inner__weight_decay=0.0)
    moved, means = [], []
    for size in (BatchSize.of(4), BatchSize(sequences=36, preferred_sequences=72)):
        learner = learner_of(signed.manifest, store)
        learner.trainer.batch_size, start = size, learner.flat.theta.clone()
        list(learner.train(batches_of(signed.manifest, store).next(6)))
        moved.append(float((learner.flat.theta - start).norm()))
        means.append(learner.trainer.optimizer.state_dict()["state"][0][state])
    assert moved[1] == pytest.approx(3.0 * moved[0], rel=0.01)
    torch.testing.assert_close(means[1] / (1 - 0.9**0.5), means[0] / (1 - 0.9))


def test_a_slow_peer_has_no_higher_learning_rate_than_the_fastest_can_have(run: Run) -> None:
    signed, store = changed(run, inner__optimizer="muon")
    learner = learner_of(signed.manifest, store)
    learner.state.replica.swarm_size.load_state_dict({"value": 1.0, "slowness": 8.0, "rounds": []})
    learner.trainer.batch_size = BatchSize.of(16)
    step(learner, batches_of(signed.manifest, store))
    assert learner.trainer.optimizer.param_groups[0]["lr"] == pytest.approx(MAX_BATCH_FACTOR * signed.manifest.inner.lr)


def test_a_peer_with_noise_keeps_the_size_for_which_its_privacy_is_computed(run: Run) -> None:
    signed, store = changed(run, inner__steps_grow=True)
    plain, noisy = (learner_of(signed.manifest, store, noise=noise) for noise in (0.0, 1.0))
    for learner in (plain, noisy):
        learner.trainer.fit_batch_size(tokens_per_s=1e6, run_tokens=math.inf)
    assert plain.trainer.batch_size.sequences > 4
    assert noisy.trainer.batch_size == BatchSize.of(4)


def test_a_real_peer_enlarges_its_steps_once_it_has_measured_its_speed(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, inner__steps_grow=True, sync__total_rounds=0), tmp_path)
    swarm.train("a", step_s=0.1, max_rounds=1)
    assert swarm.summaries["a"].tokens > 2 * 4 * 16 * len(swarm.events("a", "step"))


def test_muon_takes_small_steps_on_a_batch_that_the_model_has_learnt(run: Run) -> None:
    signed, store = changed(run, inner__optimizer="muon", inner__lr=0.03)
    learner = learner_of(signed.manifest, store)
    moved = []
    for _ in range(60):
        start = learner.flat.theta.clone()
        [*learner.train(torch.arange(17)[None])]
        moved.append(float((learner.flat.theta - start).norm()))
    assert moved[-1] < 0.03 * moved[0]

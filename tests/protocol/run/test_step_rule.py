"""The batch size, the learning rate and the momentum follow the peer's speed and the swarm."""

import math
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from averaging.config import DEFAULT_CONFIG
from bootstrap.creation.new_run import planned_run
from llm_node.estimate.forecast import flops_per_token
from llm_node.estimate.peer_kinds import PEER_KINDS
from model.architectures.presets import PRESETS
from node.learners.full_model_learner import FullModelLearner
from protocol.run.manifest import InnerSpec, Manifest
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import (
    AMPLE_STEPS,
    ENOUGH_STEPS,
    MAX_PEER_FACTOR,
    STEPS_PER_PERIOD,
    StepConditions,
    StepSettings,
    step_settings,
    swarm_gains,
)
from tests.node.learners.learners import batch_size_of, batches_of, learner_of, step
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm

RTX_4090_TOKENS_PER_S = 7500.0


def settings_of(run: Manifest, **conditions: Any) -> StepSettings:
    return step_settings(run, StepConditions(**conditions))


def run_with(**inner: Any) -> Manifest:
    return planned_run("1m").model_copy(update={"inner": InnerSpec(sequence_tokens=16, steps_grow=False, **inner)})


def in_swarm(run: Manifest, *, speed: float, swarm_speed: float, tokens: float, **conditions: Any) -> StepSettings:
    """The settings of one peer in a swarm that trains on `tokens`."""
    fraction = speed / swarm_speed
    return settings_of(run, tokens_per_s=speed, speed_fraction=fraction, run_tokens=fraction * tokens, **conditions)


def test_a_gpu_takes_a_few_large_batches_in_a_period_with_a_higher_learning_rate() -> None:
    run = planned_run("1b")
    settings = settings_of(run, tokens_per_s=RTX_4090_TOKENS_PER_S / 2, run_tokens=2e9)
    step_s = settings.batch_sequences * run.inner.sequence_tokens / (RTX_4090_TOKENS_PER_S / 2)
    assert exchange_plan(run).planned_period_s / step_s == pytest.approx(STEPS_PER_PERIOD, rel=0.01)
    assert settings.learning_rate / run.inner.lr == pytest.approx(
        math.sqrt(settings.batch_sequences / run.inner.step_sequences)
    )
    assert settings.smoothing == 1.0


@pytest.mark.parametrize("tokens_per_s", [0.0, RTX_4090_TOKENS_PER_S / 100])
def test_a_slow_or_new_peer_uses_the_smallest_batch_size(tokens_per_s: float) -> None:
    run = planned_run("1b")
    assert settings_of(run, tokens_per_s=tokens_per_s, run_tokens=math.inf).batch_sequences == 32


def test_a_short_run_still_has_many_steps() -> None:
    settings = settings_of(
        planned_run("1b"), tokens_per_s=RTX_4090_TOKENS_PER_S, run_tokens=120 * 60 * RTX_4090_TOKENS_PER_S
    )
    assert 120 * 60 * RTX_4090_TOKENS_PER_S / (1024 * settings.batch_sequences) == pytest.approx(AMPLE_STEPS, rel=0.01)


@pytest.mark.parametrize(("num_peers", "sequences"), [(1, 23), (2, 12), (8, 3), (32, 3), (200, 1)])
def test_the_batch_follows_a_peers_share_of_a_short_run_until_the_optimizer_would_take_most_of_the_time(
    num_peers: int, sequences: int
) -> None:
    settings = settings_of(
        planned_run("1m"), tokens_per_s=6000.0, run_tokens=3e6 / num_peers, speed_fraction=1 / num_peers
    )
    assert settings.batch_sequences == sequences


def test_steps_are_never_larger_than_suits_the_model() -> None:
    settings = settings_of(planned_run("50m"), tokens_per_s=1e9, run_tokens=math.inf)
    assert 1024 * settings.batch_sequences == pytest.approx(262_144, rel=0.1)


def test_a_fixed_size_stays_and_the_means_of_the_optimizer_cover_more_steps() -> None:
    run = planned_run("1b", overrides={"inner.step_sequences": 32})
    settings = settings_of(run, tokens_per_s=RTX_4090_TOKENS_PER_S / 8, run_tokens=math.inf)
    assert (settings.batch_sequences, settings.learning_rate) == (32, run.inner.lr)
    assert settings.smoothing == pytest.approx(
        exchange_plan(run).planned_period_s * RTX_4090_TOKENS_PER_S / 8 / STEPS_PER_PERIOD / 32_768, rel=0.02
    )


@pytest.mark.parametrize(("optimizer", "state"), [("muon", "momentum_buffer"), ("adamw", "exp_avg")])
def test_the_optimizer_uses_the_learning_rate_and_the_smoothing_of_the_batch_size(
    run: Run, optimizer: str, state: str
) -> None:
    signed, store = changed(run, inner__optimizer=optimizer, inner__weight_decay=0.0, inner__steps_grow=False)
    speed_for_twice_the_batch = 2 * 4 * 16 * STEPS_PER_PERIOD / exchange_plan(signed.manifest).planned_period_s
    moved, means = [], []
    for conditions in (
        StepConditions(),
        StepConditions(fixed_sequences=36),
        StepConditions(tokens_per_s=speed_for_twice_the_batch),
    ):
        learner = learner_of(signed.manifest, store)
        learner.conditions = conditions
        start = learner.flat.theta.clone()
        list(learner.train(batches_of(signed.manifest, store).next(6)))
        moved.append(float((learner.flat.theta - start).norm()))
        means.append(learner.trainer.optimizer.state_dict()["state"][0][state])
    assert moved[1] == pytest.approx(3.0 * moved[0], rel=0.01)
    torch.testing.assert_close(means[2] / (1 - 0.9**0.5), means[0] / (1 - 0.9))


def test_a_slow_peer_has_no_higher_learning_rate_than_the_fastest_can_have(run: Run) -> None:
    signed, store = changed(run, inner__optimizer="muon")
    learner = learner_of(signed.manifest, store)
    learner.state.replica.swarm_size.load_state_dict({"value": 1.0, "slowness": 8.0, "rounds": []})
    learner.conditions = StepConditions(fixed_sequences=16)
    step(learner, batches_of(signed.manifest, store))
    assert learner.trainer.optimizer.param_groups[0]["lr"] == pytest.approx(MAX_PEER_FACTOR * signed.manifest.inner.lr)


def test_a_peer_with_noise_keeps_the_size_for_which_its_privacy_is_computed(run: Run) -> None:
    signed, store = changed(run, inner__steps_grow=True)
    plain, noisy = (learner_of(signed.manifest, store, noise=noise) for noise in (0.0, 1.0))
    for learner in (plain, noisy):
        learner.conditions = StepConditions(tokens_per_s=1e6, run_tokens=math.inf)
    assert batch_size_of(plain) > 4
    assert batch_size_of(noisy) == 4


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


@pytest.mark.parametrize(("optimizer", "rate", "decay"), [("muon", 0.03, 0.1 / 3.2), ("adamw", 0.01, 0.1 / 1.6)])
def test_a_swarm_raises_only_the_rate_of_muon_and_lowers_the_weight_decay(
    optimizer: str, rate: float, decay: float
) -> None:
    run = run_with(optimizer=optimizer, lr=0.01, weight_decay=0.1, step_sequences=4)
    gains = swarm_gains(32.0, slowness=1.5**2, steps_per_period=4.0, optimizer=optimizer)
    settings = settings_of(run, schedule=0.5, gains=gains, fixed_sequences=16)
    assert (settings.learning_rate, settings.weight_decay) == pytest.approx((rate, decay))


@pytest.mark.parametrize(("num_peers", "num_steps", "factor"), [(1, 40, 1.0), (2, 24, 2.0), (2, 500, 2**0.5)])
def test_friends_in_a_short_fine_tune_move_as_far_as_one_peer(num_peers: int, num_steps: int, factor: float) -> None:
    run = run_with(optimizer="muon", lr=0.001, lora_rank=16, step_sequences=1)
    gains = swarm_gains(num_peers, slowness=1.0, steps_per_period=4.0, optimizer="muon")
    settings = settings_of(run, gains=gains, run_tokens=16 * num_steps)
    assert settings.learning_rate == pytest.approx(factor * run.inner.lr)
    assert (settings.smoothing < 1.0) == (num_steps < 500)


def test_a_small_site_has_a_higher_learning_rate_up_to_a_limit() -> None:
    run = planned_run("1m")
    factors = [settings_of(run, site_ratio=ratio).learning_rate / run.inner.lr for ratio in (1.0, 4.0, 1000.0)]
    assert factors == pytest.approx([1.0, 2.0, 8**0.5])


@pytest.mark.parametrize("gpu", ["rtx3060", "rtx4090"])
@pytest.mark.parametrize("preset", PRESETS)
def test_the_batch_of_the_whole_swarm_and_its_rates_are_bounded(preset: str, gpu: str) -> None:
    """`pytest -s` shows the table. Each run has 20 tokens per parameter, and rounds of the planned length."""
    run = planned_run(preset)
    tokens = 20 * run.num_parameters
    critical_tokens = 20 * math.sqrt(tokens)
    smallest_tokens = 6 * run.model.hidden_size + run.sequence_tokens / 2
    speed = PEER_KINDS[gpu].flops / flops_per_token(run)
    print(  # noqa: T201
        f"\n{preset} on {gpu}: {tokens:,} tokens, critical batch size {critical_tokens:,.0f}\n"
        "GPUs  peer's batch  swarm's batch  / critical    steps  per period  rate / lr  outer momentum"
    )
    for num_peers in (2, 4, 8, 16, 32, 64, 128, 256, 512):
        batch_tokens = in_swarm(run, speed=speed, swarm_speed=num_peers * speed, tokens=tokens).batch_tokens
        steps_per_period = speed * exchange_plan(run).planned_period_s / batch_tokens
        size = min(num_peers, DEFAULT_CONFIG.swarm_size.max_size)
        gains = swarm_gains(size, slowness=1.0, steps_per_period=steps_per_period, optimizer=run.inner.optimizer)
        settings = in_swarm(run, speed=speed, swarm_speed=num_peers * speed, tokens=tokens, gains=gains)
        swarm_tokens = num_peers * batch_tokens
        rate = settings.learning_rate / run.inner.lr
        print(  # noqa: T201
            f"{num_peers:4} {batch_tokens:13,} {swarm_tokens:14,} {swarm_tokens / critical_tokens:11.2f} "
            f"{tokens / swarm_tokens:8,.0f} {steps_per_period:11,.0f} {rate:10.2f} {gains.momentum_step:15.2f}"
        )
        assert swarm_tokens <= critical_tokens or (num_peers > 64 and batch_tokens <= smallest_tokens)
        assert swarm_tokens <= 5 * critical_tokens
        assert tokens / swarm_tokens >= ENOUGH_STEPS
        assert 0.3 <= rate <= 6.1
        assert 0.5 <= settings.smoothing <= 1.0
        assert gains.momentum_step <= 0.3


@pytest.mark.parametrize("tokens", [22e9, math.inf])
def test_unequal_peers_divide_the_critical_batch_by_speed_also_in_a_run_without_an_end(tokens: float) -> None:
    run = planned_run("1b")
    fast, slow = (in_swarm(run, speed=speed, swarm_speed=160_000, tokens=tokens).batch_tokens for speed in (8000, 2000))
    assert fast == pytest.approx(4 * slow, rel=0.03)
    assert 16 * (fast + slow) == pytest.approx(3e6, rel=0.03)


@pytest.mark.parametrize("tokens", [22e9, math.inf])
def test_no_claimed_speed_makes_a_batch_so_small_that_the_optimizer_takes_most_of_the_time(tokens: float) -> None:
    run = planned_run("1b")
    settings = settings_of(run, tokens_per_s=RTX_4090_TOKENS_PER_S, speed_fraction=0.0, run_tokens=tokens)
    assert settings.batch_tokens == 6 * run.model.hidden_size


def test_real_peers_share_the_critical_batch(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The critical batch size is lowered, so that a tiny run reaches it."""
    monkeypatch.setattr("protocol.run.step_rule.CRITICAL_BATCH_PER_ROOT", 0.01)
    swarm = VirtualSwarm(changed(run, inner__steps_grow=True, inner__step_sequences=32, sync__total_rounds=0), tmp_path)
    with patch.object(FullModelLearner, "train", autospec=True, side_effect=FullModelLearner.train) as train:
        swarm.train("a", "b", step_s=2.0, max_rounds=2)
    sizes = [len(call.args[1]) for call in train.call_args_list]
    assert sizes[0] == 32
    assert min(sizes) == 6 * swarm.signed.manifest.model.hidden_size // 16 < 32


def test_a_stored_run_without_lr_steps_keeps_the_older_rule_for_the_rate() -> None:
    stored = {"lr": 0.01, "lora_rank": 4, "step_sequences": 8}

    def rates(run: Manifest) -> list[float]:
        return [settings_of(run, run_tokens=num_steps * 8 * 16).learning_rate for num_steps in (256, 1024)]

    assert rates(run_with(**stored)) == pytest.approx([0.01, 0.01])
    assert rates(run_with(**stored, lr_steps=256)) == pytest.approx([0.01, 0.005])
    assert settings_of(run_with(**stored), fixed_sequences=32).learning_rate == pytest.approx(0.02)

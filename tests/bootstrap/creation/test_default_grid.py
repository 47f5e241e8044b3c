"""The defaults for many sizes of model, data and swarm. Nothing is trained."""

import functools
import itertools
import math
from dataclasses import replace
from typing import Any

import pytest

from bootstrap.creation.data_defaults import choose_heldout_size, choose_sequence_tokens
from bootstrap.creation.defaults import fit_to_length, inner_spec
from bootstrap.creation.new_run import NO_HASH, planned_run, take_section
from bootstrap.creation.run_length import RunLength, default_epochs
from llm_node.cli.reports.estimate_report import data_warnings, steps_lines
from model.architectures.presets import PRESETS
from model.training.lr_schedule import warmup_fraction
from protocol.run.manifest import InitialStateSpec, Manifest
from protocol.run.step_rule import Gains, StepConditions, batch_sequences, step_settings
from protocol.run.work_units import num_epochs

CONVERSATIONS = range(45, 70)
"""The lengths of short conversations, in tokens."""
DATA_TOKENS = 50 * 57, 400 * 57, 10**5, 10**6, 10**7, 10**8, 10**9
SPEEDS = 20.0, 500.0, 8000.0, 300_000.0
"""In tokens per second. The last one finishes all but the largest runs within a round."""


@functools.cache
def sequence_tokens(data_tokens: int, context_tokens: int, kind: str) -> int:
    return choose_sequence_tokens(
        data_tokens, context_tokens=context_tokens, is_from_scratch=kind == "new", conversation_tokens=[CONVERSATIONS]
    )


def default_run(preset: str, kind: str, data_tokens: int, overrides: dict[str, Any] | None = None) -> Manifest:
    """The manifest that `train` makes, for a new model or a published one of the same shape."""
    model = PRESETS[preset]
    planned = planned_run(preset, overrides=overrides)
    settings = take_section(dict(overrides or {}), "inner") | {
        "sequence_tokens": sequence_tokens(data_tokens, planned.model.max_sequence_tokens, kind),
        "lora_rank": 16 * (kind == "lora"),
    }
    train_tokens = data_tokens - sum(choose_heldout_size(data_tokens))
    published = InitialStateSpec(files=[NO_HASH] * (1 + model.num_layers))
    run = planned.model_copy(
        update={
            "inner": inner_spec(model, settings, is_pretrained=kind != "new"),
            "data": planned.data.model_copy(update={"train_tokens": train_tokens}),
            "initial_state": planned.initial_state if kind == "new" else published,
        }
    )
    return fit_to_length(RunLength(epochs=default_epochs(run)).apply_to(run), fixed=overrides or {})


@pytest.mark.parametrize("kind", ["new", "all weights", "lora"])
@pytest.mark.parametrize("preset", ["1m", "100m", "1b", "8b"])
def test_steps_warm_up_and_held_out_share_are_sensible(preset: str, kind: str) -> None:
    for data_tokens in DATA_TOKENS:
        run = default_run(preset, kind, data_tokens)
        heldout_tokens = data_tokens - run.train_tokens
        assert min(0.05 * data_tokens, 8000) <= heldout_tokens < 0.1 * data_tokens
        assert run.sync.total_tokens <= 4 * run.train_tokens
        for speed, num_peers in itertools.product(SPEEDS, (1, 3, 8, 64)):
            check_peer(run, tokens_per_s=speed, num_peers=num_peers)


def check_peer(run: Manifest, *, tokens_per_s: float, num_peers: int) -> None:
    case = run.train_tokens, tokens_per_s, num_peers
    inner = run.inner
    own_tokens = run.sync.total_tokens / num_peers
    size = step_settings(
        run, StepConditions(tokens_per_s=tokens_per_s, speed_fraction=1 / num_peers, run_tokens=own_tokens)
    )
    num_steps = math.ceil(own_tokens / (size.batch_sequences * inner.sequence_tokens))
    assert num_steps >= 40 or (num_peers > 1 and size.batch_sequences == 1), case  # a batch cannot be smaller
    if num_peers == 1:
        assert num_steps >= (300 if own_tokens > 1e6 else 40), case
        assert 3 <= inner.warmup_steps <= num_steps / 4, case
        assert size.batch_sequences >= inner.step_sequences, case
    assert warmup_fraction(0.1, num_steps=num_steps // 10, warmup_steps=inner.warmup_steps) == 1.0, case


def test_a_long_run_keeps_the_settings_of_its_model() -> None:
    assert default_run("100m", "new", 10**9).inner.lr == planned_run("100m").inner.lr


def test_a_short_fine_tune_gets_a_higher_learning_rate() -> None:
    short, long = (default_run("25m", "lora", tokens).inner for tokens in (5000, 10**8))
    assert (short.lr, long.lr) == (2.4e-3, 9.8e-4)
    assert default_run("1b", "lora", 5000).inner.lr == 1.3e-3


@pytest.mark.parametrize("data_tokens", DATA_TOKENS)
def test_a_slow_lone_peer_trains_with_the_rate_that_init_announces(data_tokens: int) -> None:
    run = default_run("1b", "lora", data_tokens)
    settings = step_settings(run, StepConditions(tokens_per_s=20.0, run_tokens=run.sync.total_tokens))
    assert settings.learning_rate == pytest.approx(run.inner.lr, rel=0.01)


@pytest.mark.parametrize("data_tokens", [20_000, 150_000])
def test_two_friends_divide_the_batch_of_adapters_and_keep_the_number_of_steps(data_tokens: int) -> None:
    run = default_run("100m", "lora", data_tokens)
    friend = StepConditions(tokens_per_s=200.0, speed_fraction=0.49, run_tokens=0.49 * run.sync.total_tokens)
    assert step_settings(run, friend).batch_sequences == run.inner.step_sequences / 2
    site = replace(friend, local_sequences=1000)
    assert step_settings(run, site).batch_sequences == run.inner.step_sequences


def test_a_small_site_gets_the_rate_of_a_short_run_although_init_did_not_know_its_size() -> None:
    short = default_run("1b", "lora", 5000)
    inner = inner_spec(short.model, {"lora_rank": 16, "sequence_tokens": 128}, is_pretrained=True)
    unknown = short.model_copy(update={"inner": inner, "sync": short.sync.model_copy(update={"total_tokens": 0})})
    site = StepConditions(tokens_per_s=20.0, run_tokens=15_000, local_sequences=40)
    assert step_settings(unknown, site).learning_rate == pytest.approx(short.inner.lr, rel=0.05)
    crowd = replace(site, site_ratio=8.0, gains=Gains(learning_rate=2.0, slow_peer=2.8))
    assert step_settings(unknown, crowd).learning_rate == pytest.approx(2.5 * short.inner.lr, rel=0.05)


def test_settings_of_the_organiser_stay_and_init_warns_of_too_few_steps() -> None:
    run = default_run("100m", "lora", 5000, {"inner.lr": 0.00123, "inner.step_sequences": 32, "inner.warmup_steps": 77})
    assert (run.inner.lr, run.inner.step_sequences, run.inner.warmup_steps) == (0.00123, 32, 77)
    assert steps_lines(run)[-1].startswith("Too few steps")


def test_a_pipeline_gets_enough_steps_too() -> None:
    run = default_run("1b", "lora", 20_000, {"pipeline.stages": 2})
    num_steps = math.ceil(run.sync.total_tokens / (batch_sequences(run) * run.inner.sequence_tokens))
    assert num_steps >= 40
    assert steps_lines(run)[0].startswith(f"Steps: about {num_steps} ")


@pytest.mark.parametrize(("data_tokens", "num_microbatches"), [(10**7, 21), (10**9, 64)])
def test_a_long_run_gets_more_microbatches(data_tokens: int, num_microbatches: int) -> None:
    whole, split = (default_run("1b", "lora", data_tokens, {"pipeline.stages": number}) for number in (1, 4))
    assert (split.inner.step_sequences, split.inner.lr) == (batch_sequences(whole), whole.inner.lr)
    assert split.pipeline.microbatches == num_microbatches


@pytest.mark.parametrize("setting", ["inner.step_sequences", "pipeline.microbatches"])
def test_a_long_run_keeps_the_batch_that_the_organiser_has_chosen(setting: str) -> None:
    assert default_run("1b", "lora", 10**9, {"pipeline.stages": 4, setting: 8}).pipeline.microbatches == 8


def test_an_hour_on_much_data_is_not_a_long_run() -> None:
    run = default_run("1b", "lora", 10**9, {"pipeline.stages": 4})
    hour = run.model_copy(update={"sync": run.sync.model_copy(update={"total_tokens": 0, "total_s": 3600})})
    assert fit_to_length(hour, fixed=()).pipeline.microbatches == 8


@pytest.mark.parametrize(("preset", "slots"), [("1b", 8), ("8b", 16)])
def test_a_run_has_the_slots_for_which_its_memory_was_announced(preset: str, slots: int) -> None:
    stages = {"pipeline.stages": 4}
    runs = planned_run(preset, overrides=stages), default_run(preset, "lora", 10**9, stages)
    assert [run.pipeline.slots for run in runs] == [slots, slots]


def test_a_short_run_fills_its_pipeline_unless_the_organiser_chooses_the_batch() -> None:
    stages = {"pipeline.stages": 2}
    assert batch_sequences(default_run("1b", "lora", 30_000)) < 6
    assert default_run("1b", "lora", 30_000, stages).pipeline.microbatches == 6
    assert batch_sequences(default_run("1b", "lora", 30_000, stages | {"inner.step_sequences": 3})) == 3


def test_tiny_data_gets_more_epochs_without_a_warning_and_large_data_fewer() -> None:
    tiny, usual, large = (default_run("1b", "lora", tokens) for tokens in (1000, 10**6, 10**9))
    assert (num_epochs(usual), num_epochs(large)) == (3, 1)
    assert tiny.sync.total_tokens >= 40 * tiny.inner.sequence_tokens
    assert not data_warnings(tiny)

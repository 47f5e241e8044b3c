"""The default settings of a new run."""

from pathlib import Path

import pytest

from bootstrap.creation.defaults import inner_spec
from bootstrap.creation.new_run import _fields_of_kind, make_run, planned_run
from kernels.lattice import payload_bytes
from model.architectures.presets import PRESETS
from model.data.tokenizer import Tokenizer
from model.training.initial_model import model_shapes
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest import UPLINK_BYTES_PER_S
from protocol.run.sizes import exchange_plan, num_trained_per_peer
from protocol.run.work_units import num_epochs
from tests.bootstrap.creation.requests import request
from tests.node.runs import TINY


def test_by_default_the_tokens_per_step_do_not_depend_on_the_sequence_length(corpus: Path, store: BlobStore) -> None:
    others = {name: value for name, value in TINY.items() if name != "inner.step_sequences"}
    short, long = (
        make_run(request(corpus, overrides=others | {"inner.sequence_tokens": tokens}), store).inner
        for tokens in (16, 64)
    )
    assert short.step_sequences == 4 * long.step_sequences


@pytest.mark.parametrize("model", PRESETS)
@pytest.mark.parametrize(("partners", "stages"), [(1, 1), (3, 1), ("auto", 1), ("auto", 4)])
def test_a_round_lasts_a_minute_and_a_home_link_sends_the_largest_slices_in_half_of_it(
    model: str, partners: int | str, stages: int
) -> None:
    run = planned_run(model, overrides={"sync.partners": partners, "pipeline.stages": stages})
    parts = [model_shapes(run, stage) for stage in run.parts]
    largest = max(sum(parameter.numel() for parameter in part.parameters()) for part in parts)
    assert (run.sync.planned_round_s, num_trained_per_peer(run)) == (60.0, largest)
    all_s = exchange_plan(run).num_partners * payload_bytes(largest) / UPLINK_BYTES_PER_S
    assert 30.0 * (exchange_plan(run).num_slices - 1) < all_s <= 30.0 * exchange_plan(run).num_slices
    assert 3 * 4 * largest / UPLINK_BYTES_PER_S <= run.sync.snapshot_interval_s / 4.0


def test_a_setting_of_the_pipeline_is_refused_without_stages() -> None:
    with pytest.raises(UserError, match="codec is only for a model in stages; add --stages"):
        planned_run("10m", overrides={"pipeline.stages": 1, "pipeline.codec": "bf16"})


def test_steps_grow_unless_the_organiser_sets_their_size() -> None:
    assert planned_run("10m").inner.steps_grow
    assert not planned_run("10m", overrides={"inner.step_sequences": 8}).inner.steps_grow


@pytest.mark.parametrize(
    ("preset", "changes", "expected"),
    [
        ("25m", {}, ("adamw", 3.3e-5, 100)),
        ("8b", {}, ("adamw", 8.7e-6, 100)),
        ("25m", {"lora_rank": 1}, ("muon", 2e-3, 16)),
        ("25m", {"lora_rank": 4}, ("muon", 2e-3, 16)),
        ("25m", {"lora_rank": 8}, ("muon", 1.4e-3, 16)),
        ("25m", {"lora_rank": 16}, ("muon", 9.8e-4, 16)),
        ("25m", {"lora_rank": 64}, ("muon", 9.8e-4, 16)),
        ("25m", {"lora_rank": 256}, ("muon", 4.9e-4, 16)),
        ("25m", {"lora_rank": 4, "optimizer": "adamw"}, ("adamw", 3.3e-4, 100)),
        ("25m", {"lora_rank": 64, "optimizer": "adamw"}, ("adamw", 1.6e-4, 100)),
        ("8b", {"lora_rank": 16, "optimizer": "adamw"}, ("adamw", 8.7e-5, 100)),
    ],
)
def test_fine_tuning_has_a_rate_and_a_warm_up_for_its_width_and_its_optimizer(
    preset: str, changes: dict[str, object], expected: tuple[str, float, int]
) -> None:
    inner = inner_spec(PRESETS[preset], changes, is_pretrained=True)
    assert (inner.optimizer, inner.lr, inner.warmup_steps) == expected


@pytest.mark.parametrize(("num_steps", "factor"), [(10, 0.32), (40, 0.32), (64, 0.2), (128, 0.1), (2000, 0.1)])
def test_dpo_has_a_tenth_of_the_usual_rate_and_more_in_a_short_run(num_steps: int, factor: float) -> None:
    usual = {"lora_rank": 16, "lr_steps": num_steps}
    plain, dpo = (inner_spec(PRESETS["100m"], usual | more, is_pretrained=True) for more in ({}, {"dpo_beta": 0.1}))
    assert dpo.lr / plain.lr == pytest.approx(factor, rel=0.08)  # each is rounded to two digits


def test_a_new_model_on_little_text_gets_a_smaller_vocabulary_and_an_end(corpus: Path, store: BlobStore) -> None:
    made = make_run(request(corpus, model="3m", overrides={}, max_chars=5000, must_end=True), store)
    assert Tokenizer(store.read(made.tokenizer_blob)).vocab_size == made.model.vocab_size < PRESETS["3m"].vocab_size
    assert (num_epochs(made), made.inner.step_sequences) == (4, 1)


SHORT_RUN = {"lr": 1.0, "momentum": 0.4}


@pytest.mark.parametrize("method", ["noloco", "diloco"])
@pytest.mark.parametrize(
    ("given", "outer", "has_short_rounds"),
    [
        ({"sync.total_tokens": 500_000}, SHORT_RUN, True),
        ({"sync.total_s": 3600}, SHORT_RUN, True),
        ({"sync.total_tokens": 10**10}, {}, False),
        ({"sync.total_s": 7 * 86_400}, {}, False),
        ({}, {}, False),
        ({"sync.total_s": 3600, "sync.outer.momentum": 0.8}, {"momentum": 0.8}, True),
        ({"sync.total_s": 3600, "sync.planned_round_s": 60.0}, SHORT_RUN, False),
        ({"sync.total_s": 3600, "pipeline.stages": 2}, SHORT_RUN, False),
        ({"pipeline.stages": 2}, SHORT_RUN, False),
        ({"pipeline.stages": 2, "sync.outer.momentum": 0.5}, {"momentum": 0.5}, False),
    ],
)
def test_a_papers_method_is_fitted_to_a_short_run_unless_the_organiser_has_chosen(
    method: str, given: dict[str, float], outer: dict[str, float], has_short_rounds: bool
) -> None:
    sync = planned_run("1m", overrides={"sync.outer_optimizer": method, **given}).sync
    assert sync.outer == outer
    assert sync.pace_adapts == has_short_rounds
    assert sync.starting_round_s < 10.0 if has_short_rounds else sync.starting_round_s == 60.0


@pytest.mark.parametrize(("method", "name"), [("diloco", "momentum"), ("noloco", "momentum"), ("diloco", "lr")])
def test_a_pipeline_refuses_an_outer_momentum_that_may_overshoot(
    corpus: Path, store: BlobStore, method: str, name: str
) -> None:
    settings = {"pipeline.stages": 2, "sync.outer_optimizer": method, f"sync.outer.{name}": 0.6}
    with pytest.raises(UserError, match=r"sync\.outer\.momentum=0\.5 or less"):
        planned_run("1m", overrides=settings)
    with pytest.raises(UserError, match="may overshoot"):
        make_run(request(corpus, overrides=TINY | settings | {"model.num_layers": 2}), store)


@pytest.mark.parametrize(("given", "path_length"), [({}, 6), ({"skipping": "always"}, 4)])
def test_a_pretrained_model_skips_stages_only_if_the_organiser_asks_for_it(
    given: dict[str, str], path_length: int
) -> None:
    fields = _fields_of_kind(planned_run("10m").decoder, {"stages": 6, **given}, is_pretrained=True)
    assert fields["pipeline"].path_length == path_length

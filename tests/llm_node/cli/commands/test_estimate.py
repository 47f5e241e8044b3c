"""`llm-node estimate`, and its short form in `llm-node init`."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.new_run import planned_run
from llm_node.cli.reports.estimate_report import short_estimate_lines
from llm_node.estimate import peer_kinds
from llm_node.estimate.forecast import ADAPTERS_REMEDY
from model.architectures.presets import PRESETS
from model.hardware.devices import num_cores
from model.training import speed_trial
from model.training.memory_messages import shortage
from model.training.recipe_trial import RecipeTrial
from node.data.traffic_estimate import DIRECTORY_BYTES_PER_DAY, daily_traffic
from node.peer.options import PeerOptions
from node.units import needed_gibibytes, size
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import write_corpus


def estimated(*arguments: str) -> Any:
    return json.loads(done("estimate", "--json", *arguments))


def test_the_estimate_agrees_with_the_run_that_init_makes(home: Path, tmp_path: Path) -> None:
    corpus = write_corpus(tmp_path / "corpus")
    shown = done(
        "init", tmp_path / "run.toml", "--model=1m", f"--data={corpus}", "--heldout-tokens=512", f"--home={home}"
    )
    found = estimated("--model=1m")
    peer = found["peer"]
    without_text = daily_traffic(planned_run("1m"), tokens_per_s=0.0).total_bytes
    assert f"Traffic: up to {size(without_text)} a day" in shown, "this run has hardly any text"
    expected = daily_traffic(planned_run("1m"), tokens_per_s=0.0, round_s=found["run"]["round_s"]).total_bytes
    assert expected < peer["daily_traffic_bytes"] < 1.5 * expected
    assert f"Each of 8 peers needs about {needed_gibibytes(peer['memory_bytes'])} of memory" in shown
    assert "Far too little data" in shown


def test_a_length_in_tokens_gives_the_days_and_may_be_too_short() -> None:
    assert estimated("--tokens=2B")["swarm"]["tokens"] == pytest.approx(2e9)
    assert "further volunteers add little" in estimated("--tokens=200M", "--kind=rtx4090")["warnings"][0]
    assert "only one of them" in refused("estimate", "--tokens=2B", "--days=1")


def test_enough_data_gets_no_warning() -> None:
    assert len(short_estimate_lines(planned_run("1m"))) == 2


def test_tokens_follow_from_the_given_speed() -> None:
    found = estimated("--tflops=6", "--peers=2", "--days=1")
    assert found["swarm"]["tokens"] == pytest.approx(2 * 86_400 * 1e12 / found["run"]["num_parameters"])
    assert found["warnings"] == []


def test_the_speed_up_depends_on_the_length_and_the_uplinks_and_needs_partners() -> None:
    cases = (["--days=0.02"], ["--days=0.02", "--uplink-mbit=100"], ["--days=20"])
    short, fast_links, long = (estimated("--model=100m", "--peers=32", *case)["swarm"]["speedup"] for case in cases)
    assert 1.0 < short < fast_links < long < 32.0
    assert estimated("--peers=1")["swarm"]["speedup"] == 1.0
    assert estimated("--set=sync.partners=0")["swarm"]["speedup"] == 1.0


@pytest.mark.slow
def test_assumptions_are_marked_and_fit_a_terminal() -> None:
    shown = done("estimate", "--kind=rtx4090", "--peers=50", "--model=1b")
    assert "this GPU was never measured" in " ".join(shown.split())
    assert "a scaling law that was measured on tiny models" in " ".join(shown.split())
    assert max(map(len, shown.splitlines())) <= 80
    assert len(shown.splitlines()) < 24


@pytest.mark.slow
def test_this_machine_can_be_measured() -> None:
    kind = estimated("--kind=this")["budget"]["kind"]
    assert kind["source"].startswith("measured")
    assert kind["flops"] > 0


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("preset", ["1m", "3m"])
def test_a_cpu_is_measured_with_a_layer_of_the_chosen_model(preset: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """On this invented CPU, the operations per second are in proportion to the width."""

    def by_width(trial: RecipeTrial, *precisions: object) -> dict[object, float]:
        return dict.fromkeys(precisions, 1e8 * trial.model.hidden_size / (6 * num_cores()))

    monkeypatch.setattr(speed_trial, "measured_speeds", by_width)
    monkeypatch.setattr(peer_kinds, "usable_device", lambda name: "cpu")
    flops = estimated("--kind=this", f"--model={preset}")["budget"]["kind"]["flops"]
    assert flops == pytest.approx(1e8 * PRESETS[preset].hidden_size)


def test_the_suggested_setting_fixes_a_slow_uplink() -> None:
    slow = ("--model=25m", "--uplink-mbit=0.5")
    [warning] = estimated(*slow)["warnings"]
    setting = next(word for word in warning.split() if word.startswith("sync.uplink_mbit="))
    assert estimated(*slow, f"--set={setting}")["warnings"] == []


@pytest.mark.slow
def test_stages_need_less_memory_and_are_limited_by_the_uplink() -> None:
    whole = estimated("--model=1b", "--kind=rtx3060")
    split = estimated("--model=1b", "--kind=rtx3060", "--stages=4")
    # Without activation checkpointing, a stage keeps the activations of all its waiting micro-batches.
    assert split["peer"]["saving_memory_bytes"] < whole["peer"]["saving_memory_bytes"]
    assert "the stages wait for the uplink; only faster uplinks help much" in split["warnings"]
    assert 1.0 < split["swarm"]["speedup"] < whole["swarm"]["speedup"], "the peers form only two pipelines"
    assert 0.6 < split["peer"]["daily_traffic_bytes"] / (2.5e6 * 86_400) < 1, "the uplink is idle in the bubbles"


def test_one_pipeline_uses_its_uplinks_for_activations_however_many_stages_it_has() -> None:
    options = "--model=1b", "--tflops=50", "--set=pipeline.skip_ratio=0", "--peers=4"
    four, twelve = (estimated(*options, f"--stages={number}")["swarm"] for number in (4, 12))
    limit = 2.5e6 / (2 * 0.52 * PRESETS["1b"].hidden_size)
    assert 0.55 * limit < four["tokens_per_s"] < limit
    assert twelve["tokens_per_s"] == pytest.approx(four["tokens_per_s"], rel=0.05)
    assert estimated(*options, "--stages=4", "--peers=8")["swarm"]["tokens_per_s"] < 0.9 * four["tokens_per_s"]
    shown = " ".join(done("estimate", *options, "--stages=4").split())
    assert f"computes about {100 * four['computing_fraction']:.2g} % of the time" in shown
    assert "fewer stages" not in shown


def test_machines_without_replicas_get_no_warnings_about_averaging() -> None:
    warnings = estimated("--model=25m", "--stages=4", "--peers=3", "--uplink-mbit=0.1", "--days=0.01")["warnings"]
    assert not re.search("partners|swarm", " ".join(warnings))


def test_fewer_peers_than_stages_need_more_memory_each() -> None:
    one, three, six = (estimated("--model=100m", "--stages=6", f"--peers={number}") for number in (1, 3, 6))
    least = [answer["peer"]["saving_memory_bytes"] for answer in (one, three, six)]
    assert least[0] > least[1] > least[2]
    shown = " ".join(done("estimate", "--model=100m", "--stages=6").split())
    assert f"1 machine with {needed_gibibytes(least[0])} of memory" in shown
    assert f"3 with {needed_gibibytes(least[1])} each" in shown
    assert one["swarm"]["computing_fraction"] == pytest.approx(1.0, rel=0.05)
    assert 1.5 < three["swarm"]["tokens"] / one["swarm"]["tokens"] < 3


def test_a_very_small_share_is_shown_as_a_plain_number() -> None:
    shown = done("estimate", "--model=1m", "--stages=2", "--tflops=1000", "--uplink-mbit=0.01")
    assert re.search(r"about 0\.0000+[1-9]+ % of the time", " ".join(shown.split()))


def test_a_faster_peer_downloads_more_text() -> None:
    slow, fast = (estimated("--model=100m", f"--kind={kind}")["peer"] for kind in ("cpu", "rtx4090"))
    assert 12e9 < fast["daily_traffic_bytes"] - slow["daily_traffic_bytes"] < 20e9


@pytest.mark.slow
def test_a_model_that_is_too_large_gets_warnings() -> None:
    memory, budget, averages = estimated("--model=8b", "--set=model.num_layers=64", "--kind=rtx3060", "--days=0.5")[
        "warnings"
    ]
    assert "does not fit into 12.0 GiB" in memory
    assert "far too small" in budget
    assert "further volunteers add little" in averages


@pytest.mark.slow
def test_8b_fits_one_gpu_with_offloading() -> None:
    peer = estimated("--model=8b", "--kind=rtx4090")["peer"]
    assert peer["fits"]
    assert peer["min_host_bytes"] < 58 << 30
    assert 0 < peer["cost"]["reading_s"] < peer["cost"]["computing_s"]


def test_a_pretrained_model_needs_no_weights_and_adapters_need_less_traffic(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shape = {"vocab_size": 1000, "hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 2}
    config = shape | {"model_type": "llama", "num_attention_heads": 4, "max_position_embeddings": 512}
    config |= {"rms_norm_eps": 1e-5}
    (tmp_path / "config.json").write_text(json.dumps(config))
    monkeypatch.setattr("node.data.traffic_estimate._text_bytes", lambda manifest, control, num_tokens: 0.0)
    whole, adapters = (estimated(f"--model={tmp_path}", f"--lora={rank}")["peer"] for rank in (0, 4))
    assert (
        adapters["daily_traffic_bytes"] - DIRECTORY_BYTES_PER_DAY
        < (whole["daily_traffic_bytes"] - DIRECTORY_BYTES_PER_DAY) / 10
    )


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--model=7m"], "choose one of"),
        (["--lora=8"], "pretrained model"),
        (["--stages=7"], "6 layers"),
    ],
)
def test_wrong_input_is_refused_in_one_line(arguments: list[str], reason: str) -> None:
    assert reason in refused("estimate", *arguments)


def large_model(folder: Path) -> str:
    """The configuration of a model of 29B."""
    shape = {"vocab_size": 128_000, "hidden_size": 8192, "intermediate_size": 28_672, "num_hidden_layers": 28}
    others = {"model_type": "llama", "num_attention_heads": 64, "max_position_embeddings": 2048, "rms_norm_eps": 1e-5}
    (folder / "config.json").write_text(json.dumps(shape | others))
    return str(folder)


@pytest.mark.slow
def test_a_fine_tune_that_is_larger_than_the_gpu_streams_and_is_slower(tmp_path: Path) -> None:
    options = f"--model={large_model(tmp_path)}", "--lora=16", "--kind=rtx3060", "--peers=1", "--days=1"
    shown = " ".join(done("estimate", *options).split())
    assert "on a base with 27.2B in 4 bits" in shown
    assert "layer streaming; a step takes 1.5 times as long" in shown
    assert not re.search("Best size|--stages|does not fit", shown)
    fast = estimated(*options, "--tflops=100000")
    cost = fast["peer"]["cost"]
    assert 0 < cost["optimizations"]["num_streamed_layers"] < 28
    length = planned_run(str(tmp_path), overrides={"inner.lora_rank": 16}).inner.sequence_tokens
    num_passes = 86_400 * 3e9 / cost["read_bytes"]
    assert fast["swarm"]["tokens"] == pytest.approx(num_passes * cost["micro_batch_size"] * length)


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 16])
def test_the_announced_memory_is_accepted_as_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rank: int
) -> None:
    monkeypatch.setattr("node.peer.options.memory_for_training", lambda: 1 << 40)
    model = large_model(tmp_path) if rank else "100m"
    shown = " ".join(done("estimate", f"--model={model}", f"--lora={rank}").split())
    least, more = map(float, re.findall(r"(\S+) GiB with --save-memory; `train` needs (\S+) GiB", shown)[0])
    manifest = planned_run(model, overrides={"inner.lora_rank": rank})

    def is_accepted(limit: float, **options: Any) -> bool:
        return shortage(PeerOptions(memory_bytes=int(limit * 2**30), **options).estimate_memory(manifest)) is None

    assert is_accepted(least, precision="fp32", threads=32)
    assert is_accepted(least, precision="bf16")
    assert is_accepted(least + more, is_organisers_own=True)
    assert not is_accepted(0.8 * least, precision="fp32")


@pytest.mark.slow
def test_adapters_that_do_not_fit_get_their_own_remedy(tmp_path: Path) -> None:
    config = Path(large_model(tmp_path)) / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"intermediate_size": 65536}))
    assert ADAPTERS_REMEDY in estimated(f"--model={tmp_path}", "--lora=256", "--kind=rtx3060")["warnings"][0]

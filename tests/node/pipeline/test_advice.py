"""The traffic that is announced for a run with stages, compared with that of complete machines in virtual time."""

import asyncio
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.new_run import planned_run
from model.training.initial_model import model_shapes
from model.training.memory_formulas import count_trained
from node.limits.monitor import WIRE_OVERHEAD
from node.pipeline.advice import offered_command, pipeline_lines
from node.pipeline.memory import StageEstimate
from protocol.run.stages import trained_per_stage
from protocol.run.step_rule import batch_sequences
from protocol.simulated.virtual_time import run_virtual
from tests.node.runs import tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm

RUN_S = 120
SETTINGS = {
    "model__num_layers": 6,
    "model__hidden_size": 96,
    "model__intermediate_size": 128,
    "inner__sequence_tokens": 64,
    "pipeline__stages": 6,
    "pipeline__skip_ratio": 0.0,
    "pipeline__microbatches": 6,
    "pipeline__microbatch_sequences": 2,
    "sync__round_s": 10.0,
    "sync__total_s": RUN_S,
    "sync__snapshot_interval_s": 900.0,
}
CASES: dict[str, tuple[list[int], dict[str, Any]]] = {
    "mostly backups": ([1, 3, 2], {"sync__snapshot_interval_s": 50.0}),
    "mostly activations": ([1, 3], {"pipeline__codec": "bf16", "pipeline__stages": 4, "model__num_layers": 4}),
    "skipping": (
        [1] * 4,
        {"pipeline__stages": 4, "model__num_layers": 4, "pipeline__skip_ratio": 0.25, "pipeline__skipping": "always"},
    ),
    "replicas": ([1] * 4, {"pipeline__stages": 2, "model__num_layers": 2}),
    "replicas with backups": (
        [1] * 4,
        {"pipeline__stages": 2, "model__num_layers": 2, "sync__snapshot_interval_s": 50.0},
    ),
}
"""The number of stages that fit on each machine, and the settings."""


def sizes_in(text: str) -> list[float]:
    return [float(number) * 1000 ** " kMGT".index(unit) for number, unit in re.findall(r"([\d.]+) ([kMGT])B", text)]


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_traffic_holds_within_a_fifth(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    """The simulated network has no headers, and its DHT has no traffic."""
    monkeypatch.setattr("node.pipeline.forecast.directory_bytes_per_s", lambda num_records: 0.0)
    rooms, settings = CASES[case]
    swarm = VirtualSwarm(tiny_run(tmp_path / "run", **{**SETTINGS, **settings}), tmp_path)
    swarm.rooms = dict(zip("abcd", map(Room, rooms), strict=False))

    async def story() -> None:
        async with swarm.organiser(), asyncio.TaskGroup() as tasks:
            swarm.start(tasks, *swarm.rooms, step_s=0.4)

    run_virtual(story())
    num_backups = RUN_S // swarm.signed.manifest.sync.snapshot_interval_s
    announced = {}
    for name, summary in swarm.summaries.items():
        per_million, per_hour, per_backup, once = sizes_in(swarm.recorded[name].texts("upload_forecast")[-1])
        announced[name] = per_million * summary.tokens / 1e6 + per_hour * RUN_S / 3600 + per_backup * num_backups + once
    sent = {name: WIRE_OVERHEAD * summary.sent_bytes for name, summary in swarm.summaries.items()}
    assert sum(announced.values()) == pytest.approx(sum(sent.values()), rel=0.2)
    if case != "replicas with backups":  # a random replica sends each backup
        assert announced == pytest.approx(sent, rel=0.2)
    if "replicas" not in case:
        assert not any(peer.shown.progress.recent for peer in swarm.peers.values()), "no exchange is listed"


def test_even_the_shortest_run_announces_the_upload_of_the_final_stages() -> None:
    manifest = planned_run("100m", overrides={"pipeline.stages": 3, "sync.total_tokens": 1000})
    *_, least, most = sizes_in(pipeline_lines(manifest, flops={"PCs": 1e12})[-2])
    assert 0.7 * least < 4 * manifest.num_parameters / 3 < most


@pytest.mark.parametrize("mbit", [20, 200])
def test_fast_machines_are_told_that_they_nearly_fill_the_uplink_of_the_run(mbit: int) -> None:
    manifest = planned_run("1b", overrides={"pipeline.stages": 6, "sync.uplink_mbit": mbit})
    (line,) = (line for line in pipeline_lines(manifest, flops={"PCs": 1e15}) if "a day" in line)
    assert 0.6 < sizes_in(line)[0] / (mbit * 125_000 * 86_400) < 1


@pytest.mark.parametrize("lora_rank", [0, 4])
def test_the_size_of_a_stage_counts_only_its_trained_parameters(lora_rank: int) -> None:
    manifest = planned_run("3m", overrides={"pipeline.stages": 4})
    manifest = manifest.model_copy(update={"inner": manifest.inner.model_copy(update={"lora_rank": lora_rank})})
    assert trained_per_stage(manifest) == [count_trained(model_shapes(manifest, stage)) for stage in manifest.stages]


def test_a_very_large_batch_gets_larger_microbatches() -> None:
    assert batch_sequences(planned_run("100m", overrides={"pipeline.stages": 4, "inner.step_sequences": 4096})) == 4096


def test_friends_and_their_ram_are_named_only_if_one_gpu_cannot_hold_all_stages() -> None:
    ample = StageEstimate(
        planned_run("1b", overrides={"pipeline.stages": 8}), 1 << 40, "cuda", assumed_gpu_bytes=1 << 40
    )
    assert offered_command(ample) == "To train the full model, run `llm-node ... --stages 8`"
    assert re.search("with friends.* of RAM for .* of VRAM", offered_command(replace(ample, assumed_gpu_bytes=4 << 30)))

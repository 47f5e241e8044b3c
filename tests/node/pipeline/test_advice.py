"""The traffic that is announced for a run with stages, compared with that of complete machines in virtual time."""

import asyncio
import re
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest

from bootstrap.creation.new_run import planned_run
from node.pipeline.advice import pipeline_lines
from node.pipeline.forecast import PipelineForecast
from protocol.run.control import Control
from protocol.run.manifest import Manifest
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
CASES: dict[str, tuple[int, dict[str, Any]]] = {
    "mostly backups": (3, {"sync__snapshot_interval_s": 50.0}),
    "mostly activations": (2, {"pipeline__codec": "bf16", "pipeline__stages": 4, "model__num_layers": 4}),
    "skipping": (4, {"pipeline__stages": 4, "model__num_layers": 4, "pipeline__skip_ratio": 0.25}),
    "replicas": (4, {"pipeline__stages": 2, "model__num_layers": 2, "sync__snapshot_interval_s": 50.0}),
}


def announced(manifest: Manifest, flops: float) -> str:
    return next(
        line for line in pipeline_lines(manifest, Control.initial(manifest), flops={"PCs": flops}) if "PCs" in line
    )


def sizes_in(text: str) -> list[float]:
    return [float(number) * 1000 ** " kMGT".index(unit) for number, unit in re.findall(r"([\d.]+) ([kMGT])B", text)]


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_traffic_holds_within_a_fifth(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    """The forecast gets the measured speed, because all virtual passes take equally long. The simulated DHT has no traffic."""
    num_machines, settings = CASES[case]
    swarm = VirtualSwarm(tiny_run(tmp_path / "run", **SETTINGS | settings), tmp_path)
    manifest = swarm.signed.manifest
    swarm.rooms = dict.fromkeys("abcd"[:num_machines], Room(max(1, len(manifest.stages) // num_machines)))

    async def story() -> None:
        async with swarm.organiser(), asyncio.TaskGroup() as tasks:
            swarm.start(tasks, *swarm.rooms, step_s=0.4)

    run_virtual(story())
    num_returned = (sum(each["returned"] for each in swarm.events(name, "iteration")) for name in swarm.rooms)
    monkeypatch.setattr(PipelineForecast, "tokens_per_s", fmean(filter(None, num_returned)) * 2 * 64 / RUN_S)
    monkeypatch.setattr("node.pipeline.forecast.directory_bytes_per_s", lambda num_records: 0.0)
    sent, received = PipelineForecast(manifest, num_machines, 1e8, 1e7).traffic(RUN_S, is_whole_run=True)
    real = [each.sent_bytes for each in swarm.summaries.values()]
    assert fmean(sent) == pytest.approx(fmean(real), rel=0.2)
    if case != "replicas":  # a random replica sends each snapshot
        assert not any(peer.shown.progress.recent for peer in swarm.peers.values()), "no exchange is listed"
        assert [min(sent), max(sent)] == pytest.approx([min(real), max(real)], rel=0.2)
    assert received == pytest.approx(fmean(each.received_bytes for each in swarm.summaries.values()), rel=0.2)


def test_even_the_shortest_run_announces_the_upload_of_the_final_stages() -> None:
    manifest = planned_run("100m", overrides={"pipeline.stages": 3, "sync.total_tokens": 1000})
    least, most, _ = sizes_in(announced(manifest, 1e12))
    assert 0.7 * least < 4 * manifest.num_parameters / 3 < most


@pytest.mark.parametrize("mbit", [20, 200])
def test_fast_machines_are_told_that_they_nearly_fill_the_uplink_of_the_run(mbit: int) -> None:
    line = announced(planned_run("1b", overrides={"pipeline.stages": 6, "sync.uplink_mbit": mbit}), 1e15)
    assert "a day" in line
    assert 0.6 < sizes_in(line)[-2] / (mbit * 125_000 * 86_400) < 1

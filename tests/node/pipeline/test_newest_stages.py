"""Machines that stop hand over their stages."""

from pathlib import Path

import pytest

from tests.bootstrap.stories import story, swarm_of
from tests.node.runs import tiny_run
from tests.node.virtual_swarm import Room
from tests.protocol.samples import virtual
from tests.waiting import eventually


@pytest.mark.slow
@virtual
async def test_two_replicas_that_stop_together_do_not_rely_on_each_other(tmp_path: Path) -> None:
    run = tiny_run(
        tmp_path / "run",
        model__num_layers=2,
        pipeline__stages=2,
        pipeline__microbatches=2,
        pipeline__microbatch_sequences=1,
    )
    swarm = swarm_of(run, tmp_path, sync__snapshot_interval_s=600.0)
    swarm.rooms = dict.fromkeys("abc", Room(1))
    async with story() as tasks:
        swarm.start(tasks, *"abc", step_s=0.5)
        await eventually(lambda: all(name in swarm.peers and swarm.peers[name].summary().tokens for name in "abc"))
        held = [swarm.peers[name].summary().stages for name in "abc"]
        replicas = [name for name, stages in zip("abc", held, strict=True) if held.count(stages) == 2]
        (other,) = set("abc").difference(replicas)
        swarm.stop(*replicas)
        await eventually(lambda: len(swarm.summaries) == 2)
        swarm.stop()
    assert swarm.events(other, "stage_backed_up")
    assert not any(swarm.events(name, "not_handed_over") for name in replicas)

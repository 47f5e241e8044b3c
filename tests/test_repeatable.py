"""A simulated swarm does the same in every run."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import ROUND_S, STEP_S, story, swarm_of
from tests.node.runs import Run
from tests.protocol.samples import now_s, virtual
from tests.repeatable import TICK_S, pytest_runtest_setup


@virtual
async def test_a_stalled_computation_seems_to_be_quick() -> None:
    started_s = time.perf_counter()
    await asyncio.to_thread(time.sleep, 0.01)
    assert time.perf_counter() - started_s == TICK_S


@pytest.mark.slow
def test_a_swarm_with_a_new_invitation_and_audits_repeats_exactly(
    audited_run: Run, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> None:
    async def train(folder: Path) -> tuple[list[Any], torch.Tensor]:
        swarm = swarm_of(audited_run, folder)
        async with swarm.organiser(), story() as tasks:
            await swarm.until("organiser", "serving")
            invited = swarm.controls().invite(kind="public", name="forum")
            swarm.start(tasks, "a", step_s=STEP_S)
            swarm.start(tasks, "p", step_s=STEP_S, invited=invited)
            await asyncio.sleep(4 * ROUND_S)
            swarm.stop()
        events = [swarm.events("a", name) for name in ("exchange", "checkpoint_saved", "peer_audited")]
        assert all(events)
        return [invited.secret, now_s(), events], swarm.weights("p")

    found = []
    for _ in range(2):
        pytest_runtest_setup(request.node)
        found.append(run_virtual(train(tmp_path_factory.mktemp("swarm"))))
    assert found[0][0] == found[1][0]
    assert torch.equal(found[0][1], found[1][1])

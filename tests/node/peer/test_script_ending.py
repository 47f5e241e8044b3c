"""Scripts that finish apart from each other end with the better model, if a script can judge. Otherwise none is lost."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from llm_node.results.assemble import load_weights
from node.peer.summary import Summary
from protocol.run.invitations import OWN_NAME
from tests.bootstrap.stories import swarm_of
from tests.faults.runs import script_run
from tests.faults.script import ToyScript, script_loss
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ticket, virtual

pytestmark = pytest.mark.slow


class ScriptWithOwnData(ToyScript):
    """Its losses are higher by `offset`."""

    offset = 0.0

    def post(self, kind: str, **fields: Any) -> None:
        super().post(kind, **fields)
        if self._answer is not None:
            self._answer += self.offset


async def run_script(swarm: VirtualSwarm, name: str, *, offset: float = 0.0, is_host: bool = False) -> Summary:
    """The script `better` has twice the learning rate, so its loss is about a tenth lower after as many steps."""
    script = ScriptWithOwnData(step_s=1.0, step_samples=64, seed=0, lr=0.02 if name == "better" else 0.01)
    script.offset = offset
    training = asyncio.create_task(script.train())
    try:
        return await swarm.live(name, script=script, invited=ticket(OWN_NAME if is_host else "friends"))
    finally:
        training.cancel()


def exported_loss(swarm: VirtualSwarm, folder: Path, *, last: bool = False) -> float:
    return script_loss(load_weights(swarm.signed.manifest, folder, round="last" if last else None).weights["vector"])


@pytest.mark.parametrize(("offset", "has_host"), [(0.0, False), (0.5, True)], ids=["same data", "the host judges"])
@virtual
async def test_a_late_script_replaces_a_worse_final_model_if_a_script_can_judge(
    tmp_path: Path, offset: float, has_host: bool
) -> None:
    swarm = swarm_of(script_run(tmp_path), tmp_path, total_rounds=2)
    await run_script(swarm, "better", offset=offset)
    better = script_loss(swarm.weights("better"))
    async with swarm.organiser():
        await run_script(swarm, "worse", is_host=has_host)
        assert better * 1.05 < exported_loss(swarm, swarm.controls().folder) < better * 1.15
        returning = [run_script(swarm, "worse", is_host=True)] if has_host else []
        summaries = await asyncio.gather(run_script(swarm, "better", offset=offset), *returning)
    assert all(summary.is_approved for summary in summaries)
    assert exported_loss(swarm, swarm.controls().folder) == better


@pytest.mark.expects_warning("own_weights_better")
@virtual
async def test_without_a_judge_a_script_keeps_its_better_weights_for_an_export_and_says_so(tmp_path: Path) -> None:
    swarm = swarm_of(script_run(tmp_path), tmp_path, total_rounds=2)
    await run_script(swarm, "better", offset=0.5)
    better = script_loss(swarm.weights("better"))
    async with swarm.organiser():
        await run_script(swarm, "worse")
        assert (await run_script(swarm, "better", offset=0.5)).is_approved
    assert exported_loss(swarm, swarm.controls().folder) == script_loss(swarm.weights("better")) > better
    assert "--last" in swarm.recorded["better"].texts("own_weights_better")[0]
    assert exported_loss(swarm, swarm.folder("better"), last=True) == better

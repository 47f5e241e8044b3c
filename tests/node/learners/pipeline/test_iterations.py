"""The statistics of an iteration."""

import asyncio

import pytest

from node.learners.pipeline.iterations import Iterations
from tests.node.learners.pipeline.stages import Pipeline
from tests.protocol.samples import virtual


@virtual
async def test_the_length_of_an_iteration_does_not_include_the_inner_step() -> None:
    """The planner compares it with the length of a simulated iteration, which has no inner step."""
    async with Pipeline(2) as pipeline:
        peer = pipeline.at(1)
        peer.compute.stalls["step"] = 30.0

        def step() -> int:
            return 0

        asyncio.get_running_loop().call_later(2.0, peer.server.microbatches.note_end, pipeline.at(0).peer, 0)
        stats = await Iterations(peer.server, stage=1, step_optimizer=step, choose_paths=lambda *_: []).run(
            timeout_s=60.0
        )
        assert stats.is_complete
        assert stats.seconds == pytest.approx(2.0)

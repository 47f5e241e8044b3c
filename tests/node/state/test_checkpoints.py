"""How often a peer saves checkpoints."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from node.state.checkpoints import Checkpoints
from tests.node.runs import tiny_run
from tests.node.training.learners import learner_of
from tests.node.virtual_swarm import VirtualCompute, recording
from tests.protocol.samples import virtual


@virtual
async def test_a_state_is_saved_rarely_to_spare_the_disk_and_always_when_leaving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, store = tiny_run(tmp_path)
    learner, (events, recorded) = learner_of(signed.manifest, store), recording()
    num_bytes = sum(tensor.nbytes for tensor in learner.state.checkpoint()[0].values())
    monkeypatch.setattr("node.state.checkpoints.BYTES_PER_S", num_bytes / 3600)
    checkpoints = Checkpoints(tmp_path / "saved", compute=VirtualCompute(seconds_per_call=0.0), events=events)
    for wait_s, final, num_saved in ((0, False, 1), (3500, False, 1), (0, True, 2), (3500, False, 2), (200, False, 3)):
        await asyncio.sleep(wait_s)
        await checkpoints.save(learner.state, final=final)
        assert [name for name, _ in recorded] == ["checkpoint_saved"] * num_saved

"""Inner steps while another program has taken the memory."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from node.training.inner_steps import RETRY_S, BatchSteps
from protocol.errors import UserError
from tests.node.runs import tiny_run
from tests.node.training.trainers import batches_of, trainer_of
from tests.node.virtual_swarm import StepCompute
from tests.protocol.samples import virtual


@virtual
async def test_without_enough_memory_for_one_sequence_a_peer_ends_unless_it_has_already_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, batches, free_at_s = trainer_of(signed.manifest, store), batches_of(signed.manifest, store), float("inf")
    source = Mock(next=AsyncMock(side_effect=batches.next), windows=batches)
    steps, compute = BatchSteps(trainer, StepCompute(0.0, 0.0), source), trainer.model.loss
    clock = asyncio.get_running_loop().time

    def loss(tokens: torch.Tensor) -> torch.Tensor:
        if clock() < free_at_s:
            raise RuntimeError("CUDA out of memory. Tried to allocate 8000 bytes.")
        return compute(tokens)

    monkeypatch.setattr(trainer.model, "loss", loss)
    with pytest.raises(UserError, match="Tried to allocate 8000 bytes"):
        await steps.step()
    assert "from now on this peer uses activation checkpointing" in caplog.messages[-1]
    free_at_s = 0.0
    await steps.step()
    free_at_s = clock() + 1.5 * RETRY_S
    assert trainer._sample_loss(slice(None), trainer.flat.theta) is None
    assert (await steps.step())[0].tokens
    assert free_at_s < clock() < free_at_s + RETRY_S
    assert "trying again in five minutes" in caplog.messages[-1]

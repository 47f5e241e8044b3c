"""Inner steps while another program has taken the memory, and repeated evaluations."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from model.architectures.transformer import Transformer
from model.data.planning import Batch
from node.learners.full_model_learner import FullModelLearner
from node.rounds.learner import Learner
from protocol.errors import OutOfMemoryError
from tests.node.learners.learners import batches_of, learner_of
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import StepCompute
from tests.protocol.samples import virtual


@pytest.mark.expects_warning("memory ran out")
@virtual
async def test_without_enough_memory_for_one_sequence_a_step_fails_and_a_loss_check_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    signed, store = tiny_run(tmp_path)
    learner, batches, free_at_s = learner_of(signed.manifest, store), batches_of(signed.manifest, store), float("inf")
    source = Mock(next=AsyncMock(side_effect=batches.next), windows=batches, num_local_sequences=0)
    learner._source = source
    learner.compute = StepCompute(0.0, 0.0)
    compute = Transformer.forward_planned
    clock = asyncio.get_running_loop().time

    def forward(model: Transformer, hidden: torch.Tensor, batch: Batch) -> torch.Tensor:
        if clock() < free_at_s:
            raise RuntimeError("CUDA out of memory. Tried to allocate 8000 bytes.")
        return compute(model, hidden, batch)

    monkeypatch.setattr(Transformer, "forward_planned", forward)
    with pytest.raises(OutOfMemoryError, match="Tried to allocate 8000 bytes"):
        await learner.step(1.0)
    assert "from now on this peer uses activation checkpointing" in caplog.messages[-1]
    free_at_s = 0.0
    await learner.step(1.0)
    free_at_s = float("inf")
    assert learner.sample_loss(slice(None), learner.flat.theta) is None


@virtual
async def test_the_same_weights_are_evaluated_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    signed, store = tiny_run(tmp_path)
    learner = learner_of(signed.manifest, store)
    learner.compute = StepCompute(0.0, 0.0)
    monkeypatch.setattr(learner.trainer, "heldout_losses", measure := Mock(wraps=learner.trainer.heldout_losses))
    downloaded = learner.state.result.clone()
    await learner.heldout_loss()
    learner.state.end_training()
    loss = learner.state.keep_better_result()
    assert learner.evaluate(learner.flat.views(downloaded)) == loss
    assert measure.call_count == 1
    downloaded[-1] += 1.0
    assert learner.evaluate(learner.flat.views(downloaded)) != loss


def test_a_heldout_loss_that_does_not_fit_is_measured_one_sequence_at_a_time(
    learner: FullModelLearner, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = learner.evaluate()
    backend = learner.trainer.backend
    compute = backend.model.loss

    def loss(tokens: torch.Tensor) -> torch.Tensor:
        if len(tokens) > 1:
            raise RuntimeError("CUDA out of memory. Tried to allocate 8000 bytes.")
        return compute(tokens)

    monkeypatch.setattr(type(backend), "loss_batch_size", 4)
    monkeypatch.setattr(backend.model, "loss", loss)
    assert learner.evaluate() == pytest.approx(expected)


@pytest.mark.expects_warning("the loss of this round was not measured: full")
@virtual
async def test_without_enough_memory_the_heldout_loss_is_not_measured(learner: FullModelLearner) -> None:
    failing = AsyncMock(side_effect=OutOfMemoryError("full"))
    learner.compute = Mock(run=failing, run_beside_steps=failing)
    assert await learner.heldout_loss() is None
    assert await Learner.heldout_loss(learner) is None


def test_a_bug_in_a_loss_check_is_not_taken_for_a_lack_of_memory(run: Run, learner: FullModelLearner) -> None:
    learner.text = batches_of(run[0].manifest, run[1])
    with pytest.raises(RuntimeError):
        learner.sample_loss(slice(0, 5), torch.zeros(3))

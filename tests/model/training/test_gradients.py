"""Gradients on one device, with several threads or little memory."""

from __future__ import annotations

import functools
from pathlib import Path
from unittest import mock

import pytest
import torch

from model.architectures.layers.precision import Precision
from model.training.flat_parameters import FlatParameters
from model.training.gradients import Gradients
from model.training.mixed_precision import MixedPrecision
from tests.model.shapes import random_tokens, small_model
from tests.node.learners.learners import backend_of, batches_of, learner_of, step
from tests.node.runs import tiny_run


@pytest.mark.usefixtures("six_threads")
def test_threads_that_compute_different_sequences_give_the_same_gradient(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=8)
    learner, sequences = learner_of(signed.manifest, store), batches_of(signed.manifest, store).next(8)
    together = float(learner.trainer.backend.model.loss(sequences).detach())
    assert backend_of(learner).gradients.compute(sequences) == pytest.approx(together, abs=1e-5)
    gradient = backend_of(learner).gradients.vector.clone()
    for must_pause in (False, True):
        parts = backend_of(learner).gradients.compute_in_parts(
            sequences, must_pause=functools.partial(bool, must_pause)
        )
        assert bool([*parts]) == must_pause
        torch.testing.assert_close(backend_of(learner).gradients.vector, gradient)


@pytest.mark.expects_warning("memory ran out")
def test_if_memory_runs_out_the_micro_batch_size_is_halved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=4)
    plain, small = learner_of(signed.manifest, store), learner_of(signed.manifest, store)
    most, compute = 2, small.trainer.backend.model.loss

    def loss(tokens: torch.Tensor) -> torch.Tensor:
        if len(tokens) > most:
            raise RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 8000 bytes.")
        return compute(tokens)

    monkeypatch.setattr(small.trainer.backend.model, "loss", loss)
    for _ in range(2):
        expected = step(plain, batches_of(signed.manifest, store))
        assert step(small, batches_of(signed.manifest, store)).loss == pytest.approx(expected.loss, abs=1e-5)
    assert backend_of(small).gradients.micro_batch_size == 2
    assert [record.getMessage() for record in caplog.records] == [
        "memory ran out; for an hour, the micro-batch size is at most 2"
    ]
    most = 4
    step(small, batches_of(signed.manifest, store))
    assert backend_of(small).gradients.micro_batch_size == 2  # an hour after memory ran out
    backend_of(small).gradients._grows_at_s = 0.0
    step(small, batches_of(signed.manifest, store))
    assert backend_of(small).gradients.micro_batch_size == 4


def test_spare_activations_are_given_up_before_the_micro_batch_size() -> None:
    model = small_model()
    mixed = MixedPrecision(model, Precision(), compiles=False)
    gradients = Gradients(model, FlatParameters(model), mixed=mixed, micro_batch_size=2, spare_tokens=100)
    tokens = random_tokens(1, 9)
    loss = model.loss(tokens)
    with mock.patch.object(model, "loss", side_effect=[torch.OutOfMemoryError("out of memory"), loss]):
        assert gradients.compute(tokens) == pytest.approx(loss.item())
    assert gradients.micro_batch_size == 2

"""Loss scaling in fp16, and what int8 leaves unchanged."""

from pathlib import Path

import pytest
import torch

from model.architectures.layers.precision import Precision
from model.training import mixed_precision
from node.learners.full_model_learner import FullModelLearner
from tests.model.shapes import our_decoder
from tests.node.learners.learners import backend_of, batches_of, learner_of, step
from tests.node.runs import Run, tiny_run

FP16 = Precision(torch.float16)


def pair(run: Run, precision: Precision) -> tuple[FullModelLearner, FullModelLearner]:
    return learner_of(run[0].manifest, run[1]), learner_of(run[0].manifest, run[1], precision=precision)


def gradient_error(run: Run, exact: FullModelLearner, rough: FullModelLearner) -> float:
    sequences = batches_of(run[0].manifest, run[1]).next(4)
    assert backend_of(rough).gradients.compute(sequences) == pytest.approx(
        backend_of(exact).gradients.compute(sequences), rel=0.01
    )
    return float(
        (backend_of(rough).gradients.vector - backend_of(exact).gradients.vector).norm()
        / backend_of(exact).gradients.vector.norm()
    )


def test_gradients_that_are_too_small_for_fp16_are_kept(run: Run) -> None:
    exact, rough = pair(run, FP16)
    for learner in (exact, rough):
        our_decoder(learner.trainer.backend.model).model.norm.weight.data.fill_(1e-5)
    assert gradient_error(run, exact, rough) < 0.01
    expected, found = (
        our_decoder(trained.trainer.backend.model).model.layers["0"].get_parameter("mlp.up_proj.weight").grad
        for trained in (exact, rough)
    )
    assert expected is not None
    assert found is not None
    assert 0.0 < expected.abs().max() < 6e-8, "the smallest number of fp16"
    assert (found - expected).norm() < 0.1 * expected.norm()


@pytest.mark.parametrize("precision", [FP16, Precision(torch.float16, int8=True)], ids=str)
def test_after_an_overflow_the_gradient_is_computed_again_with_a_smaller_scale(
    run: Run, monkeypatch: pytest.MonkeyPatch, precision: Precision
) -> None:
    monkeypatch.setattr(mixed_precision, "GROW_AFTER", 2)
    monkeypatch.setattr(mixed_precision, "FIRST_SCALE", 2.0**22)
    exact, rough = pair(run, precision)
    assert gradient_error(run, exact, rough) < 0.05
    lowered = backend_of(rough).gradients._mixed.loss_scale
    assert lowered < 2.0**20
    our_decoder(rough.trainer.backend.model).model.norm.weight.data.fill_(0.1)
    step(rough, batches_of(run[0].manifest, run[1]))
    assert backend_of(rough).gradients._mixed.loss_scale == 2 * lowered


@pytest.mark.expects_warning("too large for fp16")
def test_a_model_whose_activations_exceed_fp16_goes_on_in_fp32(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    exact, rough = pair(run, FP16)
    for learner in (exact, rough):
        learner.trainer.backend.model.get_parameter("model.layers.0.post_attention_layernorm.weight").data.fill_(1e4)
    assert gradient_error(run, exact, rough) < 1e-6
    assert caplog.messages == ["this model's values are too large for fp16, so this peer goes on in fp32"]


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_peer_in_int8_learns_as_much_and_measures_the_same_loss_as_others(tmp_path: Path, optimizer: str) -> None:
    run = tiny_run(tmp_path, inner__optimizer=optimizer)
    exact, rough = pair(run, Precision(int8=True))
    untrained = exact.evaluate()
    assert rough.evaluate() == untrained
    for learner in (exact, rough):
        batches = batches_of(run[0].manifest, run[1])
        for _ in range(20):
            step(learner, batches)
    assert not torch.equal(rough.flat.theta, exact.flat.theta)
    assert untrained - rough.evaluate() == pytest.approx(untrained - exact.evaluate(), rel=0.05)

"""The passes through a stage, its gradients, and the encoding of activations."""

import itertools
import math
import time

import pytest
import torch
from torch import Tensor

from model.formats.weights import initialise
from model.transformer import Stage, recompute_layers
from node.pipeline.messages import ActivationCodec
from node.pipeline.trainer import StageTrainer, StageWorker, Visit
from protocol.errors import ProtocolError
from tests.node.pipeline.stages import CONFIG, PER_MICROBATCH, SEQUENCES, TOKENS, microbatches, staged_manifest

SHAPE = (SEQUENCES, TOKENS, CONFIG.hidden_size)


def two_workers() -> tuple[StageWorker, StageWorker]:
    parts = [Stage(CONFIG, number, 2) for number in range(2)]
    for part in parts:
        initialise(part, seed=1)
    first, second = map(StageWorker, parts)
    return first, second


def run_forward(first: StageWorker, second: StageWorker, tokens: Tensor) -> tuple[Visit, Visit, Tensor]:
    """Compute the loss of a microbatch.

    Returns:
        Its visits to both stages, and the gradient for the backward pass of the second one.
    """
    hidden = first.infer(tokens)
    visits = first.admit(tokens), second.admit(hidden)
    return *visits, first.loss(visits[0], second.infer(hidden))[1]


@pytest.mark.parametrize("saves_memory", [False, True])
def test_a_microbatch_that_was_removed_does_not_count(saves_memory: bool) -> None:
    first, second = two_workers()
    if saves_memory:
        recompute_layers(second.stage)
    _, visit, gradient = run_forward(first, second, microbatches(1)[0])
    second.backward(visit, gradient)
    visit.is_removed = True
    assert not second.commit(visit)
    assert second.end_iteration() == 0
    assert all(bool((p.grad == 0).all()) for p in second.stage.parameters() if p.grad is not None)


@pytest.mark.usefixtures("no_compiler")
def test_another_replica_computes_the_same_gradient_from_the_same_activations() -> None:
    (first, second), (_, replica) = two_workers(), two_workers()
    _, visit, gradient = run_forward(first, second, microbatches(1)[0])
    mine, theirs = second.backward(visit, gradient), replica.backward(replica.admit(visit.inputs), gradient)
    assert mine is not None
    assert theirs is not None
    assert torch.equal(mine, theirs)


@pytest.mark.usefixtures("six_threads")
def test_several_threads_compute_the_same_gradients_as_one() -> None:
    results = []
    for num_threads in (6, 1):
        torch.set_num_threads(num_threads)
        first, second = two_workers()
        *visits, gradient = run_forward(first, second, microbatches(1)[0])
        onward = second.backward(visits[1], gradient)
        assert onward is not None
        first.backward(visits[0], onward)
        for worker, visit in zip((first, second), visits, strict=True):
            worker.commit(visit)
        results.append([onward, *(p.grad for p in [*first.stage.parameters(), *second.stage.parameters()])])
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_gradients_are_the_mean_over_all_tokens_of_the_iteration(momentum: float) -> None:
    """With momentum, earlier iterations count too, and the mean is divided by 1 − momentum."""
    first, second = two_workers()
    second, means = StageWorker(second.stage, momentum=momentum), []
    for count in (1, 3):
        for tokens in microbatches(1) * count:
            _, visit, gradient = run_forward(first, second, tokens)
            second.backward(visit, gradient)
            second.commit(visit)
        assert second.end_iteration() == count * PER_MICROBATCH
        means.append([p.grad.clone() for p in second.stage.parameters() if p.grad is not None])
        second.clear()
    torch.testing.assert_close(*means)


def test_a_stage_with_little_memory_trains_without_optimizer_state() -> None:
    first, trainer = two_workers()[0], StageTrainer(staged_manifest(2), stage=1, saves_memory=True)
    trainer.position, before = 1.0, trainer.flat.theta.clone()
    _, visit, gradient = run_forward(first, trainer.worker, microbatches(1)[0])
    trainer.worker.backward(visit, gradient)
    trainer.worker.commit(visit)
    assert trainer.step() == PER_MICROBATCH
    assert not torch.equal(trainer.flat.theta, before)
    assert not trainer.optimizer.state


@pytest.mark.parametrize(("name", "tolerance"), [("fp32", 0.0), ("bf16", 2**-8), ("q8", 0.02)])
def test_decoded_activations_are_close_to_the_original_and_infinite_ones_are_refused(
    name: str, tolerance: float
) -> None:
    codec, hidden = ActivationCodec(name, SHAPE), torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))
    data = codec.encode(hidden)
    assert data.nbytes == codec.num_bytes
    assert float((codec.decode(data) - hidden).norm() / hidden.norm()) <= tolerance
    for value in (float("nan"), float("inf"), -float("inf"), 1e30):
        hidden[0, 0, 0] = value
        with pytest.raises(ProtocolError, match="not finite or far too large"):
            codec.decode(codec.encode(hidden))


@pytest.mark.parametrize(
    ("passes_s", "expected_s"),
    [
        ([0.03, 0.02, 0.04, 0.001, 0.02] * 10, 0.001),  # other programs interrupt most passes
        ([3.0, 2.0, 1.0], 2.0),  # only two passes, because they are slow
    ],
)
def test_the_measured_speed_is_that_of_the_fastest_of_a_few_passes(
    monkeypatch: pytest.MonkeyPatch, passes_s: list[float], expected_s: float
) -> None:
    trainer = StageTrainer(staged_manifest(2), stage=1)
    clock = itertools.chain.from_iterable(itertools.pairwise(itertools.accumulate(passes_s, initial=0.0)))
    monkeypatch.setattr(time, "perf_counter", lambda: next(clock))
    assert trainer.measure_forward() == pytest.approx(expected_s)


@pytest.mark.parametrize(("passes_s", "fastest"), [([3.0, 2.0, 3.0, 4.0], "bf16"), ([3.0, 4.0, 2.0, 4.0], "fp32")])
def test_a_stage_computes_in_the_number_format_that_was_measured_as_faster(
    monkeypatch: pytest.MonkeyPatch, passes_s: list[float], fastest: str
) -> None:
    trainer, hidden = StageTrainer(staged_manifest(2), stage=1), torch.linspace(-1, 1, math.prod(SHAPE)).view(SHAPE)
    exact = trainer.worker.run_layers(hidden)
    clock = itertools.chain.from_iterable(itertools.pairwise(itertools.accumulate(passes_s, initial=0.0)))
    monkeypatch.setattr(time, "perf_counter", lambda: next(clock))
    assert trainer.measure_forward(["fp32", "bf16"]) == 2.0
    found = trainer.worker.run_layers(hidden)
    assert torch.equal(found, exact) == (fastest == "fp32")
    torch.testing.assert_close(found, exact, rtol=0, atol=0.01)

"""The passes through a stage, and the gradients that they give."""

from unittest import mock

import pytest
import torch

from model.architectures.layers.precision import Precision
from model.architectures.transformer import enable_activation_checkpointing
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import apply_recipe
from model.training.recipe import Recipe
from node.pipeline.passes.worker import StageWorker
from tests.node.pipeline.stages import PER_MICROBATCH, microbatches
from tests.node.pipeline.workers import run_forward, two_workers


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
        results.append([onward, *(p.grad for p in [*first.stage.parameters(), *second.stage.parameters()])])
    torch.testing.assert_close(*results)


def test_gradients_are_the_mean_over_all_tokens_of_the_iteration() -> None:
    first, second = two_workers()
    means = []
    for count in (1, 3):
        for tokens in microbatches(1) * count:
            _, visit, gradient = run_forward(first, second, tokens)
            second.backward(visit, gradient)
        assert second.end_iteration() == count * PER_MICROBATCH
        means.append([p.grad.clone() for p in second.stage.parameters() if p.grad is not None])
        second.clear()
    torch.testing.assert_close(*means)


def all_gradients(first: StageWorker, second: StageWorker) -> torch.Tensor:
    first.clear()
    second.clear()
    at_first, at_second, gradient = run_forward(first, second, microbatches(1)[0])
    onward = second.backward(at_second, gradient)
    assert onward is not None
    first.backward(at_first, onward)
    parameters = [*first.stage.parameters(), *second.stage.parameters()]
    return torch.cat([parameter.grad.flatten() for parameter in parameters if parameter.grad is not None])


@pytest.mark.parametrize(
    "precision", [Precision(int8=True), Precision(torch.float16), Precision(torch.bfloat16)], ids=str
)
@pytest.mark.parametrize("rough", [0, 1])
def test_stages_of_different_precision_compute_a_gradient_together(precision: Precision, rough: int) -> None:
    workers = [*two_workers()]
    exact = all_gradients(*workers)
    recipe = Recipe(precision=precision)
    apply_recipe(workers[rough].stage, recipe)
    workers[rough] = StageWorker(workers[rough].stage, recipe)
    assert 0.0 < (all_gradients(*workers) - exact).norm() < 0.05 * exact.norm()


def test_a_pass_that_overflows_in_fp16_is_repeated_in_fp32_and_leaves_no_trace() -> None:
    first, second = two_workers()
    rough = StageWorker(second.stage, Recipe(precision=Precision(torch.float16)))
    before = all_gradients(first, rough)
    norm = next(
        parameter.data for name, parameter in second.stage.named_parameters() if "post_attention_layernorm" in name
    )
    norm.fill_(1e4)
    exact = two_workers()[1]
    exact.stage.load_state_dict(second.stage.state_dict())
    torch.testing.assert_close(all_gradients(first, rough), all_gradients(first, exact), rtol=1e-3, atol=1e-4)
    norm.fill_(1.0)
    assert torch.equal(all_gradients(first, rough), before)


@pytest.mark.parametrize("precision", [Precision(), Precision(int8=True), Precision(torch.float16)], ids=str)
@pytest.mark.parametrize("checkpointing", [False, True])
def test_only_checkpointing_repeats_a_forward_pass_even_if_averaging_changes_the_weights(
    checkpointing: bool, precision: Precision
) -> None:
    first, second = two_workers()
    flat = FlatParameters(second.stage)
    second = StageWorker(second.stage, Recipe(precision=precision))
    if checkpointing:
        enable_activation_checkpointing(second.stage)
    hook = mock.Mock(return_value=None)
    second.stage.layers[0].get_submodule("self_attn").register_forward_pre_hook(hook)
    _, visit, gradient = run_forward(first, second, microbatches(1)[0][:1])
    flat.theta.mul_(1.01)
    second.backward(visit, gradient)
    assert hook.call_count == 1 + checkpointing


def test_a_backward_pass_needs_no_second_gradient_of_the_weights() -> None:
    first, second = two_workers()
    weight = next(second.stage.parameters())
    found: list[torch.Tensor] = []
    weight.register_post_accumulate_grad_hook(lambda tensor: found.append(tensor.grad))  # type: ignore[no-untyped-call]
    all_gradients(first, second)
    assert found[0] is weight.grad

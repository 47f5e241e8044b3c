"""A fast version is used only if it gives the results and gradients of its reference."""

import math
from collections.abc import Callable, Iterator
from unittest import mock

import pytest
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from kernels.operation import Operation, Version, in_triton, random_rows
from tests.kernels.unchecked import nothing_checked

pytestmark = pytest.mark.expects_warning("first fails in square on cpu")


@pytest.fixture(autouse=True)
def _nothing_checked() -> Iterator[None]:
    with nothing_checked():
        yield


def square(x: Tensor) -> Tensor:
    return x * x


def operation_with(
    *functions: Callable[[Tensor], Tensor], depends_on_widths: bool = False
) -> Operation[Tensor, Tensor]:
    versions = (
        Version(name, function, lambda x: True, depends_on_widths)
        for name, function in zip(("first", "second"), functions, strict=False)
    )
    return Operation(square, lambda x: [random_rows(x)], *versions)


def name_of_version(operation: Operation[Tensor, Tensor], x: Tensor) -> str:
    version = operation.version_for(x)
    return "reference" if version is None else version.name


def test_a_correct_version_is_checked_once_and_then_used(caplog: pytest.LogCaptureFixture) -> None:
    operation = operation_with(fast := mock.Mock(wraps=torch.square))
    for num_tokens in (3, 5):
        assert torch.equal(operation(torch.full((num_tokens, 4), 3.0)), torch.full((num_tokens, 4), 9.0))
    assert fast.call_count == 1 + 2
    assert not caplog.messages


@pytest.mark.parametrize("others", [[], [torch.square]], ids=["by the reference", "by the next version"])
@pytest.mark.parametrize(
    ("faulty", "problem"),
    [
        (lambda x: 1.05 * x * x, "its results are wrong"),
        (lambda x: (x * x).index_fill(0, torch.tensor(7), math.nan), "its results are wrong"),
        (mock.Mock(side_effect=NotImplementedError("no kernel")), "no kernel"),
    ],
    ids=["wrong", "not finite", "raising"],
)
def test_a_faulty_version_is_replaced_with_one_warning(
    caplog: pytest.LogCaptureFixture,
    faulty: Callable[[Tensor], Tensor],
    problem: str,
    others: list[Callable[[Tensor], Tensor]],
) -> None:
    operation = operation_with(faulty, *others)
    x = torch.full((8, 4), 3.0)
    assert all(torch.equal(operation(x), x * x) for _ in range(2))
    assert name_of_version(operation, x) == ("second" if others else "reference")
    assert caplog.messages == [f"first fails in square on cpu ({problem}), so slower code replaces it"]


@pytest.mark.parametrize("has_gradients", [True, False])
def test_a_wrong_gradient_is_noticed_even_if_the_first_call_needs_none(has_gradients: bool) -> None:
    operation = operation_with(lambda x: x * x.detach())
    assert name_of_version(operation, torch.ones(3, 4)) == "first"
    x = torch.ones(3, 4, requires_grad=True)
    with torch.set_grad_enabled(has_gradients):
        operation(x)
    assert torch.equal(torch.autograd.grad(operation(x).sum(), x)[0], 2 * x)


def test_other_widths_and_dtypes_get_their_own_check() -> None:
    operation = operation_with(lambda x: x * x * (x.shape[1] == 4 and x.itemsize == 4), depends_on_widths=True)
    inputs = torch.ones(3, 4), torch.ones(3, 5), torch.ones(3, 4).bfloat16(), torch.ones(9, 4)
    assert [name_of_version(operation, x) for x in inputs] == ["first", "reference", "reference", "first"]


def test_an_operation_without_a_result_is_checked_by_its_changed_arguments() -> None:
    def square(x: Tensor) -> None:
        x.square_()

    x = torch.full((3, 4), 3.0)
    Operation(square, lambda x: [random_rows(x)], Version("first", lambda x: None, lambda x: True))(x)
    assert torch.equal(x, torch.full((3, 4), 9.0))


def test_a_check_does_not_disturb_activation_checkpointing() -> None:
    """Only the first of the two passes has the check."""
    operation = operation_with(torch.square)
    x = torch.full((3, 4), 3.0, requires_grad=True)
    loss = checkpoint(operation, x, use_reentrant=False).sum()
    assert torch.equal(torch.autograd.grad(loss, x)[0], 2 * x)
    assert name_of_version(operation, x) == "first"


def test_a_lack_of_memory_is_raised_and_does_not_rule_out_a_version() -> None:
    fast = mock.Mock(wraps=torch.square, side_effect=[torch.OutOfMemoryError, mock.DEFAULT])
    operation = operation_with(fast)
    with pytest.raises(torch.OutOfMemoryError):
        operation(torch.ones(3, 4))
    assert name_of_version(operation, torch.ones(3, 4)) == "first"


def test_triton_is_not_loaded_for_a_device_that_may_not_compile(caplog: pytest.LogCaptureFixture) -> None:
    operation = Operation(square, lambda x: [random_rows(x)], in_triton("missing.square", lambda x: True))
    assert name_of_version(operation, torch.ones(3, 4)) == "reference"
    assert not caplog.messages

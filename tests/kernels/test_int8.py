"""Matmuls in int8, natively and in torch."""

import itertools
import math
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from kernels import int8
from tests.kernels.unchecked import nothing_checked

needs_native = pytest.mark.skipif(int8._library() is None, reason="the int8 kernel needs an x86 CPU with AVX2, and gcc")


@pytest.fixture(params=[pytest.param("native", marks=needs_native), "torch"])
def _either(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "torch":
        monkeypatch.setattr(int8, "_library", lambda: None)


def random(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def error(found: Tensor, exact: Tensor) -> float:
    return float((found - exact).norm() / exact.norm())


def three_matmuls(x: Tensor, weight: Tensor, grad: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    rows, weights = int8.quantize(x), int8.quantize(weight)
    return int8.matmul_transposed(rows, weights, dtype=x.dtype), int8.matmul(grad, weights), int8.matmul(grad.T, rows)


@pytest.mark.usefixtures("_either")
@pytest.mark.parametrize(("tokens", "width", "outputs"), [(101, 128, 192), (1, 64, 64), (30, 48, 20), (9, 7, 64)])
def test_all_three_products_are_close_to_those_in_fp32(tokens: int, width: int, outputs: int) -> None:
    x, weight, grad = random(tokens, width), random(outputs, width, seed=1), 1e-9 * random(tokens, outputs, seed=2)
    for found, exact in zip(three_matmuls(x, weight, grad), (x @ weight.T, grad @ weight, grad.T @ x), strict=True):
        assert error(found, exact) < 0.015


@needs_native
@pytest.mark.usefixtures("six_threads")
def test_the_native_kernels_agree_with_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    arguments = random(203, 192), random(448, 192, seed=1), random(203, 448, seed=2)
    native = three_matmuls(*arguments)
    monkeypatch.setattr(int8, "_library", lambda: None)
    for found, expected in zip(native, three_matmuls(*arguments), strict=True):
        assert error(found, expected) < 5e-4, "only a few values may be rounded in the other direction"


@needs_native
@pytest.mark.usefixtures("six_threads")
@pytest.mark.parametrize(
    ("rows", "inner", "width"), [(0, 16, 16), (1, 1, 1), (5, 513, 72), (197, 1104, 64), (385, 32, 1072)]
)
def test_the_native_product_is_exact_in_every_layout(rows: int, inner: int, width: int) -> None:
    a, b = ((100 * random(*shape)).clamp(-127, 127).to(torch.int8) for shape in ((rows, inner), (inner, width)))
    for left, right in itertools.product((a, a.T.contiguous().T), (b, b.T.contiguous().T)):
        assert torch.equal(int8._native_matmul(left, right), a.int() @ b.int())


@pytest.mark.parametrize("shape", [(1, 2048), (84, 2048), (144, 8192), (1024, 256)])
def test_few_tokens_give_each_of_32_threads_two_tasks(shape: tuple[int, int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "get_num_threads", lambda: 32)
    rows, columns = int8._task_shape(*shape)
    assert math.ceil(shape[0] / rows) * math.ceil(shape[1] / columns) >= 64


@pytest.mark.usefixtures("_either")
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bit_matrices_are_rounded_like_the_same_values_in_fp32(dtype: torch.dtype) -> None:
    weight, grad = random(448, 128).to(dtype), random(448, 64, seed=1).to(dtype)
    found = int8.quantize(weight)
    assert all(map(torch.equal, found, int8.quantize(weight.float()), strict=True))
    assert error(int8.matmul(grad.T, found).float(), grad.float().T @ weight.float()) < 0.015


@pytest.mark.usefixtures("_either")
def test_an_outlier_channel_leaves_the_others_enough_bits() -> None:
    """Without the rotation, the error would be 0.45."""
    x = random(50, 256)
    x[:, 3] = 200.0
    restored = int8.matmul(torch.eye(50), int8.quantize(x))
    assert error(restored[:, 64:], x[:, 64:]) < 0.07


@pytest.mark.usefixtures("_either")
@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_values_that_are_not_finite_stay_so_and_zeros_stay_zero(value: float) -> None:
    """Otherwise a diverged peer, or an overflow in fp16, would go unnoticed."""
    x, weight, grad = torch.zeros(3, 8, 64).unbind()
    weight = random(64, 64)
    assert not any(output.any() for output in three_matmuls(x, weight, grad))
    x[2, 5] = grad[2, 5] = value
    assert not any(output.isfinite().all() for output in three_matmuls(x, weight, grad))


def saturating(a: Tensor, b: Tensor) -> Tensor:
    """What oneDNN does with AVX2: each sum of two products has 16 bits."""
    products = (a.int() + 128)[:, :, None] * b.int()
    pairs = (products[:, ::2] + products[:, 1::2]).clamp(-(2**15), 2**15 - 1)
    return (pairs.sum(dim=1) - 128 * b.int().sum(dim=0)).int()


@pytest.mark.usefixtures("_either")
@pytest.mark.expects_warning("torch fails in integer_matmul on cpu")
def test_sums_that_saturate_are_noticed_and_another_matmul_is_used(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    versions = [
        replace(version, function=saturating) if version.function is torch._int_mm else version
        for version in int8.integer_matmul.versions
    ]
    monkeypatch.setattr(int8.integer_matmul, "versions", versions)
    monkeypatch.setattr(int8, "_is_torch_faster", lambda: True)
    a = torch.full((32, 64), 127, dtype=torch.int8)
    with nothing_checked():
        assert torch.equal(int8.integer_matmul(a, a.T), a.int() @ a.T.int())
        version = int8.integer_matmul.version_for(a, a.T)
    assert (version is not None) == int8.has_native("multiply")
    assert len(caplog.messages) == 1


def test_autocast_does_not_make_plain_rounding_overflow() -> None:
    x = torch.randn(200, 48, generator=torch.Generator().manual_seed(0))  # the native kernel does not take this width
    with torch.autocast("cpu", torch.bfloat16):
        found = int8.quantize(x)
    assert (found.values.int() - int8.quantize(x).values).abs().max() <= 2

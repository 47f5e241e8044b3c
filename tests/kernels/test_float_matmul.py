"""oneDNN and the native kernel compute what torch computes."""

import pytest
import torch

from kernels import float_matmul, int8

needs_native = pytest.mark.skipif(
    not int8.has_native("multiply_few_rows"), reason="needs an x86 CPU with AVX2, and gcc"
)


@pytest.mark.skipif(not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize("is_transposed", [False, True])
def test_onednn_gives_the_result_of_torch(monkeypatch: pytest.MonkeyPatch, is_transposed: bool) -> None:
    monkeypatch.setattr(float_matmul, "_is_onednn_faster", lambda: True)
    generator = torch.Generator().manual_seed(0)
    input, weight, addend = (torch.randn(shape, generator=generator) for shape in ((2, 9, 40), (24, 32), (2, 9, 24)))
    input = input[..., 4:36]
    weight = weight.T.contiguous().T if is_transposed else weight
    torch.testing.assert_close(float_matmul.linear(input, weight, addend), input @ weight.T + addend)


@needs_native
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("num_rows", [0, 1, 2, 3, 4, 7, 32])
@pytest.mark.parametrize("num_columns", [1, 2, 3, 100])
def test_few_rows_are_multiplied_with_16_bit_weights_in_fp32(
    dtype: torch.dtype, num_rows: int, num_columns: int
) -> None:
    generator = torch.Generator().manual_seed(0)
    shapes = (1, num_rows, 48), (num_columns, 40), (1, num_rows, num_columns)
    input, weight, addend = (torch.randn(shape, generator=generator) for shape in shapes)
    input = input[..., 4:44]
    weight = weight.to(dtype)
    assert float_matmul.has_few_rows_kernel(input, weight)
    torch.testing.assert_close(float_matmul.few_rows_linear(input, weight, addend), input @ weight.float().T + addend)


def test_the_kernel_for_few_rows_gets_no_tensors_that_it_would_misread() -> None:
    input = torch.ones(2, 16)
    weight = torch.ones(16, 16, dtype=torch.bfloat16)
    for wrong in (
        weight.T,
        weight.float(),
        weight.to(torch.uint8),
        weight[None],
        weight.view(32, 8),
        weight.to("meta"),
    ):
        assert not float_matmul.has_few_rows_kernel(input, wrong)
    assert not float_matmul.has_few_rows_kernel(input.bfloat16(), weight)
    assert not float_matmul.has_few_rows_kernel(input.view(8, 4), weight.view(64, 4))

"""Products with a frozen matrix that is converted in chunks."""

import pytest
import torch

from kernels.frozen_matrix import matmul, matmul_transposed
from tests.model.shapes import frozen_in


@pytest.mark.parametrize("num_tokens", [1, 3])
@pytest.mark.parametrize(("bits", "error"), [(16, 0.0), (4, 0.1)])
def test_the_chunks_give_the_product_and_the_gradient_of_the_whole(bits: int, error: float, num_tokens: int) -> None:
    """A row is no whole number of blocks, and the last chunk is shorter."""
    torch.manual_seed(0)
    weight = (torch.randn(2200, 1056) * torch.rand(2200, 1)).bfloat16()
    matrix = frozen_in(weight, bits)
    assert len([*matrix.chunks()]) == 2
    whole = matrix.dequantize(torch.float32)
    assert (whole - weight).norm() <= error * weight.norm()
    input, grad = torch.randn(1, num_tokens, 1056), torch.randn(1, num_tokens, 2200)
    product = matmul_transposed(input, *matrix)
    is_in_bf16 = (bits, num_tokens) == (16, 1)
    assert (product - input @ whole.T).norm() < (2**-8 if is_in_bf16 else 1e-5) * product.norm()
    torch.testing.assert_close(matmul(grad, *matrix), grad @ whole, atol=1e-3, rtol=0)

"""Products with a frozen matrix that is converted in pieces."""

import pytest
import torch

from model.architectures.layers.frozen_matrix import FrozenMatrix, frozen_product


@pytest.mark.parametrize("num_tokens", [1, 3])
@pytest.mark.parametrize(("bits", "error"), [(16, 0.0), (8, 0.01), (4, 0.1)])
def test_the_pieces_give_the_product_and_the_gradient_of_the_whole(bits: int, error: float, num_tokens: int) -> None:
    """A row is no whole number of blocks, and the last piece is shorter."""
    torch.manual_seed(0)
    weight = (torch.randn(2200, 1056) * torch.rand(2200, 1)).bfloat16()
    matrix = FrozenMatrix(weight).quantized(bits)
    assert len([*matrix.pieces()]) == 2
    whole = matrix.restored(torch.float32)
    assert (whole - weight).norm() <= error * weight.norm()
    input, grad = torch.randn(1, num_tokens, 1056, requires_grad=True), torch.randn(1, num_tokens, 2200)
    product = frozen_product(input, *matrix)
    is_in_bf16 = (bits, num_tokens) == (16, 1)
    assert (product - input @ whole.T).norm() < (2**-8 if is_in_bf16 else 1e-5) * product.norm()
    torch.testing.assert_close(torch.autograd.grad(product, input, grad)[0], grad @ whole, atol=1e-3, rtol=0)

"""Products with a frozen matrix that is converted in chunks."""

import pytest
import torch

from model.architectures.layers.frozen_matrix import frozen_matmul
from model.architectures.layers.linear import Linear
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
    input, grad = torch.randn(1, num_tokens, 1056, requires_grad=True), torch.randn(1, num_tokens, 2200)
    product = frozen_matmul(input, *matrix)
    is_in_bf16 = (bits, num_tokens) == (16, 1)
    assert (product - input @ whole.T).norm() < (2**-8 if is_in_bf16 else 1e-5) * product.norm()
    torch.testing.assert_close(torch.autograd.grad(product, input, grad)[0], grad @ whole, atol=1e-3, rtol=0)


def test_int8_gives_the_same_product_if_it_rounds_the_weight_in_chunks() -> None:
    torch.manual_seed(0)
    layer = Linear(1024, 2112, bias=False).requires_grad_(requires_grad=False)
    layer.uses_int8 = True
    input = torch.randn(3, 1024)
    assert torch.equal(layer.bfloat16()(input), layer.float()(input))

"""oneDNN computes what torch computes."""

import pytest
import torch

from kernels import float_matmul


@pytest.mark.skipif(not hasattr(torch.ops.mkldnn, "_linear_pointwise"), reason="this build of torch has no oneDNN")
@pytest.mark.parametrize("is_transposed", [False, True])
def test_onednn_gives_the_result_of_torch(monkeypatch: pytest.MonkeyPatch, is_transposed: bool) -> None:
    monkeypatch.setattr(float_matmul, "_is_onednn_faster", lambda: True)
    generator = torch.Generator().manual_seed(0)
    input, weight, addend = (torch.randn(shape, generator=generator) for shape in ((2, 9, 40), (24, 32), (2, 9, 24)))
    input = input[..., 4:36]
    weight = weight.T.contiguous().T if is_transposed else weight
    torch.testing.assert_close(float_matmul.linear(input, weight, addend), input @ weight.T + addend)

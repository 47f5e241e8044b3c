"""The 8-bit format: its precision, values that are not finite, and the exact bytes."""

import pytest
import torch

from kernels.blockwise import decode_q8, encode_q8, q8_bytes


@pytest.mark.parametrize("numel", [1, 255, 256, 257, 5000])
def test_each_value_is_read_back_to_half_a_step_of_its_block(numel: int) -> None:
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(numel, generator=generator) * 10 ** (torch.rand(numel, generator=generator) * 6 - 7)
    payload = encode_q8(x)
    assert len(payload) == q8_bytes(numel) == 258 * -(-numel // 256)
    values = decode_q8(payload, numel)
    for begin in range(0, numel, 256):
        block, read = x[begin : begin + 256].double(), values[begin : begin + 256].double()
        assert (read - block).abs().max() <= block.abs().max() * 0.51 / 127


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_a_value_that_is_not_finite_makes_its_whole_block_not_finite(bad: float) -> None:
    x = torch.ones(600)
    x[300] = bad
    values = decode_q8(encode_q8(x), 600)
    assert not values[256:512].isfinite().any()
    assert values[:256].isfinite().all()


def test_zeros_are_read_back_as_zeros() -> None:
    assert not decode_q8(encode_q8(torch.zeros(600)), 600).any()


def test_the_bytes_are_those_of_the_documented_format() -> None:
    x = torch.zeros(256)
    x[:3] = torch.tensor([127.0, -63.0, 2.4])
    assert encode_q8(x)[:6].tolist() == [0x80, 0x3F, 127, 256 - 63, 2, 0]

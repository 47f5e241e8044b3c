"""The format of activations and gradients: its precision, its bytes, and values that are unusual or not finite."""

import math

import pytest
import torch
from torch import Tensor

from kernels.rotated import decode_rotated, encode_largest, encode_rotated, restore_largest, rotated_bytes


def normal(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def sent(x: Tensor, bits: int) -> Tensor:
    payload = encode_rotated(x, bits=bits)
    assert len(payload) == rotated_bytes(*x.shape, bits=bits)
    return decode_rotated(payload, *x.shape, bits=bits)


def error(found: Tensor, expected: Tensor) -> float:
    return float((found - expected).norm() / expected.norm())


@pytest.mark.parametrize(("bits", "tolerance"), [(3, 0.21), (5, 0.055)])
@pytest.mark.parametrize("shape", [(64, 576), (33, 37), (16, 2), (1, 64)])
@pytest.mark.parametrize("size", [1e-9, 1.0, 1e3])
def test_the_error_is_near_the_least_possible_for_any_width_and_size(
    bits: int, tolerance: float, shape: tuple[int, int], size: float
) -> None:
    """The best rounding of normal values has errors of 0.186 and 0.050."""
    x = size * normal(*shape)
    assert error(sent(x, bits), x) < tolerance


def test_large_channels_and_a_huge_first_token_leave_the_other_values_precise() -> None:
    x = normal(128, 576)
    x[:, 3] += 300.0
    x[:, 7] *= 30.0
    x[0, 11] = 30_000.0
    found = sent(x, 5)
    assert error(found[1:, 12:], x[1:, 12:]) < 0.06
    assert error(found[0], x[0]) < 0.06


def test_gradients_do_not_shrink_over_many_stages() -> None:
    x = found = normal(128, 256)
    for _ in range(16):
        found = sent(found, 3)
    assert float((found * x).sum() / x.square().sum()) == pytest.approx(1.0, abs=0.03)


def test_the_errors_of_nearly_equal_tensors_average_out() -> None:
    x = normal(64, 256)
    mean = torch.stack([sent(x + 1e-3 * change, 3) for change in normal(17, 64, 256)[1:]]).mean(dim=0)
    assert error(mean, x) < 0.06


def test_tokens_without_a_gradient_get_almost_none() -> None:
    x = normal(64, 64)
    x[:48] = 0.0
    found = sent(x, 3)
    assert float(found[:48].abs().max()) < 1e-6
    assert error(found, x) < 0.21


def test_zeros_are_read_back_as_zeros() -> None:
    assert not sent(torch.zeros(8, 32), 5).any()


@pytest.mark.parametrize("bad", [math.nan, math.inf])
def test_a_value_that_is_not_finite_is_not_hidden(bad: float) -> None:
    x = normal(8, 32)
    x[3, 5] = bad
    assert not sent(x, 5).isfinite().all()


def test_the_bytes_are_read_as_documented() -> None:
    """The formulas are those of docs/reference/protocol.md, for one token of width 6 = 2 · 3."""
    means, channel_scales, token_scale = [0, 1, 2, 3, 4, 5], [1, -1, 2, -2, 0.5, 4], 3
    codes = [0, 7, 3, 4, 1, 6]
    statistics = torch.tensor([*means, *channel_scales, token_scale]).bfloat16().view(torch.uint8)
    packed = sum(code << 3 * place for place, code in enumerate(codes)).to_bytes(3, "little")
    payload = torch.tensor([*statistics.tolist(), *packed], dtype=torch.uint8)
    levels = math.sqrt(3) * torch.special.ndtri((torch.tensor(codes) + 0.5) / 8)

    def cas(turns: float) -> float:
        return math.cos(2 * math.pi * turns) + math.sin(2 * math.pi * turns)

    rotation = [[cas((i // 3) * (j // 3) / 2) * cas((i % 3) * (j % 3) / 3) for j in range(6)] for i in range(6)]
    rotated = torch.tensor(rotation) @ levels / math.sqrt(6)
    expected = token_scale * rotated * torch.tensor(channel_scales) + torch.tensor(means)
    torch.testing.assert_close(decode_rotated(payload, 1, 6, bits=3)[0], expected, atol=1e-4, rtol=0)


def test_the_largest_tokens_are_sent_as_documented_and_any_index_is_safe() -> None:
    x = torch.tensor([[0.5], [-2.0], [1.0]])
    assert encode_largest(x, 1).tolist() == [1, 0, 0, 0, 0x00, 0xC0]
    payload = torch.tensor([0xFF, 0xFF, 0xFF, 0xFF, 0x00, 0xC0], dtype=torch.uint8)
    assert restore_largest(payload, x, 1).tolist() == [[0.5], [-2.0], [-2.0]]


def test_all_tensors_stay_on_a_device_that_is_not_the_cpu() -> None:
    """Fake tensors have no values, so this also fails if the code waits for one."""
    with torch._subclasses.FakeTensorMode():
        x = torch.empty(33, 36, device="meta")
        found = restore_largest(encode_largest(x, 2), sent(x, 5), 2)
    assert (found.device, found.shape) == (x.device, x.shape)

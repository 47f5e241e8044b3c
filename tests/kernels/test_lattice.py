"""The 4-bit format: what a receiver with similar values reads, and which blocks it recognises as unreadable."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from kernels import lattice
from tests.kernels.vectors import normal

NUMEL = 3 * 256 + 100


def encoded(x: Tensor, distance: float) -> Tensor:
    return lattice.encode(x, torch.full((lattice.num_blocks(x.numel()),), distance))


def step_per_value(payload: Tensor, numel: int) -> Tensor:
    return lattice.steps_of(payload, numel).repeat_interleave(256)[:numel]


@given(
    numel=st.integers(1, 1000),
    size=st.floats(-30, 30).map(lambda exponent: 2.0**exponent),
    relative_distance=st.floats(1e-4, 1.0),
    steps_away=st.floats(0.0, 6.99),
    seed=st.integers(0, 1000),
)
@settings(max_examples=200)
def test_a_receiver_whose_values_are_within_seven_steps_reads_each_to_half_a_step(
    numel: int, size: float, relative_distance: float, steps_away: float, seed: int
) -> None:
    x = normal(numel, size, seed)
    payload = encoded(x, size * relative_distance)
    step = step_per_value(payload, numel)
    near = x + (torch.rand(numel, generator=torch.Generator().manual_seed(seed)) * 2 - 1) * steps_away * step
    values, readable = lattice.decode(payload, near)
    assert readable.all()
    assert ((values - x).abs() <= step / 2 + x.abs() * 2**-22).all(), "half a step, plus the precision of fp32"
    assert torch.equal(values, lattice.as_sent(x, payload)), "the sender must compute exactly what the receiver reads"


@pytest.mark.parametrize("num_far", [1, 2, 7, 256])
def test_only_the_block_with_values_that_are_too_far_away_is_unreadable(num_far: int) -> None:
    x = normal(NUMEL, 0.02)
    payload = encoded(x, 1e-4)
    step = float(step_per_value(payload, NUMEL)[256])
    for seed in range(50):
        generator = torch.Generator().manual_seed(seed)
        places = 256 + torch.randperm(256, generator=generator)[:num_far]
        signs = torch.randint(0, 2, (num_far,), generator=generator) * 2 - 1
        near = x.clone()
        near[places] += 12 * signs * step  # up and down, so that a plain sum as checksum would miss it
        values, readable = lattice.decode(payload, near)
        assert readable.tolist() == [True, False, True, True]
        assert not values[256:512].any()


@pytest.mark.parametrize("bad", [torch.nan, torch.inf, -torch.inf])
def test_values_that_are_not_finite_make_their_block_unreadable(bad: float) -> None:
    x = normal(NUMEL, 0.02)
    broken = x.clone()
    broken[300] = bad
    assert lattice.decode(encoded(broken, 1e-4), x)[1].tolist() == [True, False, True, True]
    assert lattice.decode(encoded(x, 1e-4), broken)[1].tolist() == [True, False, True, True]


@given(
    payload=st.binary(min_size=lattice.payload_bytes(300), max_size=lattice.payload_bytes(300)),
    is_step_valid=st.booleans(),
)
@settings(max_examples=200)
def test_random_bytes_decode_to_numbers_or_are_unreadable(payload: bytes, is_step_valid: bool) -> None:
    data = torch.frombuffer(bytearray(payload), dtype=torch.uint8)
    if is_step_valid:
        data[:4] = torch.tensor([1e-4, 1e-4]).to(torch.bfloat16).view(torch.uint8)
    values, readable = lattice.decode(data, normal(300, 0.02))
    assert not values.isnan().any()
    assert not lattice.in_blocks(values)[~readable].any()


def test_blocks_of_zeros_are_sent_as_zeros() -> None:
    x = torch.zeros(300)
    values, readable = lattice.decode(encoded(x, 0.0), x)
    assert readable.all()
    assert not values.any()


def test_the_bytes_are_those_of_the_documented_format() -> None:
    """Peers with different versions of the program must be able to read each other's weights."""
    x = torch.zeros(257)
    x[[0, 1, 128, 256]] = torch.tensor([3.0, -1.0, 20.0, 5.0])
    payload = encoded(x, 1.6).tolist()  # the step is 1
    assert len(payload) == lattice.payload_bytes(257) == 264
    assert payload[:4] == [0x80, 0x3F, 0x80, 0x3F]
    assert int.from_bytes(bytes(payload[4:6]), "little") == pow(5, 128, 2**15) - 5  # 20 = 16 + 4; −1 = −16 + 15
    assert payload[6:8] == [0, 0]
    assert payload[8:11] == [3 | 4 << 4, 15, 0]
    assert payload[136:138] == [5, 0]

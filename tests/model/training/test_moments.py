"""The optimizer's state in 8 bits."""

import pytest
import torch

from model.training import moments
from model.training.moments import MEAN, MEAN_SQUARE, Moments

CPU = torch.device("cpu")


def test_a_state_can_be_converted_to_8_bits_and_back_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moments, "CHUNK_VALUES", 2048)
    mean = torch.randn(77, 91, generator=torch.Generator().manual_seed(0)) * torch.logspace(-6, -3, 77)[:, None]
    state = {"step": torch.tensor(3.0), MEAN: mean, MEAN_SQUARE: mean.square()}
    small = Moments(CPU, bits=8).convert(state)
    assert sum(tensor.nbytes for tensor in small.values()) < 0.26 * sum(tensor.nbytes for tensor in state.values())
    found = Moments(CPU, bits=32).convert(small)
    assert found.keys() == state.keys()
    assert found["step"] == 3
    for name in (MEAN, MEAN_SQUARE):
        assert ((found[name] - state[name]).norm(dim=1) < 0.03 * state[name].norm(dim=1)).all()


def test_a_small_mean_square_beside_a_large_one_causes_no_huge_step() -> None:
    mean = torch.logspace(0, -9, 256).repeat(16)
    found = Moments(CPU, bits=32).convert(Moments(CPU, bits=8).convert({MEAN: mean, MEAN_SQUARE: mean.square()}))
    assert (found[MEAN].abs() <= 3 * found[MEAN_SQUARE].sqrt()).all()

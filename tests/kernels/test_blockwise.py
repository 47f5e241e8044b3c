"""Plain torch replaces a bitsandbytes that is missing or wrong."""

import sys

import pytest
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from kernels import blockwise
from model.training.moments import MEAN, MEAN_SQUARE, Moments
from tests.kernels.unchecked import nothing_checked
from tests.model.shapes import frozen_in

CPU = torch.device("cpu")
VALUES = torch.randn(70, 96, generator=torch.Generator().manual_seed(0))


def results() -> tuple[Tensor, dict[str, Tensor]]:
    """Inference and exports need the first, and optimizers the second."""
    state = Moments(CPU, bits=8).convert({MEAN: VALUES, MEAN_SQUARE: VALUES.square() * (torch.arange(70) > 9)[:, None]})
    return frozen_in(VALUES, 4).dequantize(torch.float32), Moments(CPU, bits=32).convert(state)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("fault", ["missing", "dequantize_4bit", "quantize_blockwise", "dequantize_blockwise"])
@pytest.mark.expects_warning("bitsandbytes fails in \\w+ on cpu")
def test_a_faulty_kernel_changes_no_result_and_gets_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    weights, state = results()
    assert not caplog.messages
    monkeypatch.setattr(blockwise, "_CHUNK_BLOCKS", 50)
    if fault == "missing":
        monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    else:
        kernel = getattr(torch.ops.bitsandbytes, fault)
        monkeypatch.setattr(
            torch.ops.bitsandbytes, fault, lambda *given: tree_map(lambda tensor: tensor.roll(1), kernel(*given))
        )
    with nothing_checked():
        found_weights, found_state = results()
    assert torch.equal(found_weights, weights)
    assert all((found_state[name] - tensor).norm() < 0.002 * tensor.norm() for name, tensor in state.items())
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("is_signed", [False, True])
def test_the_levels_are_those_of_bitsandbytes(is_signed: bool) -> None:
    from bitsandbytes.functional import create_dynamic_map  # takes seconds to load

    assert torch.equal(blockwise.dynamic_levels(is_signed=is_signed), create_dynamic_map(signed=is_signed))

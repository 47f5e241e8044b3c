"""Weights in 8 bits."""

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from model.formats.quantized_weights import BYTES_PER_WEIGHT, QuantizedWeights, encode_quantized, quantization_error
from model.formats.weights import decode_tensors, encode_weights
from protocol.errors import CheckpointError

SHAPES = {"large": (1100, 1001), "odd": (3, 7, 11), "norm": (300,), "tiny": (2, 3), "scalar": ()}


def random_weights() -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(0)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


def test_matrices_take_a_quarter_of_the_bytes_and_have_the_predicted_error() -> None:
    weights = random_weights()
    weights["large"][:3] = 0.0
    data = b"".join(encode_quantized(weights))
    quantized = QuantizedWeights(data, SHAPES)
    assert len(data) == pytest.approx(BYTES_PER_WEIGHT * weights["large"].numel(), rel=0.01)
    error = float((quantized["large"] - weights["large"]).norm())
    assert error == pytest.approx(quantization_error(weights["large"].view(-1)), rel=0.02)
    assert error < 0.007 * float(weights["large"].norm())
    torch.testing.assert_close(quantized["odd"], weights["odd"], rtol=0, atol=0.02)
    assert all(torch.equal(quantized[name], weights[name]) for name in ("norm", "tiny", "scalar"))


def test_the_weights_of_a_snapshot_file_give_the_same_bytes() -> None:
    weights = random_weights()
    from_file = decode_tensors(encode_weights(weights))
    assert b"".join(encode_quantized(from_file)) == b"".join(encode_quantized(weights))


@pytest.mark.parametrize(
    "damage",
    [
        lambda tensors: tensors.pop("odd:scales"),
        lambda tensors: tensors.update(odd=tensors["odd"].float()),
        lambda tensors: tensors.update(large=tensors["large"][1:]),
        lambda tensors: tensors["odd:scales"].fill_(1e38),
        lambda tensors: tensors["norm"].fill_(torch.nan),
    ],
    ids=["no scales", "another dtype", "another shape", "overflow", "nan"],
)
def test_a_file_of_another_model_or_with_values_that_are_not_finite_is_refused(
    damage: Callable[[dict[str, Tensor]], object],
) -> None:
    tensors = decode_tensors(bytearray().join(encode_quantized(random_weights())))
    QuantizedWeights(encode_weights(tensors), SHAPES)
    damage(tensors)
    with pytest.raises(CheckpointError):
        QuantizedWeights(encode_weights(tensors), SHAPES)

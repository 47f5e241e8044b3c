"""The encoding of activations."""

import pytest
import torch

from node.pipeline.codec import ActivationCodec
from protocol.errors import ProtocolError
from tests.node.pipeline.workers import SHAPE


@pytest.mark.parametrize(("name", "tolerance"), [("fp32", 0.0), ("bf16", 2**-8), ("q8", 0.02)])
def test_decoded_activations_are_close_to_the_original_and_infinite_ones_are_refused(
    name: str, tolerance: float
) -> None:
    codec, hidden = ActivationCodec(name, SHAPE), torch.randn(SHAPE, generator=torch.Generator().manual_seed(0))
    data = codec.encode(hidden)
    assert data.nbytes == codec.num_bytes
    assert float((codec.decode(data) - hidden).norm() / hidden.norm()) <= tolerance
    for value in (float("nan"), float("inf"), -float("inf"), 1e30):
        hidden[0, 0, 0] = value
        with pytest.raises(ProtocolError, match="not finite or far too large"):
            codec.decode(codec.encode(hidden))

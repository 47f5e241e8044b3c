"""Initial weights depend only on the seed, in every version, and have the right distribution."""

import math

import pytest
import torch

from model.architectures.initial_weights import initial_sha256, initialise, weights_sha256
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from tests.model.shapes import small_model

# If another value is needed here, runs that were published before can no longer be joined.
SMALL_SHA256 = "66e0dbc2bef08aa34d1d239c1470fd00b1a0bef9e5a1fd0ee1cab2b5d9494647"


def test_the_initial_weights_are_the_same_in_every_version() -> None:
    assert weights_sha256(small_model(seed=7).state_dict()) == SMALL_SHA256


def test_matrices_have_the_documented_standard_deviation_and_norms_are_one() -> None:
    config = PRESETS["1m"]
    model = small_model(config)
    for name, parameter in model.named_parameters():
        if parameter.ndim == 1:
            assert bool((parameter == 1).all())
            continue
        residual = name.endswith(("o_proj.weight", "down_proj.weight"))
        std = 0.02 / math.sqrt(2 * config.num_layers) if residual else 0.02
        values = parameter.detach()
        assert float(values.std()) == pytest.approx(std, rel=0.03)
        assert abs(float(values.mean())) < 0.05 * std
        assert float(values.abs().max()) <= std * math.sqrt(3)


def test_the_hash_depends_on_names_shapes_and_values_but_not_on_their_order() -> None:
    tensor = torch.arange(6, dtype=torch.float32)
    hashes = {
        weights_sha256({"a": tensor}),
        weights_sha256({"b": tensor}),
        weights_sha256({"a": tensor.view(2, 3)}),
        weights_sha256({"a": tensor + 1}),
    }
    assert len(hashes) == 4
    two = {"a": tensor, "b": tensor}
    assert weights_sha256(two) == weights_sha256(dict(reversed(two.items())))


@pytest.mark.parametrize("tie_embeddings", [True, False])
def test_the_hash_can_be_computed_without_creating_the_model(tie_embeddings: bool) -> None:
    config = small_model(seed=7).config.model_copy(update={"tie_embeddings": tie_embeddings})
    whole = Transformer(config)
    initialise(whole, seed=7)
    assert initial_sha256(config, 7) == weights_sha256(dict(whole.named_parameters()))

"""Model shapes and presets have the right number of parameters."""

from typing import get_args

import pytest
import torch

from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from protocol.run.manifest import Family
from tests.model.shapes import small_config, small_model

NOMINAL = {
    "1m": 1e6, "3m": 3e6, "10m": 10e6, "25m": 25e6, "50m": 50e6, "100m": 100e6, "300m": 300e6,
    "1b": 1.1e9, "3b": 3.2e9, "8b": 8.03e9,
}  # fmt: skip


@pytest.mark.parametrize("name", list(NOMINAL))
def test_a_preset_has_as_many_parameters_as_its_name_says(name: str) -> None:
    config = PRESETS[name]
    with torch.device("meta"):
        model = Transformer(config)
    counted = sum(parameter.numel() for parameter in model.parameters())
    assert config.num_parameters == counted
    assert counted == pytest.approx(NOMINAL[name], rel=0.1)


@pytest.mark.parametrize("family", get_args(Family))
def test_the_parameters_of_each_family_are_counted(family: Family) -> None:
    config = small_config().model_copy(update={"family": family, "head_size": 12})
    counted = sum(parameter.numel() for parameter in small_model(config).parameters())
    assert config.num_parameters == counted

"""Model configurations, presets and estimates of the memory needed."""

from typing import get_args

import pytest
import torch

from model.presets import PRESETS, activation_bytes
from model.transformer import Transformer
from protocol.manifest import Family, ModelSpec
from tests.model.shapes import small_config, small_model

NOMINAL = {
    "1m": 0.9e6, "3m": 3e6, "10m": 10e6, "25m": 25e6, "50m": 50e6, "100m": 100e6, "300m": 300e6,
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


@pytest.mark.parametrize("config", [PRESETS["1m"], PRESETS["3m"], small_config(tie=False)])
def test_the_estimated_memory_for_activations_is_close_to_what_autograd_keeps(config: ModelSpec) -> None:
    model = small_model(config)
    owned = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
    saved: dict[int, int] = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in owned:
            saved[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        loss = model.loss(torch.zeros(4, 65, dtype=torch.int64))
    assert loss.requires_grad
    assert activation_bytes(config, 4 * 64) == pytest.approx(sum(saved.values()), rel=0.5)

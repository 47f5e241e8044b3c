"""The estimate of the memory for activations."""

import pytest
import torch

from model.memory import activation_bytes
from model.presets import PRESETS
from protocol.manifest import ModelSpec
from tests.model.shapes import small_config, small_model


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

"""The estimate of the memory for activations."""

import pytest
import torch

from model.architectures.activation_memory import attention_bytes, layer_activation_bytes
from model.architectures.lora import use_int8
from model.architectures.presets import PRESETS
from model.training.flat_parameters import FlatParameters
from protocol.run.manifest import ModelSpec
from tests.model.shapes import small_config, small_model


@pytest.mark.parametrize("int8", [False, True])
@pytest.mark.parametrize("config", [PRESETS["1m"], PRESETS["3m"], small_config(tie=False)])
def test_the_estimated_memory_for_activations_is_close_to_what_autograd_keeps(config: ModelSpec, int8: bool) -> None:
    model = small_model(config)
    FlatParameters(model)  # as in training, where joined layers keep their input once
    if int8:
        use_int8(model)
    owned = {tensor.untyped_storage().data_ptr() for tensor in (*model.parameters(), *model.buffers())}
    saved: dict[int, int] = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in owned:
            saved[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        hidden = model(torch.ones(4, 64, config.hidden_size, requires_grad=True))
    assert hidden.requires_grad
    layer = 64 * layer_activation_bytes(config, is_cpu=True, int8=int8)
    layer += attention_bytes(config, 64, is_cpu=True, is_fused=True)
    assert 4 * config.num_layers * layer == pytest.approx(sum(saved.values()), rel=0.1)

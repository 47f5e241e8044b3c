"""A user's model as one vector."""

from typing import Any

import pytest
import torch
from torch import nn

from llm_node import SwarmError
from llm_node.api.runs import _shared_tensors
from llm_node.api.weights import ModelWeights, named_tensors


def layout_of(model: nn.Module) -> list[tuple[str, list[int]]]:
    return [(name, list(tensor.shape)) for name, tensor in _shared_tensors(model, ()).items()]


def tied() -> nn.Module:
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3, bias=False))
    model[1].weight = model[0].weight
    return model


@pytest.mark.parametrize("change", [{}, {"dtype": torch.bfloat16}, {"memory_format": torch.channels_last}], ids=str)
def test_any_range_is_read_and_changed_in_the_order_of_the_state_dict(change: dict[str, Any]) -> None:
    model = nn.Conv2d(2, 3, 2).to(**change)
    address, strides = model.weight.data_ptr(), model.weight.stride()
    weights = ModelWeights(model, layout_of(model))
    expected = torch.arange(27.0)
    weights.write(expected, 0, 27)
    weights.write(torch.ones(20), 5, 25, adds=True)
    expected[5:25] += 1
    assert torch.cat([model.weight.flatten(), model.state_dict()["bias"]]).tolist() == expected.tolist()
    assert (model.weight.data_ptr(), model.weight.stride()) == (address, strides)
    found = torch.zeros(27)
    weights.read(found[3:26], 3, 26)
    assert found.tolist() == [0, 0, 0, *expected[3:26].tolist(), 0]


def test_frozen_parameters_and_constant_buffers_are_not_shared_unless_the_organiser_names_the_buffer() -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.BatchNorm1d(2))
    model.register_buffer("codebook", torch.ones(2))
    assert [name for name, _ in layout_of(model)] == ["1.weight", "1.bias", "1.running_mean", "1.running_var"]
    ModelWeights(model, layout_of(model))
    assert "codebook" in _shared_tensors(model, ["codebook"])
    with pytest.raises(SwarmError, match="no buffer typo"):
        _shared_tensors(model, ["typo"])
    with pytest.raises(SwarmError, match="no parameter that is trained"):
        _shared_tensors(model.requires_grad_(False), [])


@pytest.mark.parametrize("names", [["0.weight"], ["1.weight"], ["0.weight", "1.weight"]])
def test_a_tied_parameter_is_changed_once_whichever_of_its_names_the_run_has(names: list[str]) -> None:
    model = tied()
    assert len(layout_of(model)) == 1
    weights = ModelWeights(model, [(name, [3, 2]) for name in names])
    vector = torch.ones(weights.size)
    weights.write(vector, 0, weights.size)
    weights.write(vector, 0, weights.size, adds=True)
    weights.read(vector, 0, weights.size)
    assert vector.tolist() == [2.0] * 6 * len(names)


def test_a_buffer_that_the_script_has_replaced_is_still_read_and_changed() -> None:
    model = nn.BatchNorm1d(2, affine=False)
    weights = ModelWeights(model, [("running_mean", [2])])
    model.running_mean = torch.tensor([3.0, 4.0])
    vector = torch.ones(2)
    weights.write(vector, 0, 2, adds=True)
    weights.read(vector, 0, 2)
    assert vector.tolist() == model.running_mean.tolist() == [4.0, 5.0]


def test_a_correction_leaves_a_running_variance_positive() -> None:
    model = nn.BatchNorm1d(2, affine=False)
    ModelWeights(model, [("running_var", [2])]).write(torch.tensor([-5.0, 1.0]), 0, 2, adds=True)
    assert model.state_dict()["running_var"].tolist() == pytest.approx([0.1, 2.0])


@pytest.mark.parametrize(
    ("layout", "difference"),
    [
        ([("weight", [3, 2]), ("gain", [3]), ("other", [3])], "it has no tensor 'gain';"),
        ([("\x1b[2J" + "x" * 9999, [3])], r"it has no tensor '\\x1b\[2Jx{196}';"),
        ([("weight", [4, 2]), ("bias", [4])], r"weight has the shape \[3, 2\], but \[4, 2\] in the run"),
        ([("weight", [3, 2])], "it trains bias, which the run does not have"),
    ],
)
def test_a_mismatch_names_the_first_tensor_that_differs(layout: list[tuple[str, list[int]]], difference: str) -> None:
    with pytest.raises(SwarmError, match=difference):
        ModelWeights(nn.Linear(2, 3), layout)


def test_a_model_without_values_is_refused() -> None:
    with pytest.raises(SwarmError, match="weight has no values yet"):
        named_tensors(nn.Linear(2, 3, device="meta"))


def test_an_integer_tensor_cannot_hold_weights_of_the_run() -> None:
    with pytest.raises(SwarmError, match=r"has the dtype torch\.int64"):
        ModelWeights(nn.BatchNorm1d(2, affine=False), [("num_batches_tracked", [])])

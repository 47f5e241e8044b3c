"""Linear layers: joined into one matmul, and in int8."""

from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from model.architectures.layers.linear import Linear
from model.architectures.layers.matmul_formats import INT8, Int8Format, MatmulFormat, PreparedInt8
from model.architectures.layers.precision import Precision
from model.architectures.lora import add_adapters, use_int8
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer, enable_activation_checkpointing, trained_parameters
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import apply_recipe
from model.training.recipe import Recipe
from tests.model.shapes import quantize_frozen, random_tokens, small_config, small_model


def test_the_backward_pass_keeps_only_the_input_in_8_bits() -> None:
    layer = Linear(64, 128)
    layer.format = INT8
    saved: list[Tensor] = []

    def keep(tensor: Tensor) -> Tensor:
        saved.append(tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        layer(torch.ones(2, 50, 64, requires_grad=True))
    assert [(tensor.dtype, tensor.shape) for tensor in saved if tensor is not layer.weight] == [
        (torch.int8, (100, 64)),
        (torch.float32, (100,)),
    ]


@pytest.mark.parametrize(("family", "checkpointing", "in_bf16"), [("qwen2", False, False), ("qwen3", True, True)])
def test_a_model_in_int8_has_nearly_the_same_gradient(family: str, checkpointing: bool, in_bf16: bool) -> None:
    model = small_model(PRESETS["1m"].model_copy(update={"family": family, "num_layers": 2}))
    tokens = random_tokens(2, 33)
    exact = torch.autograd.grad(model.loss(tokens), [*model.parameters()])
    use_int8(model)
    if checkpointing:
        enable_activation_checkpointing(model)
    with torch.autocast("cpu", enabled=in_bf16):
        loss = model.loss(tokens)
    for found, expected in zip(torch.autograd.grad(loss, [*model.parameters()]), exact, strict=True):
        assert 0.0 < (found - expected).norm() < 0.06 * expected.norm()


def test_int8_gives_the_same_product_for_a_frozen_weight_in_16_and_in_32_bits() -> None:
    torch.manual_seed(0)
    layer = Linear(1024, 2112, bias=False).requires_grad_(requires_grad=False)
    layer.format = INT8
    input = torch.randn(3, 1024)
    assert torch.equal(layer.bfloat16()(input), layer.float()(input))


def model_for(kind: str, family: str) -> Transformer:
    """Its weights are the same in each call, and none of them are adjacent."""
    model = small_model(small_config().model_copy(update={"family": family, "num_layers": 1}))
    if "adapters" in kind:
        add_adapters(model, 4)
        quantize_frozen(model, 4 if "NF4" in kind else 16)
    generator = torch.Generator().manual_seed(0)
    for parameter in trained_parameters(model).values():  # biases and adapters begin at zero
        parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)
    if "int8" in kind:
        use_int8(model)
    return model


def gradient_and_widths(model: Transformer) -> tuple[Tensor, list[int]]:
    """The second result has the output width of each matmul with the weights of linear layers."""
    widths = []

    def recording(format: type[MatmulFormat]) -> Any:
        multiply = format.multiply

        def record(*arguments: Any) -> Tensor:
            widths.append((product := multiply(*arguments)).shape[1])
            return product

        return mock.patch.object(format, "multiply", record)

    with recording(MatmulFormat), recording(Int8Format), recording(PreparedInt8):
        loss = model.loss(random_tokens(2, 17))
    gradients = torch.autograd.grad(loss, [*trained_parameters(model).values()])
    return torch.cat([gradient.flatten() for gradient in gradients]), widths


@pytest.mark.parametrize(
    ("kind", "family"),
    [
        ("trained", "llama"),
        ("trained in int8", "qwen3"),
        ("adapters", "qwen2"),
        ("adapters and int8", "qwen2"),
        pytest.param("adapters and NF4", "llama", marks=pytest.mark.slow),
    ],
)
def test_layers_with_the_same_input_are_one_matmul_and_give_what_separate_ones_give(kind: str, family: str) -> None:
    expected, widths = gradient_and_widths(model_for(kind, family))
    assert widths == [32, 16, 16, 32, 48, 48, 32]
    model = model_for(kind, family)
    apply_recipe(model, Recipe(precision=Precision(int8="int8" in kind)))
    FlatParameters(model)
    found, widths = gradient_and_widths(model)
    assert widths == [32 + 16 + 16, 32, 48 + 48, 32]
    assert (found - expected).norm() < (0.02 if "int8" in kind else 1e-5) * expected.norm()


def test_trained_weights_with_biases_between_them_are_one_matmul_in_16_bits() -> None:
    model = model_for("trained", "qwen2")
    FlatParameters(model)
    expected, _ = gradient_and_widths(model)
    with torch.autocast("cpu", torch.float16):
        found, widths = gradient_and_widths(model)
    assert widths == [32 + 16 + 16, 32, 48 + 48, 32]
    assert (found - expected).norm() < 0.01 * expected.norm()


@pytest.mark.parametrize("kind", ["trained", "adapters"])
@torch.no_grad()
def test_a_pass_without_gradients_uses_the_exact_weights(kind: str) -> None:
    exact, rough = model_for(kind, "llama"), model_for(kind, "llama")
    apply_recipe(rough, Recipe(precision=Precision(int8=True)))
    assert torch.equal(rough.loss(random_tokens(2, 17)), exact.loss(random_tokens(2, 17)))

"""Texts and small models for tests."""

from collections.abc import Sequence

import torch
from torch import Tensor

from kernels.frozen_matrix import FrozenMatrix
from model.architectures.initial_weights import initialise
from model.architectures.lora import adapters_of
from model.architectures.transformer import Stage, Transformer
from model.formats.pretrained_4bit import nf4_codes, nf4_scales
from protocol.run.manifest import ModelSpec


def our_decoder(model: object) -> Transformer:
    """A run's model, for tests that use what only our decoder has."""
    assert isinstance(model, Transformer)
    return model


def spelled(number: int) -> str:
    """A different word for each number. Digits are always tokens of their own, so a tokenizer learns nothing from them."""
    return str(number).translate(str.maketrans("0123456789", "bcdfgklmnp"))


TEXTS = [
    f"Chapter {i}. The {spelled(i)}th swarm of bees flew over {spelled(i * i)} fields; naïve crows said “{i % 7}”.\n"
    * 9
    for i in range(80)
]


def small_config(*, vocab_size: int = 300, num_kv_heads: int = 2, tie: bool = True, context: int = 64) -> ModelSpec:
    """The configuration of a decoder with two layers and four heads."""
    return ModelSpec(
        vocab_size=vocab_size,
        hidden_size=32,
        intermediate_size=48,
        num_layers=2,
        num_heads=4,
        num_kv_heads=num_kv_heads,
        max_sequence_tokens=context,
        tie_embeddings=tie,
    )


SIX_LAYERS = small_config(context=32).model_copy(update={"intermediate_size": 64, "num_layers": 6})
"""The configuration of a decoder that is split into stages."""


def small_model(config: ModelSpec | None = None, *, seed: int = 0) -> Transformer:
    """A decoder with the initial weights of `seed`."""
    model = Transformer(config or small_config())
    initialise(model, seed)
    return model


def run_path(stages: Sequence[Stage], tokens: Tensor) -> Tensor:
    """Loss of one micro-batch that passes these stages in this order, all in one process.

    Args:
        stages: the path; the first one must be stage 0.
        tokens: int64 [B, T + 1].
    """
    hidden = stages[0].embed(tokens[:, :-1])
    for stage in stages:
        hidden = stage(hidden)
    loss: Tensor = stages[0].final_loss(hidden, tokens[:, 1:])
    return loss


def random_tokens(*shape: int, seed: int = 0, vocab_size: int = 300) -> torch.Tensor:
    return torch.randint(0, vocab_size, shape, generator=torch.Generator().manual_seed(seed))


HINDI = "किसान रविवार को बाज़ार में सब्ज़ियाँ ख़रीदते हैं"


def frozen_in(weight: Tensor, bits: int) -> FrozenMatrix:
    """A weight as a base of 4 or 16 bits has it."""
    return (
        FrozenMatrix(nf4_codes(weight).view(len(weight), -1), nf4_scales(weight)) if bits == 4 else FrozenMatrix(weight)
    )


def quantize_frozen(model: torch.nn.Module, bits: int) -> None:
    """Give the frozen weights of the linear layers this many bits."""
    for layer in adapters_of(model).values():
        frozen_in(layer.weight, bits).assign(layer, "weight")


@torch.no_grad()
def sensitive_model(*, context: int = 64, window: int = 0) -> Transformer:
    """Its weights are so large that each token of the context matters."""
    model = small_model(small_config(context=context).model_copy(update={"sliding_window": window}))
    for parameter in model.parameters():
        parameter.normal_(std=0.5, generator=torch.Generator().manual_seed(parameter.numel()))
    return model

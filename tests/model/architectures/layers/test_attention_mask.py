"""Packed conversations and sliding windows give the same results as in transformers."""

from pathlib import Path
from typing import Any

import pytest
import torch

from model.architectures.layers.attention import KeyValueCache
from model.architectures.transformer import Transformer, enable_activation_checkpointing
from model.formats.huggingface import read_config
from tests.model.data.packed import as_batch, conversations, loss_of_each_alone, with_common_prompts
from tests.model.formats.reference_models import TOKENS, loaded, published
from tests.model.shapes import random_tokens, small_config, small_model


def both(folder: Path, name: str) -> tuple[Transformer, Any]:
    theirs = published(folder, name)
    return loaded(folder, read_config(folder).model_copy(update={"max_sequence_tokens": 400})), theirs


def assert_same_loss_and_gradient(ours: Transformer, loss: torch.Tensor, theirs: Any, expected: torch.Tensor) -> None:
    torch.testing.assert_close(loss, expected, rtol=0, atol=1e-5)
    torch.autograd.backward([loss, expected])
    for name, parameter in ours.named_parameters():
        torch.testing.assert_close(parameter.grad, theirs.get_parameter(name).grad, rtol=1e-3, atol=1e-5)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("as_tree", [True, False])
@pytest.mark.parametrize("in_blocks", [True, False])
@pytest.mark.parametrize("name", ["llama", "mistral", "qwen2", "qwen3"])
def test_packed_conversations_give_what_transformers_gives_on_each_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, in_blocks: bool, as_tree: bool
) -> None:
    monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", 1024 * in_blocks)
    ours, theirs = both(tmp_path, name)
    if name == "qwen3":
        enable_activation_checkpointing(ours)
    chats = with_common_prompts() if as_tree else conversations(150, 128, 61, 60, 50, 47, 40, 33, 9, 2)
    batch = as_batch(chats, 300)
    assert len(batch) > 1
    assert (ours.plan(batch).ends is not None) == as_tree
    expected = loss_of_each_alone(lambda ids: theirs(ids).logits, chats)
    assert_same_loss_and_gradient(ours, ours.loss(batch), theirs, expected)


@pytest.mark.parametrize("in_blocks", [True, False])
def test_a_sliding_window_gives_the_gradient_of_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_blocks: bool
) -> None:
    monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", 1024 * in_blocks)
    ours, theirs = both(tmp_path, "mistral")
    tokens = random_tokens(2, 301)
    assert_same_loss_and_gradient(ours, ours.loss(tokens), theirs, theirs(tokens, labels=tokens).loss)


@torch.no_grad()
def test_a_sliding_window_also_holds_for_cached_tokens(tmp_path: Path) -> None:
    ours, theirs = both(tmp_path, "mistral")
    cache = KeyValueCache(ours.config, max_tokens=64, device=torch.device("cpu"))
    parts = [ours.logits(part, cache) for part in torch.split(TOKENS[:1], [10, 5, 1, 1, 1, 30, 1, 15], dim=1)]
    torch.testing.assert_close(torch.cat(parts, dim=1), theirs(TOKENS[:1]).logits, rtol=0, atol=1e-4)


def test_a_cpu_keeps_less_for_short_conversations_than_for_plain_text() -> None:
    model = small_model(small_config(context=512))

    def kept_bytes(batch: torch.Tensor) -> int:
        sizes = []
        with torch.autograd.graph.saved_tensors_hooks(
            lambda tensor: sizes.append(tensor.nbytes), lambda _: torch.empty(0)
        ):
            model.loss(batch)
        return sum(sizes)

    assert kept_bytes(as_batch(conversations(*[30] * 17), 512)) < 0.7 * kept_bytes(random_tokens(1, 513))

"""The whole decoder. test_stage.py splits it into stages, and formats/test_huggingface.py compares it with transformers."""

import pytest
import torch

from model.architectures.layers.attention import KeyValueCache
from tests.model.shapes import random_tokens, small_config, small_model


@pytest.mark.parametrize("chunks", [[1] * 20, [7, 13], [5, 1, 1, 9, 4]])
@pytest.mark.parametrize("num_kv_heads", [1, 2, 4])
def test_logits_with_a_cache_equal_those_of_the_whole_text(chunks: list[int], num_kv_heads: int) -> None:
    config = small_config(num_kv_heads=num_kv_heads)
    model, tokens = small_model(config), random_tokens(1, 20)
    cache = KeyValueCache(config, max_tokens=20, device=torch.device("cpu"))
    with torch.no_grad():
        parts = [model.logits(part, cache) for part in torch.split(tokens, chunks, dim=1)]
        torch.testing.assert_close(torch.cat(parts, dim=1), model.logits(tokens), rtol=1e-5, atol=1e-6)


def test_text_longer_than_the_context_is_refused() -> None:
    with pytest.raises(AssertionError, match="max_sequence_tokens"):
        small_model()(random_tokens(1, 65))

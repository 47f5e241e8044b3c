"""Generates with a wrapped model on a GPU, in steps that are replayed as graphs. replayed_reader.py does this for our decoder.

Each text has a row with padding on its left, as in `WrappedModel.padded_reader`, which is the plain reference. The prompts are
read eagerly into a `StaticCache` of `transformers`, which keeps its tensors in place and counts its tokens on the GPU.
`RecipeTrial.check_decoding` finds the families that cannot be replayed: they read a value from the GPU in each step, or keep
the length of the text in a Python number, which a graph freezes.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from kernels.graphs import Graphs
from model.architectures.layers.precision import matmul_dtype
from model.architectures.replayed_reader import choose_in_graph, chosen_rows, without_autocast_cache
from model.architectures.wrapped.network import cache_option, left_padded, padding_options
from model.architectures.wrapped.wrapped_model import WrappedModel
from protocol.errors import DataError

_MIN_ROOM = 256
"""Attention also reads the empty part of the cache. So a cache has room for only twice the tokens of its prompts, but for at
least this many new ones. When it is full, the texts are read again into a larger one."""


class ReplayedRows:
    """Continues texts with a model that `ignores_padding` and is wholly on a GPU, in the precision that is set now.

    Args:
        choose: see `ReplayedReader`.
        max_tokens: of the longest text that will be read.
    """

    def __init__(self, model: WrappedModel, choose: Callable[[Tensor, Tensor], Tensor], *, max_tokens: int) -> None:
        self.graphs = Graphs(model.device, is_on=True)
        self._model = model
        self._choose = choose
        self._max_tokens = max_tokens
        self._dtype = matmul_dtype(torch.empty(0, device=model.device))
        self._cache: dict[str, Any] = {}
        self._is_token = torch.empty(0, 0)
        self._num_read = 0

    @torch.no_grad()
    def read(self, texts: Sequence[Sequence[int]], draws: dict[int, int]) -> list[list[int]]:
        """Read the next token of each text, or the whole texts unless the longest one has grown by one token.

        Args:
            draws: the numbers of the texts that get a new token, each with its random number.

        Returns:
            The row that `choose` gives for each of those texts.

        Raises:
            FloatingPointError: fp16 has overflowed.
        """
        width = max(map(len, texts))
        all_draws = [draws.get(text, 0) for text in range(len(texts))]
        if width == self._num_read + 1 and width <= self._is_token.shape[1]:
            values = [[text[-1] for text in texts], [len(text) - 1 for text in texts], all_draws]
            output = self.graphs.run(self._step, torch.tensor(values), kind="decoding")
        else:
            output = self._begin(texts, torch.tensor(all_draws))
        self._num_read = width
        rows = chosen_rows(output, self._dtype)
        return [rows[text] for text in draws]

    def _begin(self, texts: Sequence[Sequence[int]], draws: Tensor) -> Tensor:
        self.graphs.forget()
        ids = left_padded(texts).to(self._model.device)
        width = ids.shape[1]
        capacity = min(self._max_tokens, width + max(width, _MIN_ROOM))
        self._cache = _static_cache(self._model.network, capacity)
        self._is_token = torch.cat([ids >= 0, ids.new_ones(len(ids), capacity - width, dtype=torch.bool)], dim=1)
        options = padding_options(ids >= 0, num_new=width)
        logits = self._model.next_logits(ids.clamp(min=0), **options, **self._cache)
        return choose_in_graph(self._choose, logits, draws.to(ids.device))

    def _step(self, values: Tensor) -> Tensor:
        ids, positions, draws = values
        with without_autocast_cache(values.device):
            logits = self._model.next_logits(
                ids[:, None],
                position_ids=positions[:, None],
                attention_mask=self._is_token,
                use_cache=True,
                **self._cache,
            )
        return choose_in_graph(self._choose, logits, draws)


def _static_cache(network: Any, capacity: int) -> dict[str, Any]:
    """An empty cache, as an option of `run_network`.

    A layer with a sliding window would keep its length in a Python number. So it keeps all keys, and its mask hides the old ones.
    """
    from transformers.cache_utils import StaticCache, StaticLayer, StaticSlidingWindowLayer

    cache: Any = StaticCache(network.config, max_cache_len=capacity)
    cache.layers = [StaticLayer(capacity) if type(own) is StaticSlidingWindowLayer else own for own in cache.layers]
    if any(cache.is_sliding):
        raise DataError("its cache has sliding windows of another kind")
    return {cache_option(network): cache}

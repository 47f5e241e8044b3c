"""Generates on a GPU in steps of a few fixed shapes, which are replayed as graphs (kernels/graphs.py).

An eager step launches about 70 kernels per layer, and that takes longer than computing them. Here the host uploads a few
integers for each token, launches one graph, and reads the chosen tokens. The logits stay on the GPU.

As in `Transformer.batch_reader`, which is the plain reference, all texts share one key/value cache. A step is told the slots
that it writes, and masks those that are still empty. Its rows are padded with copies of its last token.
`RecipeTrial.check_decoding` tries this on each GPU.
"""

import functools
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from kernels.graphs import Graphs
from model.architectures.layers.attention import KeyValueCache
from model.architectures.layers.attention_mask import batch_mask
from model.architectures.layers.precision import matmul_dtype
from model.architectures.transformer import BatchToken, Transformer

_MAX_ROWS = 512
_MIN_KEYS = 256
"""Attention reads a number of slots that doubles when they are full, because each new number needs a capture."""
_EMPTY = 1 << 40
"""The position of an empty slot. No token attends to a later one."""


class _SlotCache(KeyValueCache):
    """Writes into the `slots`, and returns the first `num_keys` ones."""

    slots: Tensor
    num_keys: int

    def __init__(self, model: Transformer, *, max_tokens: int) -> None:
        super().__init__(model.config, max_tokens=max_tokens, device=model.device)
        self._buffer.zero_()  # a mask does not hide NaN
        self.texts = torch.zeros(max_tokens, dtype=torch.int64, device=model.device)
        self.positions = torch.full_like(self.texts, _EMPTY)

    def extend(self, layer: int, keys: Tensor, values: Tensor) -> tuple[Tensor, Tensor]:
        buffer = self._buffer[layer]
        buffer[0].index_copy_(2, self.slots, keys.to(buffer.dtype))
        buffer[1].index_copy_(2, self.slots, values.to(buffer.dtype))
        return buffer[0, :, :, : self.num_keys], buffer[1, :, :, : self.num_keys]


class ReplayedReader:
    """Continues texts with a model that is wholly on a GPU, in the precision that is set when this is made.

    Args:
        choose: gets the logits [N, V] and the draws [N], and returns N rows without waiting for the GPU.
        num_prompt_tokens: of all texts together. `num_new_tokens` is the same for those that are read after them.

    Attributes:
        max_rows: the most tokens of one `read`.
    """

    def __init__(
        self,
        model: Transformer,
        choose: Callable[[Tensor, Tensor], Tensor],
        *,
        num_texts: int,
        num_prompt_tokens: int,
        num_new_tokens: int,
    ) -> None:
        self.graphs = Graphs(model.device, is_on=True)
        self.max_rows = max(num_texts, min(num_prompt_tokens, _MAX_ROWS))
        self._model = model
        self._choose = choose
        self._num_texts = num_texts
        self._min_keys = max(num_prompt_tokens, _MIN_KEYS)
        self._cache = _SlotCache(model, max_tokens=num_prompt_tokens + num_new_tokens)
        self._dtype = matmul_dtype(torch.empty(0, device=model.device))

    def read(self, tokens: Sequence[BatchToken], draws: dict[int, int]) -> list[list[int]]:
        """Read the next tokens. `draws` has the places of those that a new token follows, each with its random number.

        Returns:
            The row that `choose` gives for each of those places.

        Raises:
            FloatingPointError: fp16 has overflowed.
        """
        cache = self._cache
        rows = [(*token, slot) for slot, token in enumerate(tokens, cache.num_tokens)]
        cache.num_tokens += len(rows)
        assert cache.num_tokens <= len(cache.texts), "the cache is too small for these tokens"
        num_rows = self._num_texts if len(rows) <= self._num_texts else self.max_rows
        num_keys = min(len(cache.texts), 1 << (max(cache.num_tokens, self._min_keys) - 1).bit_length())
        rows += rows[-1:] * (num_rows - len(rows))
        wanted = [*draws.items(), *[(0, 0)] * (self._num_texts - len(draws))]
        values = torch.tensor([value for row in (*rows, *wanted) for value in row])
        step = functools.partial(self._step, num_rows, num_keys)
        output = self.graphs.run(step, values, kind="decoding", shape=(num_rows, num_keys), size=num_rows * num_keys)
        return chosen_rows(output, self._dtype)[: len(draws)]  # a caller's deadline needs this wait even without draws

    @torch.no_grad()
    def _step(self, num_rows: int, num_keys: int, values: Tensor) -> Tensor:
        model = self._model
        cache = self._cache
        ids, texts, positions, slots = values[: 4 * num_rows].view(-1, 4).T.contiguous()
        places, draws = values[4 * num_rows :].view(-1, 2).T.contiguous()
        cache.slots = slots
        cache.num_keys = num_keys
        seen_texts = cache.texts.index_copy_(0, slots, texts)[:num_keys]
        seen_positions = cache.positions.index_copy_(0, slots, positions)[:num_keys]
        with without_autocast_cache(model.device):
            hidden = model.embed(ids[None])
            window = model.config.sliding_window
            mask = batch_mask(hidden, texts=seen_texts, positions=seen_positions, window=window, queries=slots)
            hidden = model.through_layers(hidden, positions[None], mask, cache)[0].index_select(0, places)
            logits = model.head_logits(model.model.norm(hidden))
        return choose_in_graph(self._choose, logits, draws)


def without_autocast_cache(device: torch.device) -> torch.autocast:
    """A graph would keep the addresses of autocast's cached weights after they are freed."""
    return torch.autocast(device.type, enabled=torch.is_autocast_enabled(device.type), cache_enabled=False)


def choose_in_graph(choose: Callable[[Tensor, Tensor], Tensor], logits: Tensor, draws: Tensor) -> Tensor:
    """The rows of `choose`, each after a value that says whether its logits are finite. This does not wait for the GPU."""
    chosen = choose(logits, draws)
    return torch.cat((logits.isfinite().all(dim=1, keepdim=True).to(chosen.dtype), chosen), dim=1)


def chosen_rows(output: Tensor, dtype: torch.dtype) -> list[list[int]]:
    """Wait for the result of `choose_in_graph`. Raises FloatingPointError if matmuls in `dtype` have overflowed fp16."""
    rows = output.cpu().tolist()
    if dtype == torch.float16 and not all(row[0] for row in rows):
        raise FloatingPointError
    return [row[1:] for row in rows]

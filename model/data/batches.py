"""Batches of token sequences, from a shard or from the held-out set.

Training batches are made of windows of the shard. Each window is used once, in a random order. Then the shard is cut into
windows at other places, and their order changes. The only state is the number of windows used so far, so training resumes
exactly from a checkpoint. In a shard with conversations, the windows are the fixed sequences of packing.py.

Negative values in a batch are tokens that do not count in the loss (batch_format.py).
"""

import hashlib
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch import Tensor

from model.data.packing import has_conversations, pack
from model.data.secret_random import poisson_sample
from model.data.shards import Tokens, decode_tokens
from protocol.errors import DataError
from protocol.run.manifest import DataSpec, Manifest


def num_targets(batch: Tensor) -> int:
    """The number of tokens of a batch [B, T + 1] that count in its loss."""
    return int((batch[:, 1:] >= 0).sum())


class Windows:
    """Batches of random windows of a shard.

    Args:
        seed: determines the order of the windows.
        sequence_tokens: T; a window has T + 1 tokens.

    Raises:
        DataError: the shard is shorter than one window.
    """

    def __init__(self, tokens: Tokens, *, seed: int, sequence_tokens: int) -> None:
        self._seed = seed
        self._windows = _all_windows(tokens, sequence_tokens, "a shard")
        if has_conversations(tokens):
            self._stride = self._separate_stride = 1
            self.num_sequences = len(self._windows)
        else:
            self._stride = sequence_tokens
            self._separate_stride = sequence_tokens + 1
            # One window fewer than would fit. The space left allows each epoch to begin at another offset.
            self.num_sequences = max(1, (tokens.size - 1) // sequence_tokens - 1)
        self.size_bytes = self._windows.nbytes if self._windows.flags.owndata else tokens.nbytes
        self.cursor = 0
        self._epoch = -1
        self._starts = np.empty(0, dtype=np.int64)

    def next(self, num_sequences: int) -> Tensor:
        """The next windows, int64 [num_sequences, T + 1]."""
        starts = np.fromiter((self._start(self.cursor + i) for i in range(num_sequences)), np.int64, num_sequences)
        self.cursor += num_sequences
        return _batch(self._windows[starts])

    def sample(self, num_sequences: int, *, seed: int) -> Tensor:
        """Random windows, int64 [num_sequences, T + 1]; `next` is not affected."""
        return _batch(self._windows[np.random.default_rng(seed).integers(0, len(self._windows), num_sequences)])

    @property
    def num_separate(self) -> int:
        """Number of sequences if the text is cut into chunks that do not overlap."""
        return len(self._windows[:: self._separate_stride])

    def draw_secretly(self, expected: int) -> Tensor:
        """Draw each of the `num_separate` sequences with the same probability, and `expected` of them on average.

        The protection by noise (model/training/privacy.py) needs chunks that do not overlap, and a choice that others cannot
        predict. `next` is not affected.

        Returns:
            int64 [any number, T + 1].
        """
        drawn = poisson_sample(self.num_separate, probability=expected / self.num_separate).numpy()
        return _batch(self._windows[drawn * self._separate_stride])

    def _start(self, sequence: int) -> int:
        epoch, position = divmod(sequence, self.num_sequences)
        if epoch != self._epoch:
            self._epoch = epoch
            self._starts = self._order(epoch)
        return int(self._starts[position])

    def _order(self, epoch: int) -> npt.NDArray[np.int64]:
        key = hashlib.sha256(f"llm-node:order\0{self._seed}\0{epoch}".encode()).digest()[:16]
        words = np.random.Philox(key=int.from_bytes(key, "little")).random_raw(self.num_sequences + 1)
        room = len(self._windows) - 1 - (self.num_sequences - 1) * self._stride
        offset = int(words[-1]) % (min(room, self._stride) + 1)
        return np.argsort(words[:-1], kind="stable") * self._stride + offset


def heldout_batches(tokens: Tokens, *, sequence_tokens: int, num_sequences: int) -> Iterator[Tensor]:
    """All whole windows of the held-out set in order.

    In plain text, each window begins with the last token of the window before it, so that every token is predicted once.

    Args:
        sequence_tokens: T; a window has T + 1 tokens.
        num_sequences: windows per batch; the last batch may have fewer.

    Yields:
        int64 [≤ num_sequences, T + 1].

    Raises:
        DataError: the held-out set is shorter than one window.
    """
    stride = 1 if has_conversations(tokens) else sequence_tokens
    windows = _all_windows(tokens, sequence_tokens, "a held-out set")[::stride]
    for first in range(0, len(windows), num_sequences):
        yield _batch(windows[first : first + num_sequences])


def has_sequence(data: bytes, run: Manifest) -> bool:
    """Whether stored tokens give at least one sequence with a token that counts in the loss."""
    tokens = decode_tokens(data, run.model.vocab_size)
    try:
        _all_windows(tokens, run.inner.sequence_tokens, "data")
    except DataError:
        return False
    return True


def heldout_by_source(tokens: Tokens, data: DataSpec) -> dict[str, Tokens]:
    """The held-out tokens of each source that has some, by its name."""
    sources = [source for source in data.sources if source.heldout_tokens]
    ends = np.cumsum([source.heldout_tokens for source in sources[:-1]], dtype=np.int64)
    return dict(zip([source.name for source in sources] or [data.kind], np.split(tokens, ends), strict=True))


def _all_windows(tokens: Tokens, sequence_tokens: int, what: str) -> Tokens:
    """[N, T + 1]: packed sequences, or for plain text a view of the window at each position."""
    if has_conversations(tokens):
        if len(packed := pack(tokens, sequence_tokens + 1)):
            return packed
        raise DataError(f"{what} of {tokens.size} tokens has no answer of the assistant; use more conversations")
    if tokens.size <= sequence_tokens:
        raise DataError(f"{what} of {tokens.size} tokens is too short for sequences of {sequence_tokens}")
    return sliding_window_view(tokens, sequence_tokens + 1)


def _batch(windows: Tokens) -> Tensor:
    return torch.from_numpy(windows.astype(np.int64, order="C"))

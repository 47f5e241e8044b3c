"""Packs conversations into sequences, so that an answer is trained together with its question.

Plain text can be cut anywhere. A conversation that is cut would teach the model to answer a question that it has not
seen. So conversations are placed whole, the longest first, each into the fullest sequence that has room for it (best-fit
decreasing; Ding et al., arXiv 2404.10830). Only plain text among them is cut; encoding.py has dropped answers that do not fit.

The first token of each conversation is marked (batch_format.py), so that the model can keep them apart.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence

import numpy as np

from model.data.batch_format import START
from model.data.shards import Tokens, between_boundaries, boundary
from protocol.errors import DataError

_PADDING = ~0
MAX_CHUNKS = 1 << 18
"""Packing this many needs about 100 MB. A shard that `init` makes has fewer."""


def has_conversations(tokens: Tokens) -> bool:
    """Whether stored tokens contain a conversation or a part of one."""
    return bool(tokens.min(initial=0) < 0)


def check_packing_cost(tokens: Tokens, sequence_tokens: int) -> None:
    """Raise DataError if these tokens from another node would need too much memory in `pack`."""
    num_chunks = np.count_nonzero(tokens == boundary(tokens.dtype)) + len(tokens) // sequence_tokens
    if has_conversations(tokens) and num_chunks > MAX_CHUNKS:
        raise DataError("a shard or the held-out set of this run has too many conversations; tell its organiser")


def best_fit(sizes: Sequence[int], length: int) -> list[list[int]]:
    """For each sequence of this length, the indexes of the chunks in it. No chunk may be longer."""
    rows: list[list[int]] = []
    rooms: list[tuple[int, int]] = []  # (free places, number of the row), sorted
    for index, size in sorted(enumerate(sizes), key=lambda pair: -pair[1]):
        found = bisect_left(rooms, (size, 0))
        room, number = rooms.pop(found) if found < len(rooms) else (length, len(rows))
        if number == len(rows):
            rows.append([])
        rows[number].append(index)
        if room > size:
            insort(rooms, (room - size, number))
    return rows


def pack(tokens: Tokens, length: int) -> Tokens:
    """Sequences, int32 [N, length], that contain each chunk of `tokens` once. In each, at least one token is trained."""
    unpacked = list(_chunks(tokens, length))
    rows = [[unpacked[index] for index in row] for row in best_fit([*map(len, unpacked)], length)]
    packed = np.full((len(rows), length), _PADDING, np.int32)
    for number, (row, chunks) in enumerate(zip(packed, rows, strict=True)):
        # A prompt begins at position 0, so short conversations must also be trained there, not only after a long one.
        first = number % len(chunks)
        start = 0
        for chunk in chunks[first:] + chunks[:first]:
            row[start : start + len(chunk)] = chunk
            row[start] = ~(max(row[start], ~row[start]) + START)
            start += len(chunk)
        row[start : start + 1] = _PADDING - START
    return packed


def _chunks(tokens: Tokens, length: int) -> Iterator[Tokens]:
    """The tokens between boundaries, cut into chunks of at most `length`. Chunks with nothing to train are left out."""
    for part in between_boundaries(tokens):
        for start in range(0, len(part), length):
            chunk = part[start : start + length]
            if (chunk[1:] >= 0).any():
                yield chunk

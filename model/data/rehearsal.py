"""The rehearsal set of `--keep-skills`: conversations with the initial model's likeliest tokens at each trained position.

Training on them keeps the model close to what it did before (model/training/keeping.py). The organiser makes the set
once (bootstrap/creation/rehearsal_set.py), so no peer needs a second model.

P trained positions of all conversations, K likeliest tokens.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from model.data.batch_format import START
from model.data.packing import pack
from model.data.shards import Tokens, boundary

NUM_LIKELIEST = 20
MAX_CONVERSATIONS = 1024
MAX_REHEARSAL_BYTES = 16 << 20
_DTYPE = np.dtype(np.int32)


@dataclass(frozen=True, kw_only=True)
class Rehearsal:
    """Each conversation has the tokens of a shard (shards.py). Its first token is not trained, and its last one is.

    Attributes:
        general: the initial model's answers to general prompts.
        earlier: training examples of the runs that have made the initial model.
        ids, probabilities: int32 and fp32 [P, K], in the order of `conversations`.
    """

    general: Sequence[Tokens]
    earlier: Sequence[Tokens]
    ids: Tensor
    probabilities: Tensor

    @property
    def conversations(self) -> list[Tokens]:
        return [*self.general, *self.earlier]


def joined(conversations: Sequence[Tokens]) -> Tokens:
    """The conversations as one int32 array, with a boundary after each."""
    parts = (part for tokens in conversations for part in (tokens, [boundary(_DTYPE)]))
    return np.concatenate([np.empty(0, _DTYPE), *parts], dtype=_DTYPE)


def as_sequences(conversations: Sequence[Tokens], length: int) -> Tensor:
    """A batch, int64 [B, length], that has each conversation once. None may be longer."""
    return torch.from_numpy(pack(joined(conversations), length)).long()


class PositionIndex:
    """Numbers the trained positions of some conversations from 0 to P − 1, and finds them in batches by their tokens."""

    def __init__(self, conversations: Sequence[Tokens]) -> None:
        firsts = np.cumsum([0, *(np.count_nonzero(tokens >= 0) for tokens in conversations)]).tolist()
        self._firsts = {_key(tokens): first for tokens, first in zip(conversations, firsts, strict=False)}
        self.num_positions: int = firsts[-1]

    def labels(self, sequences: Tensor) -> Tensor:
        """The number of each token of int64 `sequences` [B, T + 1]; −1 if it is none of these positions."""
        labels = np.full(sequences.shape, -1)
        for row, own in zip(sequences.numpy(), labels, strict=True):
            for span in _conversation_spans(row):
                if (first := self._firsts.get(_key(row[span]))) is not None:
                    trained = np.flatnonzero(row[span] >= 0)
                    own[span][trained] = first + np.arange(len(trained))
        return torch.from_numpy(labels)


def _conversation_spans(row: Tokens) -> Iterator[slice]:
    """Each ends with its last trained token, because padding may follow."""
    for start, end in itertools.pairwise([*np.flatnonzero(~row >= START), len(row)]):
        if len(trained := np.flatnonzero(row[start:end] >= 0)):
            yield slice(start, start + trained[-1] + 1)


def _key(tokens: Tokens) -> tuple[int, bytes]:
    """Packing marks the first token."""
    return ~int(tokens[0]) % START, tokens[1:].astype(_DTYPE).tobytes()

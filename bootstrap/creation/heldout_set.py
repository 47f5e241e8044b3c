"""Chooses the held-out tokens of a new run: a public set for all peers, and a private one for the organiser."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from bootstrap.creation.data_defaults import (
    HELDOUT_PAIRS,
    HELDOUT_TOKENS,
    MAX_PAIR_TOKENS,
    MIN_HELDOUT_CONVERSATIONS,
    MIN_PRIVATE_TOKENS,
    affordable_heldout_tokens,
    choose_heldout_size,
)
from model.data.batches import has_sequence
from model.data.dataset import HELDOUT_FRACTION, MIN_EXAMPLES_TO_HOLD_OUT, heldout_limit, hold_out, split_position
from model.data.shards import boundary, token_dtype
from model.data.token_counts import TokenCounts
from model.data.token_file import TokenChunk, TokenFile
from node.units import size
from protocol.errors import UserError
from protocol.run.manifest import Manifest


class HeldoutSource(NamedTuple):
    """A source from which tokens can be held out.

    Attributes:
        number: in the `TokenFile`.
        weight: its fraction of the held-out set, relative to the other sources.
        is_trained: false if all of it may be held out.
    """

    number: int
    counts: TokenCounts
    weight: float
    is_trained: bool


class HeldoutPart(NamedTuple):
    """The held-out part of one source. `public` and `private` divide the stored tokens of `chunks` between them.

    They have only the beginning of a very long conversation, so that measuring the loss stays fast.
    `question_lines` are those of the public conversations.
    """

    chunks: list[TokenChunk]
    public: bytes = b""
    private: bytes = b""
    question_lines: Sequence[bytes] = ()


@dataclass(frozen=True, kw_only=True)
class HeldoutChooser:
    """Takes the held-out sets from tokenised sources.

    Attributes:
        asked_tokens: `--heldout-tokens`; 0 if the size follows the data.
        run_tokens: the run's length, which may be infinite. A short run gets smaller sets.
        earlier_tokens: the size of the public set in the run that this one continues, or 0. It replaces the limit
            that follows from `run_tokens`, so that the same data gives the same set.
        untrained: `HeldoutCandidates.untrained` after the comparison with this run's ancestors; None if it has none.
        held_out_before: the digests of the untrained conversations that an ancestor has held out.
        has_private: whether a private set can be stored.
    """

    draft: Manifest
    file: TokenFile
    sources: Sequence[HeldoutSource]
    asked_tokens: int
    run_tokens: float
    earlier_tokens: int
    untrained: Mapping[bytes, int] | None
    held_out_before: Collection[bytes]
    has_private: bool

    def choose(self) -> list[HeldoutPart]:
        """A part for each source, which is empty if the source is too small.

        Raises:
            UserError: there is too little data.
        """
        available = sum(map(_max_tokens, self.sources))
        if available < self.asked_tokens:
            raise self._too_little_data_error(
                self.asked_tokens, f", or use --heldout-tokens {available}" * (available >= self._window_tokens)
            )
        tokens_per_weight = self._full_tokens / sum(source.weight for source in self.sources)
        sizes = [round(tokens_per_weight * source.weight) for source in self.sources]
        parts = list(map(self._part, self.sources, sizes, strict=True))
        if not any(part.public for part in parts):
            parts = list(map(self._smallest_part, self.sources))
        if any(part.public for part in parts):
            return self._pad(parts)
        if self.untrained is not None and not all(self.untrained.values()):
            raise UserError(
                "the initial model was already trained on the examples that could be held out for testing; add new "
                "examples, name others with --heldout, or measure the loss on the training data with --memorize"
            )
        if any(source.counts.num_conversations for source in self.sources):
            raise UserError(
                "there are too few conversations to hold one out for testing; add more conversations, or --memorize"
            )
        remedy = ", or use a lower --set inner.sequence_tokens"
        if all(source.is_trained for source in self.sources):
            remedy += "; to learn it by heart, add --memorize"
        raise self._too_little_data_error(self._window_tokens * len(self.sources), remedy)

    @property
    def _window_tokens(self) -> int:
        return self.draft.inner.sequence_tokens + 1

    @property
    def _num_tokens(self) -> int:
        return sum(source.counts.num_tokens for source in self.sources)

    @property
    def _pair_tokens(self) -> int:
        """With DPO, about the size of HELDOUT_PAIRS pairs; otherwise 0."""
        if not self.draft.dpo_beta:
            return 0
        num_pairs = sum(source.counts.num_documents for source in self.sources)
        return min(HELDOUT_PAIRS * self._num_tokens // num_pairs, MAX_PAIR_TOKENS)

    @property
    def _full_tokens(self) -> int:
        """The size of each set in a long run with much data."""
        return self.asked_tokens or max(HELDOUT_TOKENS, self._pair_tokens)

    def _part(self, source: HeldoutSource, target_tokens: int) -> HeldoutPart:
        if source.is_trained and not self.asked_tokens:
            return self._limited_part(source, target_tokens)
        total = self._full_tokens
        max_tokens = _max_tokens(source)
        min_tokens = min(self._window_tokens, total) if source.counts.is_chat else self._window_tokens
        public = min(max(target_tokens, min_tokens), max_tokens)
        spare = source.counts.num_tokens - public * (2 if source.is_trained else 1)
        private = min(public, spare // 2) if self.asked_tokens else public * (spare >= public)
        public = min(public, self._affordable(source, target_tokens))
        private = min(private, self._affordable(source, target_tokens, min_tokens=MIN_PRIVATE_TOKENS))
        requested = public + private * self.has_private
        chunks = self._take(source, requested, max_tokens=min(requested + total, max_tokens))
        return self._split(chunks, public)

    def _limited_part(self, source: HeldoutSource, target_tokens: int) -> HeldoutPart:
        """Under a tenth of the source's tokens, and of its conversations."""
        counts = source.counts
        if counts.is_chat and counts.num_conversations < MIN_EXAMPLES_TO_HOLD_OUT:
            return HeldoutPart([])
        chosen = choose_heldout_size(self._num_tokens)
        max_tokens = heldout_limit(counts.num_tokens)
        public = min(max(target_tokens, self._window_tokens), int(HELDOUT_FRACTION * counts.num_tokens))
        public = public if counts.is_chat else max(public, self._window_tokens)
        has_room = chosen.private_tokens and 2 * self._pair_tokens <= HELDOUT_FRACTION * self._num_tokens
        private = public if self.has_private and has_room else 0
        public = min(public, self._affordable(source, target_tokens))
        private = min(private, self._affordable(source, target_tokens, min_tokens=MIN_PRIVATE_TOKENS))
        requested = min(public + private, max_tokens)
        max_documents = heldout_limit(counts.num_conversations) if counts.is_chat else math.inf
        take = partial(
            hold_out, self.file, source.number, requested, max_tokens=max_tokens, max_documents=max_documents
        )
        chunks = take(among=self.untrained)
        if self.held_out_before and len(kept := self._untrained_parts(chunks)) < len(chunks):
            # Only what an ancestor has held out replaces trained documents. Otherwise all new examples could be held out.
            chunks = take(among={*(chunk.digest for chunk in kept), *self.held_out_before})
        return self._split(self._untrained_parts(chunks), public)

    def _take(self, source: HeldoutSource, num_tokens: int, *, max_tokens: int) -> list[TokenChunk]:
        """Like `hold_out`, among the documents that no ancestor has trained."""
        among = None if self.untrained is None else {digest for digest, size in self.untrained.items() if size}
        return self._untrained_parts(hold_out(self.file, source.number, num_tokens, max_tokens=max_tokens, among=among))

    def _untrained_parts(self, chunks: list[TokenChunk]) -> list[TokenChunk]:
        if self.untrained is None:
            return chunks
        return [chunk.first(size) for chunk in chunks if (size := self.untrained[chunk.digest])]

    def _affordable(self, source: HeldoutSource, target_tokens: int, *, min_tokens: int = 0) -> int:
        """The most tokens that one set takes from a source which would give `target_tokens` in a long run.

        `min_tokens` is the lowest limit for all sources together.
        """
        counts = source.counts
        total = max(self.earlier_tokens or affordable_heldout_tokens(self.run_tokens), min_tokens, self._pair_tokens)
        if counts.num_conversations:
            total = max(total, MIN_HELDOUT_CONVERSATIONS * counts.num_tokens // counts.num_documents)
        fraction = 1.0 if self.asked_tokens else total / self._full_tokens
        return max(round(fraction * target_tokens), self._window_tokens)

    def _smallest_part(self, source: HeldoutSource) -> HeldoutPart:
        """Hold out one conversation or one sequence, even if that is more than a tenth of the source."""
        needed = 1 if source.counts.is_chat else self._window_tokens
        return self._split(self._take(source, needed, max_tokens=_max_tokens(source)), needed)

    def _split(self, chunks: list[TokenChunk], public_tokens: int) -> HeldoutPart:
        """An empty part if no loss can be measured on the public tokens."""
        max_tokens = max(public_tokens, HELDOUT_TOKENS)
        measured = [self.file.first_samples(chunk, max_tokens) if chunk.is_conversation else chunk for chunk in chunks]
        data = b"".join(map(self.file.read, measured))
        num_public = split_position(measured, public_tokens)
        end = num_public * token_dtype(self.draft.model.vocab_size).itemsize
        if not has_sequence(data[:end], self.draft):
            return HeldoutPart([])
        ends = accumulate(chunk.num_tokens for chunk in measured)
        public = [chunk for chunk, chunk_end in zip(measured, ends, strict=True) if chunk_end <= num_public]
        return HeldoutPart(chunks, data[:end], data[end:], [*map(self.file.question_line, public)])

    def _pad(self, parts: list[HeldoutPart]) -> list[HeldoutPart]:
        """A manifest needs more held-out tokens than a sequence has. Packing ignores the boundaries that are added."""
        dtype = token_dtype(self.draft.model.vocab_size)
        missing = self._window_tokens - sum(len(part.public) for part in parts) // dtype.itemsize
        padding = np.full(max(missing, 0), boundary(dtype), dtype).tobytes()
        first = next(part for part in parts if part.public)
        return [part._replace(public=part.public + padding) if part is first else part for part in parts]

    def _too_little_data_error(self, min_tokens: int, other_remedy: str) -> UserError:
        num_tokens = self._num_tokens
        num_bytes = sum(source.counts.num_bytes for source in self.sources)
        is_trained = any(source.is_trained for source in self.sources)
        needed = min_tokens * (2 if is_trained else 1)
        return UserError(
            f"the {'data' if is_trained else 'held-out data'} has only {num_tokens:,} tokens (duplicates count once), but "
            f"{needed:,} are needed to hold out {min_tokens:,} for testing; add about "
            f"{size(num_bytes * (needed / num_tokens - 1))} of text{other_remedy}"
        )


def _max_tokens(source: HeldoutSource) -> int:
    """At least half of a source is left for training."""
    return source.counts.num_tokens // (2 if source.is_trained else 1)

"""Finds out which documents of a new run are in the shards of an earlier run, so that they are not held out.

As in overlap.py, only the candidates for the held-out set are indexed, and the shards are streamed past them.

    a conversation   is trained if the shards have one of its samples, or one of its turns with the answer. Its first
                     question suffices, unless that run has held it out too. All are compared from the first question on,
                     so neither another system prompt nor a reworded answer makes a new example.
    a text           is trained if the shards have all of it. Otherwise it is trained from the first passage or ending that
                     they have, because a run may hold out only the beginning of a text.

Turns and passages that are frequent in the shards count as a template, such as a greeting or a licence.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from model.data.overlap import MULTIPLIER, PASSAGE_TOKENS, TEMPLATE_COUNT, HashCounter, Hashes, without_mask
from model.data.shards import Tokens, between_boundaries, boundary
from model.data.token_file import TokenChunk, TokenFile

_MIN_INDEXED_TOKENS = 1 << 20
_MIN_INDEXED_SETS = 8
_CONVERSATION_TOKENS = 32
"""A conversation has only a few hashes, so it counts as this many tokens in the size of the index."""
_MIN_ENDING_TOKENS = 8
"""Many texts share a shorter ending."""
_MAX_CARRIED_TOKENS = 1 << 16

type _Positions = npt.NDArray[np.intp]


class _SpanHasher:
    """Computes a polynomial hash of any span of some tokens. It does not depend on the span's place or its loss mask."""

    def __init__(self, tokens: Tokens) -> None:
        values = without_mask(tokens).astype(np.uint64) + np.uint64(1)
        powers = np.cumprod(np.full(len(tokens), MULTIPLIER, np.uint64))
        self._sums = np.concatenate([np.zeros(1, np.uint64), np.cumsum(values * powers * np.uint64(MULTIPLIER))])
        self._inverses = np.cumprod(np.full(len(tokens) + 1, pow(MULTIPLIER, -1, 2**64), np.uint64))
        self._num_tokens = len(tokens)

    def spans(self, starts: _Positions, ends: _Positions) -> Hashes:
        hashes: Hashes = (self._sums[ends] - self._sums[starts]) * self._inverses[starts]
        return hashes

    def between(self, start: int, ends: _Positions, *, gap: int = 0) -> Hashes:
        """The spans up to each end. Each begins `gap` tokens after the end before it."""
        ends = ends[ends > start]
        return self.spans(np.concatenate([[start], ends + gap])[:-1], ends)

    def suffixes(self, ends: _Positions) -> Hashes:
        """From each position to the next of these ends."""
        starts = np.arange(ends.max(initial=0))
        return self.spans(starts, np.repeat(ends, np.diff(ends, prepend=0)))

    def passages(self) -> Hashes:
        starts = np.arange(max(self._num_tokens - PASSAGE_TOKENS + 1, 0))
        return self.spans(starts, starts + PASSAGE_TOKENS)


class _Candidate(NamedTuple):
    """A document, or the beginning of a long text.

    Attributes:
        wholes: the hashes of a conversation's samples, or of a text. A beginning has none.
        parts: those of a conversation's turns, or of a text's passages.
        endings: for a text, those from each position to its end. For a conversation, that of its first question.
    """

    chunk: TokenChunk
    wholes: Hashes
    parts: Hashes
    endings: Hashes


class HeldoutCandidates:
    """The first documents of some sources in the order in which they are held out.

    Args:
        max_tokens: the most that is held out of one source.

    Attributes:
        untrained: for the digest of each candidate, how many of its first tokens are in none of the compared shards.
            That is all or nothing of a conversation.
        held_out_before: the digests of the conversations whose first question a compared run has held out.
        are_all_untrained: whether the comparisons have found nothing.
    """

    def __init__(self, file: TokenFile, sources: Iterable[int], *, dtype: np.dtype[Any], max_tokens: int) -> None:
        self._file = file
        self._dtype = dtype
        self._max_tokens = max_tokens
        self._groups = [group for source in sources for group in self._first_groups(source)]
        self.untrained = {one.chunk.digest: one.chunk.num_tokens for group in self._groups for one in group}
        self.held_out_before = set[bytes]()
        self.are_all_untrained = True

    def tokens(self) -> Iterator[Tokens]:
        """The token ids of each sample and text."""
        for group in self._groups:
            yield from map(without_mask, between_boundaries(self._read(group[0].chunk)))

    def compare(self, shards: Iterable[Tokens], *, heldout: Tokens, eot_id: int) -> None:
        """Update `untrained` with the shards of one run, in their order. `eot_id` ends each of its texts."""
        chats = [one for group in self._groups for one in group if one.chunk.is_conversation]
        texts = [one for group in self._groups for one in group if not one.chunk.is_conversation]
        samples, turns, questions = _counters(chats)
        held = HashCounter([one.endings for one in chats])
        held.add(_SpanHasher(heldout).suffixes(_answer_starts(heldout)))
        self.held_out_before |= {one.chunk.digest for one in chats if held.counts(one.endings).any()}

        def is_trained(chat: _Candidate) -> bool:
            was_asked = _is_rare(questions.counts(chat.endings)) & (held.counts(chat.endings) == 0)
            return bool(
                samples.counts(chat.wholes).any() or _is_rare(turns.counts(chat.parts)).any() or was_asked.any()
            )

        wholes, passages, endings = _counters(texts)
        rest = np.zeros(0, np.int16)
        for shard in shards:
            if chats:
                hasher = _SpanHasher(shard)
                samples.add(hasher.suffixes(np.flatnonzero(shard == boundary(shard.dtype))))
                turns.add(hasher.suffixes(_answer_ends(shard)))
                questions.add(hasher.suffixes(_answer_starts(shard)))
            if texts:
                tokens = np.concatenate([rest, shard])  # a shard may end within a text
                hasher = _SpanHasher(tokens)
                ends = np.flatnonzero((tokens == eot_id) | (tokens == boundary(shard.dtype)))
                wholes.add(hasher.suffixes(ends))
                endings.add(hasher.between(0, ends, gap=1))
                passages.add(hasher.passages()[max(len(rest) - PASSAGE_TOKENS + 1, 0) :])
                rest = tokens[ends.max(initial=-1) + 1 :][-_MAX_CARRIED_TOKENS:]
        for group in self._groups:
            if not (first := group[0]).chunk.is_conversation:
                self._limit(first, _first_trained(first, wholes=wholes, passages=passages, endings=endings))
            elif any(map(is_trained, group)):
                for one in group:
                    self._limit(one, 0)

    def _limit(self, candidate: _Candidate, num_tokens: int) -> None:
        if num_tokens < self.untrained[candidate.chunk.digest]:
            self.untrained[candidate.chunk.digest] = num_tokens
            self.are_all_untrained = False

    def _first_groups(self, source: int) -> Iterator[list[_Candidate]]:
        """Each text alone, and the records of each conversation together."""
        room = max(_MIN_INDEXED_TOKENS, _MIN_INDEXED_SETS * self._max_tokens)
        seen = set[bytes]()
        for document in self._file.documents(source):
            if room <= 0:
                return
            if not document.is_conversation:
                room -= max(min(document.num_tokens, self._max_tokens), _CONVERSATION_TOKENS)
                yield [self._text(document)]
            elif document.digest not in seen:
                group = self._file.group(document)
                seen.update(chunk.digest for chunk in group)
                room -= _CONVERSATION_TOKENS * len(group)
                yield [*map(self._conversation, group)]

    def _text(self, document: TokenChunk) -> _Candidate:
        chunk = document.first(self._max_tokens)
        hasher = _SpanHasher(self._read(chunk))
        end = chunk.num_tokens - 1 if chunk == document else 0  # without its end token, which a run may change
        suffixes = hasher.suffixes(np.array([end]))
        return _Candidate(chunk, suffixes[:1], hasher.passages(), suffixes[: max(end - _MIN_ENDING_TOKENS + 1, 0)])

    def _conversation(self, chunk: TokenChunk) -> _Candidate:
        start = self._file.question(chunk).start
        samples = [(_SpanHasher(sample), sample) for sample in between_boundaries(self._read(chunk))]
        wholes = np.concatenate([hasher.between(start, np.array([len(sample)])) for hasher, sample in samples])
        turns = np.concatenate([hasher.between(start, _answer_ends(sample)) for hasher, sample in samples])
        hasher, sample = samples[0]
        return _Candidate(chunk, wholes, turns, hasher.between(start, _answer_starts(sample))[:1])

    def _read(self, chunk: TokenChunk) -> Tokens:
        return np.frombuffer(self._file.read(chunk), self._dtype)


def _counters(candidates: Sequence[_Candidate]) -> tuple[HashCounter, HashCounter, HashCounter]:
    return (
        HashCounter([one.wholes for one in candidates]),
        HashCounter([one.parts for one in candidates]),
        HashCounter([one.endings for one in candidates]),
    )


def _answer_starts(tokens: Tokens) -> _Positions:
    """The first position of each run of trained tokens."""
    return np.flatnonzero(np.diff((tokens >= 0).astype(np.int8), prepend=0) > 0)


def _answer_ends(tokens: Tokens) -> _Positions:
    """The position after each run of trained tokens."""
    return np.flatnonzero(np.diff((tokens >= 0).astype(np.int8), append=0) < 0) + 1


def _is_rare(counts: npt.NDArray[np.int64]) -> npt.NDArray[np.bool]:
    return (counts > 0) & (counts < TEMPLATE_COUNT)


def _first_trained(text: _Candidate, *, wholes: HashCounter, passages: HashCounter, endings: HashCounter) -> int:
    """The position from which the shards have this text; its length if they do not have it."""
    if wholes.counts(text.wholes).any():
        return 0
    starts = [text.chunk.num_tokens, *np.flatnonzero(endings.counts(text.endings))[:1]]
    if (counts := passages.counts(text.parts)).any():
        # A passage that overlaps a template can match by chance, with only one token of its own.
        overlapping = np.convolve(counts >= TEMPLATE_COUNT, np.ones(2 * PASSAGE_TOKENS - 1))[PASSAGE_TOKENS - 1 :]
        for own in np.flatnonzero((counts > 0) & (overlapping[: len(counts)] == 0))[:1]:
            starts.append(np.flatnonzero(counts[:own] == 0).max(initial=-1) + 1)
    return int(min(starts))

"""Finds held-out examples that resemble training examples, and so make the held-out loss too optimistic.

Only the held-out set is indexed. The training tokens are streamed past that index, so memory does
not grow with the data. A shared passage is a run of n-grams that all occur in the training data.
System prompts are left out, and n-grams that are frequent in the training data count as a template.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from model.data.dataset import training_documents
from model.data.encoding import Encoded
from model.data.shards import Tokens, between_boundaries
from model.data.token_file import TokenChunk, TokenFile

PASSAGE_TOKENS = 50
"""The shortest passage that counts, as in Lee et al., arXiv 2107.06499."""
_BEGINNING_TOKENS = 32
"""A small run holds out only about this much of the beginning of a text."""
_NGRAM_TOKENS = 16
_TEMPLATE_COUNT = 10
_BATCH_BYTES = 1 << 16
_FILTER_BITS = 18
_MULTIPLIER = 0x9E3779B97F4A7C15


@dataclass(slots=True, kw_only=True)
class Overlap:
    """Numbers of held-out examples. One with the same question is not also counted for a passage.

    Attributes:
        example: the token ids from the first shared question or passage on.
    """

    num_checked: int
    num_questions: int = 0
    num_passages: int = 0
    example: Tokens | None = None


def find_overlap(
    file: TokenFile, *, heldout: list[TokenChunk], trained: Sequence[int], dtype: np.dtype[Any]
) -> Overlap:
    """Compare held-out chunks with the rest of the sources whose numbers are in `trained`."""
    questions = {chunk.digest: file.question(chunk) for chunk in heldout}
    asked = {question.digest for question in questions.values()}
    repeated = {
        question
        for source in trained
        for digest, question in file.questions(source)
        if question in asked and digest not in questions
    }
    texts = [
        _without_preamble(np.frombuffer(file.read(chunk), dtype), questions[chunk.digest].start) for chunk in heldout
    ]
    counter = _NgramCounter(texts)
    documents = (file.read(chunk) for source in trained for chunk, _ in training_documents(file, source, heldout))
    for batch in _batches(documents):
        counter.add(_ids(np.frombuffer(batch, dtype)))
    overlap = Overlap(num_checked=len(heldout))
    for chunk, text in zip(heldout, texts, strict=True):
        if questions[chunk.digest].digest in repeated:
            overlap.num_questions += 1
            shared: Tokens | None = text
        else:
            shared = _shared_passage(text, counter.counts(text))
            overlap.num_passages += shared is not None
        if overlap.example is None:
            overlap.example = shared
    return overlap


class HeldoutFilter:
    """Keeps the held-out tokens of a published run out of data that is added later.

    Text that occurs several times in the held-out set is a template, and stays.
    """

    def __init__(self, heldout: Tokens) -> None:
        self._bytes = heldout.tobytes()
        self._samples = {sample.tobytes() for sample in between_boundaries(heldout)}
        self._counter = _NgramCounter([heldout])
        self._counter.add(heldout)

    def apply(self, document: Encoded) -> Encoded | None:
        """None for a held-out document. Of other texts, held-out passages are cut out. If nothing is, the document itself."""
        tokens = document.tokens
        if document.is_conversation:
            return None if any(sample.tobytes() in self._samples for sample in between_boundaries(tokens)) else document
        counts = self._counter.counts_in_other(tokens)
        if counts.all() and tokens.tobytes() in self._bytes:
            return None
        if not (is_known := counts == 1).any():
            return document
        is_kept = np.ones(len(tokens), bool)
        for start, end in np.flatnonzero(np.diff(is_known, prepend=False, append=False)).reshape(-1, 2):
            if end + _NGRAM_TOKENS - 1 - start >= (PASSAGE_TOKENS if start else _BEGINNING_TOKENS):
                is_kept[start : end + _NGRAM_TOKENS - 1] = False
        if is_kept.all():
            return document
        return document._replace(tokens=tokens[is_kept]) if is_kept.any() else None


class _NgramCounter:
    """Counts how often the n-grams of some texts occur in other tokens."""

    def __init__(self, texts: Sequence[Tokens]) -> None:
        # The largest value ends the list, so that every search finds a valid index.
        self._hashes = np.unique(np.concatenate([*map(_ngram_hashes, texts), np.array([2**64 - 1], np.uint64)]))
        self._counts = np.zeros(len(self._hashes), np.int64)
        self._filter = np.zeros(1 << _FILTER_BITS, bool)  # spares most n-grams the binary search
        self._filter[self._hashes >> (64 - _FILTER_BITS)] = True

    def add(self, ids: Tokens) -> None:
        hashes = _ngram_hashes(ids)
        hashes = hashes[self._filter[hashes >> (64 - _FILTER_BITS)]]
        indexes = np.searchsorted(self._hashes, hashes)
        np.add.at(self._counts, indexes[self._hashes[indexes] == hashes], 1)

    def counts_in_other(self, ids: Tokens) -> npt.NDArray[np.int64]:
        """Like `counts`, for any tokens. An n-gram that the texts lack has 0."""
        hashes = _ngram_hashes(ids)
        found = self._filter[hashes >> (64 - _FILTER_BITS)]
        indexes = np.searchsorted(self._hashes, hashes[found])
        counts = np.zeros(len(hashes), np.int64)
        counts[found] = self._counts[indexes] * (self._hashes[indexes] == hashes[found])
        return counts

    def counts(self, text: Tokens) -> npt.NDArray[np.int64]:
        return self._counts[np.searchsorted(self._hashes, _ngram_hashes(text))]


def _ngram_hashes(ids: Tokens) -> npt.NDArray[np.uint64]:
    """A polynomial hash of the n-gram at each position. Each pass doubles n."""
    hashes = ids.astype(np.uint64) * np.uint64(_MULTIPLIER)
    width = 1
    while width < _NGRAM_TOKENS:
        hashes = hashes[:-width] * np.uint64(pow(_MULTIPLIER, width, 2**64)) + hashes[width:]
        width *= 2
    return hashes


def _shared_passage(text: Tokens, counts: npt.NDArray[np.int64]) -> Tokens | None:
    """The first run of shared n-grams that has enough tokens besides those of templates."""
    if not counts.any():
        return None
    is_template = np.convolve(counts >= _TEMPLATE_COUNT, np.ones(_NGRAM_TOKENS)) > 0
    for start, end in np.flatnonzero(np.diff(counts > 0, prepend=False, append=False)).reshape(-1, 2):
        own = start + np.flatnonzero(~is_template[start : end + _NGRAM_TOKENS - 1])
        if len(own) >= PASSAGE_TOKENS:
            return text[own[0] : own[-1] + 1]
    return None


def _without_preamble(tokens: Tokens, question_start: int) -> Tokens:
    return _ids(np.concatenate([part[question_start:] for part in between_boundaries(tokens)]))


def _ids(tokens: Tokens) -> Tokens:
    """Stored tokens without their loss mask."""
    return np.where(tokens < 0, ~tokens, tokens)


def _batches(documents: Iterable[bytes]) -> Iterator[bytearray]:
    batch = bytearray()
    for document in documents:
        batch += document
        if len(batch) >= _BATCH_BYTES:
            yield batch
            batch = bytearray()
    yield batch

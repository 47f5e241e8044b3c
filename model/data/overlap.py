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
TEMPLATE_COUNT = 10
"""What occurs this often in the training data is a template."""
_BATCH_BYTES = 1 << 16
_MIN_FILTER_BITS = 18
_FILTER_SLOTS_PER_HASH = 8
MULTIPLIER = 0x9E3779B97F4A7C15

type Hashes = npt.NDArray[np.uint64]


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
    counter = HashCounter([*map(_ngram_hashes, texts)])
    documents = (file.read(chunk) for source in trained for chunk, _ in training_documents(file, source, heldout))
    for batch in _batches(documents):
        counter.add(_ngram_hashes(without_mask(np.frombuffer(batch, dtype))))
    overlap = Overlap(num_checked=len(heldout))
    for chunk, text in zip(heldout, texts, strict=True):
        if questions[chunk.digest].digest in repeated:
            overlap.num_questions += 1
            shared: Tokens | None = text
        else:
            shared = _shared_passage(text, counter.counts(_ngram_hashes(text)))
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
        hashes = _ngram_hashes(heldout)
        self._counter = HashCounter([hashes])
        self._counter.add(hashes)

    def apply(self, document: Encoded) -> Encoded | None:
        """None for a held-out document. Of other texts, held-out passages are cut out. If nothing is, the document itself."""
        tokens = document.tokens
        if document.is_conversation:
            return None if any(sample.tobytes() in self._samples for sample in between_boundaries(tokens)) else document
        counts = self._counter.counts(_ngram_hashes(tokens))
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


class HashCounter:
    """Counts how often some hashes occur among others."""

    def __init__(self, wanted: Sequence[Hashes]) -> None:
        # The largest value ends the list, so that every search finds a valid index.
        self._hashes = np.unique(np.concatenate([*wanted, np.array([2**64 - 1], np.uint64)]))
        self._counts = np.zeros(len(self._hashes), np.int64)
        num_bits = max(_MIN_FILTER_BITS, (_FILTER_SLOTS_PER_HASH * len(self._hashes)).bit_length())
        self._shift = 64 - num_bits
        self._filter = np.zeros(1 << num_bits, bool)  # spares most hashes the binary search
        self._filter[self._hashes >> self._shift] = True

    def add(self, hashes: Hashes) -> None:
        hashes = hashes[self._filter[hashes >> self._shift]]
        indexes = np.searchsorted(self._hashes, hashes)
        np.add.at(self._counts, indexes[self._hashes[indexes] == hashes], 1)

    def counts(self, hashes: Hashes) -> npt.NDArray[np.int64]:
        """A hash that was not wanted has 0."""
        found = self._filter[hashes >> self._shift]
        indexes = np.searchsorted(self._hashes, hashes[found])
        counts = np.zeros(len(hashes), np.int64)
        counts[found] = self._counts[indexes] * (self._hashes[indexes] == hashes[found])
        return counts


def _ngram_hashes(ids: Tokens) -> Hashes:
    """A polynomial hash of the n-gram at each position. Each pass doubles n."""
    hashes = ids.astype(np.uint64) * np.uint64(MULTIPLIER)
    width = 1
    while width < _NGRAM_TOKENS:
        hashes = hashes[:-width] * np.uint64(pow(MULTIPLIER, width, 2**64)) + hashes[width:]
        width *= 2
    return hashes


def _shared_passage(text: Tokens, counts: npt.NDArray[np.int64]) -> Tokens | None:
    """The first run of shared n-grams that has enough tokens besides those of templates."""
    if not counts.any():
        return None
    is_template = np.convolve(counts >= TEMPLATE_COUNT, np.ones(_NGRAM_TOKENS)) > 0
    for start, end in np.flatnonzero(np.diff(counts > 0, prepend=False, append=False)).reshape(-1, 2):
        own = start + np.flatnonzero(~is_template[start : end + _NGRAM_TOKENS - 1])
        if len(own) >= PASSAGE_TOKENS:
            return text[own[0] : own[-1] + 1]
    return None


def _without_preamble(tokens: Tokens, question_start: int) -> Tokens:
    return without_mask(np.concatenate([part[question_start:] for part in between_boundaries(tokens)]))


def without_mask(tokens: Tokens) -> Tokens:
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

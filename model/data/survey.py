"""Estimates the tokens of a source and the lengths of its conversations, before it is tokenised.

Reading is much faster than tokenising. So all documents are read, but only a random sample of
limited size is tokenised. The same documents always give the same result.
"""

import heapq
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from model.data.documents import Document, plain_text
from model.data.encoding import Encoded, Encoder
from model.data.reading.report import ReadReport
from protocol.errors import DataError

_MAX_DOCUMENTS = 1000
_MAX_CHARS = 4 << 20
_CHUNK_CHARS = 512
_DOCUMENTS_PER_LONGEST = 200
"""A sample would miss the longest conversations, so one of them is added for this many documents."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """The size of a source.

    Attributes:
        num_chars: of the `plain_text` of all documents.
        num_tokens: an estimate. Only duplicate texts within the sample are noticed.
        conversation_tokens: the lengths of some training samples (samples.py), with the longest ones.
        conversations: those of the sample, and the one with the most characters.
    """

    num_chars: int
    num_tokens: int
    conversation_tokens: list[int]
    conversations: list[Document]

    def longest_tokens(self, encoder: Encoder) -> int:
        """The longest sample of `conversations` with another encoder, whose windows may be shorter."""
        return max((document.longest_tokens for document in _encode(self.conversations, encoder)), default=0)

    def usable_tokens(self, sequence_tokens: float) -> float:
        """A low estimate of the tokens that remain if longer conversations are dropped."""
        dropped = sum(length for length in self.conversation_tokens if length > sequence_tokens + 1)
        return self.num_tokens * (1 - dropped / max(sum(self.conversation_tokens), 1))


def survey(documents: Iterable[Document], encoder: Encoder) -> Survey:
    """Read all documents. Conversations that the encoder drops have no tokens."""
    draw = random.Random(0).random
    sample: list[tuple[float, int, int, Document]] = []
    longest: list[tuple[int, int, Document]] = []
    num_chars = sample_chars = 0
    threshold = 0.0
    for number, document in enumerate(_chunks(documents)):
        size = len(plain_text(document))
        num_chars += size
        if (priority := draw()) >= threshold:
            heapq.heappush(sample, (priority, number, size, document))
            sample_chars += size
        while len(sample) > _MAX_DOCUMENTS or (sample_chars > _MAX_CHARS and len(sample) > 1):
            threshold, _, removed_chars, _ = heapq.heappop(sample)
            sample_chars -= removed_chars
        if not isinstance(document, str):
            heapq.heappush(longest, (size, number, document))
            if len(longest) > _MAX_DOCUMENTS // _DOCUMENTS_PER_LONGEST:
                heapq.heappop(longest)
    chosen = {number: document for _, number, _, document in sample}
    kept = chosen | {number: document for _, number, document in heapq.nlargest(1, longest)}
    longest = heapq.nlargest(len(chosen) // _DOCUMENTS_PER_LONGEST, longest)
    encoded = _encode(chosen.values(), encoder)
    added = _encode([document for _, number, document in longest if number not in chosen], encoder)
    texts = {document.digest: document for document in encoded if not document.is_conversation}
    conversations = (document for document in encoded if document.is_conversation)
    sample_tokens = sum(len(document.tokens) for document in (*texts.values(), *conversations))
    return Survey(
        num_chars=num_chars,
        num_tokens=round(sample_tokens * num_chars / max(sample_chars, 1)),
        conversation_tokens=[length for document in encoded + added for length in document.sample_lengths],
        conversations=[document for document in kept.values() if not isinstance(document, str)],
    )


def _chunks(documents: Iterable[Document]) -> Iterator[Document]:
    for document in documents:
        if isinstance(document, str):
            yield from (document[start : start + _CHUNK_CHARS] for start in range(0, len(document), _CHUNK_CHARS))
        else:
            yield document


def _encode(documents: Iterable[Document], encoder: Encoder) -> list[Encoded]:
    try:
        return list(encoder.encode(documents, ReadReport(), name="the sample"))
    except DataError:  # it is reported, with the right counts, when the source is tokenised
        return []

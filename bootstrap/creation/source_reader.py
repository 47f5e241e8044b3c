"""Reads one source of a new run: to check it, to measure it, and to tokenise all of it or a sample."""

import hashlib
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from bootstrap.creation.run_sources import RunSource
from model.data.documents import Document, plain_text
from model.data.encoding import Encoded, Encoder
from model.data.overlap import HeldoutFilter
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import read_source
from model.data.reading.text import sample_texts
from model.data.reasoning import reasoning_and_content
from model.data.sampling import fair_sample
from model.data.survey import Survey, survey
from model.data.token_counts import TokenCounts
from model.data.token_file import TokenFile
from protocol.errors import UserError

REMOTE_SURVEY_CHARS = 4 << 20
"""Only this much of a download is measured. More data would not change the sequence length."""
_REASONING_SEARCH_CHARS = 4 << 20
_MAX_FRACTION = 0.9
_CHUNK_CHARS_PER_TOKEN = 8
_MIN_CHUNK_CHARS = 8192
"""Long texts are sampled in chunks of about two sequences or more."""

Progress = Callable[[str, ReadReport], None]
"""Is called for each document, with a label such as "Tokenising books" and the report of the source being read."""


@dataclass(kw_only=True)
class SourceResult:
    """The counts and the sample that `init` reports for a source.

    Attributes:
        name: differs from the names of all other sources.
        sample: the first conversation, or else the first text.
        epochs: how often its training text is in the shards; less than 1 if a part is left out.
        sampling: says which part was prepared; empty if all was.
        num_heldout_copies: documents that were dropped because a held-out source has them too.
        longest_tokens: the length of its longest sample of a conversation.
        system_prompts: the first two different ones of its conversations. None stands for a conversation without one.
    """

    name: str
    use: RunSource
    read: ReadReport = field(default_factory=ReadReport)
    counts: TokenCounts = field(default_factory=TokenCounts)
    sample: Encoded | None = None
    epochs: float = 1.0
    sampling: str = ""
    num_heldout_copies: int = 0
    longest_tokens: int = 0
    system_prompts: set[str | None] = field(default_factory=set)


class SourceReader:
    """Reads the source of `result`, and fills in that result. `RunData` explains the other arguments."""

    def __init__(self, result: SourceResult, *, reading: ReadOptions, max_chars: int, progress: Progress) -> None:
        self.result = result
        self.source = result.use.source
        self._reading = reading
        self._max_chars = max_chars or math.inf
        self._progress = progress
        self._survey: Survey | None = None
        self.span: tuple[float, float] | None = None
        """The part to tokenise, in the unit of `PartsJob.extents`; None for all."""
        self.has_reached_end = False
        """Whether a download has ended within `span`."""

    def check(self, encoder: Encoder) -> None:
        """Raise DataError if no document can be used."""
        report = ReadReport()
        encoder.check(self._read(report, "Checking"), report, name=self.source.name)

    def has_reasoning(self) -> bool | None:
        """Whether an answer at the beginning of the source has reasoning; None if there is no answer."""
        documents = self._read(ReadReport(), "Checking", _REASONING_SEARCH_CHARS)
        conversations = (document for document in documents if not isinstance(document, str))
        answers = (chat.messages[number] for chat in conversations for number in chat.answers)
        return max((bool(reasoning_and_content(answer)[0]) for answer in answers), default=None)

    def texts(self, num_chars: int) -> list[str]:
        """About this much text. Of a source on the internet, only the beginning is read."""
        if self.source.is_remote:
            return list(self._texts(num_chars))
        return sample_texts(partial(self._texts, math.inf), num_chars)

    def survey(self, encoder: Encoder) -> Survey:
        """The size of the source, or of its beginning if it is on the internet. It is measured only once."""
        if self._survey is None:
            max_chars = REMOTE_SURVEY_CHARS if self.source.is_remote else math.inf
            self._survey = survey(self._read(ReadReport(), "Measuring", max_chars), encoder)
        return self._survey

    def longest_tokens(self, encoder: Encoder) -> int:
        """An estimate of `SourceResult.longest_tokens`, before the source is tokenised."""
        size = self.survey(encoder)
        if (longest := max(size.conversation_tokens, default=0)) > encoder.sequence_tokens + 1:
            return size.longest_tokens(encoder)
        return longest

    def tokenise(self, encoder: Encoder, *, file: TokenFile, number: int, target_tokens: float) -> None:
        """Add the source to the file, or a sample of about `target_tokens`. Held-out sources must come first."""
        result = self.result
        documents = self._exclude_heldout(self._read(result.read, "Tokenising"), file)
        if self.span is not None:
            documents = self._in_span(documents, *self.span)
        elif target_tokens < math.inf:
            documents = self._draw_sample(documents, encoder, target_tokens)
        for document in encoder.encode(documents, result.read, name=result.name):
            self._add(document, file, number)
        file.end_source(result.counts.drop_prefix)
        if not result.counts.num_tokens:
            raise UserError(f"all text of {result.name} is also in an earlier --data or held out; leave it out")

    def tokenise_more(self, encoder: Encoder, *, file: TokenFile, number: int, heldout: HeldoutFilter) -> None:
        """Like `tokenise`, for a run that has its held-out set. The result may be empty."""
        result = self.result
        documents = self._exclude_heldout(self._read(result.read, "Tokenising"), file)
        if self.span is not None:
            documents = self._in_span(documents, *self.span)
        if (first := next(documents, None)) is None:
            return
        for document in encoder.encode(itertools.chain([first], documents), result.read, name=result.name):
            # The hash has put all copies of held-out documents into the first part.
            kept = document if self.span and not self.source.is_remote else heldout.apply(document)
            result.num_heldout_copies += kept is not document
            if kept is not None:
                self._add(kept, file, number)
        file.end_source(result.counts.drop_prefix)

    def reserve(self, file: TokenFile) -> None:
        """Keep the documents of this held-out source from being trained."""
        for document in self._read(ReadReport(), "Reading", REMOTE_SURVEY_CHARS if self.source.is_remote else math.inf):
            file.reserve(document)

    def extent(self, encoder: Encoder, target_tokens: float) -> tuple[float, float]:
        """The entry of `PartsJob.extents` for up to this many tokens, and an estimate of its tokens."""
        size = self.survey(encoder)
        usable = max(size.usable_tokens(encoder.limit_tokens), 1)
        if self.source.is_remote:
            return target_tokens / usable * size.num_chars, target_tokens
        return (target_tokens / usable, target_tokens) if target_tokens < _MAX_FRACTION * usable else (1.0, usable)

    def _add(self, document: Encoded, file: TokenFile, number: int) -> None:
        result = self.result
        is_duplicate = not file.add(document, number)
        is_copy = is_duplicate and result.use.is_trained and file.add_copy(document, number)
        result.counts.add(document, is_duplicate=is_duplicate, is_copy=is_copy)
        result.longest_tokens = max(result.longest_tokens, document.longest_tokens)
        if result.sample is None or (document.is_conversation and not result.sample.is_conversation):
            result.sample = document
        if document.is_conversation and len(result.system_prompts) < 2:
            result.system_prompts.add(document.system_prompt)

    def _in_span(self, documents: Iterable[Document], begin: float, end: float) -> Iterator[Document]:
        if not self.source.is_remote:
            yield from (document for document in documents if begin <= _hash_fraction(document) < end)
            return
        num_chars = 0
        for document in documents:
            if num_chars >= end:
                return
            if num_chars >= begin:
                yield document
            num_chars += len(plain_text(document))
        self.has_reached_end = True
        self.result.sampling = ""

    def _exclude_heldout(self, documents: Iterable[Document], file: TokenFile) -> Iterator[Document]:
        """No document of a held-out source is trained, even if it is not in the sample of that source."""
        is_empty = True
        for document in documents:
            if not self.result.use.is_trained:
                file.reserve(document)
            elif file.is_reserved(document):
                self.result.num_heldout_copies += 1
                continue
            is_empty = False
            yield document
        if is_empty:
            raise UserError(
                f"all text of {self.result.name} is also in the held-out data; name other data with --heldout"
            )

    def _draw_sample(self, documents: Iterator[Document], encoder: Encoder, target_tokens: float) -> Iterator[Document]:
        size = self.survey(encoder)
        fraction = target_tokens / max(size.usable_tokens(encoder.limit_tokens), 1)
        purpose = "--tokens" if self.result.use.is_trained else "the held-out set"
        if self.source.is_remote:
            left_chars = fraction * size.num_chars
            for document in documents:
                if left_chars <= 0:
                    self.result.sampling = (
                        f"Only its beginning was read, which suffices for {purpose}; "
                        "for a sample of all of it, download it first"
                    )
                    return
                left_chars -= len(plain_text(document))
                yield document
        elif 0 < fraction < _MAX_FRACTION:
            self.result.sampling = (
                f"Prepared a sample of {100 * fraction:.2g} %, spread over the whole source, "
                f"which suffices for {purpose}"
            )
            chunk_chars = max(_MIN_CHUNK_CHARS, _CHUNK_CHARS_PER_TOKEN * int(encoder.sequence_tokens))
            yield from fair_sample(documents, fraction=fraction, chunk_chars=chunk_chars)
        else:
            yield from documents

    def _read(self, report: ReadReport, doing: str, max_chars: float = math.inf) -> Iterator[Document]:
        left = min(self._max_chars, max_chars)
        label = f"{doing} {self.source.name}"
        for document in read_source(self.source, report, reading=self._reading):
            self._progress(label, report)
            yield document[: int(left)] if isinstance(document, str) and len(document) > left else document
            if left < math.inf and (left := left - len(plain_text(document))) <= 0:
                report.note(f"reading stopped after {self._max_chars:,} characters (--max-chars)", self.source.name)
                return

    def _texts(self, max_chars: float) -> Iterator[str]:
        return map(plain_text, self._read(ReadReport(), "Sampling", max_chars))


def _hash_fraction(document: Document) -> float:
    """A number from 0 to below 1. It uses the end of the hash, because the beginning orders the documents."""
    return int.from_bytes(hashlib.sha256(plain_text(document).encode()).digest()[-6:], "big") / (1 << 48)

"""Turns documents into tokens, stored as shards.py describes, and marks which tokens of a conversation are trained.

A conversation becomes one document, even if it has several samples (samples.py), so it is held out or trained as a whole.
An answer is dropped if it does not fit into a sequence even with the shortest window of its prompt. The report then
names the length that it needs.

The next batch of documents is read while the tokenizer works on all cores, which hides the time for reading.
"""

import hashlib
import math
import os
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, islice, repeat
from typing import NamedTuple

import numpy as np

from model.data.chat_template import ChatTemplate
from model.data.documents import Conversation, Document, SourcePlace, plain_text
from model.data.pairs import join_pair
from model.data.questions import question_line
from model.data.reading.report import ReadReport
from model.data.samples import Rendered, SampleWriter, TokenisedSample, TrainingSample, tokenise_samples
from model.data.sequence_length import length_to_fit
from model.data.shards import Tokens, between_boundaries, boundary, token_dtype
from model.data.tokenizer import Offsets, Tokenizer
from model.data.turns import TurnHashes, turn_hashes
from protocol.errors import DataError

BATCH_CHARS_PER_CORE = 1 << 19
"""Text that is tokenised at once. The tokenizer needs about 100 bytes of memory for each character."""
_RENDER_BATCH_CHARS = 1 << 15
_MAX_CORES = 32
"""With more cores, a batch does not grow any further."""
_NO_TEMPLATE = 'the run is for plain text and has no chat template; write conversations as {"text": "…"}'


class Question(NamedTuple):
    """What the user says in a conversation, for overlap.py.

    Attributes:
        digest: a hash of the user's messages, apart from case, spacing and final punctuation; empty if there are none.
        start: the number of tokens before the first of them, which hold the system prompt and the tools.
    """

    digest: bytes = b""
    start: int = 0


class Encoded(NamedTuple):
    """A tokenised document.

    Attributes:
        digest: SHA-256 of its text.
        num_bytes: size of its text in UTF-8.
        num_samples: of a conversation. Each has a boundary before and after it.
        is_windowed: whether it was divided into windows, because it is longer than a sequence.
        question_line: what is stored of a conversation if it is held out (questions.py).
        file: the one that has the conversation.
        num_copies: how often that file has it, if the copies have been merged.
        is_pair: whether it has a chosen and a rejected answer (pairs.py).
    """

    tokens: Tokens
    digest: bytes
    num_bytes: int
    num_samples: int = 0
    is_windowed: bool = False
    question: Question = Question()
    hashes: TurnHashes = TurnHashes()
    system_prompt: str | None = None
    question_line: bytes = b""
    file: str = ""
    num_copies: int = 1
    is_pair: bool = False

    @property
    def copy_key(self) -> tuple[str, bytes] | None:
        """A duplicate with the same key is trained too, because users repeat a conversation in a file to give it more
        weight. Texts have no key: their duplicates are accidents, as are those in other files."""
        return (self.file, self.hashes.whole) if self.is_conversation else None

    @property
    def is_conversation(self) -> bool:
        return self.num_samples > 0

    @property
    def longest_tokens(self) -> int:
        """The length of its longest sample; 0 for plain text."""
        return max(self.sample_lengths, default=0)

    @property
    def sample_lengths(self) -> list[int]:
        """Empty for plain text. Windows count once, or a single long conversation would decide the sequence length."""
        lengths = [*map(len, between_boundaries(self.tokens))] if self.is_conversation else []
        return [max(lengths)] if self.is_windowed else lengths


_Samples = Iterator[list[TokenisedSample]]
"""The result of `tokenise_samples`."""


@dataclass(frozen=True, kw_only=True)
class Encoder:
    """How a run turns documents into tokens.

    Attributes:
        vocab_size: the model's vocabulary, which may be larger than the tokenizer's.
        chat_template: empty if the run has none. Then conversations are skipped.
        only_answers: whether only the assistant's turns of a conversation are trained, or all its tokens.
        sequence_tokens: the length of the run's training sequences.
        max_sequence_tokens: the length to which they can still grow, for answers that fit in no other way.
        context_tokens: the longest sequence that the model allows; 0 if that is not known.
        length_advice: what the report says about conversations that are longer.
        untrained: tokens that the model cannot learn to write (end_tokens.py). Answers with them are reported.
    """

    tokenizer: Tokenizer
    vocab_size: int
    chat_template: str = ""
    only_answers: bool = True
    sequence_tokens: float = math.inf
    max_sequence_tokens: int = 0
    context_tokens: int = 0
    length_advice: str = "shorten them, or create the run with a higher --set inner.sequence_tokens"
    untrained: tuple[str, ...] = ()

    def encode(self, documents: Iterable[Document], report: ReadReport, *, name: str) -> Generator[Encoded]:
        """Tokenise documents, in their order.

        Args:
            report: is told about conversations and answers that are dropped or changed.
            name: of the source, for errors.

        Raises:
            DataError: no document can be used, or the chat template exceeds a limit.
        """
        return self._encode(documents, report, name, BATCH_CHARS_PER_CORE * min(os.cpu_count() or 1, _MAX_CORES))

    def check(self, documents: Iterable[Document], report: ReadReport, *, name: str) -> None:
        """Raise the errors of `encode`, but stop reading soon after the first document that can be used."""
        with closing(self._encode(documents, report, name, batch_chars=0)) as encoded:
            next(encoded)

    def _encode(
        self, documents: Iterable[Document], report: ReadReport, name: str, batch_chars: int
    ) -> Generator[Encoded]:
        is_empty = True
        with closing(ChatTemplate(self.chat_template)) as template, ThreadPoolExecutor(1) as thread:
            groups = _batches(documents, min(batch_chars, _RENDER_BATCH_CHARS), size=lambda item: len(plain_text(item)))
            batches = _batches(self._texts(groups, template, report), batch_chars, size=_rendered_chars)
            for batch, (plain, samples) in _one_ahead(
                (batch, thread.submit(self._tokenise, batch)) for batch in batches
            ):
                for item in batch:
                    if isinstance(item, str):
                        encoded: Encoded | None = self._text(item, next(plain))
                    elif item.conversation.rejected:
                        encoded = self._pair(item, samples, report)
                    else:
                        encoded = self._conversation(item, samples, report)
                    if encoded is not None:
                        is_empty = False
                        yield encoded
        if is_empty:
            raise DataError(
                f"no token of {name} would be trained: {' | '.join([*report.skipped_lines()[:3], *report.length_lines()])}"
            )

    def _texts(
        self, groups: Iterable[list[Document]], template: ChatTemplate, report: ReadReport
    ) -> Iterator[str | Rendered]:
        writer = SampleWriter(
            template,
            tokenizer=self.tokenizer,
            only_answers=self.only_answers,
            max_tokens=self.sequence_tokens + 1,
            context_tokens=max(self.context_tokens, self.max_sequence_tokens),
        )
        for group in groups:
            conversations = [document for document in group if not isinstance(document, str)]
            results = writer.write_all(conversations) if self.chat_template else repeat(_NO_TEMPLATE)
            for document in group:
                report.losses.count_tokenised(document)
                if isinstance(document, str):
                    yield document
                elif isinstance(result := next(results), str):
                    report.drop(result, document)
                else:
                    yield result

    def _tokenise(self, batch: list[str | Rendered]) -> tuple[Iterator[list[int]], _Samples]:
        plain = self.tokenizer.encode_many([item for item in batch if isinstance(item, str)])
        samples = [sample for item in batch if isinstance(item, Rendered) for sample in item.samples]
        return iter(plain), tokenise_samples(samples, self.tokenizer)

    def _text(self, text: str, ids: list[int]) -> Encoded:
        data = text.encode()
        tokens = np.array([*ids, self.tokenizer.eot_id], token_dtype(self.vocab_size))
        return Encoded(tokens, hashlib.sha256(data).digest(), len(data))

    def _conversation(self, rendered: Rendered, tokenised: _Samples, report: ReadReport) -> Encoded | None:
        """The samples as far as they fit into a sequence; None if no answer does."""
        place = rendered.conversation.place
        parts: list[Tokens] = []
        data = bytearray()
        is_windowed = False
        question = Question()
        dropped: list[float] = [math.inf] * rendered.num_too_long
        """The tokens that each dropped answer needs."""
        for sample, ids, offsets in chain.from_iterable(islice(tokenised, len(rendered.samples))):
            if not parts:
                question = _question(rendered.conversation, sample.text, offsets)
            tokens, kept = self._fit_to_context(sample, ids, offsets)
            dropped += [offsets.num_starting_before(span.end) for span in sample.spans[len(kept.spans) :]]
            if kept.spans:
                parts.append(tokens)
                is_windowed |= sample.is_window
                data += kept.text.encode()
                self._report_untrained(kept, place, report)
        reasons = [self._count_too_long(num_tokens, report) for num_tokens in dropped]
        if not parts:
            report.drop(reasons[0], rendered.conversation)
            return None
        for reason in reasons:
            report.omit_answer(reason, place)
        for reason in rendered.changes:
            report.change_answer(reason, place)
        digest = hashlib.sha256(data).digest()
        return Encoded(
            np.concatenate(parts),
            digest,
            len(data),
            len(parts),
            is_windowed,
            question,
            turn_hashes(rendered.conversation),
            rendered.conversation.system_prompt,
            b"" if dropped else question_line(rendered.first_messages, rendered.conversation.tools),
            place.file,
        )

    def _pair(self, rendered: Rendered, tokenised: _Samples, report: ReadReport) -> Encoded | None:
        """Both answers as one sample (pairs.py); None if that does not fit into a sequence."""
        sides = [*islice(tokenised, len(rendered.samples))]
        lengths = (offsets.num_starting_before(sample.spans[0].end) for ((sample, _, offsets),) in sides)
        if (num_tokens := math.inf if rendered.num_too_long else sum(lengths)) > self._max_tokens:
            reason = self._count_too_long(num_tokens, report, subject="the two conversations of a pair")
            report.drop(reason, rendered.conversation)
            return None
        both = self._conversation(rendered, iter(sides), report)
        assert both is not None
        middle = np.flatnonzero(both.tokens == boundary(both.tokens.dtype))[2]
        return both._replace(tokens=join_pair(both.tokens[:middle], both.tokens[middle:]), num_samples=1, is_pair=True)

    def _fit_to_context(
        self, sample: TrainingSample, ids: list[int], offsets: Offsets
    ) -> tuple[Tokens, TrainingSample]:
        """The stored tokens of a sample up to the last answer that fits into a sequence, and that part of the sample."""
        dtype = token_dtype(self.vocab_size)
        tokens = np.empty(len(ids) + 2, dtype)
        tokens[1:-1] = ids
        np.invert(tokens, out=tokens)
        spans = []
        num_needed = 0
        for span in sample.spans:
            if (end := offsets.num_starting_before(span.end)) <= self._max_tokens:
                start = offsets.num_ending_by(span.start)
                tokens[start + 1 : end + 1] = ids[start:end]
                spans.append(span)
                num_needed = end
        text = sample.text
        if len(ids) > self._max_tokens:
            tokens = tokens[: num_needed + 2]
            text = text[: spans[-1].end] if spans else ""
        tokens[0] = tokens[-1] = boundary(dtype)
        return tokens, TrainingSample(text, spans)

    @property
    def limit_tokens(self) -> float:
        """An answer is dropped if it needs a longer sequence."""
        return max(self.sequence_tokens, self.max_sequence_tokens)

    @property
    def _max_tokens(self) -> float:
        return self.limit_tokens + 1  # the last token is only predicted

    def _count_too_long(self, num_tokens: float, report: ReadReport, *, subject: str = "prompt and answer") -> str:
        """Tell the report the length that an answer needs. Returns the reason for dropping it."""
        too_long = f"{subject} are longer than"
        if self.context_tokens and num_tokens > self.context_tokens + 1:
            return (
                f"{too_long} the model's context of {self.context_tokens:,} tokens; shorten them, or use another model"
            )
        if num_tokens < math.inf:
            needed = min(length_to_fit(int(num_tokens)), self.context_tokens or math.inf)
            report.needed_sequence_tokens = max(report.needed_sequence_tokens, int(needed))
        return f"{too_long} a sequence of {self.limit_tokens:,} tokens; {self.length_advice}"

    def _report_untrained(self, sample: TrainingSample, place: SourcePlace, report: ReadReport) -> None:
        for start, end, _ in sample.spans if self.only_answers else ():
            if name := next((name for name in self.untrained if name in sample.text[start:end]), ""):
                remedy = "leave out --lora, or use the model's instruct version"
                report.change_answer(
                    f"adapters cannot teach the model to write its untrained token {name}; {remedy}", place
                )


def _question(conversation: Conversation, text: str, offsets: Offsets) -> Question:
    asked = [message["content"].strip() for message in conversation.messages if message["role"] == "user"]
    if not any(asked):
        return Question()
    words = "\n".join(" ".join(question.casefold().split()).rstrip("?!. ") for question in asked)
    position = text.find(asked[0], len((conversation.system_prompt or "").strip()))
    start = offsets.num_ending_by(position)
    return Question(hashlib.sha256(words.encode()).digest()[:8], start)


def _one_ahead[T, U](started: Iterable[tuple[T, Future[U]]]) -> Iterator[tuple[T, U]]:
    """Wait for each result only after the next task has been started."""
    running = None
    for following in started:
        if running:
            yield running[0], running[1].result()
        running = following
    if running:
        yield running[0], running[1].result()


def _rendered_chars(item: str | Rendered) -> int:
    return len(item) if isinstance(item, str) else 1 + sum(len(sample.text) for sample in item.samples)


def _batches[T](items: Iterable[T], max_chars: int, *, size: Callable[[T], int]) -> Iterator[list[T]]:
    batch = []
    num_chars = 0
    for item in items:
        batch.append(item)
        num_chars += size(item)
        if num_chars >= max_chars:
            yield batch
            batch = []
            num_chars = 0
    if batch:
        yield batch

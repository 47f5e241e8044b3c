"""The data part of `llm-node init`: reads the sources, and stores them as shards and a held-out set."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from model.data.batches import has_sequence
from model.data.dataset import add_training_pieces, make_shards, training_documents
from model.data.documents import Document, plain_text
from model.data.encoding import Encoded, Encoder
from model.data.mixing import MAX_EPOCHS, training_sizes
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.reading.text import sample_texts
from model.data.shards import ShardIndex, token_dtype
from model.data.survey import Survey, survey
from model.data.token_counts import TokenCounts
from model.data.token_file import TokenFile, temporary_token_file
from node.organiser.data_defaults import choose_sequence_tokens
from node.organiser.heldout_set import HeldoutChooser, HeldoutPart, HeldoutSource
from protocol.blobs import BlobStore
from protocol.errors import UserError
from protocol.helpers.state_files import write_state
from protocol.manifest import DataSpec, Manifest, SourceSpec

SHARD_TOKENS = 1 << 19
"""With 16-bit tokens a shard has 1 MiB, which is one leaf of a blob."""
PIECE_SEQUENCES = 8
LEAST_PIECE_TOKENS = 2048
"""Long documents are spread over the shards in pieces. A piece is 8 sequences long, but at least 2,048 tokens. So at most one
sequence in eight contains a cut."""
TOKENIZER_SAMPLE_CHARS = 4 << 20
REMOTE_SURVEY_CHARS = 4 << 20
"""This much of a download shows that it is large enough for the usual sequence length."""
_TOO_LITTLE = "there is too little text for training besides the held-out set; add text, or lower --heldout-tokens"


@dataclass(kw_only=True)
class SourceResult:
    """The counts and the sample that `init` reports for a source.

    Attributes:
        name: differs from the names of all other sources.
        sample: the first conversation, or else the first text.
        epochs: how often its training text is in the shards; less than 1 if a part is left out.
    """

    name: str
    read: ReadReport = field(default_factory=ReadReport)
    counts: TokenCounts
    sample: Encoded | None = None
    epochs: float = 1.0


Progress = Callable[[str, ReadReport], None]
"""Is called for each document, with a label such as "Tokenising books" and the report of the source being read."""


class RunData:
    """The sources of a new run.

    Args:
        text_field: see `read_source`.
        max_chars: each source is read only up to this many characters; 0 for no limit.
        heldout_tokens: 0 if the size follows the data.
        run_tokens: the length of the run, if it is given in tokens.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        *,
        text_field: str,
        max_chars: int,
        heldout_tokens: int,
        run_tokens: int | None,
        progress: Progress,
    ) -> None:
        self._heldout_tokens = heldout_tokens
        self._run_tokens = run_tokens or math.inf
        self._sources = sources
        self._text_field = text_field
        self._max_chars = max_chars or math.inf
        self._progress = progress
        self.results: list[SourceResult] = []
        """One for each source, after `store`."""
        self.notes: list[str] = []
        """Lines for the report that concern all sources."""
        self.num_trained_examples = 0
        self.num_heldout_examples = 0
        """Conversations and texts in both held-out sets. A text of which only a part is held out counts as trained."""

    def check(self, encoder: Encoder) -> None:
        """Find unusable sources before the slow steps.

        Raises:
            DataError: a source has no document that can be trained on.
        """
        for source in self._sources:
            report = ReadReport()
            encoder.check(self._read(source, report, "Checking"), report, name=source.name)

    def tokenizer_sample(self) -> list[str]:
        """A few megabytes of text on which to train a tokenizer. Of a source on the internet, only the beginning is read."""
        sample: list[str] = []
        weights = [source.weight or 1.0 for source in self._sources]
        for source, weight in zip(self._sources, weights, strict=True):
            num_chars = math.ceil(TOKENIZER_SAMPLE_CHARS * weight / sum(weights))
            if source.is_remote:
                sample += self._texts(source, num_chars)
            else:
                sample += sample_texts(partial(self._texts, source, math.inf), num_chars)
        return sample

    def sequence_tokens(self, encoder: Encoder, *, is_from_scratch: bool) -> int:
        """The sequence length that suits the data. It is at most that of the encoder."""
        surveys = [self._survey(source, encoder) for source in self._sources]
        return choose_sequence_tokens(
            min(sum(each.num_tokens for each in surveys), self._run_tokens),
            context_tokens=int(encoder.sequence_tokens),
            is_from_scratch=is_from_scratch,
            conversation_tokens=[each.conversation_tokens for each in surveys],
        )

    def store(self, draft: Manifest, encoder: Encoder, store: BlobStore, *, private: Path | None) -> DataSpec:
        """Tokenise all sources and store the blobs.

        Args:
            private: folder for a second held-out set, which stays on this machine (see `private_text_file`).
        """
        width = token_dtype(draft.model.vocab_size).itemsize
        with temporary_token_file(width) as file:
            for source in self._sources:
                self._tokenise(source, encoder, file)
            held = self._hold_out(draft, file, has_private=private is not None)
            self.num_heldout_examples = sum(file.is_whole(piece) for part in held for piece in part.pieces)
            heldout = _store_heldout(draft, held, store, private)
            training = [0] * len(held) if draft.data.kind == "local" else self._mix(draft, file, held)
            shards = {} if draft.data.kind == "local" else _store_shards(draft, file, sum(training), store)
        self.notes.append(self._totals_line(draft, sum(training), held))
        sizes = [len(each.public) // width for each in held]
        sources = [
            SourceSpec(name=result.name, train_tokens=num_training, heldout_tokens=num_heldout)
            for result, num_training, num_heldout in zip(self.results, training, sizes, strict=True)
        ]
        found = {"heldout": heldout, "heldout_tokens": sum(sizes), "train_tokens": sum(training)}
        return DataSpec(**draft.data.model_dump() | shards | found | {"sources": sources})

    def _read(self, source: Source, report: ReadReport, doing: str, max_chars: float = math.inf) -> Iterator[Document]:
        left = min(self._max_chars, max_chars)
        label = f"{doing} {source.name}"
        for document in read_source(source, report, text_field=self._text_field):
            self._progress(label, report)
            yield document[: int(left)] if isinstance(document, str) and len(document) > left else document
            if left < math.inf and (left := left - len(plain_text(document))) <= 0:
                report.note(f"reading stopped after {self._max_chars:,} characters (--max-chars)", source.name)
                return

    def _survey(self, source: Source, encoder: Encoder) -> Survey:
        max_chars = REMOTE_SURVEY_CHARS if source.is_remote else math.inf
        return survey(self._read(source, ReadReport(), "Measuring", max_chars), encoder)

    def _texts(self, source: Source, max_chars: float) -> Iterator[str]:
        return map(plain_text, self._read(source, ReadReport(), "Sampling", max_chars))

    def _tokenise(self, source: Source, encoder: Encoder, file: TokenFile) -> None:
        number = len(self.results)
        is_name_taken = any(result.name == source.name for result in self.results)
        name = f"{source.name[:120]} ({number + 1})" if is_name_taken else source.name
        result = SourceResult(name=name, counts=TokenCounts())
        for document in encoder.encode(self._read(source, result.read, "Tokenising"), result.read, name=name):
            result.counts.add(document, is_duplicate=not file.add(document, number))
            if result.sample is None or (document.is_conversation and not result.sample.is_conversation):
                result.sample = document
        if not result.counts.num_tokens:
            raise UserError(f"all text of {name} is also in an earlier --data; leave it out")
        self.results.append(result)

    def _hold_out(self, draft: Manifest, file: TokenFile, *, has_private: bool) -> list[HeldoutPart]:
        sources = [
            HeldoutSource(number, result.counts, source.weight or result.counts.num_tokens, draft.data.kind != "local")
            for number, (source, result) in enumerate(zip(self._sources, self.results, strict=True))
        ]
        chooser = HeldoutChooser(
            draft=draft, file=file, sources=sources, asked_tokens=self._heldout_tokens, has_private=has_private
        )
        try:
            return chooser.choose()
        except UserError as error:
            reasons = [each.read.skipped_lines()[0] for each in self.results if each.read.num_skipped]
            raise UserError(" | ".join([str(error), *reasons])) from None

    def _totals_line(self, draft: Manifest, train_tokens: int, held: Sequence[HeldoutPart]) -> str:
        counts = [result.counts for result in self.results]
        if all(each.is_chat or each.num_tokens <= each.num_documents * draft.inner.sequence_tokens for each in counts):
            unit = "Examples"
            trained = self.num_trained_examples
            heldout = self.num_heldout_examples
        else:
            unit = "Tokens"
            trained = train_tokens
            heldout = sum(piece.num_tokens for part in held for piece in part.pieces)
        return f"{unit}: {f'{trained:,} trained, ' if trained else ''}{heldout:,} held out for measuring the loss"

    def _mix(self, draft: Manifest, file: TokenFile, held: Sequence[HeldoutPart]) -> list[int]:
        """Choose the training pieces of all sources, and return the number of tokens of each."""
        available = [
            sum(document.num_tokens for document in training_documents(file, number, each.pieces))
            for number, each in enumerate(held)
        ]
        weights = [source.weight for source in self._sources if source.weight is not None]
        sizes = training_sizes(available, weights) if weights else available
        for result, num_used, num_available in zip(self.results, sizes, available, strict=True):
            result.epochs = num_used / num_available
            if num_used < min(num_available, draft.inner.sequence_tokens):
                raise UserError(
                    f"with these weights only {num_used:,} tokens of {result.name} would be trained, because no source is "
                    f"used more than {MAX_EPOCHS} times; raise its weight, or add text to the smallest source"
                )
        if sum(sizes) <= draft.inner.sequence_tokens:
            raise UserError(_TOO_LITTLE)
        piece_tokens = max(PIECE_SEQUENCES * draft.inner.sequence_tokens, LEAST_PIECE_TOKENS)
        for number, each in enumerate(held):
            self.num_trained_examples += add_training_pieces(
                file, number, heldout=each.pieces, num_tokens=sizes[number], piece_tokens=piece_tokens
            )
        return sizes


def _store_heldout(draft: Manifest, held: Sequence[HeldoutPart], store: BlobStore, private: Path | None) -> str:
    """Store the public tokens as a blob, whose id is returned, and the others in the folder `private`."""
    blob = store.put(b"".join(each.public for each in held))
    secret = b"".join(each.private for each in held)
    if private is not None and has_sequence(secret, draft):
        try:
            write_state(private_text_file(private, blob), secret)
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    return blob


def _store_shards(draft: Manifest, file: TokenFile, num_tokens: int, store: BlobStore) -> dict[str, object]:
    """Store the shards and their index; returns their fields of `DataSpec`.

    A shard that does not give a sequence is left out, because a peer could not train on it.
    """
    width = token_dtype(draft.model.vocab_size).itemsize
    shards = make_shards(file, num_tokens=num_tokens, shard_tokens=SHARD_TOKENS)
    entries = [(str(store.put(shard)), len(shard) // width) for shard in shards if has_sequence(shard, draft)]
    entries = [(blob, size) for blob, size in entries if size > draft.inner.sequence_tokens]
    if not entries:
        raise UserError(_TOO_LITTLE)
    return {"index": store.put(ShardIndex(tuple(entries)).pack()), "num_shards": len(entries)}


def private_text_file(folder: Path, heldout: str) -> Path:
    """The file with the tokens on which checkpoints are checked, for the run whose public held-out set is the blob `heldout`.

    An attacker could train on the public set, so that bad weights seem good.
    """
    return folder / f"{heldout}.tokens"

"""The data part of `llm-node init`: reads the sources, and stores them as shards and a held-out set."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from model.data.batches import heldout_batches
from model.data.dataset import add_training_pieces, hold_out, make_shards, split_position, training_documents
from model.data.documents import Document
from model.data.encoding import Encoded, Encoder
from model.data.mixing import MAX_EPOCHS, heldout_sizes, training_sizes
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.reading.text import sample_texts
from model.data.shards import ShardIndex, decode_tokens, token_dtype
from model.data.token_counts import TokenCounts
from model.data.token_file import Piece, TokenFile, temporary_token_file
from node.units import size
from protocol.blobs import BlobStore
from protocol.errors import DataError, UserError
from protocol.helpers.state_files import write_state
from protocol.manifest import DataSpec, Manifest, SourceSpec

SHARD_TOKENS = 1 << 19
"""With 16-bit tokens a shard has 1 MiB, which is one leaf of a blob."""
PIECE_SEQUENCES = 8
LEAST_PIECE_TOKENS = 2048
"""Long documents are spread over the shards in pieces. A piece is 8 sequences long, but at least 2,048 tokens. So at most one
sequence in eight contains a cut."""
TOKENIZER_SAMPLE_CHARS = 4 << 20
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


class _Heldout(NamedTuple):
    """The held-out part of one source. `public` and `private` divide the stored tokens of `pieces` between them."""

    pieces: list[Piece]
    public: bytes = b""
    private: bytes = b""


Progress = Callable[[str, ReadReport], None]
"""Is called for each document, with a label such as "Tokenising books" and the report of the source being read."""


class RunData:
    """The sources of a new run.

    Args:
        text_field: see `read_source`.
        max_chars: each source is read only up to this many characters; 0 for no limit.
    """

    def __init__(self, sources: Sequence[Source], *, text_field: str, max_chars: int, progress: Progress) -> None:
        self._sources = sources
        self._text_field = text_field
        self._max_chars = max_chars or math.inf
        self._progress = progress
        self.results: list[SourceResult] = []
        """One for each source, after `store`."""
        self.notes: list[str] = []
        """Lines for the report that concern all sources."""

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

    def store(self, draft: Manifest, encoder: Encoder, store: BlobStore, *, private: Path | None) -> DataSpec:
        """Tokenise all sources and store the blobs.

        Args:
            private: folder for a second held-out set, which stays on this machine (see `private_text_file`).
        """
        width = token_dtype(draft.model.vocab_size).itemsize
        with temporary_token_file(width) as file:
            for source in self._sources:
                self._tokenise(source, encoder, file)
            held = [
                self._hold_out(draft, file, number, public=public, has_private=private is not None)
                for number, public in enumerate(self._heldout_sizes(draft))
            ]
            heldout = _store_heldout(draft, held, store, private)
            training = [0] * len(held) if draft.data.kind == "local" else self._mix(draft, file, held)
            shards = {} if draft.data.kind == "local" else _store_shards(draft, file, sum(training), store)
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
            if left < math.inf and (left := left - len(_plain_text(document))) <= 0:
                report.note(f"reading stopped after {self._max_chars:,} characters (--max-chars)", source.name)
                return

    def _texts(self, source: Source, max_chars: float) -> Iterator[str]:
        return map(_plain_text, self._read(source, ReadReport(), "Sampling", max_chars))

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

    def _heldout_sizes(self, draft: Manifest) -> list[int]:
        """The number of public held-out tokens of each source. At least half of a source is left for training."""
        tokens = [result.counts.num_tokens for result in self.results]
        parts = 1 if draft.data.kind == "local" else 2
        wanted = draft.data.heldout_tokens
        least = draft.inner.sequence_tokens + 1
        weights = [source.weight or own for source, own in zip(self._sources, tokens, strict=True)]
        sizes = heldout_sizes([each // parts for each in tokens], weights, total=wanted, least=least)
        if sum(tokens) < parts * wanted or not any(sizes):
            needed = max(parts * wanted, parts * least * len(tokens) * (not any(sizes)))
            num_bytes = sum(result.counts.num_bytes for result in self.results)
            lower = f", or use --heldout-tokens {sum(tokens) // parts}" if min(tokens) // parts >= least else ""
            raise UserError(
                f"the data has only {sum(tokens):,} tokens (duplicates count once), but {needed:,} are needed to hold out "
                f"{wanted:,} for testing; add about {size(num_bytes * (needed / sum(tokens) - 1))} of text{lower}"
                + "".join(f" | {each.read.skipped_lines()[0]}" for each in self.results if each.read.num_skipped)
            )
        return sizes

    def _hold_out(self, draft: Manifest, file: TokenFile, number: int, *, public: int, has_private: bool) -> _Heldout:
        """About `public` tokens of a source, and up to as many private ones. Nothing if no loss can be measured on them."""
        num_tokens = self.results[number].counts.num_tokens
        is_local = draft.data.kind == "local"
        spare = num_tokens - public * (1 if is_local else 2)
        wanted = public + min(public, spare // 2) * has_private
        max_tokens = min(wanted + draft.data.heldout_tokens, num_tokens if is_local else num_tokens // 2)
        pieces = hold_out(file, number, wanted, max_tokens=max_tokens)
        data = b"".join(map(file.read, pieces))
        end = split_position(pieces, public) * token_dtype(draft.model.vocab_size).itemsize
        return _Heldout(pieces, data[:end], data[end:]) if _has_sequence(draft, data[:end]) else _Heldout([])

    def _mix(self, draft: Manifest, file: TokenFile, held: Sequence[_Heldout]) -> list[int]:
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
            add_training_pieces(file, number, heldout=each.pieces, num_tokens=sizes[number], piece_tokens=piece_tokens)
        return sizes


def _plain_text(document: Document) -> str:
    """For a conversation, about the text that the simple chat template writes."""
    if isinstance(document, str):
        return document
    return "".join(f"### {each['role'].capitalize()}:\n{each['content']}\n\n" for each in document.messages)


def _store_heldout(draft: Manifest, held: Sequence[_Heldout], store: BlobStore, private: Path | None) -> str:
    """Store the public tokens as a blob, whose id is returned, and the others in the folder `private`."""
    if not any(each.public for each in held):
        raise UserError(
            "no conversation is short enough to be held out for testing; add more conversations, split long ones, or "
            "raise --heldout-tokens"
        )
    blob = store.put(b"".join(each.public for each in held))
    secret = b"".join(each.private for each in held)
    if private is not None and _has_sequence(draft, secret):
        try:
            write_state(private_text_file(private, blob), secret)
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    return blob


def _has_sequence(draft: Manifest, data: bytes) -> bool:
    """Whether stored tokens give at least one sequence with a token that counts in the loss."""
    tokens = decode_tokens(data, draft.model.vocab_size)
    try:
        next(heldout_batches(tokens, sequence_tokens=draft.inner.sequence_tokens, num_sequences=1))
    except DataError:
        return False
    return True


def _store_shards(draft: Manifest, file: TokenFile, num_tokens: int, store: BlobStore) -> dict[str, object]:
    """Store the shards and their index; returns their fields of `DataSpec`.

    A shard that does not give a sequence is left out, because a peer could not train on it.
    """
    width = token_dtype(draft.model.vocab_size).itemsize
    shards = make_shards(file, num_tokens=num_tokens, shard_tokens=SHARD_TOKENS)
    entries = [(str(store.put(shard)), len(shard) // width) for shard in shards if _has_sequence(draft, shard)]
    entries = [(blob, size) for blob, size in entries if size > draft.inner.sequence_tokens]
    if not entries:
        raise UserError(_TOO_LITTLE)
    return {"index": store.put(ShardIndex(tuple(entries)).pack()), "num_shards": len(entries)}


def private_text_file(folder: Path, heldout: str) -> Path:
    """The file with the tokens on which checkpoints are checked, for the run whose public held-out set is the blob `heldout`.

    An attacker could train on the public set, so that bad weights seem good.
    """
    return folder / f"{heldout}.tokens"

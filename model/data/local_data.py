"""Tokenises a volunteer's local data, and holds out a part. The training tokens stay in memory."""

import hashlib
import random
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from model.data.dataset import HELDOUT_FRACTION, MIN_EXAMPLES_TO_HOLD_OUT, heldout_limit
from model.data.encoding import Encoded, Encoder
from model.data.questions import join_questions
from model.data.reading.options import ReadOptions
from model.data.reading.records import check_columns_were_read
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS, LengthLimit, length_to_fit, without_outliers
from model.data.shards import Tokens, boundary
from model.data.token_counts import TokenCounts
from model.data.tokenizer import Tokenizer
from protocol.errors import DataError
from protocol.run.manifest import Manifest

MAX_TOKENS_PER_BYTE = 2
"""Real tokenizers make at most about one token of a byte. A hostile one could repeat the volunteer's text, which would
defeat `--noise` (docs/guides/privacy.md)."""
_MAX_ADDED_TOKENS = 16
MAX_MEASURED_TOKENS = 4096
"""Every snapshot is measured. So no example is added to the held-out set once it has this size."""
_PASSAGE_TOKENS = 128


class LocalData(NamedTuple):
    """A site's documents, and its sequence length. `summary` says in one line what was read, repaired and skipped."""

    documents: list[Encoded]
    sequence_tokens: int
    summary: str
    skipped_fraction: float


class LocalSplit(NamedTuple):
    """The tokens to train on, and those to measure the loss on. Unless `is_held_out`, the latter are trained too.

    Attributes:
        questions: the measured conversations, for `read_questions`.
    """

    training: Tokens
    measured: Tokens
    is_held_out: bool
    questions: bytes


class _Example(NamedTuple):
    """A conversation or a passage of text. `key` is a hash between 0 and 1."""

    key: float
    tokens: Tokens
    question_line: bytes
    num_copies: int


def run_encoder(manifest: Manifest, tokenizer: Tokenizer) -> Encoder:
    """Tokenises other data in the same way as `init` has tokenised that of the run."""
    return Encoder(
        tokenizer=tokenizer,
        vocab_size=manifest.model.vocab_size,
        chat_template=manifest.tokenizer.chat_template,
        only_answers=manifest.data.train_on == "answers",
        sequence_tokens=manifest.inner.sequence_tokens,
        context_tokens=manifest.model.max_sequence_tokens,
    )


def read_local_data(
    path: Path,
    manifest: Manifest,
    tokenizer_json: bytes,
    *,
    reading: ReadOptions,
    limit: LengthLimit,
    has_noise: bool = False,
) -> LocalData:
    """Read a file or folder. The sequence length is the run's, or what the conversations need, up to `limit`.

    Args:
        has_noise: drop all duplicates, because copies would weaken the privacy of a conversation.

    Raises:
        DataError: there is too little usable text, or the run's tokenizer or chat template exceeds a limit.
    """
    encoder = run_encoder(manifest, Tokenizer.of_run(tokenizer_json, manifest.tokenizer))
    reading = reading.for_run(manifest)
    length = manifest.sequence_tokens
    window = max(min(limit.num_tokens, MAX_CHOSEN_SEQUENCE_TOKENS), length)
    encoder = replace(encoder, sequence_tokens=window, max_sequence_tokens=limit.num_tokens, length_advice=limit.advice)
    documents, summary, skipped = _read(path, manifest, encoder=encoder, reading=reading, has_noise=has_noise)
    lengths = [length for document in documents for length in document.sample_lengths]
    if (usual := max(without_outliers(lengths), default=0)) > length + 1:
        length = min(length_to_fit(usual), limit.num_tokens)
    if length < window and max(lengths, default=0) > length + 1:  # outliers are divided into windows, if they can be
        del documents
        encoder = replace(encoder, sequence_tokens=length)
        documents, summary, skipped = _read(path, manifest, encoder=encoder, reading=reading, has_noise=has_noise)
    if (longest := max(document.longest_tokens for document in documents)) > length + 1:
        length = min(length_to_fit(longest), limit.num_tokens)
    if length > manifest.sequence_tokens:
        summary += (
            f"; to fit your conversations, this peer uses sequences of {length:,} tokens instead of the run's "
            f"{manifest.sequence_tokens:,}"
        )
    return LocalData(documents, length, summary, skipped)


def _read(
    path: Path, manifest: Manifest, *, encoder: Encoder, reading: ReadOptions, has_noise: bool
) -> tuple[list[Encoded], str, float]:
    """The documents without duplicates and prefixes, their summary, and the skipped fraction."""
    source = Source(str(path.absolute()))
    report = ReadReport()
    counts = TokenCounts()
    documents: dict[bytes, Encoded] = {}
    for document in encoder.encode(read_source(source, report, reading=reading), report, name=source.name):
        if len(document.tokens) > MAX_TOKENS_PER_BYTE * document.num_bytes + _MAX_ADDED_TOKENS:
            raise DataError(
                f"the run's tokenizer makes {len(document.tokens):,} tokens from {document.num_bytes:,} bytes of your "
                "text, so it may repeat the text; join another run"
            )
        first = documents.setdefault(document.digest, document)
        is_copy = (
            first is not document and document.is_conversation and first.copy_key == document.copy_key and not has_noise
        )
        counts.add(document, is_duplicate=first is not document, is_copy=is_copy)
        if is_copy:
            documents[document.digest] = first._replace(num_copies=first.num_copies + 1)
    check_columns_were_read([report], reading=reading)
    prefixes = {prefix for document in documents.values() for prefix in document.hashes.prefixes}
    for document in [document for document in documents.values() if document.hashes.whole in prefixes]:
        counts.drop_prefix(documents.pop(document.digest))
    if counts.num_tokens <= manifest.inner.sequence_tokens and not counts.num_conversations:  # those are padded
        raise DataError(
            f"{path} has only {counts.num_tokens:,} tokens, but more than {manifest.inner.sequence_tokens:,} are needed; "
            + " | ".join(["add text", *report.skipped_lines()[:2]])
        )
    lines = [*report.lines(), *counts.lines(), *report.losses.warnings(source.name)]
    return [*documents.values()], "; ".join(lines), report.losses.fraction


def split_local_data(documents: Sequence[Encoded], *, sequence_tokens: int, memorize: bool = False) -> LocalSplit:
    """Hold out the examples with the lowest hashes. Data that is too small or is memorized is measured on itself.

    The choice depends only on the content, so it survives a restart, and adding files seldom holds out a trained
    example. Conversations with the same question stay together. They are trained if they exceed `heldout_limit`.
    """
    examples = [*_examples(documents)]
    ranked = sorted((example for example in examples if len(example.tokens) > 1), key=lambda example: example.key)
    sizes: Counter[float] = Counter()
    for example in ranked:
        sizes[example.key] += len(example.tokens)
    max_tokens = heldout_limit(sizes.total())
    small = [key for key, size in sizes.items() if size <= max_tokens]
    chosen_keys = {*small[:2], *(key for key in small if key <= HELDOUT_FRACTION)}  # at least two examples
    held = _up_to_limit(example for example in ranked if example.key in chosen_keys)
    hashes = {example.key for example in held}
    trained = [example for example in examples if example.key not in hashes]
    num_trained_tokens = sum(len(example.tokens) for example in trained)
    is_large = len(examples) >= MIN_EXAMPLES_TO_HOLD_OUT and num_trained_tokens > sequence_tokens
    is_held_out = bool(held) and is_large and not memorize
    if not is_held_out:
        trained = examples
        held = _up_to_limit(ranked)
    copies = [example for example in trained for _ in range(example.num_copies - 1)]
    random.Random(0).shuffle(copies)  # otherwise one sequence would be full of the same conversation
    training = [example.tokens for example in trained + copies]
    # With boundaries, passages are packed like conversations, so they need not fill a sequence.
    end = np.array([boundary(training[0].dtype)], training[0].dtype)
    measured = np.concatenate([part for example in held for part in (example.tokens, end)])
    questions = join_questions(example.question_line for example in held)
    return LocalSplit(np.concatenate(training), measured, is_held_out, questions)


def _examples(documents: Iterable[Encoded]) -> Iterator[_Example]:
    for document in documents:
        size = len(document.tokens) if document.is_conversation else _PASSAGE_TOKENS
        for start in range(0, len(document.tokens), size):
            tokens = document.tokens[start : start + size]
            digest = hashlib.sha256(document.question.digest or tokens.tobytes()).digest()
            yield _Example(
                int.from_bytes(digest[:8], "big") / 2**64, tokens, document.question_line, document.num_copies
            )


def _up_to_limit(examples: Iterable[_Example]) -> list[_Example]:
    """The first MAX_MEASURED_TOKENS in whole examples, or in whole windows of a long conversation."""
    chosen = []
    num_tokens = 0
    for example in examples:
        tokens = example.tokens
        ends = np.flatnonzero(tokens == boundary(tokens.dtype)) + 1
        size = min(ends[ends >= MAX_MEASURED_TOKENS].tolist(), default=len(tokens))
        chosen.append(example._replace(tokens=tokens[:size]))
        num_tokens += size
        if num_tokens >= MAX_MEASURED_TOKENS:
            break
    return chosen

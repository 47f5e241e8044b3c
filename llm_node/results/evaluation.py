"""Compares the trained model of a run with the model that the run started from."""

import math
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from llm_node.results.scores import AnswerScore
from llm_node.results.trained_model import TrainedModel
from model.architectures.language_model import LanguageModel
from model.data.batches import heldout_batches, heldout_by_source
from model.data.documents import Document
from model.data.local_data import run_encoder
from model.data.pairs import only_chosen
from model.data.questions import HeldoutQuestion, read_questions
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.sampling import reservoir_sample
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS
from model.data.shards import Tokens, decode_tokens
from model.evaluate import LossSum
from model.training.initial_model import mapped_initial_model
from node.computing.device_choice import Inference, InferenceDevice, keeping_weights_on_gpu
from node.storage.local_heldout import LocalHeldout, read_local_heldout
from protocol.blobs.store import BlobStore
from protocol.errors import DataError, UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.step_rule import with_sequence_tokens

_BATCH_TOKENS = 1024
MAX_DOWNLOAD_BYTES = 100 * 10**6
"""A dataset on the Hub can have terabytes, so a download is sampled only up to here."""
MAX_CHARS_PER_TOKEN = 16
USUAL_CHARS_PER_TOKEN = 4
_PASSAGE_CHARS = 4096
"""A long text is sampled in passages of at least this size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The losses of both models on the tokens of one source.

    Attributes:
        num_bytes: size in UTF-8 of the predicted text. Special tokens count in the loss, but have no bytes.
        sample: how the tokens were chosen; None for held-out data.
    """

    name: str
    num_bytes: int
    start: LossSum
    trained: LossSum
    score: AnswerScore | None = None
    sample: SourceSample | None = None


class TextLoss(NamedTuple):
    """The loss of one model. See `Comparison` for `num_bytes`."""

    total: LossSum
    num_bytes: int

    @property
    def bits_per_byte(self) -> float:
        return self.total.bits_per_byte(self.num_bytes)


class DocumentSample(NamedTuple):
    """Some of the `num_read` documents of the source with this name. Unless `is_fully_read`, it has more."""

    name: str
    documents: Sequence[Document]
    num_read: int
    is_fully_read: bool


class SourceSample(NamedTuple):
    """The tokens of `num_used` of a source's `num_read` documents. Unless `is_fully_read`, the source has more.

    Attributes:
        is_limited: whether a limit on its size has left documents out. Others are missing if they cannot be used.
        longest_tokens: the length of its longest conversation, which may exceed the run's sequences.
    """

    tokens: Tokens
    num_used: int
    num_read: int
    is_fully_read: bool
    is_limited: bool
    questions: Sequence[HeldoutQuestion]
    longest_tokens: int


def evaluation_set(trained: TrainedModel) -> str:
    """What `heldout_tokens` are. Messages put this before the word "loss"."""
    local = _local_heldout(trained)
    return trained.manifest.evaluation_set if local is None else local.name


def _local_heldout(trained: TrainedModel) -> LocalHeldout | None:
    return None if trained.run_folder is None else read_local_heldout(trained.run_folder, trained.manifest)


def _site_manifest(trained: TrainedModel) -> Manifest:
    """The manifest with the sequence length of this home's peer."""
    local = _local_heldout(trained)
    return trained.manifest if local is None else with_sequence_tokens(trained.manifest, local.sequence_tokens)


def heldout_tokens(trained: TrainedModel, store: BlobStore, *, as_pairs: bool = False) -> dict[str, Tokens]:
    """The run's held-out tokens by source, or this home's local ones. Nothing about those may get into an export.

    Args:
        as_pairs: keep the rejected answers of a run with DPO.
    """
    if (local := _local_heldout(trained)) is not None:
        return {local.name: local.tokens}
    data = trained.manifest.data
    tokens = decode_tokens(store.read(BlobId(data.heldout)), trained.manifest.model.vocab_size)
    texts = heldout_by_source(tokens, data)
    if trained.manifest.dpo_beta and not as_pairs:
        return {name: only_chosen(pairs) for name, pairs in texts.items()}
    return texts


def heldout_questions(trained: TrainedModel, store: BlobStore) -> list[HeldoutQuestion]:
    """The conversations among `heldout_tokens`."""
    if (local := _local_heldout(trained)) is not None:
        return read_questions(local.questions)
    blob = trained.manifest.data.questions
    return read_questions(store.read(BlobId(blob))) if blob else []


def sample_documents(
    trained: TrainedModel,
    source: Source,
    report: ReadReport,
    *,
    reading: ReadOptions,
    num_chars: int,
    as_pairs: bool = False,
) -> DocumentSample:
    """A random sample of a source. Raises DataError if it cannot be read."""

    def may_read_on(_: object = None) -> bool:
        return not source.is_remote or report.num_bytes <= MAX_DOWNLOAD_BYTES

    reading = replace(reading.for_run(trained.manifest), reads_pairs=as_pairs)
    documents, num_read = reservoir_sample(
        takewhile(may_read_on, read_source(source, report, reading=reading)),
        num_chars=num_chars,
        chunk_chars=max(_PASSAGE_CHARS, 4 * _site_manifest(trained).sequence_tokens),
    )
    return DocumentSample(source.name, documents, num_read=num_read, is_fully_read=may_read_on())


def encode_sample(
    trained: TrainedModel,
    sample: DocumentSample,
    report: ReadReport,
    *,
    max_tokens: int = sys.maxsize,
    only_answers: bool = False,
) -> SourceSample:
    """Tokenise a sample in the same way as the run's data, but with longer sequences.

    Args:
        only_answers: whether only the answers of conversations count, even if the run has trained all their tokens.

    Raises:
        DataError: it has nothing to predict.
    """
    manifest = _site_manifest(trained)
    context_tokens = min(manifest.model.max_sequence_tokens, MAX_CHOSEN_SEQUENCE_TOKENS)
    encoder = run_encoder(manifest, trained.tokenizer)
    encoder = replace(
        encoder,
        only_answers=only_answers or encoder.only_answers,
        sequence_tokens=max(manifest.sequence_tokens, context_tokens),
        max_sequence_tokens=manifest.model.max_sequence_tokens,
    )
    used = []
    num_tokens = 0
    for document in encoder.encode(sample.documents, report, name=sample.name):
        used.append(document)
        if (num_tokens := num_tokens + len(document.tokens)) >= max_tokens:
            break
    return SourceSample(
        tokens=np.concatenate([document.tokens for document in used])[:max_tokens],
        num_used=len(used),
        num_read=sample.num_read,
        is_fully_read=sample.is_fully_read,
        is_limited=len(sample.documents) < sample.num_read
        or (num_tokens >= max_tokens and len(used) < sample.num_read),
        questions=read_questions(b"".join(document.question_line for document in used)),
        longest_tokens=max((length for document in used for length in document.sample_lengths), default=0),
    )


def with_room_for(trained: TrainedModel, sample: SourceSample) -> TrainedModel:
    """A copy that may be asked the longest question of a sample. The run's length limits only the organiser's questions."""
    length = max(trained.manifest.sequence_tokens, sample.longest_tokens - 1)
    return replace(trained, manifest=with_sequence_tokens(trained.manifest, length))


def starting_model(trained: TrainedModel, store: BlobStore) -> TrainedModel:
    """The model before the first round.

    Raises:
        UserError: this home lacks the pretrained weights, or its disk has no room for random ones.
    """
    manifest = trained.manifest
    if not all(store.has(BlobId(file)) for file in manifest.initial_state.files):
        raise UserError("this home lacks the weights that the run started from; use the --home of the bootstrap node")
    return replace(trained, model=mapped_initial_model(manifest, store), round=0)


@keeping_weights_on_gpu()
def compare(
    start: TrainedModel, trained: TrainedModel, texts: Mapping[str, Tokens], *, longest_tokens: int = 0
) -> list[Comparison]:
    """Measure both models on each text. The sequences are the run's, or long enough for `longest_tokens`.

    Raises:
        DataError: a text has nothing to predict.
    """
    losses = (
        [text_loss(model, {name: tokens}, longest_tokens=longest_tokens) for name, tokens in texts.items()]
        for model in (start, trained)
    )
    return [
        Comparison(name=name, num_bytes=after.num_bytes, start=before.total, trained=after.total)
        for name, before, after in zip(texts, *losses, strict=True)
    ]


def text_loss(model: TrainedModel, texts: Mapping[str, Tokens], *, longest_tokens: int = 0) -> TextLoss:
    """The loss on all texts together. See `compare` for the arguments and errors."""
    batches = text_batches(model, texts, longest_tokens=longest_tokens)
    targets = torch.cat([batch[:, 1:].flatten() for batch in batches])
    num_bytes = len(model.tokenizer.decode(targets[targets >= 0].tolist()).encode())
    return TextLoss(LossSum.total(batch_losses(model, batches)), num_bytes)


def in_total(comparisons: Sequence[Comparison], name: str) -> Comparison:
    """The comparison on the tokens of several sources together."""
    return Comparison(
        name=name,
        num_bytes=sum(part.num_bytes for part in comparisons),
        start=LossSum.total(part.start for part in comparisons),
        trained=LossSum.total(part.trained for part in comparisons),
    )


def text_batches(model: TrainedModel, texts: Mapping[str, Tokens], *, longest_tokens: int = 0) -> list[Tensor]:
    """The batches [B, T + 1] of all texts. Raises DataError if a text has nothing to predict."""
    return [
        batch
        for name, tokens in texts.items()
        for batch in _batches(model, tokens, name=name, longest_tokens=longest_tokens)
    ]


def _batches(model: TrainedModel, tokens: Tokens, *, name: str, longest_tokens: int = 0) -> list[Tensor]:
    length = max(1, min(max(_site_manifest(model).sequence_tokens, longest_tokens - 1), len(tokens) - 1))
    try:
        return [*heldout_batches(tokens, sequence_tokens=length, num_sequences=max(1, _BATCH_TOKENS // length))]
    except DataError:
        raise DataError(f"the sample of {name} contains nothing to predict; raise --max-tokens") from None


def batch_losses(trained: TrainedModel, batches: Sequence[Tensor], *, limit_s: float = math.inf) -> list[LossSum]:
    """The loss on the first batch, and on each further one that begins within `limit_s`.

    It is computed in fp32, like the peers' held-out loss. The noise of 16 bits could hide what rounding an export has lost.
    """

    def measure(model: LanguageModel) -> list[LossSum]:
        deadline_s = time.monotonic() + limit_s
        in_time = (batch for number, batch in enumerate(batches) if number == 0 or time.monotonic() < deadline_s)
        return [LossSum.of_batch(model.loss(batch), batch) for batch in in_time]

    manifest = _site_manifest(trained)
    manifest = with_sequence_tokens(manifest, max(manifest.sequence_tokens, batches[0].shape[1] - 1))
    inference = Inference(manifest, trained.model, InferenceDevice(trained.device), needs_fp32=True)
    return inference.run(measure, num_tokens=max(batch.numel() for batch in batches))

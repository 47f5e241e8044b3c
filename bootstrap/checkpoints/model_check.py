"""Loads a full model from the snapshots of its stages and measures its loss, on a node that does not train.

The files of the snapshots and of the frozen weights are mapped into memory instead of being read. So the model
may be larger than the machine's memory. node/computing/device_choice.py places it. The loss is computed in fp32, because it
is printed, and compared with the losses that peers measure.
"""

from collections.abc import Sequence
from itertools import islice

import numpy as np
import torch

from model.architectures.language_model import LanguageModel
from model.data.batches import heldout_batches
from model.data.shards import Tokens, decode_tokens
from model.evaluate import LossSum
from model.hardware.mapped_memory import map_file
from model.training.initial_model import decode_stage, mapped_initial_model, mapped_model
from model.training.memory_estimate import CHECKED_BATCH_TOKENS
from node.computing.device_choice import Inference, InferenceDevice
from node.computing.pair_losses import pair_losses
from node.learners.script.custom_weights import decode_snapshot
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.records import SnapshotRef

MAX_TOKENS = 16_384
"""The check uses at most this many tokens, to limit its time."""


def full_model_loss(
    manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef], tokens: Tokens, device: InferenceDevice
) -> float | None:
    """The loss on `tokens` [T] in nats per token; None for a custom model.

    Raises:
        CheckpointError: a snapshot does not fit the model, or has values that are not finite.
    """
    if manifest.kind == "custom":  # without its code, only names, shapes and finite values can be checked
        decode_snapshot(manifest, store, store.read(BlobId(parts[0].root)))
        return None
    return checked_loss(Inference(manifest, full_model(manifest, store, parts), device, needs_fp32=True), store, tokens)


def initial_loss(manifest: Manifest, store: BlobStore, tokens: Tokens, device: InferenceDevice) -> float:
    """Like `full_model_loss`, before any training."""
    return checked_loss(
        Inference(manifest, mapped_initial_model(manifest, store), device, needs_fp32=True), store, tokens
    )


def check_weights(manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef]) -> None:
    """Raise CheckpointError like `full_model_loss`, without measuring a loss."""
    for number, part in enumerate(parts):
        _weights(manifest, store, number, part)


def is_heldout_set(manifest: Manifest, store: BlobStore, tokens: Tokens) -> bool:
    """Whether `full_model_loss` on these tokens is the held-out loss that the peers measure."""
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    sequences = heldout_batches(heldout, sequence_tokens=manifest.inner.sequence_tokens, num_sequences=1)
    return np.array_equal(tokens, heldout) and len([*sequences]) == sum(map(len, _batches(manifest, tokens)))


def _batches(manifest: Manifest, tokens: Tokens) -> Sequence[torch.Tensor]:
    length = manifest.inner.sequence_tokens
    max_tokens = max(MAX_TOKENS, len(tokens) if manifest.dpo_beta else 0)  # a few pairs would say too little
    # Whole sequences are counted, because the first tokens alone may have no answer of a conversation.
    sequences = islice(heldout_batches(tokens, sequence_tokens=length, num_sequences=1), max(1, max_tokens // length))
    return torch.split(torch.cat([*sequences]), max(1, CHECKED_BATCH_TOKENS // length))


def checked_loss(inference: Inference, store: BlobStore, tokens: Tokens) -> float:
    """The loss on the first MAX_TOKENS of `tokens`."""
    batches = _batches(inference.manifest, tokens)
    if inference.manifest.dpo_beta:
        return LossSum.total(pair_losses(inference, store, batches)).mean

    def measure(model: LanguageModel) -> float:
        return LossSum.total(LossSum.of_batch(model.loss(batch), batch) for batch in batches).mean

    return inference.run(measure, num_tokens=batches[0][:, 1:].numel())


def full_model(manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef]) -> LanguageModel:
    """All stages as one model, whose weights stay in their files. Raises CheckpointError like `full_model_loss`."""
    weights: dict[str, torch.Tensor] = {}
    for number, part in enumerate(parts):
        weights |= _weights(manifest, store, number, part)
    return mapped_model(manifest, store, weights)


def _weights(manifest: Manifest, store: BlobStore, number: int, part: SnapshotRef) -> dict[str, torch.Tensor]:
    try:
        data = map_file(store.path(BlobId(part.root)))
    except OSError:
        raise CheckpointError("weights: the file cannot be read") from None
    return decode_stage(manifest, number, data)

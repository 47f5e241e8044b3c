"""The blob with a run's rehearsal set (model/data/rehearsal.py), in safetensors."""

import torch
from torch import Tensor

from model.data.rehearsal import MAX_CONVERSATIONS, NUM_LIKELIEST, Rehearsal, joined
from model.data.shards import Tokens, between_boundaries
from model.formats.weights import decode_tensors, encode_weights
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

_FORMS = {
    "general": (torch.int32, 1),
    "earlier": (torch.int32, 1),
    "ids": (torch.int32, 2),
    "probabilities": (torch.float32, 2),
}
_MAX_TOTAL_PROBABILITY = 1.001
"""Rounding can take a sum above 1."""


def encode_rehearsal(rehearsal: Rehearsal) -> bytes:
    return encode_weights(
        {
            "general": torch.from_numpy(joined(rehearsal.general)),
            "earlier": torch.from_numpy(joined(rehearsal.earlier)),
            "ids": rehearsal.ids,
            "probabilities": rehearsal.probabilities,
        }
    )


def read_rehearsal(manifest: Manifest, store: BlobStore | None) -> Rehearsal | None:
    """The run's rehearsal set; None if it has none. Raises UserError if it is damaged, or cannot be used."""
    if manifest.data.rehearsal is None:
        return None
    assert store is not None
    return decode_rehearsal(store.read(BlobId(manifest.data.rehearsal)), manifest)


def decode_rehearsal(data: bytes, manifest: Manifest) -> Rehearsal:
    """Raises UserError unless the run's model can train on all of it."""
    error = UserError("this run's conversations for --keep-skills do not fit its model; tell its organiser")
    try:
        tensors = decode_tensors(data)
    except CheckpointError:
        raise error from None
    if {name: (tensor.dtype, tensor.ndim) for name, tensor in tensors.items()} != _FORMS:
        raise error
    rehearsal = Rehearsal(
        general=between_boundaries(tensors["general"].numpy()),
        earlier=between_boundaries(tensors["earlier"].numpy()),
        ids=tensors["ids"],
        probabilities=tensors["probabilities"],
    )
    if not _fits(rehearsal, manifest):
        raise error
    return rehearsal


def _fits(rehearsal: Rehearsal, manifest: Manifest) -> bool:
    conversations = rehearsal.conversations
    if not rehearsal.general or len(conversations) > MAX_CONVERSATIONS:
        return False
    shape = sum(int((tokens >= 0).sum()) for tokens in conversations), NUM_LIKELIEST
    return (
        all(_is_conversation(tokens, manifest) for tokens in conversations)
        and rehearsal.ids.shape == rehearsal.probabilities.shape == shape
        and _is_within(rehearsal.ids, manifest.model.vocab_size - 1)
        and _is_within(rehearsal.probabilities, 1)
        and _is_within(rehearsal.probabilities.sum(dim=1), _MAX_TOTAL_PROBABILITY)
    )


def _is_conversation(tokens: Tokens, manifest: Manifest) -> bool:
    has_known_ids = max(tokens.max(), ~tokens.min()) < manifest.model.vocab_size
    return bool(has_known_ids and tokens[0] < 0 <= tokens[-1] and len(tokens) <= manifest.sequence_tokens + 1)


def _is_within(values: Tensor, limit: float) -> bool:
    return bool(((values >= 0) & (values <= limit)).all())

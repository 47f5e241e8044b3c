"""Loads a full model from the snapshots of its stages and measures its loss, on a node that does not train.

For the loss, the stages run one after the other, and their files are mapped into memory instead of being read. So the model
may be larger than the machine's memory. A GPU with enough free memory computes in fp32, like the CPU.
"""

import mmap
from collections.abc import Iterable, Sequence
from itertools import islice

import torch

from model.architectures.language_model import LanguageModel
from model.architectures.transformer import Stage
from model.data.batch_format import packed_positions
from model.data.batches import heldout_batches
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.hardware.memory import free_memory_bytes
from model.training.initial_model import initial_model, model_shapes, untrained_parts
from node.checkpoints.stage_backup import decode_stage
from node.learners.script.custom_weights import decode_snapshot
from node.runtime.device_choice import run_inference
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.records import SnapshotRef

MAX_TOKENS = 16_384
"""The check uses at most this many tokens, because it keeps the activations of all of them."""
_BATCH_TOKENS = 1024


@torch.no_grad()
def full_model_loss(manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef], tokens: Tokens) -> float | None:
    """The loss on `tokens` [T] in nats per token; None for a custom model, or if frozen weights do not fit into memory.

    Raises:
        CheckpointError: a snapshot does not fit the model, or has values that are not finite.
    """
    if manifest.custom:  # without its code, only names, shapes and finite values can be checked
        decode_snapshot(manifest, store, store.read(BlobId(parts[0].root)))
        return None
    num_loaded = manifest.model.num_parameters * min(1.0, 2 / len(parts))  # the first stage and one more
    if manifest.inner.lora_rank and 2 * num_loaded > free_memory_bytes():
        for number, part in enumerate(parts):
            _weights(manifest, store, number, part)
        return None
    length = manifest.inner.sequence_tokens
    # Whole sequences are counted, because the first tokens alone may have no answer of a conversation.
    sequences = islice(heldout_batches(tokens, sequence_tokens=length, num_sequences=1), max(1, MAX_TOKENS // length))
    batches = torch.split(torch.cat([*sequences]), max(1, _BATCH_TOKENS // length))

    def measure(device: torch.device) -> float:
        if len(parts) == 1:
            model = full_model(manifest, store, parts).to(device)
            return LossSum.total(LossSum.of_batch(model.loss(batch.to(device)), batch) for batch in batches).mean
        first = _stage(manifest, store, 0, parts[0]).to(device)
        inputs = [batch[:, :-1].to(device) for batch in batches]
        hidden = _run(first, map(first.embed, inputs), inputs)
        for number, part in enumerate(parts[1:], start=1):
            hidden = _run(_stage(manifest, store, number, part).to(device), hidden, inputs)
        means = [first.final_loss(each, batch[:, 1:].to(device)) for each, batch in zip(hidden, batches, strict=True)]
        return LossSum.total(map(LossSum.of_batch, means, batches)).mean

    return run_inference(measure, weight_bytes=(2 if manifest.inner.lora_rank else 4) * num_loaded)


def full_model(manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef]) -> LanguageModel:
    """All stages as one model, which must fit into memory. Raises CheckpointError like `full_model_loss`."""
    model = untrained_parts(manifest, store)
    for number, part in enumerate(parts):
        model.load_state_dict(_weights(manifest, store, number, part), strict=False, assign=True)
    return model


def _run(stage: Stage, hidden: Iterable[torch.Tensor], inputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The hidden states of each batch after a stage. `inputs` are the tokens of the batches."""
    return [stage(each, positions=packed_positions(tokens)) for each, tokens in zip(hidden, inputs, strict=True)]


def _stage(manifest: Manifest, store: BlobStore, number: int, part: SnapshotRef) -> Stage:
    weights = _weights(manifest, store, number, part)
    stage = initial_model(manifest, number, store) if manifest.inner.lora_rank else model_shapes(manifest, number)
    assert isinstance(stage, Stage)
    stage.load_state_dict(weights, strict=False, assign=True)
    return stage


def _weights(manifest: Manifest, store: BlobStore, number: int, part: SnapshotRef) -> dict[str, torch.Tensor]:
    try:
        with store.path(BlobId(part.root)).open("rb") as file:
            data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    except (OSError, ValueError):  # an empty file cannot be mapped
        raise CheckpointError("weights: the file is empty or cannot be read") from None
    return decode_stage(manifest, number, memoryview(data))

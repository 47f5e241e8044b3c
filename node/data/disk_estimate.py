"""What a peer downloads at the start of a run, and how much disk space it needs.

Everything follows from the manifest, so it is known before anything is downloaded. The upper bound also holds for a hostile
organiser. Checkpoints and logs have known sizes, and all the rest of it is the budget of the blob store (protocol/blobs/budget.py).
"""

import shutil
from pathlib import Path

from model.data.shards import token_dtype
from model.data.tokenizer import MAX_TOKENIZER_BYTES
from model.formats import quantized_weights
from model.formats.pretrained_files import MAX_PRETRAINED_FILES_BYTES
from model.training.optimizer_table import INNER_OPTIMIZERS
from node.data.batches import MAX_SHARD_BYTES
from node.data.hub_conversion import max_scratch_bytes
from node.data.hub_files import hub_size_factor
from node.data.shard_supply import MAX_INDEX_BYTES, SPARE_DATA_BYTES, listed_shards, stored_shards_bytes
from node.events import MAX_LOG_BYTES
from node.storage.home import MAX_STATUS_FILE_BYTES
from node.storage.layout import checkpoint_files
from node.units import size
from protocol.blobs.store import LEAF_BYTES, BlobStore
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from protocol.run.sizes import initial_files_bytes, max_snapshot_bytes, may_quantize_snapshots, num_trained_per_peer

_TOKENIZER_BYTES_PER_TOKEN = 75
"""The usual size of a `tokenizer.json`, per token of the vocabulary."""
SMALL_MODEL_WEIGHTS = 600_000_000
"""A peer that trains more weights needs disk space only for these. It saves the optimizer's state if there is room
(node/checkpoints/own_checkpoints.py)."""
_EMA_BYTES = 4
_OTHER_STATE_BYTES = 0.1
"""Per trained parameter, the values of a checkpoint that exist once per block or tensor."""
_OPTIMIZER_BYTES = {name: 4 * len(entry.rule.moments) for name, entry in INNER_OPTIMIZERS.items()}
"""The state of each inner optimizer, per trained parameter."""
_NUM_CHECKPOINTS = 2
_NUM_SPARE_WEIGHTS = 3
"""The best and the last weights (node/checkpoints/spare_weights.py), and a file that replaces one of them."""
_NUM_OWN_SNAPSHOTS = 3
"""Two that the peer offers, and one that it publishes. Each may have a quantized copy."""
_OTHER_FILES_BYTES = 2 * MAX_LOG_BYTES + MAX_STATUS_FILE_BYTES + (16 << 20)
"""The event log and the previous one, the history of the status page, and small files."""


def first_download_bytes(manifest: Manifest) -> float:
    """About how much a new peer downloads before its first step: tokenizer, held-out tokens, one shard, the weights of a
    pretrained model and a snapshot. For a split model, this is the mean over the stages."""
    return _first_bytes(manifest, published_factor=hub_size_factor(manifest))


def _first_bytes(manifest: Manifest, *, published_factor: float = 1) -> float:
    if manifest.kind == "custom":
        return 2 * 4 * manifest.num_trained  # the initial weights and a snapshot
    pretrained = initial_files_bytes(manifest)
    # Full fine-tuning changes the weights too little for a quantized snapshot.
    is_quantized = may_quantize_snapshots(manifest) and (manifest.inner.lora_rank or not manifest.initial_state.files)
    snapshot = (quantized_weights.BYTES_PER_WEIGHT if is_quantized else 4) * manifest.num_trained
    return _first_data_bytes(manifest) + (published_factor * pretrained + snapshot) / len(manifest.parts)


def _first_data_bytes(manifest: Manifest) -> float:
    """The part of `first_download_bytes` that is not weights."""
    model = manifest.model
    heldout = manifest.data.heldout_tokens * token_dtype(model.vocab_size).itemsize
    data = _TOKENIZER_BYTES_PER_TOKEN * model.vocab_size + heldout + _first_shard_bytes(manifest)
    if manifest.initial_state.pretrained:  # its own tokenizer files
        data += _TOKENIZER_BYTES_PER_TOKEN * model.vocab_size
    return data


def max_disk_bytes(manifest: Manifest) -> float:
    """The most disk space that a peer uses for a run. With stages, one machine may hold them all."""
    return blob_budget_bytes(manifest) + _max_state_bytes(manifest) + max_scratch_bytes(manifest) + _OTHER_FILES_BYTES


def blob_budget_bytes(manifest: Manifest) -> float:
    """The part of `max_disk_bytes` that is for blobs. An honest run needs at most this much."""
    data = MAX_TOKENIZER_BYTES + MAX_SHARD_BYTES  # the held-out tokens have the limit of a shard
    if manifest.shard_index:
        data += MAX_INDEX_BYTES + stored_shards_bytes(manifest) + SPARE_DATA_BYTES
    if manifest.initial_state.pretrained:
        data += MAX_PRETRAINED_FILES_BYTES
    copy_fraction = may_quantize_snapshots(manifest) * quantized_weights.BYTES_PER_WEIGHT / 4
    if manifest.kind == "custom":  # it may have only tensors that are not quantized
        copy_fraction = 1.0
    num_others = 2 if manifest.stages else 1  # one that the peer downloads, and a stage's backup
    num_snapshots = _NUM_OWN_SNAPSHOTS * (1 + copy_fraction) + num_others
    return data + initial_files_bytes(manifest) + num_snapshots * max_snapshot_bytes(manifest)


def _max_state_bytes(manifest: Manifest) -> float:
    """The checkpoints, the spare weights, and the averaging state if there is too little RAM for it."""
    per_checkpoint = (
        _checkpoint_bytes(manifest, optimizer_bytes=max(_OPTIMIZER_BYTES.values()), full_fraction=1.0)
        + _OTHER_STATE_BYTES
        + (0 if manifest.sync.has_end else _EMA_BYTES)
    )
    averaging = 0 if manifest.kind == "custom" else manifest.sync.state_bytes
    spare = 0 if manifest.stages else 4 * _NUM_SPARE_WEIGHTS
    return (_NUM_CHECKPOINTS * per_checkpoint + averaging + spare) * manifest.num_trained


def _checkpoint_bytes(manifest: Manifest, *, optimizer_bytes: int, full_fraction: float) -> float:
    """Per trained parameter, without the EMA. `full_fraction` of them are saved with their optimizer's state."""
    return 4 + full_fraction * (manifest.sync.state_bytes + (0 if manifest.kind == "custom" else optimizer_bytes))


def min_disk_bytes(manifest: Manifest, *, stored_bytes: int = 0) -> float:
    """The space for two checkpoints and for the downloads, of which `stored_bytes` are here already."""
    downloads = _first_bytes(manifest)
    if manifest.shard_index:
        downloads += stored_shards_bytes(manifest) - _first_shard_bytes(manifest)
    return max(0.0, downloads - stored_bytes) + checkpoints_bytes(manifest)


def checkpoints_bytes(manifest: Manifest) -> float:
    """The space for the two checkpoints that a peer keeps, and for its best weights."""
    optimizer_bytes = 0 if manifest.kind == "custom" else _OPTIMIZER_BYTES[manifest.inner.optimizer]
    num_small = len(manifest.parts) - (num_trained_per_peer(manifest) > SMALL_MODEL_WEIGHTS)
    full_fraction = min(1.0, num_small * SMALL_MODEL_WEIGHTS / manifest.num_trained)
    per_weight = _checkpoint_bytes(manifest, optimizer_bytes=optimizer_bytes, full_fraction=full_fraction)
    best = 4 * (manifest.kind == "full_model")
    return (_NUM_CHECKPOINTS * per_weight + best) * manifest.num_trained / len(manifest.parts)


def check_free_disk(manifest: Manifest, store: BlobStore, folder: Path) -> None:
    """Check that the downloads that are still missing and two checkpoints fit on the disk.

    A peer that has a checkpoint always passes. It has all that it needs, and training goes on when the disk is full.

    Args:
        folder: the run's folder.

    Raises:
        UserError: they do not fit.
    """
    if checkpoint_files(folder):
        return
    try:
        disk = shutil.disk_usage(store.root)
        needed = min_disk_bytes(manifest, stored_bytes=_stored_bytes(manifest, store))
    except OSError, UserError:  # the first write reports what is wrong with this disk
        return
    if disk.total and disk.free < needed:  # some network drives report no sizes
        raise UserError(
            f"{manifest.name} needs about {size(needed)} more disk space, and {size(disk.free)} are free in "
            f"{folder}; free some space or choose another --home"
        )


def _first_shard_bytes(manifest: Manifest) -> int:
    return min(LEAF_BYTES, stored_shards_bytes(manifest))


def _stored_bytes(manifest: Manifest, store: BlobStore) -> int:
    """Size of the run's data and pretrained weights that are here already."""
    blobs = set(manifest.blobs)
    if manifest.shard_index:
        blobs |= listed_shards(store, manifest.shard_index)
    return sum(status.st_size for status in store.files(blobs).values())

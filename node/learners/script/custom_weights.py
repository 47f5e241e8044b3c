"""The weights of a custom model. The run's file of initial weights defines their names, shapes and order."""

import torch
from torch import Tensor

from model.formats.weights import Buffer, decode_metadata, decode_tensors, decode_weights
from model.training.flat_parameters import FlatWeights
from node.data.run_files import fetch_run_file
from node.learners.script.shared_memory import FROZEN_KEY, RUNNING_STATISTICS
from node.swarm.swarm_node import SwarmNode
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.sizes import max_snapshot_bytes


async def fetch_custom_weights(manifest: Manifest, node: SwarmNode) -> None:
    """Download the initial weights, unless they are here. Raises TransportError if no peer provides them now."""
    await fetch_run_file(BlobId(manifest.initial_state.files[0]), node=node, max_bytes=max_snapshot_bytes(manifest))


def initial_weights(manifest: Manifest, store: BlobStore) -> FlatWeights:
    """The initial weights as one vector: in the order of their names, but with BatchNorm's statistics at the end.

    Raises:
        CheckpointError: the file is damaged, or does not fit the manifest.
    """
    tensors = decode_tensors(store.read(BlobId(manifest.initial_state.files[0])))
    names = sorted(tensors, key=lambda name: (name.endswith(RUNNING_STATISTICS), name))
    if sum(tensor.numel() for tensor in tensors.values()) != manifest.num_trained:
        raise CheckpointError(
            "the run's initial weights do not fit its manifest; the organiser must run llm-node init again"
        )
    return FlatWeights(
        {name: tensors[name].shape for name in names},
        torch.cat([tensors[name].flatten().float() for name in names]),
        num_buffer_values=sum(tensors[name].numel() for name in names if name.endswith(RUNNING_STATISTICS)),
    )


def frozen_fingerprints(manifest: Manifest, store: BlobStore) -> str:
    """See `FROZEN_KEY`; empty if the run has none. Call `initial_weights` first, which checks the file."""
    return decode_metadata(store.read(BlobId(manifest.initial_state.files[0]))).get(FROZEN_KEY, "")


def decode_snapshot(manifest: Manifest, store: BlobStore, data: Buffer) -> dict[str, Tensor]:
    """The weights in a snapshot. Raises CheckpointError if names or shapes are wrong, or values are not finite."""
    return decode_weights(data, initial_weights(manifest, store).shapes)

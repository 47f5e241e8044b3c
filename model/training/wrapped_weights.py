"""Loads the initial weights of a model that `transformers` computes. model/formats/wrapped_import.py describes the files."""

import math

import torch
from torch import Tensor

from model.architectures.lora import add_adapters
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.weights import decode_tensors, decode_weights
from model.hardware.devices import is_cpu
from model.hardware.memory import free_memory_bytes
from model.training.recipe import Recipe
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

_HEADER_BYTES = 1 << 20
_WRONG_FILES = "the run's initial weights do not fit its model; ask the organiser to create the run again"


def load_buffers(model: WrappedModel, manifest: Manifest, store: BlobStore) -> None:
    """Load the values that are not learnt by gradients. Raises CheckpointError if they do not fit the model."""
    buffers = dict(model.named_buffers())
    data = _read(store, manifest.initial_state.files[0], max_bytes=8 * sum(each.numel() for each in buffers.values()))
    for name, tensor in decode_tensors(data).items():
        if name not in buffers or tensor.shape != buffers[name].shape:
            raise CheckpointError(_WRONG_FILES)
        buffers[name].copy_(tensor)


def load_parameters(model: WrappedModel, manifest: Manifest, store: BlobStore, recipe: Recipe) -> None:
    """Load the parameters file by file. If the run trains adapters, each layer gets them as soon as it is complete.

    Raises:
        CheckpointError: the files do not fit the model.
    """
    rank = manifest.inner.lora_rank
    device = recipe.device if rank else torch.device("cpu")
    missing = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    without_adapters = model.layers if rank else []
    for file in manifest.initial_state.files[1:-1]:
        data = _read(store, file, max_bytes=4 * sum(map(math.prod, missing.values())))
        shapes = {name: missing.pop(name) for name in decode_tensors(data) if name in missing}
        weights = decode_weights(data, shapes, keep_16_bits=True)
        for name, tensor in weights.items():  # copied, because they share the memory of the file
            keeps_16_bits = rank and model.keeps_16_bits(name, is_cpu=is_cpu(device))
            # Experts compute in the dtype of their weights, so in fp16 they could overflow even if the precision is fp32.
            frozen_dtype = recipe.frozen_dtype(tensor.dtype) if tensor.ndim == 2 else tensor.dtype
            dtype = frozen_dtype if keeps_16_bits else torch.float32
            weights[name] = tensor.to(device, dtype, copy=True)
        model.load_state_dict(weights, strict=False, assign=True)
        while without_adapters and not any(each.is_meta for each in without_adapters[0].parameters()):
            add_adapters(
                without_adapters.pop(0), rank, frozen_bits=recipe.savings.frozen_bits(int8=recipe.precision.int8)
            )
    if missing:
        raise CheckpointError(_WRONG_FILES)


def other_parts(manifest: Manifest, store: BlobStore) -> dict[str, Tensor]:
    """The tensors outside the text part, such as those of a vision part.

    Raises:
        CheckpointError: the file is damaged, or there is too little memory for it.
    """
    return decode_tensors(
        _read(
            store,
            manifest.initial_state.files[-1],
            max_bytes=free_memory_bytes() // 2,  # an export copies them
            problem="the model's vision and other parts do not fit into memory; close other programs, or use a larger machine",
        )
    )


def _read(store: BlobStore, file: str, *, max_bytes: int, problem: str = _WRONG_FILES) -> bytes:
    """The manifest limits only the disk space of the files, so a file's size is checked before it is read into memory."""
    blob = BlobId(file)
    if store.has(blob) and store.path(blob).stat().st_size > max_bytes + _HEADER_BYTES:
        raise CheckpointError(problem)
    return store.read(blob)

"""The model at the start of a run: with random weights, or with those of a published model.

Random weights are computed by each peer. Those of a published model are distributed as blobs, at first by the
bootstrap node, later also by peers that have them.
"""

from typing import overload

import torch

from model.architectures.initial_weights import initialise, weights_sha256
from model.architectures.language_model import LanguageModel, ModelPart
from model.architectures.lora import add_adapters
from model.architectures.transformer import Stage, Transformer, enable_activation_checkpointing
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.weights import decode_weights, file_number
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.wrapped_weights import load_buffers, load_parameters
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest


@overload
def model_shapes(manifest: Manifest, stage: None) -> LanguageModel: ...


@overload
def model_shapes(manifest: Manifest, stage: int | None) -> ModelPart: ...


def model_shapes(manifest: Manifest, stage: int | None) -> ModelPart:
    """The full model (`stage` None) or one stage, without memory for its weights."""
    model = on_meta_device(manifest, stage)
    if manifest.inner.lora_rank:
        add_adapters(model, manifest.inner.lora_rank)
    return model


def on_meta_device(manifest: Manifest, stage: int | None) -> ModelPart:
    """Like `model_shapes`, but without adapters."""
    if manifest.transformers:
        return WrappedModel(manifest.transformers)
    with torch.device("meta"):
        return _new_decoder(manifest, stage)


def _new_decoder(manifest: Manifest, stage: int | None) -> Stage:
    config = manifest.decoder
    return Transformer(config) if stage is None else Stage(config, stage, manifest.pipeline.stages)


def untrained_parts(manifest: Manifest, store: BlobStore) -> LanguageModel:
    """The full model with its frozen weights and its buffers. Load the trained weights into it with `assign=True`."""
    if manifest.inner.lora_rank:
        return initial_model(manifest, None, store)
    model = model_shapes(manifest, None)
    if isinstance(model, WrappedModel):
        load_buffers(model, manifest, store)
    return model


@overload
def initial_model(
    manifest: Manifest, stage: None, store: BlobStore | None, *, recipe: Recipe = PLAIN_RECIPE
) -> LanguageModel: ...


@overload
def initial_model(
    manifest: Manifest, stage: int, store: BlobStore | None, *, recipe: Recipe = PLAIN_RECIPE
) -> Stage: ...


def initial_model(
    manifest: Manifest, stage: int | None, store: BlobStore | None, *, recipe: Recipe = PLAIN_RECIPE
) -> ModelPart:
    """The full model (`stage` None) or one stage, with the weights and adapters with which the run starts.

    Args:
        store: has the files that node/data/initial_files.py downloads; not needed for random weights.
        recipe: gives the device, the bits of the weights, and whether to use activation checkpointing.

    Raises:
        UserError: random weights differ from those of the organiser, or a file is damaged.
        CheckpointError: a file does not fit the model.
    """
    state = manifest.initial_state
    rank = manifest.inner.lora_rank
    if state.files:
        assert store is not None
        model = on_meta_device(manifest, stage).requires_grad_(not rank)  # only the weights that are read get memory
        if isinstance(model, WrappedModel):
            load_buffers(model, manifest, store)
            load_parameters(model, manifest, store, recipe)
        else:
            _read_weights(model, manifest, store, recipe)
    else:
        model = _new_decoder(manifest, stage)
    if rank or not state.files:
        initialise(model, state.seed)
    if stage is None and state.sha256 and weights_sha256(dict(model.named_parameters())) != state.sha256:
        raise UserError(
            "the initial weights made on this machine do not fit initial_state.sha256 in the manifest; "
            "the organiser must run llm-node init again after changing the model"
        )
    if recipe.savings.checkpointing:
        enable_activation_checkpointing(model)
    if recipe.savings.small_weights and not rank:
        for parameter in model.parameters():
            parameter.data = parameter.data.bfloat16()
    return model.to(recipe.device)


def _read_weights(model: Stage, manifest: Manifest, store: BlobStore, recipe: Recipe) -> None:
    """Read the weights of a published model file by file, and add adapters if the run trains only these.

    Frozen weights go to the device at once, because they are compressed there. Others stay in main memory, since they
    may not fit on the device before they have 16 bits.
    """
    frozen_bits = recipe.savings.frozen_bits(int8=recipe.precision.int8)
    rank = manifest.inner.lora_rank
    device = recipe.device if rank else torch.device("cpu")
    all_shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    for number in sorted({file_number(name) for name in all_shapes}):
        shapes = {name: shape for name, shape in all_shapes.items() if file_number(name) == number}
        data = store.read(BlobId(manifest.initial_state.files[number]))
        weights = decode_weights(data, shapes, keep_16_bits=True)
        for name, tensor in weights.items():  # copied, because they share the memory of the file
            keeps_16_bits = rank and tensor.ndim == 2
            dtype = recipe.frozen_dtype(tensor.dtype) if keeps_16_bits else torch.float32
            weights[name] = tensor.to(device, dtype, copy=True)
        model.load_state_dict(weights, strict=False, assign=True)
        if rank and number:
            add_adapters(model.get_submodule(f"model.layers.{number - 1}"), rank, frozen_bits=frozen_bits)

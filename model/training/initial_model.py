"""The model at the start of a run: with random weights, or with those of a pretrained model.

Random weights are computed by each peer. Those of a pretrained model are distributed as blobs, at first by the
bootstrap node, later also by peers that have them.

Inference and export use a *mapped model*. All its weights are frozen, and its matrices stay in mapped files with their stored
dtype. So it may be larger than RAM, and a GPU can stream its layers (model/architectures/streaming.py).
"""

from collections.abc import Mapping
from typing import overload

import torch
from torch import Tensor

from model.architectures.initial_weights import initialise, weights_sha256
from model.architectures.language_model import LanguageModel, ModelPart
from model.architectures.lora import add_adapters, prepare_int8, use_int8
from model.architectures.streaming import LayerStream, frozen_matrices, place, resident_matrices
from model.architectures.transformer import (
    Stage,
    Transformer,
    enable_activation_checkpointing,
    enable_tiling,
    trained_parameters,
)
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.weights import Buffer, decode_weights
from model.hardware.kept_weights import KEPT_WEIGHTS, NO_KEPT_WEIGHTS, KeptWeights
from model.hardware.mapped_memory import zeros_on_disk
from model.training.flat_parameters import FlatWeights
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.weight_files import WeightFiles, load_buffers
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
    if manifest.inner.trained_tokens:
        model.train_token_rows(manifest.inner.trained_tokens)
    return model


def decode_stage(manifest: Manifest, stage: int, data: Buffer) -> dict[str, Tensor]:
    """The weights in a stage's snapshot, by name. A model that is not split has only stage 0.

    Raises:
        CheckpointError: names, shapes or types are wrong, or values are not finite.
    """
    shapes = {name: tuple(p.shape) for name, p in trained_parameters(model_shapes(manifest, stage)).items()}
    return decode_weights(data, shapes, upcasts=False)


def on_meta_device(manifest: Manifest, stage: int | None) -> ModelPart:
    """Like `model_shapes`, but without adapters."""
    if manifest.transformers:
        return WrappedModel(manifest.transformers)
    with torch.device("meta"):
        return Transformer(manifest.decoder) if stage is None else Stage(manifest.decoder, stage, len(manifest.parts))


def mapped_model(manifest: Manifest, store: BlobStore, trained: Mapping[str, Tensor]) -> LanguageModel:
    """The full model with these trained weights, which may be views of files. Raises like `initial_model`."""
    model = model_shapes(manifest, None).requires_grad_(requires_grad=False)
    if isinstance(model, WrappedModel):
        load_buffers(model, manifest, store)
    if manifest.inner.lora_rank:
        WeightFiles(model, manifest, store).load()
    assign_frozen(model, trained)
    return model


def assign_frozen(model: LanguageModel, tensors: Mapping[str, Tensor]) -> None:
    """Freeze the model, and give it these parameters and buffers. Matrices are not copied, so they may be views of files."""
    matrices = frozen_matrices(model.requires_grad_(requires_grad=False))
    old = model.state_dict(keep_vars=True)
    new = {name: tensor if old[name] in matrices else tensor.to(old[name].dtype) for name, tensor in tensors.items()}
    model.load_state_dict(new, strict=False, assign=True)


def mapped_initial_model(manifest: Manifest, store: BlobStore) -> LanguageModel:
    """The mapped model before any training. Random weights are written to a temporary file in the store's folder.

    Raises like `initial_model`, and UserError if the disk is full.
    """
    model = model_shapes(manifest, None)
    if not manifest.initial_state.files:
        shapes = {name: weight.shape for name, weight in model.named_parameters()}
        values = zeros_on_disk(manifest.num_parameters, torch.float32, folder=store.root, content="initial weights")
        model.load_state_dict(FlatWeights(shapes, values).views(values), assign=True)
    elif not manifest.inner.lora_rank:
        model.requires_grad_(requires_grad=False)  # `WeightFiles` would copy trained weights
    _set_initial_weights(model, manifest, store)
    return model.requires_grad_(requires_grad=False)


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
        recipe: gives the device, the precision and the optimizations.

    Raises:
        UserError: random weights differ from those of the organiser, or a file is damaged.
        CheckpointError: a file does not fit the model.
    """
    model = model_shapes(manifest, stage)
    _set_initial_weights(model, manifest, store)
    apply_recipe(model, recipe, KEPT_WEIGHTS if stage is None else NO_KEPT_WEIGHTS)
    return model


def apply_recipe(model: ModelPart, recipe: Recipe, kept: KeptWeights = NO_KEPT_WEIGHTS) -> LayerStream | None:
    """Turn on the recipe's optimizations, and move the model to its device. Returns the result of `place`.

    Of the `kept` weights, only those of this model remain.
    """
    num_streamed = recipe.optimizations.num_streamed_layers
    kept.release(keep=resident_matrices(model, num_streamed))
    if recipe.optimizations.checkpointing:
        enable_activation_checkpointing(model)
    if recipe.optimizations.tiling:
        enable_tiling(model)
    if recipe.optimizations.bf16_weights:
        for parameter in model.parameters():
            parameter.data = parameter.data.bfloat16()
    if recipe.precision.int8:
        use_int8(model)
    return place(
        model,
        recipe.device,
        num_streamed=num_streamed,
        frozen_dtype=recipe.frozen_dtype,
        unmoved=prepare_int8(model, recipe.device, recipe.frozen_dtype, kept) if recipe.prepares_int8 else (),
        kept=kept,
    )


def unplaced_initial_model(manifest: Manifest, store: BlobStore | None) -> LanguageModel:
    """Like `initial_model`, but the trained weights are in RAM, and the frozen ones stay on the disk."""
    model = model_shapes(manifest, None)
    _set_initial_weights(model, manifest, store)
    return model


def allocate(model: ModelPart) -> None:
    """Give RAM to the parameters that are on the meta device."""
    empty = {name: torch.empty(weight.shape) for name, weight in model.named_parameters() if weight.is_meta}
    model.load_state_dict(empty, strict=False, assign=True)


@torch.no_grad()
def _load_adapters(model: ModelPart, manifest: Manifest, data: bytes) -> None:
    """`data` has the adapters of the full model, also for a stage."""
    shapes = {name: tuple(weight.shape) for name, weight in trained_parameters(model_shapes(manifest, None)).items()}
    weights = decode_weights(data, shapes)
    for name, parameter in trained_parameters(model).items():
        parameter.copy_(weights[name])


def _set_initial_weights(model: ModelPart, manifest: Manifest, store: BlobStore | None) -> None:
    state = manifest.initial_state
    if state.files:
        assert store is not None
        if isinstance(model, WrappedModel):
            load_buffers(model, manifest, store)
        WeightFiles(model, manifest, store).load()
    allocate(model)
    if state.adapters:
        assert store is not None
        _load_adapters(model, manifest, store.read(BlobId(state.adapters)))
    elif manifest.inner.lora_rank or not state.files:
        initialise(model, state.seed)
    if (
        isinstance(model, Transformer)
        and state.sha256
        and weights_sha256(dict(model.named_parameters())) != state.sha256
    ):
        raise UserError(
            "the initial weights made on this machine do not fit initial_state.sha256 in the manifest; "
            "the organiser must run llm-node init again after changing the model"
        )

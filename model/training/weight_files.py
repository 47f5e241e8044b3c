"""Loads a model from the files of `initial_state.files`. Every command gets a pretrained model's weights in this way.

The files are mapped, and frozen matrices stay views of them. So they need no memory until `place` copies them
(model/architectures/streaming.py), and the processes of a machine share what they read. All other weights are copied, in fp32.

A file has the weight `NAME` of a linear layer or of experts in 16 or 32 bits, or in 4 bits with `NAME_scales` (see
`FrozenMatrix`). No node quantizes it further, because adapters only work with the weights on which they were trained.
"""

import math
from collections.abc import Generator, Mapping

import torch
from torch import Tensor

from kernels.blockwise import MXFP4_BLOCK, NF4_BLOCK
from kernels.frozen_matrix import SCALES_SUFFIX, FrozenMatrix, fits_nf4
from model.architectures.language_model import ModelPart
from model.architectures.lora import quantizable_weights
from model.architectures.streaming import frozen_matrices
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.weights import decode_tensors, file_number
from model.hardware.mapped_memory import map_file, release_pages
from model.training.early_upload import EarlyUpload
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

_FLOATS = torch.float32, torch.float16, torch.bfloat16
_WRONG_FILES = "the run's initial weights do not fit its model; ask the organiser to create the run again"


class WeightFiles:
    """The files of a full model or a stage.

    The methods raise CheckpointError if the files do not fit the model, and UserError if one is damaged.

    Args:
        model: is on the meta device, and has its adapters.
    """

    def __init__(self, model: ModelPart, manifest: Manifest, store: BlobStore) -> None:
        self._model = model
        self._store = store
        self._quantizable = quantizable_weights(model).keys() if manifest.inner.lora_rank else ()
        self._parameters = {name: weight for name, weight in model.named_parameters() if ".lora_" not in name}
        files = [*map(BlobId, manifest.initial_state.files)]
        if isinstance(model, WrappedModel):
            self._files = files[1:-1]
        else:
            self._files = [files[number] for number in sorted({*map(file_number, self._parameters)})]

    def check(self, *, upload_to: torch.device | None) -> Generator[float]:
        """Do the slow part of `load` file by file, and meanwhile upload the checked ones (early_upload.py).
        Yields the fraction that is done."""
        with EarlyUpload(upload_to) as upload:
            for number, file in enumerate(self._files, start=1):
                upload.add(self._tensors(file))
                if number < len(self._files):
                    yield number / len(self._files)
        yield 1.0  # only now has the last file arrived

    def load(self) -> None:
        """Give the model all its parameters but the adapters."""
        frozen = frozen_matrices(self._model)
        missing = dict(self._parameters)
        weights = {}
        for file in self._files:
            tensors = self._tensors(file)
            for name in tensors.keys() & missing.keys():
                empty = missing.pop(name)
                if name in self._quantizable:
                    _take_matrix(tensors, name, empty.shape).assign(self._model, name)
                    continue
                tensor = tensors.pop(name)
                if tensor.shape != empty.shape or tensor.dtype not in _FLOATS:
                    raise CheckpointError(_WRONG_FILES)
                weights[name] = tensor if empty in frozen else tensor.to(torch.float32, copy=True)
            if tensors:
                raise CheckpointError(_WRONG_FILES)
        if missing:
            raise CheckpointError(_WRONG_FILES)
        self._model.load_state_dict(weights, strict=False, assign=True)

    def _tensors(self, file: BlobId) -> dict[str, Tensor]:
        tensors = stored_tensors(self._store, file)
        _check_finite(file, tensors)
        return tensors


def _take_matrix(tensors: dict[str, Tensor], name: str, shape: torch.Size) -> FrozenMatrix:
    """Remove a weight from `tensors`. Native kernels read it, so its sizes must be right."""
    matrix = FrozenMatrix(tensors.pop(name), tensors.pop(name + SCALES_SUFFIX, None))
    values, scales = matrix
    layouts: list[object] = [(dtype, None) for dtype in _FLOATS]
    if fits_nf4(shape):
        layouts.append((torch.uint8, (torch.float32, shape.numel() // NF4_BLOCK)))
    if len(shape) == 3 and shape[1] % MXFP4_BLOCK == 0:
        layouts.append((torch.uint8, (torch.uint8, shape.numel() // MXFP4_BLOCK)))
    layout = values.dtype, None if scales is None else (scales.dtype, *scales.shape)
    if layout not in layouts or values.ndim != len(shape) or matrix.shape != shape:
        raise CheckpointError(_WRONG_FILES)
    return matrix


def load_buffers(model: WrappedModel, manifest: Manifest, store: BlobStore) -> None:
    """Load the values that are not learnt by gradients. Raises CheckpointError if they do not fit the model."""
    buffers = dict(model.named_buffers())
    for name, tensor in stored_tensors(store, manifest.initial_state.files[0]).items():
        if name not in buffers or tensor.shape != buffers[name].shape:
            raise CheckpointError(_WRONG_FILES)
        buffers[name].copy_(tensor)


def other_parts(manifest: Manifest, store: BlobStore) -> dict[str, Tensor]:
    """The tensors outside the text part of a wrapped model, such as those of a vision part. See `stored_tensors`."""
    return stored_tensors(store, manifest.initial_state.files[-1])


def stored_tensors(store: BlobStore, file: str) -> dict[str, Tensor]:
    """The tensors in a blob, as views of its file. They must not be changed.

    Raises:
        BlobDamagedError: the blob is missing or damaged.
        CheckpointError: it is no safetensors file.
    """
    return decode_tensors(map_file(store.checked_path(BlobId(file))))


_finite_files: set[BlobId] = set()
"""A bootstrap node loads the model for every checkpoint, and reading 100 GB takes minutes."""


def note_finite(file: BlobId) -> None:
    """Spare this process a second scan of a file that it has just converted. `Conversion.chunks` has checked its weights."""
    _finite_files.add(file)


def _check_finite(file: BlobId, tensors: Mapping[str, Tensor]) -> None:
    if file in _finite_files:
        return
    for name, tensor in tensors.items():
        if tensor.numel() and not all(map(math.isfinite, torch.aminmax(tensor))):  # `isfinite` would need memory
            raise CheckpointError(f"the run's initial weight {name!a:.100} is not finite; tell the organiser")
        release_pages(tensor)
    _finite_files.add(file)

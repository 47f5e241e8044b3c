"""`llm-node init --weights`: makes the manifest of a run for a custom model, from a file of its initial weights."""

from pathlib import Path
from typing import Any

from pydantic import ValidationError
from torch import Tensor

from bootstrap.creation.defaults import snapshot_interval_s, with_pace
from bootstrap.creation.new_run import setting_error, take_section
from bootstrap.creation.run_request import RunRequest
from model.formats.weights import decode_metadata, decode_tensors, encode_weights
from node.learners.script.shared_memory import FROZEN_KEY
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec, Manifest, SyncSpec
from protocol.run.sizes import max_snapshot_bytes


def make_custom_run(request: RunRequest, weights: Path, store: BlobStore, *, unit: str, has_loss: bool) -> Manifest:
    """Store the weights; returns the manifest, which is not signed yet. The request's model and data are not used.

    Raises:
        UserError: the file is unusable, or a setting is wrong.
    """
    if request.length.epochs:
        raise UserError("--epochs needs the size of the data, which only the scripts know; use --samples or --days")
    overrides: dict[str, Any] = dict(request.overrides or {})
    sync = take_section(overrides, "sync")
    if overrides:
        raise UserError(f"--set cannot change {next(iter(overrides))!r} for a custom model; choose a field of sync")
    tensors, metadata = _read_float_tensors(weights)
    data = encode_weights(tensors, metadata={key: text for key, text in metadata.items() if key == FROZEN_KEY})
    try:
        custom = CustomSpec(num_values=sum(tensor.numel() for tensor in tensors.values()), unit=unit, has_loss=has_loss)
        draft = CustomManifest(
            kind="custom",
            name=request.name,
            organiser=request.organiser,
            is_open=request.is_open,
            custom=custom,
            sync=SyncSpec(**sync),
            initial_state=InitialStateSpec(files=[str(store.put(data))]),
        )
    except ValidationError as error:
        raise setting_error(error) from None
    if len(data) > max_snapshot_bytes(draft):
        raise UserError(f"{weights} has too many tensors ({len(tensors):,}); merge some, or give them shorter names")
    draft = draft.model_copy(update={"sync": SyncSpec(**{"snapshot_interval_s": snapshot_interval_s(draft), **sync})})
    return with_pace(request.length.apply_to(draft), fixed=request.overrides or {})


def _read_float_tensors(path: Path) -> tuple[dict[str, Tensor], dict[str, str]]:
    """In fp32, and the file's metadata. Other tensors, such as BatchNorm's counters, cannot be averaged."""
    try:
        tensors = decode_tensors(data := path.read_bytes())
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; name a safetensors file") from None
    except CheckpointError:
        raise UserError(
            f"{path} is not a safetensors file, or is cut off; write it with safetensors.torch.save_file"
        ) from None
    floats = {name: tensor.float() for name, tensor in tensors.items() if tensor.is_floating_point() and tensor.numel()}
    if not floats:
        raise UserError(f"{path} has no float tensors; save the model's weights in it")
    for name, tensor in floats.items():
        if not bool(tensor.isfinite().all()):
            raise UserError(f"{name} in {path} has values that are not finite; leave it out if it is a constant mask")
    return floats, decode_metadata(data)

"""LoRA adapters in the format of `peft`: writes those of a run, and reads a folder of them to train them further.

The file of weights has the `base_digest` of the weights on which the adapters were trained. Adapters of other programs
lack it.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self

import torch
from pydantic import BaseModel, Field, ValidationError
from torch import Tensor, nn

from model.architectures.layers.adapters import SCALE
from model.architectures.layers.token_rows import TokenRows
from model.architectures.lora import AdaptedLinear
from model.formats.huggingface import read_json
from model.formats.merged_weights import MergedWeight, write_safetensors
from model.formats.model_folder import ADAPTER_SETTINGS, ADAPTER_WEIGHTS
from model.formats.pretrained_files import json_file
from model.formats.weights import decode_metadata, decode_tensors
from model.hardware.mapped_memory import map_file
from protocol.errors import CheckpointError, DataError
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import Dtype

_PREFIX = "base_model.model."
_ROWS = ".token_adapter.trainable_tokens_delta"
"""In spite of its name, this tensor has the whole rows."""
_DIGEST_KEY = "llm_node_base_digest"
_BITS_KEY = "llm_node_base_bits"
_MERGE = "merge them into their base with peft's merge_and_unload, and train that model"


class AdapterBase(NamedTuple):
    """The model on which adapters were trained.

    Attributes:
        name: its name on the Hub, or its folder.
        revision: its commit on the Hub. Like the next two, it is empty or 0 if it is unknown.
        digest: see `base_digest`.
        bits: of its frozen weights, 4 or 16.
    """

    name: str
    revision: str = ""
    digest: str = ""
    bits: int = 0


def export_adapters(
    folder: Path,
    layers: Mapping[str, nn.Module],
    *,
    base: AdapterBase,
    files: Mapping[str, bytes],
    dtype: Dtype = "float32",
    is_transposed: bool = False,
) -> None:
    """Write the adapters into an empty folder, which `peft` can load on top of the pretrained model.

    Args:
        layers: the modules that have a weight, by their names in that model.
        files: further files, such as those of the tokenizer.
        is_transposed: whether the pretrained model stores its matrices as [inputs, outputs], as GPT-2 does.

    Raises:
        OSError: the folder cannot be written.
    """
    adapters = {name: layer for name, layer in layers.items() if isinstance(layer, AdaptedLinear)}
    weights: dict[str, Tensor] = {}
    for name, layer in adapters.items():
        weights |= {_matrix_key(name, "A"): layer.lora_A, _matrix_key(name, "B"): layer.lora_B}
    rank = len(next(iter(adapters.values())).lora_A)
    settings: dict[str, Any] = {
        "peft_type": "LORA",
        "base_model_name_or_path": base.name,
        "revision": base.revision or None,
        "task_type": "CAUSAL_LM",
        "r": rank,
        "lora_alpha": SCALE * rank,
        "fan_in_fan_out": is_transposed,
        "target_modules": [*adapters],  # whole names, since a vision part may have layers of the same last name
    }
    for name, rows in _token_rows(layers).items():
        weights[_PREFIX + name + _ROWS] = rows.added_to(layers[name].get_parameter("weight")).values
        settings.setdefault("trainable_token_indices", {})[name] = rows.ids
    tensors = {key: MergedWeight(weights[key]).convert(key, dtype) for key in sorted(weights)}
    metadata = {_DIGEST_KEY: base.digest, _BITS_KEY: str(base.bits)}
    write_safetensors(folder / ADAPTER_WEIGHTS, tensors, metadata=metadata)
    for name, data in {**files, ADAPTER_SETTINGS: json_file(settings)}.items():
        (folder / name).write_bytes(data)


def _matrix_key(layer: str, letter: str) -> str:
    return f"{_PREFIX}{layer}.lora_{letter}.weight"


def _token_rows(layers: Mapping[str, nn.Module]) -> dict[str, TokenRows]:
    found = {name: getattr(layer, "lora_rows", None) for name, layer in layers.items()}
    return {name: rows for name, rows in found.items() if isinstance(rows, TokenRows)}


class _AdapterSettings(BaseModel):
    """The part of adapter_config.json that affects the result. Variants of LoRA that we do not compute must be off."""

    peft_type: Literal["LORA"]
    base_model_name_or_path: str = Field(min_length=1)
    revision: str | None = None
    r: int = Field(ge=1, le=1024)
    lora_alpha: float = Field(default=8.0, allow_inf_nan=False)
    use_rslora: bool = False
    trainable_token_indices: list[int] | dict[str, list[int]] | None = None
    init_lora_weights: bool | Literal["gaussian", "eva", "orthogonal"] = True
    """The other initialisations change the base."""
    use_dora: Literal[False] = False
    rank_pattern: dict[str, int] | None = Field(default=None, max_length=0)
    alpha_pattern: dict[str, float] | None = Field(default=None, max_length=0)
    layer_replication: None = None
    alora_invocation_tokens: None = None


@dataclass(frozen=True, slots=True)
class AdapterFolder:
    """The adapters in a folder. Its tensors are views of the file."""

    path: Path
    base: AdapterBase
    settings: _AdapterSettings
    tensors: Mapping[str, Tensor]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Raises DataError if the files are missing or damaged, or are of a variant of LoRA."""
        try:
            settings = _AdapterSettings.model_validate(read_json(path / ADAPTER_SETTINGS))
        except ValidationError as error:
            name = escaped("".join(map(str, error.errors()[0]["loc"][:1])), 40)
            raise DataError(f"{path} has adapters whose setting {name} is missing or not supported; {_MERGE}") from None
        try:
            data = map_file(path / ADAPTER_WEIGHTS)
            tensors = decode_tensors(data)
        except OSError, CheckpointError:
            raise DataError(f"{path / ADAPTER_WEIGHTS} is missing or damaged; save the adapters again") from None
        metadata = decode_metadata(data)
        bits = {"4": 4, "16": 16}.get(metadata.get(_BITS_KEY, ""), 0)
        base = AdapterBase(
            settings.base_model_name_or_path, settings.revision or "", metadata.get(_DIGEST_KEY, ""), bits
        )
        return cls(path, base, settings, tensors)

    @property
    def token_ids(self) -> set[int]:
        """The tokens that have trained rows."""
        indices = self.settings.trainable_token_indices or []
        return {token for ids in indices.values() for token in ids} if isinstance(indices, dict) else {*indices}

    def load_into(self, layers: Mapping[str, nn.Module]) -> None:
        """Replace the adapters of a model by ones that compute the same as these. Layers that the file lacks, and ranks
        above its own, keep their values. See `export_adapters` for `layers`.

        Raises:
            DataError: the tensors do not fit the model.
        """
        unused = dict(self.tensors)
        rank = self.settings.r
        factor = self.settings.lora_alpha / (math.sqrt(rank) if self.settings.use_rslora else rank) / SCALE
        for name, layer in layers.items():
            if isinstance(layer, AdaptedLinear) and _matrix_key(name, "A") in unused:
                first = self._take(unused, _matrix_key(name, "A"), (rank, layer.in_features))
                second = self._take(unused, _matrix_key(name, "B"), (layer.out_features, rank))
                _replace(layer, "lora_A", torch.cat([first, layer.lora_A[rank:]]))
                _replace(layer, "lora_B", torch.cat([factor * second, layer.lora_B[:, rank:]], dim=1))
        for name, rows in _token_rows(layers).items():
            if (key := _PREFIX + name + _ROWS) in unused:
                ids = self._token_ids_of(name)
                values = self._take(unused, key, (len(ids), rows.delta.shape[1]))
                delta = rows.delta.detach().clone()
                delta[[*map(rows.ids.index, ids)]] = values - layers[name].get_parameter("weight")[ids].float()
                _replace(rows, "delta", delta)
        if unused:
            raise DataError(
                f"{self.path} has a tensor that is no adapter of this model ({escaped(min(unused), 100)}); {_MERGE}"
            )

    def _token_ids_of(self, layer: str) -> list[int]:
        indices = self.settings.trainable_token_indices or []
        return (
            next((ids for name, ids in indices.items() if layer.endswith(name)), [])
            if isinstance(indices, dict)
            else indices
        )

    def _take(self, tensors: dict[str, Tensor], key: str, shape: tuple[int, int]) -> Tensor:
        tensor = tensors.pop(key, None)
        if tensor is None or tensor.shape != shape or not tensor.float().isfinite().all():
            raise DataError(
                f"{key} in {self.path} is missing, not finite, or does not fit {escaped(self.base.name)}; check "
                f"base_model_name_or_path in its {ADAPTER_SETTINGS}"
            )
        return tensor.float()


def _replace(module: nn.Module, name: str, values: Tensor) -> None:
    """The old parameter may be a view of a file, or belong to another model too."""
    module.load_state_dict({name: values.detach()}, strict=False, assign=True)

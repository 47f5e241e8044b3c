"""Reads a pretrained model of another family.

`transformers` knows how the names and shapes in published files map to those of its classes, for instance how experts are merged.
`from_pretrained` would hold the whole model in memory, so its rules are applied here to one layer at a time.

The weights are stored in this order: one file with the buffers of the text part, one with its parameters outside the layers, one
per layer, and one with everything else, such as a vision part. That one is only needed for exports.
"""

import contextlib
import copy
import functools
import json
import math
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import ValidationError

from model.architectures.lora import quantizable_weights
from model.architectures.wrapped.network import (
    Network,
    build_network,
    empty_model,
    has_causal_class,
    layers_of,
    model_class,
    name_of,
    parse_config,
    quiet_and_offline,
    tied_names,
)
from model.architectures.wrapped.safe_settings import allowed_settings
from model.architectures.wrapped.trial import (
    check_supported,
    installed_version,
    newer_version_remedy,
    run_trial,
    try_config,
)
from model.architectures.wrapped.wrapped_model import PREFIX, WrappedModel
from model.formats.conversion import Conversion, PlannedFile, StoredTensor
from model.formats.huggingface import read_json
from model.formats.pretrained_tensors import PretrainedWeight
from model.formats.weights import Buffer, encode_chunks
from protocol.errors import DataError, OutOfMemoryError, first_problem, is_out_of_memory, one_line
from protocol.run.manifest import MAX_WEIGHT_FILES, TransformersSpec


def read_spec(folder: Path) -> TransformersSpec:
    """Describe the text part of the model in a folder.

    Raises:
        DataError: `transformers` does not know the model, or the model cannot be trained.
    """
    check_supported(version := installed_version())
    from transformers import CONFIG_MAPPING

    document = read_json(folder / "config.json")
    family = document.get("model_type")
    if not isinstance(family, str) or family not in CONFIG_MAPPING:
        remedy = newer_version_remedy()
        if "auto_map" in document:
            remedy = "it comes with code of its own, which llm-node never runs, so use another model"
        raise DataError(f"{folder} has a model of type {family}, which transformers {version} does not know; {remedy}")
    try:
        settings = try_config(json.dumps(document))
        shape: dict[str, Any] = run_trial(settings).shape
        return TransformersSpec(version=version, settings=settings, **shape)
    except DataError as error:
        raise DataError(f"{folder} cannot be trained, because {error}; use another model") from None
    except ValidationError as error:
        raise DataError(f"{first_problem(error, f'{folder}/config.json', remedy='')}; use another model") from None


def names_in_whole(text: Any, whole: Any) -> dict[str, str]:
    """For each name in the `state_dict` of a text part, its name in the model with all parts."""
    if text.state_dict().keys() == whole.state_dict().keys():
        return {name: name for name in text.state_dict()}
    inner = whole.get_decoder()
    parts = [
        (text.get_output_embeddings(), whole.get_output_embeddings()),
        (text.get_decoder(), inner.get_decoder() if hasattr(inner, "lm_head") else inner),
    ]
    return {
        f"{name_of(own, text)}.{name}": f"{name_of(other, whole)}.{name}"
        for own, other in parts
        for name in own.state_dict()
    }


def plan_wrapped(
    conversion: Conversion, spec: TransformersSpec, *, config: dict[str, Any], plain_layers: Collection[str]
) -> list[PlannedFile]:
    """The files of a run that continues from a wrapped model. Raises DataError if the weights do not fit it.

    Args:
        config: the config.json of the whole model. It must have passed `try_config`, unless this process has limits.
        plain_layers: see `Findings`.
    """
    with _transformers_errors(conversion.tensors.model):
        settings = json.loads(spec.settings)
        network = build_network(settings, plain_layers=plain_layers)
        whole = empty_model(parse_config(allowed_settings(config).kept))
        names = names_in_whole(empty_model(parse_config(settings)), whole)
        return _WrappedPlan(conversion, network, whole=whole, names=names).files()


@contextlib.contextmanager
def _transformers_errors(model: str) -> Iterator[None]:
    try:
        with quiet_and_offline():
            yield
    except DataError:
        raise
    except Exception as error:  # errors of transformers and torch
        if is_out_of_memory(error):
            raise OutOfMemoryError(f"converting {model} needs too much memory; close other programs") from None
        raise DataError(
            f"the weights in {model} cannot be read ({one_line(error)}); download the model again"
        ) from None


class _Origin(NamedTuple):
    """The pretrained weights from which a tensor is made, each with the pattern of `converter` that it matches. Without a
    converter, one weight is only renamed."""

    sources: dict[str, str | None]
    converter: Any


def _origins(whole: Any, pretrained: Collection[str]) -> dict[str, _Origin]:
    """The origin of each weight, by its name in `whole`. A converter with several results is listed under the first one."""
    from transformers import core_model_loading as loading
    from transformers.conversion_mapping import get_model_conversion_mapping

    rules = get_model_conversion_mapping(whole)
    renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
    converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
    by_pattern = {pattern: rule for rule in converters for pattern in rule.source_patterns}
    state = whole.state_dict()
    origins: dict[str, _Origin] = {}
    for name in sorted(pretrained, key=loading.dot_natural_key):  # expert 10 follows expert 9
        target, pattern = loading.rename_source_key(name, renamings, converters, whole.base_model_prefix, state)
        if target not in state:
            # transformers skips some tensors that other programs use, such as the layer for multi-token prediction.
            if not (name in state or name == target or _matches(name, whole._keys_to_ignore_on_load_unexpected)):
                continue
            target = name
            pattern = None
        origins.setdefault(target, _Origin({}, by_pattern[pattern] if pattern else None)).sources[name] = pattern
    return origins


def _matches(name: str, patterns: Collection[str] | None) -> bool:
    return any(re.search(pattern, name) for pattern in patterns or ())


def _is_quantizable(whole: Any, weight: str) -> bool:
    """Whether the user of an adapter can get this weight in 4 bits. The model card has code for the experts."""
    if whole.get_parameter(weight).ndim == 3:
        return True
    name = weight.removesuffix(".weight")
    is_plain = type(whole.get_submodule(name)).__name__ in ("Linear", "Conv1D")
    return is_plain and not name.endswith(tuple(whole._keep_in_fp32_modules or ()))


class _WrappedPlan:
    """A target is the name of a tensor in the whole model. `names` is the result of `names_in_whole`."""

    def __init__(self, conversion: Conversion, network: Network, *, whole: Any, names: Mapping[str, str]) -> None:
        self._conversion = conversion
        self._network = network
        self._whole = whole
        self._state = whole.state_dict()
        if lacking := [name for name in network.module.state_dict() if names.get(name) not in self._state]:
            raise DataError(
                f"{conversion.tensors.model}: the text part's {lacking[0]} is not in the whole model; use another model"
            )
        self._own_names = {target: name for name, target in names.items()}
        self._quantizable = {
            names[name] for name in quantizable_weights(network.module) if _is_quantizable(whole, names[name])
        }
        self._numbers = {names[name]: number for name, number in _file_numbers(network.module).items()}
        self._last = 1 + max(self._numbers.values())
        self._origins = _origins(whole, conversion.tensors.names)
        known = (origin.sources for target, origin in self._origins.items() if target in self._state)
        self._unknown = conversion.tensors.names.difference(*known)
        ties = {name: first for name, first in tied_names(whole).items() if name not in self._own_names}
        ties |= {names[name]: names[first] for name, first in tied_names(network.module).items()}
        self._copies: dict[str, str] = {}
        for target, first in ties.items():  # a file may have either name, or both
            if (origin := self._origins.pop(target, None)) and self._origins.setdefault(first, origin) is not origin:
                self._copies.update(zip(origin.sources, self._origins[first].sources, strict=True))
        optional = {target for target in self._state if _matches(target, whole._keys_to_ignore_on_load_missing)}
        self._needed = (self._state.keys() - ties.keys() - optional) | {*filter(self._numbers.get, self._numbers)}

    def files(self) -> list[PlannedFile]:
        files = []
        for number in range(self._last + 1):
            sizes = {
                name: self._conversion.stored_bytes(name, bits=self._bits(target))
                for target in self._in_file(number, self._origins)
                for name in self._origins[target].sources
            }
            ties = {name: first for name, first in self._copies.items() if first in sizes}
            files.append(PlannedFile([*sizes], functools.partial(self._build, number), sum(sizes.values()), ties))
        return files

    def _bits(self, target: str) -> int:
        sources = self._origins[target].sources if target in self._origins else ()
        return self._conversion.bits(sources, is_quantizable=target in self._quantizable)

    def _in_file(self, number: int, targets: Collection[str]) -> list[str]:
        return [target for target in targets if self._numbers.get(target, self._last) == number]

    def _build(self, number: int, weights: Mapping[str, PretrainedWeight]) -> dict[str, StoredTensor]:
        found: dict[str, PretrainedWeight] = {}
        # Merging needs twice the memory of its result, so the largest merge comes first.
        for target in sorted(self._in_file(number, self._origins), key=lambda name: -len(self._origins[name].sources)):
            found |= self._convert(target, weights)
        self._conversion.check_none_missing(self._in_file(number, self._needed - found.keys()), unknown=self._unknown)
        stored: dict[str, StoredTensor] = {}
        for target in self._in_file(number, found):
            stored |= self._to_stored(target, found[target])
        return stored

    def _convert(self, target: str, weights: Mapping[str, PretrainedWeight]) -> dict[str, PretrainedWeight]:
        origin = self._origins[target]
        if origin.converter is None:
            return {target: weights[next(iter(origin.sources))]}
        converter = copy.deepcopy(origin.converter)
        is_rounded = self._numbers.get(target) and self._state[target].ndim > 1 and self._bits(target) == 16
        in_precision = self._conversion.in_run_dtype if is_rounded else self._conversion.in_source_dtype
        with _transformers_errors(self._conversion.tensors.model):
            for name, pattern in origin.sources.items():
                converter.add_tensor(target, name, pattern, in_precision(weights[name]).whole)
            results = converter.convert(target, model=self._whole, config=self._whole.config)
            return {name: result[0] if isinstance(result, list) else result for name, result in results.items()}

    def _to_stored(self, target: str, weight: PretrainedWeight) -> dict[str, StoredTensor]:
        conversion = self._conversion
        if target not in self._numbers:
            conversion.check_shape(target, weight, self._state.get(target, weight))
            return {target: conversion.in_source_dtype(weight)._replace(must_be_finite=False)}
        name = self._own_names[target]
        owner, _, own_name = name.rpartition(".")
        layer = self._network.module.get_submodule(owner)
        if isinstance(weight, torch.Tensor):
            weight = weight.t() if name in self._network.transposed and weight.ndim == 2 else weight
        elif type(layer).__name__ == "Conv1D":  # bitsandbytes has transposed it, and we have not replaced it
            weight = conversion.in_run_dtype(weight).whole().T
        conversion.check_shape(target, weight, getattr(layer, own_name))
        if self._numbers[target] == 0 or (
            len(weight.shape) < 2 and conversion.in_source_dtype(weight).dtype == torch.float32
        ):
            return {PREFIX + name: conversion.in_source_dtype(weight)}
        return conversion.parameter(PREFIX + name, weight, bits=self._bits(target))


def _file_numbers(network: Any) -> dict[str, int]:
    """For each saved buffer and each parameter of a text part, the number of its file."""
    layers = layers_of(network)
    layers_per_file = math.ceil(len(layers) / (MAX_WEIGHT_FILES - 3))
    numbers = {
        weight: 2 + index // layers_per_file for index, layer in enumerate(layers) for weight in layer.parameters()
    }
    saved = network.state_dict()
    buffers = {name: 0 for name, _ in network.named_buffers() if name in saved}
    return buffers | {name: numbers.get(parameter, 1) for name, parameter in network.named_parameters()}


def random_files(spec: TransformersSpec, seed: int) -> Iterator[Iterator[Buffer]]:
    """The files of a run from scratch. Each family has its own way to draw weights, which is not the same on every
    machine. So the organiser draws them once. Raises DataError if `transformers` could not load the export."""
    model = WrappedModel(spec)
    with quiet_and_offline(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        config = parse_config(json.loads(spec.settings))
        if not has_causal_class(config):
            raise DataError(
                f"transformers cannot load a {spec.family} model without its vision part, which --from-scratch does not "
                "make; leave that out, or use a model for text"
            )
        state = model_class(config)._from_config(config, dtype=torch.bfloat16).state_dict()
    numbers = _file_numbers(model.network)
    for number in range(2 + max(numbers.values())):
        names = [name for name in numbers if numbers[name] == number]
        yield encode_chunks(
            {PREFIX + name: state[name].T if name in model.transposed else state[name] for name in names}
        )

"""Reads a published model of another family for `llm-node init`.

`transformers` loads the weights, since it knows how the names and shapes in old files map to those of its classes. They are
stored in this order: one file with the buffers of the text part, files with its parameters, and one file with everything
else, such as a vision part. That one is only needed for exports.
"""

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from pydantic import ValidationError
from torch import Tensor

from model.architectures.wrapped.network import (
    empty_model,
    model_class,
    name_of,
    parse_config,
    quiet_and_offline,
    text_config,
    tied_names,
)
from model.architectures.wrapped.safe_settings import without_code
from model.architectures.wrapped.trial import installed_version, run_trial, upgrade_command
from model.architectures.wrapped.wrapped_model import PREFIX, WrappedModel
from model.formats.huggingface import folder_for_transformers, open_weights, read_dtype, read_json
from model.formats.weights import encode_weights
from protocol.errors import DataError, first_problem, one_line
from protocol.run.manifest import MAX_WEIGHT_FILES, TransformersSpec

_FILE_BYTES = 256 << 20


def read_spec(folder: Path) -> TransformersSpec:
    """Describe the text part of the model in a folder. `stored_bytes` is an estimate.

    Raises:
        DataError: `transformers` is missing or does not know the model, or the model cannot be trained.
    """
    version = installed_version()
    from transformers import CONFIG_MAPPING

    document = read_json(folder / "config.json")
    family = document.get("model_type")
    if not isinstance(family, str) or family not in CONFIG_MAPPING:
        remedy = f"try a newer version: {upgrade_command(f'>{version}.99')}"
        if "auto_map" in document:
            remedy = "it comes with code of its own, which llm-node never runs, so use another model"
        raise DataError(f"{folder} has a model of type {family}, which transformers {version} does not know; {remedy}")
    try:
        settings = _text_settings(document)
        shape: dict[str, Any] = run_trial(settings).shape
        return TransformersSpec(version=version, settings=settings, stored_bytes=2 * shape["num_parameters"], **shape)
    except DataError as error:
        raise DataError(f"{folder} cannot be trained, because {error}; use another model") from None
    except ValidationError as error:
        raise DataError(f"{first_problem(error, f'{folder}/config.json', remedy='')}; use another model") from None


def _text_settings(document: Mapping[str, Any]) -> str:
    """All settings are written out, so that they do not depend on the defaults of a volunteer's version."""
    try:
        with quiet_and_offline():
            config = parse_config(document)
            text = text_config(config)
            settings = json.loads(text.to_json_string(use_diff=False))
            if text is not config:
                whole = empty_model(config)
                is_tied = whole.get_output_embeddings().weight is whole.get_input_embeddings().weight
                settings["tie_word_embeddings"] = is_tied  # only the setting of the whole model counts
    except DataError:
        raise
    except Exception as error:  # each family checks its settings in its own way
        raise DataError(f"its config.json is wrong ({one_line(error)})") from None
    if "rescale_every" in settings:  # in evaluation mode, RWKV would divide its weights in place
        settings["rescale_every"] = 0
    settings.pop("_name_or_path", None)  # it may be a private path
    return json.dumps(without_code(settings), sort_keys=True)


def names_in_whole(text: Any, whole: Any) -> dict[str, str]:
    """For each name in the `state_dict` of a text part, its name in the model with all parts."""
    if type(text) is type(whole):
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


def published_files(folder: Path, spec: TransformersSpec, *, in_16_bits: bool) -> Iterator[bytes]:
    """The files of a run that continues from the model in `folder`.

    Args:
        in_16_bits: round fp32 matrices to bf16, which halves the files.

    Raises:
        DataError: weights are missing or damaged.
    """
    model = WrappedModel(spec)
    in_files = open_weights(folder)
    with quiet_and_offline():
        whole, unused = _load(folder, parse_config(read_json(folder / "config.json")))
        names = names_in_whole(empty_model(parse_config(json.loads(spec.settings))), whole)
    state = whole.state_dict()
    if lacking := [name for name in model.network.state_dict() if names.get(name) not in state]:
        raise DataError(f"{folder}: the text part's {lacking[0]} is not in the whole model; use another model")
    own = {name: state.pop(name_in_whole) for name, name_in_whole in names.items()}
    for name, first in tied_names(model.network).items():
        if not torch.equal(own[name], own[first]):
            raise DataError(
                f"{folder} has a {name} of its own, but its config.json ties it to {first}; set tie_word_embeddings to "
                "false there"
            )
    # transformers skips some tensors that other programs use, such as the layer for multi-token prediction.
    ignored = [re.compile(pattern) for pattern in whole._keys_to_ignore_on_load_unexpected or ()]
    skipped = {name for name in in_files if name in unused or any(each.search(name) for each in ignored)}
    others = {name: in_files[name].get_tensor(name) for name in skipped - {*names.values()}} | state
    for name, tensor in own.items():
        if not bool(tensor.isfinite().all()):
            raise DataError(f"{folder}: {name} has values that are not finite; use another model")
    yield from _files(model, own, others, in_16_bits=in_16_bits)


def _load(folder: Path, config: Any) -> tuple[Any, set[str]]:
    """The whole model, and the names of the tensors in its files that it does not use."""
    dtype = getattr(torch, read_dtype(folder))  # config.json may name another one, which would round the weights
    try:
        with folder_for_transformers(folder, with_weights=True) as copy:
            whole, report = model_class(config).from_pretrained(
                copy, config=config, dtype=dtype, use_safetensors=True, local_files_only=True, output_loading_info=True
            )
    except Exception as error:  # errors of transformers, safetensors and torch
        raise DataError(
            f"the weights in {folder} cannot be read ({one_line(error)}); download the model again"
        ) from None
    if missing := sorted(report["missing_keys"]):  # transformers has given them random values
        raise DataError(f"{folder} has no weights for {missing[0]}; download the model again")
    return whole, set(report["unexpected_keys"])


def random_files(spec: TransformersSpec, seed: int) -> Iterator[bytes]:
    """The files of a run from scratch. Each family has its own way to draw weights, which is not the same on every
    machine. So the organiser draws them once."""
    model = WrappedModel(spec)
    with quiet_and_offline(), torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        config = parse_config(json.loads(spec.settings))
        state = model_class(config)._from_config(config, dtype=torch.bfloat16).state_dict()
    return _files(model, state, {}, in_16_bits=True)


def _files(
    model: WrappedModel, own: Mapping[str, Tensor], others: Mapping[str, Tensor], *, in_16_bits: bool
) -> Iterator[bytes]:
    yield encode_weights({PREFIX + name: own[name] for name, _ in model.network.named_buffers() if name in own})
    file_bytes = max(_FILE_BYTES, 4 * model.config.num_parameters / (MAX_WEIGHT_FILES - 3))
    weights: dict[str, Tensor] = {}
    for name, parameter in model.network.named_parameters():
        tensor = own[name].T if name in model.transposed else own[name]
        if tensor.shape != parameter.shape:
            raise DataError(f"{name} has another shape in the whole model than in its text part; use another model")
        is_rounded = in_16_bits and tensor.ndim > 1 and tensor.dtype == torch.float32
        weights[PREFIX + name] = tensor.bfloat16() if is_rounded else tensor
        if sum(each.nbytes for each in weights.values()) >= file_bytes:
            yield encode_weights(weights)
            weights = {}
    if weights:
        yield encode_weights(weights)
    yield encode_weights(others)

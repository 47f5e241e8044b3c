"""Writes the weights of a wrapped model with the names and shapes of its published files, which other programs expect.

`transformers` knows them, but its `save_pretrained` needs all weights in memory. So its conversion first runs on tensors without
values. Those that it only renames are written in chunks. The others, such as experts, are converted layer by layer.
"""

import contextlib
import functools
import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from model.architectures.language_model import LanguageModel
from model.architectures.wrapped.network import empty_model, parse_config, quiet_and_offline, text_settings
from model.architectures.wrapped.trial import try_config
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.conversion import Conversion
from model.formats.huggingface import OTHER_MODEL, local_sources
from model.formats.merged_weights import CPU, LazyTensor, MergedWeight, OnProgress, merged_weights, write_safetensors
from model.formats.pretrained_tensors import PretrainedTensors
from model.formats.wrapped_import import names_in_whole, plan_wrapped
from model.hardware.mapped_memory import release_pages
from protocol.errors import DataError, is_out_of_memory, one_line
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import Dtype


def export_weights(
    folder: Path,
    model: WrappedModel,
    *,
    settings: Mapping[str, Any],
    others: Mapping[str, Tensor],
    dtype: Dtype,
    on_progress: OnProgress | None = None,
    device: torch.device = CPU,
) -> None:
    """Write model.safetensors. Adapters are merged into the weights on `device`.

    Args:
        settings: the config.json of the whole model.
        others: the tensors outside the text part. They are written as they are.

    Raises:
        DataError: the settings cannot be used, or a weight is too large for float16.
        OSError: the folder cannot be written.
    """
    whole, names = _whole_model(model, settings)
    stored = {**others, **{names[name]: buffer for name, buffer in model.network.named_buffers() if name in names}}
    state = {name: LazyTensor(tensor.to("meta"), MergedWeight(tensor).chunks()) for name, tensor in stored.items()}
    for name, weight in merged_weights(model.network, device).items():
        tensor = weight.convert(name, dtype)
        stored.pop(names[name], None)
        if name in model.transposed:
            tensor = LazyTensor(tensor.meta.T, (lazy.whole().T for lazy in [tensor]))
        elif isinstance(weight.source, Tensor) and weight.source.dtype == tensor.meta.dtype:
            stored[names[name]] = weight.source.detach()
        state[names[name]] = tensor
    _check_tensors(whole, state)
    layers: dict[str, dict[str, LazyTensor]] = {}
    for name in sorted(state.keys() - set(whole._keys_to_ignore_on_save or ())):
        prefix = re.match(r".*?\.\d+\.", name)
        layers.setdefault(prefix[0] if prefix else "", {})[name] = state[name]
    pretrained = [item for layer in layers.values() for item in _in_original_layout(whole, layer, stored).items()]
    if len(dict(pretrained)) < len(pretrained):
        raise DataError("the model cannot be saved, because two of its tensors get the same name; tell the organiser")
    write_safetensors(folder / "model.safetensors", dict(pretrained), on_progress=on_progress)


def _check_tensors(whole: Any, state: Mapping[str, LazyTensor]) -> None:
    """`transformers` would allocate each weight that the file lacks, however large config.json makes it."""
    expected = dict(whole.named_parameters(remove_duplicate=False))
    present = {weight for name, weight in expected.items() if name in state and state[name].meta.shape == weight.shape}
    optional = whole._keys_to_ignore_on_load_missing or ()
    for name, weight in expected.items():
        if weight not in present and not any(re.search(pattern, name) for pattern in optional):
            raise DataError(OTHER_MODEL)
    if odd := next((name for name in state if not re.fullmatch(r"[\w.-]{0,256}", name)), None):
        raise DataError(f"the pretrained model has a tensor with the name {escaped(odd, 60)}; tell the organiser")


def _in_original_layout(
    whole: Any, layer: Mapping[str, LazyTensor], stored: Mapping[str, Tensor]
) -> dict[str, LazyTensor]:
    """The tensors of one layer with their published names and shapes.

    Args:
        stored: the values of those tensors that need no copy before their conversion.
    """
    planned = _revert_conversion(whole, {name: tensor.meta for name, tensor in layer.items()})
    results = set(planned.values())
    renamed = {tensor.meta: tensor for tensor in layer.values() if tensor.meta in results}
    changed = {name: tensor for name, tensor in layer.items() if tensor.meta not in results}

    @functools.cache
    def unwritten() -> dict[str, Tensor]:
        return _revert_conversion(
            whole, {name: stored[name] if name in stored else tensor.whole() for name, tensor in changed.items()}
        )

    def chunks(name: str) -> Iterator[Tensor]:
        # The writer keeps its last chunk. A view would keep this layer in memory while the next one is converted.
        yield from map(Tensor.clone, MergedWeight(unwritten().pop(name)).chunks())
        if not unwritten():
            for source in changed.keys() & stored.keys():
                release_pages(stored[source])

    return {name: renamed.pop(meta, LazyTensor(meta, chunks(name))) for name, meta in planned.items()}


def _revert_conversion(whole: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    from transformers.core_model_loading import revert_weight_conversion

    try:
        with quiet_and_offline():
            return dict(revert_weight_conversion(whole, tensors))
    except Exception as error:  # the names and shapes of the other parts may be wrong
        if is_out_of_memory(error):
            raise
        raise DataError(f"the model cannot be saved ({one_line(error)}); tell the organiser") from None


def read_weights(
    folder: Path, model: WrappedModel, *, settings: Mapping[str, Any]
) -> Iterator[dict[str, Tensor | LazyTensor]]:
    """Read the text part of an export as `init` reads a pretrained model, layer by layer, with the names of `model`.

    Tensors that need no conversion are views of the file. Raises DataError if the file does not fit the model.
    """
    tensors = PretrainedTensors(local_sources(folder), model=str(folder))
    check_config(model, settings)
    config = dict(settings)
    conversion = Conversion(tensors, is_frozen=False)
    for file in plan_wrapped(conversion, model.config, config=config, plain_layers=model.findings.plain_layers)[:-1]:
        with tensors.open(file.sources) as pretrained:
            built = {name: tensor.whole() for name, tensor in file.build(pretrained).items()}
            mapped = set(pretrained.values())
            yield {
                name: tensor if tensor in mapped else LazyTensor(tensor.to("meta"), [tensor])
                for name, tensor in built.items()
            }


def auto_class(settings: Mapping[str, Any]) -> str:
    """The class of `transformers` that loads the model with this config.json with all its parts, as its own card does."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES

    has_other_parts = (
        "text_config" in settings and str(settings.get("model_type")) in MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES
    )
    return "AutoModelForMultimodalLM" if has_other_parts else "AutoModelForCausalLM"


def published_layers(model: LanguageModel, settings: Mapping[str, Any]) -> dict[str, nn.Module]:
    """The modules of the text part that have a weight, by their names in the model that `transformers` loads.

    Args:
        settings: the config.json of a wrapped model with all its parts.
    """
    if not isinstance(model, WrappedModel):
        return {name: layer for name, layer in model.named_modules() if hasattr(layer, "weight")}
    names = _whole_model(model, settings)[1]
    modules = {f"{name}.weight": layer for name, layer in model.network.named_modules()}
    return {names[name].removesuffix(".weight"): layer for name, layer in modules.items() if name in names}


def check_config(model: WrappedModel, settings: Mapping[str, Any]) -> None:
    """Raise DataError unless this config.json passes the trial, and its text part has the settings of the manifest."""
    tried = json.loads(model.config.settings)
    if settings == tried:
        return
    try:
        found = json.loads(try_config(json.dumps(settings)))
    except DataError as error:
        raise DataError(f"the pretrained model cannot be built, because {error}; tell the organiser") from None
    # The organiser's version of transformers may write the same settings in another form.
    if found != tried and found != json.loads(text_settings(tried)):
        raise DataError(OTHER_MODEL)


def _whole_model(model: WrappedModel, settings: Mapping[str, Any]) -> tuple[Any, dict[str, str]]:
    """The model with all parts on the meta device, and `names_in_whole`."""
    check_config(model, settings)
    with quiet_and_offline():
        whole = text = empty_model(parse_config(json.loads(model.config.settings)))
        if settings.get("model_type") != model.config.family:
            whole = empty_model(parse_config(settings))
    with contextlib.suppress(AttributeError, StopIteration, ValueError):  # it has no decoder or no head
        names = names_in_whole(text, whole)
        own, in_whole = ({name: tensor.shape for name, tensor in part.state_dict().items()} for part in (text, whole))
        if all(in_whole.get(names.get(name)) == shape for name, shape in own.items()):
            return whole, names
    raise DataError(OTHER_MODEL)

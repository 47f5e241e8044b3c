"""Writes the weights of a wrapped model with the names and shapes of its published files, which other programs expect."""

import contextlib
import json
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from model.architectures.lora import MergedWeights
from model.architectures.wrapped.network import empty_model, parse_config, quiet_and_offline
from model.architectures.wrapped.trial import try_building
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.formats.weights import in_dtype
from model.formats.wrapped_import import names_in_whole
from protocol.errors import DataError, one_line
from protocol.run.manifest import Dtype


def export_weights(
    folder: Path, model: WrappedModel, *, settings: Mapping[str, Any], others: Mapping[str, Tensor], dtype: Dtype
) -> None:
    """Write the safetensors files. Adapters are merged into the weights.

    Args:
        settings: the config.json of the whole model.
        others: the tensors outside the text part. They are written as they are.

    Raises:
        DataError: the settings cannot be used, or a weight is too large for float16.
        OSError: the folder cannot be written.
    """
    from safetensors import SafetensorError

    whole, names = _whole_model(model, settings)
    state = {name: tensor.clone() for name, tensor in others.items()}  # they share the memory of one file
    state |= {names[name]: buffer for name, buffer in model.network.named_buffers() if name in names}
    for name, weight in MergedWeights(model.network).items():
        state[names[name]] = in_dtype(name, weight.T if name in model.transposed else weight, dtype).contiguous()
    with tempfile.TemporaryDirectory(dir=folder) as temporary, quiet_and_offline():
        whole.generation_config = type(whole.generation_config)()  # it is not kept, but would be checked
        try:
            whole.save_pretrained(temporary, state_dict=state)
        except SafetensorError as error:
            raise OSError(0, str(error)) from None
        except (OSError, MemoryError):
            raise
        except Exception as error:  # transformers converts the names and shapes of `others`, which may be wrong
            raise DataError(f"the model cannot be saved ({one_line(error)}); tell the organiser") from None
        for path in Path(temporary).glob("*.safetensors*"):
            shutil.copymode(Path(temporary, "config.json"), path)  # otherwise only this user could read it
            path.rename(folder / path.name)


def adapted_names(model: WrappedModel, settings: Mapping[str, Any]) -> dict[str, str]:
    """For each weight of `model.network`, its name in the model that `AutoModelForCausalLM` loads. If that cannot load the
    model, its name in the model with all parts."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    whole, names = _whole_model(model, settings)
    is_text_only = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(whole.config), None) is type(model.network)
    return {name: name for name in names} if is_text_only else names


def _whole_model(model: WrappedModel, settings: Mapping[str, Any]) -> tuple[Any, dict[str, str]]:
    """The model with all parts on the meta device, and `names_in_whole`."""
    with quiet_and_offline():
        whole = text = empty_model(parse_config(json.loads(model.config.settings)))
        if settings.get("model_type") != model.config.family:
            try:
                try_building(json.dumps(settings))
            except DataError as error:
                raise DataError(f"the published model cannot be built, because {error}; tell the organiser") from None
            whole = empty_model(parse_config(settings))
    with contextlib.suppress(AttributeError, StopIteration, ValueError):  # it has no decoder or no head
        names = names_in_whole(text, whole)
        own, in_whole = ({name: each.shape for name, each in part.state_dict().items()} for part in (text, whole))
        if all(in_whole.get(names.get(name)) == shape for name, shape in own.items()):
            return whole, names
    raise DataError("the run's config.json describes another model than the one that was trained; tell the organiser")

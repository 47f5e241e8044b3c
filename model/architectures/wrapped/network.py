"""Builds a model of `transformers` from its settings, without memory for its weights.

Only classes of the installed `transformers` are used, and they cannot reach the Hub meanwhile. Linear layers are replaced by
ours, which gives them int8 and adapters. The head is replaced by one that computes no logits, because those of a whole
sequence would be the largest array of a step.
"""

import contextlib
import contextvars
import inspect
import json
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from model.architectures.layers.linear import Linear
from model.architectures.wrapped.optional_kernels import PACKED_POSITIONS, choose_kernels_by_device, resets_states
from model.architectures.wrapped.safe_settings import allowed_settings
from model.architectures.wrapped.shared_keys import repeat_keys_where_needed
from model.architectures.wrapped.text_part import remove_other_parts, whole_config_class
from protocol.errors import DataError, is_out_of_memory, one_line

_ROUTERS = {"gate", "router", "shared_expert_gate"}
"""Names of the layers that choose experts. They are not replaced, since int8 or an adapter would change that choice."""
_VISION_AND_AUDIO = {"vision_config", "audio_config"}
_CACHE_NAMES = "cache", "past_key_values", "cache_params"
"""transformers has the first one since 5.27."""

_head_inputs = contextvars.ContextVar[list[Tensor]]("head_inputs")


class Head(nn.Module):
    """Has the weights of a model's head, but computes nothing. It records its input for `run_network`.

    Attributes:
        reply: what the model gets instead of logits, [V].
    """

    def __init__(self, head: nn.Linear) -> None:
        super().__init__()
        self.weight = head.weight
        self.bias = head.bias
        self.reply = torch.zeros(head.out_features, device="cpu")

    def forward(self, hidden: Tensor) -> Tensor:
        """Return `reply` as [1, 1, V]."""
        _head_inputs.get().append(hidden)
        self.reply = self.reply.to(hidden.device)
        return self.reply[None, None].clone()


class Network(NamedTuple):
    """A model of `transformers` with our linear layers and head.

    Attributes:
        transposed: the names of the matrices that `transformers` keeps as [in, out].
    """

    module: Any
    transposed: frozenset[str]


def run_network(module: Any, ids: Tensor, **options: Any) -> tuple[Tensor, Any]:
    """The input of the head [B, T, W] for `ids` [B, T], and the model's own output. Several threads may call this."""
    if "position_ids" in options and not options.get("use_cache") and getattr(module, "resets_states", False):
        options[PACKED_POSITIONS] = options["position_ids"]
    inputs: list[Tensor] = []
    token = _head_inputs.set(inputs)
    try:
        output = module(input_ids=ids, **{"use_cache": False} | options)
    finally:
        _head_inputs.reset(token)
    if len(inputs) != 1 or inputs[0].shape[:-1] != ids.shape:
        raise DataError("its logits do not come from one linear head")
    return inputs[0], output


@contextlib.contextmanager
def quiet_and_offline() -> Iterator[None]:
    """Inside the block, `transformers` can download nothing, and prints neither progress bars nor warnings."""
    from huggingface_hub import constants
    from transformers.utils import logging

    logging.set_verbosity_error()  # not undone, because models also log warnings in the forward pass
    logging.disable_progress_bar()
    was_offline = constants.HF_HUB_OFFLINE
    constants.HF_HUB_OFFLINE = True
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        constants.HF_HUB_OFFLINE = was_offline


def parse_config(settings: Mapping[str, Any]) -> Any:
    """The configuration object for the content of a config.json. Only allowed settings are used."""
    from transformers import CONFIG_MAPPING

    if "quantization_config" in json.dumps(settings):  # quantizers load code of other packages and of the Hub
        raise DataError("its weights are quantized")
    text = json.dumps(allowed_settings(settings).kept)
    # transformers writes infinity as {"__float__": "Infinity"}.
    document = json.loads(
        text, object_hook=lambda fields: float(fields["__float__"]) if "__float__" in fields else fields
    )
    if document["model_type"] == "mistral" and "layer_types" in document:  # as in `AutoConfig`
        document["model_type"] = "ministral"
    return CONFIG_MAPPING[document["model_type"]].from_dict(document)


def text_config(config: Any) -> Any:
    """The configuration of the part that reads and writes text."""
    text = getattr(config, "text_config", None) or config
    if getattr(config, "is_encoder_decoder", False) or not (has_causal_class(text) or whole_config_class(text)):
        raise DataError("transformers has no causal language model of this type")
    if _VISION_AND_AUDIO & text.sub_configs.keys():
        raise DataError("its text part cannot be separated from its vision or audio parts")
    return text


def text_settings(document: Mapping[str, Any]) -> str:
    """The settings of the text part in a config.json, as JSON. A model with other parts is built for this.

    All settings are written out, so that they do not depend on the defaults of a volunteer's version.
    """
    try:
        with quiet_and_offline():
            config = parse_config(allowed_settings(document).kept)
            text = text_config(config)
            settings = json.loads(text.to_json_string(use_diff=False))
            if text is not config:
                whole = empty_model(config)
                is_tied = whole.get_output_embeddings().weight is whole.get_input_embeddings().weight
                settings["tie_word_embeddings"] = is_tied  # only the setting of the whole model counts
            if "rescale_every" in settings:  # in evaluation mode, RWKV would divide its weights in place
                settings["rescale_every"] = 0
            settings.pop("_name_or_path", None)
            return json.dumps(allowed_settings(settings).kept, sort_keys=True)
    except Exception as error:  # each family checks its settings in its own way
        if isinstance(error, DataError) or is_out_of_memory(error):
            raise
        raise DataError(f"its config.json is wrong ({one_line(error)})") from None


def has_causal_class(text: Any) -> bool:
    """Whether `transformers` has a class for only the text part with this configuration."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    return type(text) in MODEL_FOR_CAUSAL_LM_MAPPING


def model_class(config: Any) -> Any:
    """The class that has all parts of a model with this configuration."""
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_MULTIMODAL_LM_MAPPING

    has_other_parts = text_config(config) is not config and type(config) in MODEL_FOR_MULTIMODAL_LM_MAPPING
    return (MODEL_FOR_MULTIMODAL_LM_MAPPING if has_other_parts else MODEL_FOR_CAUSAL_LM_MAPPING)[type(config)]


def empty_model(config: Any) -> Any:
    """The model of `transformers`, on the meta device. Only a text part without a causal class is changed."""
    if text_config(config) is config and not has_causal_class(config):
        is_tied = getattr(config, "tie_word_embeddings", False)
        whole = empty_model(whole_config_class(config)(text_config=config, tie_word_embeddings=is_tied))
        remove_other_parts(whole)
        return whole
    with torch.device("meta"):
        return model_class(config)._from_config(config, dtype=torch.float32)


def build_network(settings: Mapping[str, Any], *, plain_layers: Collection[str] = ()) -> Network:
    """The model for the settings of a text part. Its parameters are on the meta device, and its buffers in RAM.

    It stays in evaluation mode, so it has no dropout. Wrong settings can raise any error, and use any amount of memory.

    Args:
        plain_layers: the names of linear layers that must not be replaced.
    """
    with quiet_and_offline():
        config = parse_config(settings)
        if text_config(config) is not config:
            raise DataError("its settings are not those of a text part")
        module = empty_model(config).eval()
        for part in module.modules():
            for name, buffer in part.named_buffers(recurse=False):
                setattr(part, name, torch.zeros_like(buffer, device="cpu"))
            vars(part).pop("_is_hf_initialized", None)
        module.initialize_weights()  # this computes the buffers, as in `from_pretrained`
    module.resets_states = resets_states(choose_kernels_by_device(module))
    repeat_keys_where_needed()
    head = module.get_output_embeddings()
    if not isinstance(head, nn.Linear):
        raise DataError("it has no linear head")
    module.set_submodule(name_of(head, module), Head(head))
    for part in module.modules():
        if isinstance(part, nn.Embedding):
            part.register_forward_hook(_to_fp32)
    return Network(module, _replace_linear_layers(module, plain_layers))


def cache_in(output: Any) -> dict[str, Any]:
    """The options of `run_network` that continue the text of this output; empty if it has no cache."""
    return {name: value for name, value in output.items() if name in _CACHE_NAMES}  # `in output` finds old names too


def cache_option(module: Any) -> str:
    """The option of `run_network` that takes a cache. Raises DataError if there is none."""
    parameters = inspect.signature(module.forward).parameters
    if not (names := [name for name in _CACHE_NAMES if name in parameters]):
        raise DataError("it takes no cache")
    return names[0]


def left_padded(rows: Sequence[Sequence[int]]) -> Tensor:
    """The ids [B, T] of texts, with −1 before the shorter ones."""
    return pad_sequence([*map(torch.tensor, rows)], batch_first=True, padding_value=-1, padding_side="left")


def padding_options(is_token: Tensor, *, num_new: int) -> dict[str, Any]:
    """The options of `run_network` that generate from texts with padding on their left.

    Args:
        is_token: bool [B, S] for the cached tokens and the `num_new` new ones; false for padding.
    """
    positions = (is_token.cumsum(dim=1) - 1).clamp(min=0)
    return {"attention_mask": is_token.long(), "position_ids": positions[:, -num_new:], "use_cache": True}


def name_of(part: nn.Module, module: nn.Module) -> str:
    """The name of a part in the module that contains it."""
    return str(next(name for name, child in module.named_modules() if child is part))


def layers_of(module: nn.Module) -> list[nn.Module]:
    """The layers of the decoder: the list of modules that has the most parameters."""
    lists = [child for child in module.modules() if isinstance(child, nn.ModuleList)]
    if not lists:
        raise DataError("it has no list of layers")
    longest = max(lists, key=lambda layers: sum(parameter.numel() for parameter in layers.parameters()))
    return list(longest)


def tied_names(module: nn.Module) -> dict[str, str]:
    """A tied parameter has several names. This maps each of the later names to the first."""
    first = {parameter: name for name, parameter in module.named_parameters()}
    return {
        name: first[weight] for name, weight in module.named_parameters(remove_duplicate=False) if first[weight] != name
    }


def set_tensor(module: nn.Module, name: str, tensor: Tensor) -> None:
    """Replace a parameter or buffer."""
    owner, _, own_name = name.rpartition(".")
    setattr(module.get_submodule(owner), own_name, tensor)


def _to_fp32(embedding: nn.Module, inputs: object, output: object) -> object:
    return output.float() if isinstance(output, Tensor) else output  # frozen weights may have 16 bits


def _replace_linear_layers(module: nn.Module, plain_layers: Collection[str]) -> frozenset[str]:
    """Replace those in the layers of the decoder; returns the names of the weights that this transposes."""
    ties = tied_names(module)
    shared = {*ties, *ties.values()}
    names = {part: name for name, part in module.named_modules()}
    transposed = set()
    for owner in (part for layer in layers_of(module) for part in [*layer.modules()]):
        for own_name, old in [*owner.named_children()]:
            name = names.get(old, "")
            if not name or name in plain_layers or f"{name}.weight" in shared:
                continue
            if not _is_replaceable(old, name=name, owner=owner):
                continue
            num_out, num_in = old.get_parameter("weight").shape
            if not isinstance(old, nn.Linear):
                num_in, num_out = num_out, num_in
                transposed.add(f"{name}.weight")
            setattr(owner, own_name, Linear(num_in, num_out, bias=old.bias is not None, device="meta"))
    return frozenset(transposed)


def _is_replaceable(layer: nn.Module, *, name: str, owner: nn.Module) -> bool:
    is_linear = type(layer) is nn.Linear or type(layer).__name__ in ("Conv1D", "FalconLinear")
    # Mamba's GPU kernels, which no trial sees, read these weights without calling their layers.
    is_bypassed = "Mamba" in type(owner).__name__ and not name.endswith(".in_proj")
    return is_linear and not is_bypassed and not _ROUTERS.intersection(name.split("."))

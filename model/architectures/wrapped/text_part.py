"""The text part of a vision-language model for which `transformers` has no causal class, such as Qwen3-VL.

We build the whole model and remove its vision and audio parts. So the model's own forward pass still computes the
logits, which some families scale or cap.
"""

from typing import Any

from torch import nn


def whole_config_class(text: Any) -> Any:
    """The configuration class of the model that has a text part with this configuration; None if there is none."""
    from transformers import CONFIG_MAPPING, MODEL_FOR_MULTIMODAL_LM_MAPPING

    family = text.model_type.removesuffix("_text")
    if family == text.model_type or family not in CONFIG_MAPPING:
        return None
    whole = CONFIG_MAPPING[family]
    return whole if whole in MODEL_FOR_MULTIMODAL_LM_MAPPING and "text_config" in whole.sub_configs else None


def remove_other_parts(whole: Any) -> None:
    """Leave only the decoder and the head, with the names that they have in a causal class."""
    decoder = whole.get_decoder()
    decoder.register_forward_pre_hook(_without_other_inputs, with_kwargs=True)
    decoder.register_forward_hook(_with_other_outputs)
    head = whole.get_output_embeddings()
    for name, child in [*whole.named_children()]:
        if child is not head:
            delattr(whole, name)
    whole.model = decoder


def _without_other_inputs(decoder: nn.Module, arguments: Any, options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    return arguments, {name: value for name, value in options.items() if value is not None}


def _with_other_outputs(decoder: nn.Module, arguments: Any, output: Any) -> _DecoderOutput:
    return _DecoderOutput(output)


class _DecoderOutput:
    """The output of the decoder, with None for all fields that the other parts would add."""

    def __init__(self, output: Any) -> None:
        self._output = output

    def __getattr__(self, name: str) -> Any:
        return getattr(self._output, name, None)

    def __getitem__(self, key: int | str) -> Any:
        return self._output[key]

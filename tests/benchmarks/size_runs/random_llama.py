"""A bitsandbytes checkpoint in 4 bits with the shape of Llama 3 8B, and random weights."""

import json
import shutil
from pathlib import Path

import torch
from bitsandbytes.functional import quantize_4bit
from torch import Tensor
from transformers import BitsAndBytesConfig

from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.formats.huggingface_export import model_settings
from model.formats.weights import encode_chunks


def write_random_llama(folder: Path, *, tokenizer: Path) -> Path:
    """To save time, all layers have the same values, except in their norms. `tokenizer` is the folder of another model."""
    spec = PRESETS["8b"].model_copy(update={"family": "llama"})
    with torch.device("meta"):
        shapes = {name: tensor.shape for name, tensor in Transformer(spec).named_parameters()}
    torch.manual_seed(0)
    quantized = {shape: _quantized(shape) for shape in sorted({shapes[name] for name in shapes if "_proj" in name})}
    tensors: dict[str, Tensor] = {}
    for name, shape in shapes.items():
        if "_proj" in name:
            tensors |= {name + suffix: tensor for suffix, tensor in quantized[shape].items()}
        else:
            tensors[name] = torch.empty(shape).normal_(float(len(shape) == 1), 0.005).bfloat16()
    folder.mkdir()
    with (folder / "model.safetensors").open("wb") as file:
        file.writelines(encode_chunks(tensors, metadata={"format": "pt"}))
    in_4_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    (folder / "config.json").write_text(
        json.dumps(model_settings(spec, "bfloat16") | {"quantization_config": in_4_bits.to_dict()})
    )
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(tokenizer / name, folder)
    return folder


def _quantized(shape: torch.Size) -> dict[str, Tensor]:
    weight = (0.005 * torch.randn(shape)).bfloat16()
    packed, state = quantize_4bit(weight, blocksize=64, quant_type="nf4", compress_statistics=True)
    return {"": packed} | {f".{key}": tensor for key, tensor in state.as_dict(packed=True).items()}

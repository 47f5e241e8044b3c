"""Writes a row of table.py as the folder of a published model, with random weights.

transformers is imported inside the functions. At the top it would slow down every process that only collects tests.
"""

import json
from collections.abc import Iterable
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import tokenizers
import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file, save_file
from tokenizers import decoders, normalizers, pre_tokenizers, processors

from tests.families.table import ChatFormat, Family

_ENDINGS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SPACES = r"|\s*[\r\n]+|\s+(?!\S)|\s+"
_CAPITALS = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_SMALL = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
WORD_RULES = {
    "llama3": _ENDINGS + r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*" + _SPACES,
    "qwen": _ENDINGS + r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*" + _SPACES,
    "qwen3_5": _ENDINGS + r"|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*" + _SPACES,
    "o200k": rf"{_CAPITALS}*{_SMALL}+{_ENDINGS}?|{_CAPITALS}+{_SMALL}*{_ENDINGS}?"
    + r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*"
    + _SPACES,
}
"""As in the tokenizer.json of these models."""
_CHAT_SETTINGS = {"vocab_size": 1024, "max_position_embeddings": 2048}
_CHAT_WINDOW_TOKENS = 32
_HEAD_STD = 0.15
"""Adapters do not train the head, so it must be large enough for sharp answers."""


def published_template(name: str) -> str:
    """See `ChatFormat.template`."""
    if "/" in name:
        return str(json.loads(Path(hf_hub_download(name, "tokenizer_config.json")).read_text())["chat_template"])
    return name and distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja").read_text()


def random_model(config: Any, *, noise: float = 0.03) -> Any:
    """The model with all its parts. Its weights are exact in bf16, so that a run with adapters does not round them."""
    import transformers

    kind = (
        transformers.AutoModelForImageTextToText
        if hasattr(config, "text_config")
        else transformers.AutoModelForCausalLM
    )
    torch.manual_seed(0)
    model = kind.from_config(config)
    for tensor in model.state_dict().values():  # norms, biases and buffers must not all be equal
        tensor.copy_((tensor + noise * torch.randn_like(tensor)).bfloat16())
    return model.eval()


def family_tokenizer(chat: ChatFormat, texts: Iterable[str]) -> tokenizers.Tokenizer:
    """A small tokenizer with the family's kind and tokens. Like the real ones, it has a token for two line breaks."""
    is_gemma = chat.words == "gemma"
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE())
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=chat.words == "gpt2")
    if is_gemma:
        tokenizer.normalizer = normalizers.Replace(" ", "▁")
        tokenizer.pre_tokenizer = pre_tokenizers.Split(tokenizers.Regex(r"\n+|▁?[^▁\n]+"), "isolated")  # for training
        tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    else:
        rule = WORD_RULES.get(chat.words)
        words = [pre_tokenizers.Split(tokenizers.Regex(rule), "isolated")] if rule else []
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([*words, to_bytes])
        tokenizer.decoder = decoders.ByteLevel()
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=700 if is_gemma else 1000,
        special_tokens=chat.special.split(),
        initial_alphabet=[] if is_gemma else to_bytes.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator([*texts, *["\n\n"] * 100], trainer)
    if is_gemma:
        tokenizer.pre_tokenizer = pre_tokenizers.Split(" ", "merged_with_previous")
        document = json.loads(tokenizer.to_str())
        vocabulary = document["model"]["vocab"]
        vocabulary |= {f"<0x{byte:02X}>": len(vocabulary) + byte for byte in range(256)}
        document["model"]["byte_fallback"] = True
        tokenizer = tokenizers.Tokenizer.from_str(json.dumps(document))
    tokenizer.add_tokens(chat.plain.split())
    if chat.begin:
        begin = chat.begin, tokenizer.token_to_id(chat.begin)
        tokenizer.post_processor = processors.TemplateProcessing(single=f"{chat.begin} $A", special_tokens=[begin])
    return tokenizer


def publish_chat_model(folder: Path, family: Family, *, texts: Iterable[str]) -> Path:
    """Write the model in bf16, with its chat template and end tokens. Its tokenizer is trained on `texts`."""
    import transformers

    chat = family.chat
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=family_tokenizer(chat, []),
        chat_template=published_template(chat.template) or None,
        bos_token=chat.begin,
    )
    sample = [
        {"role": "user", "content": "Q"},
        {"role": "assistant", "content": "A", "thinking": "T", "reasoning_content": "T"},
    ]
    marks = (
        [tokenizer.apply_chat_template(sample, tokenize=False, enable_thinking=True, eos_token="")] * 100
        if chat.template
        else []
    )
    ends = chat.ends.split()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=family_tokenizer(chat, [*texts, *map(str, marks)]),
        chat_template=tokenizer.chat_template,
        bos_token=chat.begin,
        eos_token=ends[0],
        pad_token=chat.special.split()[0],
    )
    tokenizer.save_pretrained(folder)
    changes = _CHAT_SETTINGS | {"bos_token_id": tokenizer.bos_token_id, "eos_token_id": tokenizer.eos_token_id}
    larger = {"vocab_size_per_layer_input": _CHAT_SETTINGS["vocab_size"], "sliding_window": _CHAT_WINDOW_TOKENS}
    changes |= {name: size for name, size in larger.items() if name in family.text}
    model = random_model(transformers.AutoConfig.for_model(family.model_type, **family.settings(**changes)))
    model.get_output_embeddings().weight.data.normal_(std=_HEAD_STD)
    model.generation_config.eos_token_id = tokenizer.convert_tokens_to_ids(ends)
    model.bfloat16().save_pretrained(folder)
    weights = load_file(folder / "model.safetensors")
    weights = {name: weight.clone() for name, weight in (weights | family.unused_weights(weights)).items()}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    return folder


def to_mxfp4(folder: Path) -> Path:
    """Give a gpt-oss model random experts in the published format."""
    generator = torch.Generator().manual_seed(0)
    weights = {name: weight.clone() for name, weight in load_file(folder / "model.safetensors").items()}
    for name in [name for name in weights if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        num_experts, num_inputs, num_outputs = weights.pop(name).shape
        shape = num_experts, num_outputs, num_inputs // 32
        weights[f"{name}_blocks"] = torch.randint(256, (*shape, 16), dtype=torch.uint8, generator=generator)
        weights[f"{name}_scales"] = torch.randint(119, 122, shape, dtype=torch.uint8, generator=generator)
    save_file(
        {name: w.bfloat16().to(w.dtype) for name, w in weights.items()}, folder / "model.safetensors", {"format": "pt"}
    )
    config = json.loads((folder / "config.json").read_text()) | {"quantization_config": {"quant_method": "mxfp4"}}
    (folder / "config.json").write_text(json.dumps(config))
    return folder

"""Tiny Llamas for which tokenizer.json alone gives other tokens or templates than `transformers`."""

import json
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import tokenizers
from tokenizers import decoders, normalizers, pre_tokenizers, processors

from tests.model.formats.reference_models import published
from tests.model.shapes import TEXTS

DEFAULT = (
    "{% for message in messages %}\n<|im_start|>{{ message.role }}\n{{ message.content }}{{ eos_token }}\n{% endfor %}\n"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}\n"
)
TOOL_USE = (
    "\n  {% macro show(value) %}{{ value | tojson }}{% endmacro %}Tools: {{ show(tools) }}{{ pad_token }}\n"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}"
    "{% for call in message.tool_calls or [] %}{{ show(call.function) }}{% endfor %}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}\n"
)
NAMED = {"default": DEFAULT, "tool_use": TOOL_USE, "rag": "{{ documents | tojson }}{{ messages[0].content }}"}
TOOLS = [{"type": "function", "function": {"name": "weigh", "parameters": {"type": "object", "properties": {}}}}]
_PIECES = (
    *("0", "7", "42", "2024", "3.14", "1.", "٣", "²", " ", "  ", "    ", "\n", "\n\n", "\t", "\r\n", "\u00a0"),
    *("the", "The", "swarm", "bees", "isn't", "'LL", "_x", "(", "?!", "▁", "ÿ", "é", "e\u0301", "ß", "ﬁ"),
    *("漢字", "привет", "नमस्ते", "น้ำ", "مرحبا", "한글", "🙂", "❤\ufe0f", "<|", "|>"),
)
_TRAINING_TEXTS = *TEXTS, *["\n\n1. a\n    2. b"] * 200


def random_texts(markers: Iterable[str], *, num_texts: int = 200) -> list[str]:
    """Seeded texts with digits, white space, these markers, and other scripts. None begins with a marker."""
    source = random.Random(0)
    pieces = [*_PIECES, *sorted(markers)]
    return [source.choice(_PIECES) + "".join(source.choices(pieces, k=source.randrange(12))) for _ in range(num_texts)]


def _byte_level(special: list[str]) -> Any:
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(_TRAINING_TEXTS, vocab_size=390, special_tokens=special, show_progress=False)
    return tokenizers.Tokenizer.from_str(tokenizer.to_str())


def _llama_2(*, appended: str = "") -> Any:
    """Its normaliser also puts a space after each special token, which the class LlamaTokenizer does not."""
    trained = tokenizers.SentencePieceBPETokenizer()
    special = ["<unk>", "<s>", "</s>"]
    trained.train_from_iterator(TEXTS, vocab_size=130, special_tokens=special, show_progress=False)
    model = json.loads(trained.to_str())["model"]
    vocabulary = model["vocab"] | {f"<0x{byte:02X}>": len(model["vocab"]) + byte for byte in range(256)}
    merges = [*map(tuple, model["merges"])]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, merges, byte_fallback=True))
    tokenizer.add_special_tokens(special)
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    ids = [("<s>", 1), ("</s>", 2)]
    tokenizer.post_processor = processors.TemplateProcessing(single=f"<s> $A{appended}", special_tokens=ids)
    return tokenizer


def _tokenizer(kind: str) -> tuple[Any, dict[str, Any]]:
    """The tokenizer in tokenizer.json, and the content of tokenizer_config.json."""
    markers = ["<|endoftext|>", "<|im_end|>", "<|im_start|>"]
    chat = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": markers[1], "chat_template": DEFAULT}
    llama = {"tokenizer_class": "LlamaTokenizer", "legacy": False}  # the class names the special tokens
    match kind:
        case "token only in the settings":
            tokenizer = _byte_level(markers[:2])
            added = {tokenizer.get_vocab_size(): {"content": markers[2], "special": True, "normalized": False}}
            return tokenizer, chat | {"added_tokens_decoder": added}
        case "class of Llama 2":
            return _llama_2(), llama | {"chat_template": "{{ bos_token }}" + DEFAULT}
        case "class of GPT-2":  # as SmolLM2
            tokenizer = _byte_level(markers)
            tokenizer.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Digits(True), tokenizer.pre_tokenizer])
            return tokenizer, chat | {"tokenizer_class": "GPT2Tokenizer"}
        case "appended end token":
            return _llama_2(appended=" </s>"), llama | {"add_bos_token": True, "add_eos_token": True}
        case "named templates":
            named = [{"name": name, "template": template} for name, template in NAMED.items()]
            return _byte_level(markers), chat | {"chat_template": named, "pad_token": markers[0]}
    raise KeyError(kind)


def publish_odd(folder: Path, kind: str) -> Path:
    """Write a model with one of the tokenizers above."""
    published(folder, "llama")
    tokenizer, settings = _tokenizer(kind)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return folder


def their_tokenizer(folder: Path) -> Any:
    from transformers import AutoTokenizer  # slow

    return AutoTokenizer.from_pretrained(folder)

"""Models of real shapes with random weights, and conversations of real text. Speed does not depend on the weights.

python -m tests.benchmarks.gpu_runs.inputs SHAPE FOLDER TOKENIZER
"""

import json
import random
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any


def _shape(family: str, sizes: tuple[int, ...], *, is_tied: bool = False, **others: Any) -> dict[str, Any]:
    names = "vocab_size hidden_size intermediate_size num_hidden_layers num_attention_heads num_key_value_heads"
    common = {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 2, "max_position_embeddings": 8192}
    return {
        "model_type": family,
        "tie_word_embeddings": is_tied,
        **dict(zip(names.split(), sizes, strict=True)),
        **common,
        **others,
    }


_EXPERTS: dict[str, Any] = {
    "head_dim": 128,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 768,
    "norm_topk_prob": True,
}
_DELTA_NET: dict[str, Any] = {"head_dim": 256, "linear_num_key_heads": 16, "linear_num_value_heads": 16}
SHAPES = {
    "135m": _shape("llama", (49152, 576, 1536, 30, 9, 3), is_tied=True),  # SmolLM2
    "0.6b": _shape("qwen3", (151936, 1024, 3072, 28, 16, 8), is_tied=True, head_dim=128),
    "1.7b": _shape("llama", (49152, 2048, 8192, 24, 32, 32), is_tied=True),  # SmolLM2
    "8b": _shape("llama", (128256, 4096, 14336, 32, 32, 8)),  # Llama 3.1
    "experts": _shape("qwen3_moe", (151936, 2048, 6144, 8, 32, 4), **_EXPERTS),  # 8 of Qwen3-30B-A3B's 48 layers
    "qwen3.5": _shape("qwen3_5_text", (248320, 1024, 3584, 24, 8, 2), is_tied=True, **_DELTA_NET),  # 0.8B
}


def _short_lengths(draw: random.Random) -> tuple[int, int]:
    return min(200, 5 + int(draw.lognormvariate(3, 0.7))), min(450, 3 + int(draw.lognormvariate(4.3, 0.8)))


CHATS: dict[str, tuple[int, Callable[[random.Random], tuple[int, int]]]] = {
    "few": (300, _short_lengths),
    "short": (2600, _short_lengths),
    "long": (600, lambda draw: (draw.randrange(350, 500), draw.randrange(50, 120))),
    "longest": (200, lambda draw: (2800, 2800)),  # nearly 8,192 tokens
}
"""The number of conversations, and the words of a question and its answer. The short ones are spread like Alpaca's."""


def write_chats(kind: str, path: Path, *, novels: Path) -> None:
    """Write conversations whose messages are passages of the novels."""
    words = " ".join(file.read_text(errors="replace") for file in sorted(novels.glob("*.txt"))).split()
    count, lengths = CHATS[kind]
    draw = random.Random(0)
    lines = []
    for _ in range(count):
        asked, answered = lengths(draw)
        middle = draw.randrange(asked, len(words) - answered)
        texts = {"user": words[middle - asked : middle], "assistant": words[middle : middle + answered]}
        lines.append(
            json.dumps({"messages": [{"role": role, "content": " ".join(text)} for role, text in texts.items()]})
        )
    path.write_text("\n".join(lines))


def _write_model(shape: str, folder: str, tokenizer: str) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**SHAPES[shape]), dtype=torch.bfloat16)
    model.save_pretrained(folder, max_shard_size="4GB")
    AutoTokenizer.from_pretrained(tokenizer).save_pretrained(folder)


if __name__ == "__main__":
    import kernels  # noqa: F401  # keeps transformers from taking it for Hugging Face's package

    _write_model(*sys.argv[1:])

"""Measures an exported model with transformers.

The loss that `train` prints cannot be compared between runs, because the tokenizer, the sequence length and the
held-out set may depend on a run's length and on the commit.
"""

import json
import math
import random
from collections.abc import Sequence
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy

from tests.benchmarks.results import Figures

NUM_PASSAGES = 200
PASSAGE_CHARS = 400
"""This is usually well within the shortest context of a new model."""


def read_passages(folder: Path) -> list[str]:
    """A fixed sample of the .txt and .jsonl files in a folder."""
    texts = [path.read_text(errors="ignore") for path in sorted(folder.rglob("*.txt"))]
    for path in sorted(folder.rglob("*.jsonl")):
        texts += [json.loads(line).get("text", "") for line in path.read_bytes().splitlines() if line.strip()]
    passages = [text[at : at + PASSAGE_CHARS] for text in texts for at in range(0, len(text), PASSAGE_CHARS)]
    random.Random(0).shuffle(passages)
    return passages[:NUM_PASSAGES]


@torch.inference_mode()
def judge_text(folder: Path, *, passages: Sequence[str]) -> Figures:
    """`loss` is in bits per byte. Each passage follows a line break."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="sdpa")
    start, *encoded = AutoTokenizer.from_pretrained(folder)(["\n", *passages], add_special_tokens=False)["input_ids"]
    nats = 0.0
    for tokens in encoded:
        logits = model(torch.tensor([start + tokens[:-1]]), use_cache=False).logits[0, len(start) - 1 :]
        nats += float(cross_entropy(logits, torch.tensor(tokens), reduction="sum"))
    return {"loss": round(nats / math.log(2) / len("".join(passages).encode()), 4)}

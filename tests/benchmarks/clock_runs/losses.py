"""Measures an exported model with transformers.

The loss that `train` prints cannot be compared between runs, because the tokenizer, the sequence length and the
held-out set may depend on a run's length and on the commit.
"""

import json
import math
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn.functional import cross_entropy

from tests.benchmarks.clock_runs.packages import Example
from tests.benchmarks.results import Figures

NUM_PASSAGES = 200
PASSAGE_CHARS = 400
"""This is usually well within the shortest context of a new model."""
REQUESTS_PER_PASS = 16


class _Completion(NamedTuple):
    prompt: list[int]
    answer: list[int]


def read_passages(folder: Path) -> list[str]:
    """A fixed sample of the .txt and .jsonl files in a folder."""
    texts = [path.read_text(errors="ignore") for path in sorted(folder.rglob("*.txt"))]
    for path in sorted(folder.rglob("*.jsonl")):
        texts += [json.loads(line).get("text", "") for line in path.read_bytes().splitlines() if line.strip()]
    passages = [text[at : at + PASSAGE_CHARS] for text in texts for at in range(0, len(text), PASSAGE_CHARS)]
    random.Random(0).shuffle(passages)
    return passages[:NUM_PASSAGES]


def judge_text(folder: Path, *, passages: Sequence[str]) -> Figures:
    """`loss` is in bits per byte. Each passage follows a line break."""
    model, tokenizer = _load(folder)
    start, *encoded = tokenizer(["\n", *passages], add_special_tokens=False)["input_ids"]
    nats = sum(_score(model, [_Completion(start, tokens)])[0] for tokens in encoded)
    return {"loss": round(nats / math.log(2) / len("".join(passages).encode()), 4)}


def judge_answers(folder: Path, *, examples: Sequence[Example]) -> Figures:
    """`loss` is in nats per answer, with its end. An answer is correct if greedy decoding gives exactly its tokens."""
    model, tokenizer = _load(folder)
    completions = []
    for request, category in examples:
        messages = [{"role": "user", "content": request}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        encoded = tokenizer([prompt, category + tokenizer.eos_token], add_special_tokens=False)["input_ids"]
        completions.append(_Completion(*encoded))
    scores = [_score(model, completions[at:][:REQUESTS_PER_PASS]) for at in range(0, len(examples), REQUESTS_PER_PASS)]
    return {
        "loss": round(sum(nats for nats, _ in scores) / len(examples), 4),
        "right_answers": sum(num_correct for _, num_correct in scores),
        "requests": len(examples),
    }


def _load(folder: Path) -> tuple[Any, Any]:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="sdpa")
    return model, AutoTokenizer.from_pretrained(folder)


def _score(model: Any, completions: Sequence[_Completion]) -> tuple[float, int]:
    """The total loss of the answers, and the number of right ones.

    They are packed into one sequence, which has the common prefix of their prompts only once.
    """
    tokens: list[int] = []
    for column in zip(*(completion.prompt[:-1] for completion in completions), strict=False):
        if len(set(column)) > 1:
            break
        tokens.append(column[0])
    num_shared = len(tokens)
    positions = [*range(num_shared)]
    owners = [0] * num_shared
    scored: list[int] = []
    for number, (prompt, answer) in enumerate(completions, 1):
        own = (prompt + answer)[num_shared:-1]
        tokens += own
        positions += range(num_shared, num_shared + len(own))
        owners += [number] * len(own)
        scored += range(len(tokens) - len(answer), len(tokens))
    owner = torch.tensor(owners)
    with torch.inference_mode():
        logits = model(
            torch.tensor([tokens]),
            attention_mask=((owner[:, None] == owner) | (owner == 0)).tril()[None, None],
            position_ids=torch.tensor([positions]),
            logits_to_keep=torch.tensor(scored),
            use_cache=False,
        ).logits[0]
    targets = torch.tensor([token for completion in completions for token in completion.answer])
    wrong = set(owner[scored][logits.argmax(-1) != targets].tolist())
    return float(cross_entropy(logits, targets, reduction="sum")), len(completions) - len(wrong)

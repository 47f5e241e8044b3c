"""Judges an exported model with transformers: `python -m tests.benchmarks.finetune_runs.judge MODEL TASK`.

An answer is correct if each of its tokens is the likeliest one, which is what greedy decoding gives. The loss is the mean over the
tokens of all answers. The last line is a JSON object.
"""

import json
import sys
import timeit
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.benchmarks.finetune_runs.tasks import read_examples

_BATCH_SIZE = 16


class Encoded(NamedTuple):
    """The tokens of one example. The answer includes its end token."""

    prompt: list[int]
    answer: list[int]

    def size(self) -> int:
        return len(self.prompt) + len(self.answer)


def encode(tokenizer: Any, task: Path, split: str) -> list[Encoded]:
    found = []
    for prompt, answer in read_examples(task, split):
        chat = [{"role": "user", "content": prompt}]
        rendered = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        ids = tokenizer([rendered, answer], add_special_tokens=False)["input_ids"]
        found.append(Encoded(ids[0], [*ids[1], tokenizer.eos_token_id]))
    return found


def fastest_dtype() -> torch.dtype:
    """fp32 or bf16, whichever multiplies faster on this CPU."""

    def seconds(dtype: torch.dtype) -> float:
        inputs, weight = torch.ones(160, 1024, dtype=dtype), torch.ones(1024, 1024, dtype=dtype)
        return min(timeit.repeat(lambda: inputs @ weight.T, number=1, repeat=5))

    return min(torch.float32, torch.bfloat16, key=seconds)


def answer_logits(model: Any, batch: Sequence[Encoded]) -> tuple[Tensor, Tensor]:
    """The fp32 logits [N, V] for the N tokens of all answers, and those tokens. No other logits are computed."""
    ids = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in batch], batch_first=True)
    marks = [torch.arange(example.size()) >= len(example.prompt) for example in batch]
    is_answer = pad_sequence(marks, batch_first=True)[:, 1:]
    hidden = model.model(ids[:, :-1], use_cache=False).last_hidden_state
    logits = model.lm_head(hidden[is_answer]).float() / getattr(model.config, "logits_scaling", 1)
    return logits, ids[:, 1:][is_answer]


@torch.no_grad()
def judge(folder: str, task: Path) -> dict[str, float]:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=fastest_dtype())
    examples = sorted(encode(AutoTokenizer.from_pretrained(folder), task, "test"), key=Encoded.size)
    num_correct = 0
    losses = []
    for start in range(0, len(examples), _BATCH_SIZE):
        batch = examples[start : start + _BATCH_SIZE]
        logits, targets = answer_logits(model, batch)
        losses.append(torch.nn.functional.cross_entropy(logits, targets, reduction="none"))
        answers = torch.split(logits.argmax(dim=-1) == targets, [len(example.answer) for example in batch])
        num_correct += sum(bool(is_right.all()) for is_right in answers)
    return {"accuracy": round(num_correct / len(examples), 3), "loss": round(float(torch.cat(losses).mean()), 4)}


if __name__ == "__main__":
    print(json.dumps(judge(sys.argv[1], Path(sys.argv[2]))))

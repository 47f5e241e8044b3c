"""The work of `chat` and `evaluate` in a plain script of transformers, with the merged export of the same model.

python -m tests.benchmarks.inference_runs.rival chat MODEL DTYPE MAX_TOKENS MESSAGE
python -m tests.benchmarks.inference_runs.rival evaluate MODEL TASK [FURTHER_QUESTION …]
"""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.benchmarks.finetune_runs.judge import Encoded, answer_logits, encode, fastest_dtype

_BATCH_SIZE = 16
_ANSWER_TOKENS = 32


@dataclass
class _TokenPrinter:
    """Prints each token at once. `TextStreamer` waits for the end of a word."""

    tokenizer: Any

    def put(self, value: torch.Tensor) -> None:
        if value.ndim == 1:  # the prompt has two dimensions
            print(self.tokenizer.decode(value, skip_special_tokens=True), end="", flush=True)

    def end(self) -> None:
        print(flush=True)


def _prompts(tokenizer: Any, messages: list[str]) -> Any:
    chats = [[{"role": "user", "content": message}] for message in messages]
    return tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")


def chat(folder: str, dtype: str, max_tokens: str, message: str) -> None:
    """Sample with the defaults of `llm-node chat`."""
    torch.manual_seed(0)
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
    sampling = {"do_sample": True, "temperature": 0.6, "top_p": 0.95, "max_new_tokens": int(max_tokens)}
    model.generate(**_prompts(tokenizer, [message]), **sampling, streamer=_TokenPrinter(tokenizer))


def evaluate(folder: str, task: str, *questions: str) -> None:
    """Measure the loss twice, as for the initial and the trained model. Then write the answers in batches."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder, padding_side="left")
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=fastest_dtype())
    examples = sorted(encode(tokenizer, Path(task), "test"), key=Encoded.size)
    for start in 2 * [*range(0, len(examples), _BATCH_SIZE)]:
        print(torch.nn.functional.cross_entropy(*answer_logits(model, examples[start : start + _BATCH_SIZE])))
    batches = [tokenizer.pad({"input_ids": [example.prompt for example in examples]}, return_tensors="pt")]
    batches += [_prompts(tokenizer, [*questions])] if questions else []
    for batch in batches:
        written = model.generate(**batch, do_sample=False, max_new_tokens=_ANSWER_TOKENS)
        print(tokenizer.batch_decode(written[:, batch["input_ids"].shape[1] :], skip_special_tokens=True))


if __name__ == "__main__":
    with torch.inference_mode():
        (chat if sys.argv[1] == "chat" else evaluate)(*sys.argv[2:])

"""Times the answers of a model with LoRA adapters of rank 16, with the sampling settings of `chat`. See turns.py for its files.

    python -m tests.benchmarks.gpu_runs.chat MODEL TOOL

    ours                    the conversation of `llm-node chat --model`, with its template and its text
    transformers            `generate` in bf16, with the adapters as peft loads them
    transformers_compiled   the same after merging the adapters, with a static cache, for which it compiles and replays its step

Each answer begins a conversation, and its time includes the prompt. Loading and the first answers are not timed.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch

import kernels  # noqa: F401  # keeps transformers from taking it for Hugging Face's package
from tests.benchmarks.gpu_runs.turns import GO, READY, RESULT

QUESTION = "Tell me a long story about a lighthouse."
MAX_TOKENS, TEMPERATURE, TOP_P = 256, 0.6, 0.95
WARM_UP_ANSWERS, TIMED_ANSWERS = 2, 3
_ADAPTERS = "adapters"


def _with_adapters(folder: str) -> Any:
    """Each process draws the same adapters."""
    import peft
    import transformers

    base = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)
    torch.manual_seed(0)
    config = peft.LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", init_lora_weights=False)
    return peft.get_peft_model(base, config).eval()


def _ours(folder: str) -> Callable[[], int]:
    from llm_node.results.chat import Chat
    from llm_node.results.pretrained_model import load_pretrained
    from llm_node.results.trained_model import Sampling
    from model.generate import generate
    from node.storage.home import Home

    _with_adapters(folder).save_pretrained(_ADAPTERS)
    trained = load_pretrained(Home.at(Path("home").resolve()), _ADAPTERS, device="auto")
    chat = Chat(trained, Sampling(max_tokens=MAX_TOKENS, temperature=TEMPERATURE, top_p=TOP_P))

    def answer() -> int:
        tokens = []

        def counted(*arguments: Any, **options: Any) -> Iterator[int]:
            for token in generate(*arguments, **options):
                tokens.append(token)
                yield token

        chat._turns.clear()
        with mock.patch("llm_node.results.trained_model.generate", counted):
            list(chat.ask(QUESTION))
        return len(tokens)

    return answer


def _transformers(folder: str, *, is_compiled: bool) -> Callable[[], int]:
    import transformers

    torch.backends.cuda.enable_cudnn_sdp(False)  # it plans anew for each shape
    model = _with_adapters(folder)
    model = (model.merge_and_unload() if is_compiled else model).to("cuda" if torch.cuda.is_available() else "cpu")
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(folder)
    options = {"max_new_tokens": MAX_TOKENS, "do_sample": True, "temperature": TEMPERATURE, "top_p": TOP_P, "top_k": 0}

    def answer() -> int:
        messages = [{"role": "user", "content": QUESTION}]
        prompt = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
        text = model.generate(
            **prompt.to(model.device), **options, cache_implementation="static" if is_compiled else None
        )
        tokens = text[0, prompt["input_ids"].shape[1] :].tolist()
        tokenizer.decode(tokens)
        return len(tokens)

    return answer


def main(folder: str, tool: str) -> None:
    answer = _ours(folder) if tool == "ours" else _transformers(folder, is_compiled=tool == "transformers_compiled")
    for _ in range(WARM_UP_ANSWERS):
        answer()
    Path(READY).touch()
    while not Path(GO).exists():
        time.sleep(0.05)
    began_s = time.perf_counter()
    num_tokens = sum(answer() for _ in range(TIMED_ANSWERS))
    figures = {
        "tokens_per_s": round(num_tokens / (time.perf_counter() - began_s), 1),
        "tokens": num_tokens,
        "vram_gib": round(torch.cuda.max_memory_reserved() / 2**30, 1),
    }
    Path("partial").write_text(json.dumps(figures))
    Path("partial").rename(RESULT)


if __name__ == "__main__":
    main(*sys.argv[1:])

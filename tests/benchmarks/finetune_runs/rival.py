"""The rival: LoRA of rank 16 in a plain loop of transformers and peft, with what an expert would add.

That is bf16 where it is faster, batches of similar length, logits only for the answers, and fused AdamW with warmup and linear
decay. trl's `SFTTrainer` takes about twice as long on a CPU. The rival trains on all examples, and measures no held-out loss.
It writes the merged model, or with `--in-4-bits` only the adapters. The last line is a JSON object.
"""

import argparse
import json
import random
import time
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, get_linear_schedule_with_warmup

from tests.benchmarks.finetune_runs.judge import Encoded, answer_logits, encode, fastest_dtype

_BATCH_SIZE = 8
_SORTED_BATCHES = 8
_ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]


def epoch_batches(examples: list[Encoded], draw: random.Random) -> list[list[Encoded]]:
    shuffled = draw.sample(examples, len(examples))
    batches = []
    for start in range(0, len(shuffled), _SORTED_BATCHES * _BATCH_SIZE):
        similar = sorted(shuffled[start : start + _SORTED_BATCHES * _BATCH_SIZE], key=Encoded.size)
        batches += [similar[first : first + _BATCH_SIZE] for first in range(0, len(similar), _BATCH_SIZE)]
    return draw.sample(batches, len(batches))


def train(base: Any, batches: list[list[Encoded]], *, rate: float, dtype: torch.dtype) -> None:
    adapters = [weight for weight in base.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(adapters, lr=rate, weight_decay=0, fused=True)
    schedule = get_linear_schedule_with_warmup(optimizer, len(batches) // 10, len(batches))
    for batch in batches:
        with torch.autocast("cpu", torch.bfloat16, enabled=dtype == torch.bfloat16):
            logits, targets = answer_logits(base, batch)
        torch.autograd.backward(torch.nn.functional.cross_entropy(logits, targets))
        torch.nn.utils.clip_grad_norm_(adapters, 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("model", "task", "output"):
        parser.add_argument(name)
    for name, kind in {"--rate": float, "--epochs": int, "--seed": int}.items():
        parser.add_argument(name, type=kind, required=True)
    parser.add_argument("--in-4-bits", action="store_true", help="NF4 with double quantization")
    arguments = parser.parse_args()
    torch.manual_seed(arguments.seed)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    examples = encode(tokenizer, Path(arguments.task), "train")
    draw = random.Random(arguments.seed)
    batches = [batch for _ in range(arguments.epochs) for batch in epoch_batches(examples, draw)]
    dtype = fastest_dtype()
    nf4 = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
    )
    base = AutoModelForCausalLM.from_pretrained(
        arguments.model, dtype=dtype, quantization_config=nf4 if arguments.in_4_bits else None, device_map="cpu"
    )
    targets = _ATTENTION if getattr(base.config, "num_local_experts", 0) else "all-linear"
    model: Any = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules=targets))
    started_s = time.perf_counter()
    train(base, batches, rate=arguments.rate, dtype=dtype)
    training_s = time.perf_counter() - started_s
    (model if arguments.in_4_bits else model.merge_and_unload()).save_pretrained(arguments.output)
    tokenizer.save_pretrained(arguments.output)
    print(json.dumps({"training_s": round(training_s, 1), "steps": len(batches), "exported_at_s": time.time()}))


if __name__ == "__main__":
    main()

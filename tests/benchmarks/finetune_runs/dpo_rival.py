"""The rival for DPO: trl's `DPOTrainer` with LoRA of rank 16, and the settings that are fastest on a CPU.

These are bf16 only where it is faster, no activation checkpointing, batches of similar length, and fused AdamW. In a single epoch,
precomputing the reference saves nothing. The rival trains on all pairs, and measures no held-out loss. It writes the merged
model. The last line is a JSON object with CPU seconds.
"""

import argparse
import json
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer

from tests.benchmarks.finetune_runs.judge import fastest_dtype

_BATCH_SIZE = 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("model", "task", "output"):
        parser.add_argument(name)
    for name in ("--rate", "--epochs"):
        parser.add_argument(name, type=float, required=True)
    arguments = parser.parse_args()
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    pairs = [*map(json.loads, Path(arguments.task, "train.jsonl").read_text().splitlines())]
    for pair in pairs:  # with messages, trl would also train the line break after the end token
        chat = [{"role": "user", "content": pair["prompt"]}]
        pair["prompt"] = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        pair["length"] = max(len(tokenizer.encode(pair["prompt"] + pair[side])) for side in ("chosen", "rejected"))
    dtype = fastest_dtype()
    config = DPOConfig(
        arguments.output,
        learning_rate=arguments.rate,
        num_train_epochs=arguments.epochs,
        per_device_train_batch_size=_BATCH_SIZE,
        warmup_steps=0.1,
        optim="adamw_torch_fused",
        train_sampling_strategy="group_by_length",
        remove_unused_columns=False,
        activation_checkpointing=False,
        bf16=dtype == torch.bfloat16,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
    )
    trainer: Any = DPOTrainer(
        AutoModelForCausalLM.from_pretrained(arguments.model, dtype=dtype),
        args=config,
        train_dataset=Dataset.from_list(pairs),
        processing_class=tokenizer,
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    started_s = time.process_time()
    num_steps = trainer.train().global_step
    training_s = time.process_time() - started_s
    trainer.model.merge_and_unload().save_pretrained(arguments.output)
    tokenizer.save_pretrained(arguments.output)
    print(
        json.dumps({"training_s": round(training_s, 1), "steps": num_steps, "export_s": round(time.process_time(), 1)})
    )


if __name__ == "__main__":
    main()

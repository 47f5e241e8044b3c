"""QLoRA with transformers, peft and bitsandbytes: `python -m tests.benchmarks.size_runs.rival MODEL TABLE FOLDER`.

It has their settings for little memory: NF4 with double quantization, and activation checkpointing. It computes in fp32, because
most CPUs are slow in bf16. It measures no held-out loss, and writes only the adapters. The last line has its tokens per second.
"""

import csv
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer


def main(model: str, table: str, folder: str) -> None:
    """Train for one epoch on the two columns of the table."""
    _, *rows = csv.reader(Path(table).read_text().splitlines())
    examples = [
        {"prompt": [{"role": "user", "content": request}], "completion": [{"role": "assistant", "content": category}]}
        for request, category in rows
    ]
    in_4_bits = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(
            model, dtype=torch.float32, quantization_config=in_4_bits, device_map="cpu"
        ),
        args=SFTConfig(
            output_dir=folder,
            num_train_epochs=1,
            per_device_train_batch_size=4,
            learning_rate=2e-4,
            bf16=False,
            activation_checkpointing=True,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        ),
        train_dataset=Dataset.from_list(examples),
        peft_config=LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    for adapter in (parameter for parameter in trainer.model.parameters() if parameter.requires_grad):
        adapter.data = adapter.data.float()  # trl gives the adapters of a quantized model bf16
    seconds = trainer.train().metrics["train_runtime"]
    trainer.save_model(folder)
    print(sum(map(len, trainer.train_dataset["input_ids"])) / seconds)


if __name__ == "__main__":
    main(*sys.argv[1:])

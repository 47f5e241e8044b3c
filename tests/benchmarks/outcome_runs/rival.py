"""Fine-tunes with trl's `SFTTrainer`: `python -m tests.benchmarks.outcome_runs.rival MODEL DATA FOLDER`.

The adapters and the learning rate are those of the LoRA example in trl's documentation ("PEFT Integration"), but on all linear
layers, which learns more. Batch size and epochs are its defaults. For speed on a CPU, bf16 and activation checkpointing are off.
Only the answers count in the loss, as in our run. The last line of the output is the number of steps.
"""

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM
from trl import SFTConfig, SFTTrainer


def main(model: str, data: str, folder: str) -> None:
    """Train, and write the merged model to `folder`."""
    conversations = [json.loads(line)["messages"] for line in Path(data).read_text().splitlines()]
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
        args=SFTConfig(
            output_dir=folder,
            learning_rate=2e-4,
            bf16=False,
            activation_checkpointing=False,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        ),
        train_dataset=Dataset.from_list([{"prompt": each[:-1], "completion": each[-1:]} for each in conversations]),
        peft_config=LoraConfig(
            r=32, lora_alpha=16, lora_dropout=0.05, target_modules="all-linear", task_type="CAUSAL_LM"
        ),
    )
    num_steps = trainer.train().global_step
    trainer.model.merge_and_unload().save_pretrained(folder)
    trainer.processing_class.save_pretrained(folder)
    print(num_steps)


if __name__ == "__main__":
    main(*sys.argv[1:])

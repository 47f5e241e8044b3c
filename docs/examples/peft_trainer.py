"""Trains LoRA adapters with `transformers.Trainer`, together with other machines. It needs transformers, accelerate and peft.

    python peft_trainer.py --model NAME --text input.txt        # hosts the run, and prints its invitation link
    python peft_trainer.py LINK --model NAME --text input.txt   # each further peer

Only the adapters are sent. Each peer loads the frozen model by itself.
"""

import argparse
import logging
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import llm_node

LENGTH = 128
NUM_HELDOUT = 8


def train(model, link, tokens, home):
    rows = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)

    def heldout_loss():
        batch = rows[:NUM_HELDOUT].to(model.device)
        return model(input_ids=batch, labels=batch).loss

    arguments = TrainingArguments(
        output_dir="adapter",
        max_steps=10**9,  # the callback stops the training when the run ends
        per_device_train_batch_size=4,
        learning_rate=2e-4,
        lr_scheduler_type="constant",
        dataloader_pin_memory=torch.accelerator.is_available(),
        logging_steps=10,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=[{"input_ids": row, "labels": row} for row in rows[NUM_HELDOUT:]],
        callbacks=[llm_node.SwarmCallback(link, loss=heldout_loss, home=home)],
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("link", nargs="?", help="join the run of this invitation link; without it, host the run")
    parser.add_argument("--model", required=True, help="a folder, or a name on the Hugging Face Hub")
    parser.add_argument("--text", type=Path, default="input.txt")
    parser.add_argument("--home", help="each script on one machine needs its own folder")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")

    lora = LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(args.model), lora)
    tokens = AutoTokenizer.from_pretrained(args.model)(args.text.read_text())["input_ids"]
    train(model, args.link or llm_node.Host("adapters", unit="sequences", days=1 / 24), tokens, args.home)

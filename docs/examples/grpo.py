"""Reinforcement learning with trl's `GRPOTrainer`, together with other machines. The model learns to add two digits.

    python grpo.py --model NAME        # hosts the run, and prints its invitation link
    python grpo.py LINK --model NAME   # each further peer

Each peer samples its own completions and computes their rewards. Only weights are sent.
"""

import argparse

import torch
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

import llm_node

TASKS = [{"prompt": f"{a} + {b} =", "answer": str(a + b)} for a in range(5) for b in range(5)]


def is_correct(completions, answer, **unused):
    return [float(text.split()[:1] == [expected]) for text, expected in zip(completions, answer)]


def new_trainer(model, output, *, steps, lr, callbacks, **settings):
    has_gpu = torch.accelerator.is_available()
    config = GRPOConfig(
        output,
        max_steps=steps,
        learning_rate=lr,
        lr_scheduler_type="constant",
        per_device_train_batch_size=32,
        num_generations=8,
        max_completion_length=2,
        bf16=has_gpu,
        use_cpu=not has_gpu,
        **settings,
    )
    return GRPOTrainer(model, is_correct, config, train_dataset=Dataset.from_list(TASKS), callbacks=callbacks)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("link", nargs="?", help="join the run of this invitation link; without it, host the run")
    parser.add_argument("--model", required=True, help="a folder, or a name on the Hugging Face Hub")
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--lr", type=float, default=1e-6)
    parser.add_argument("--home", help="each script on one machine needs its own folder")
    parser.add_argument("--output", default="grpo", help="its last checkpoint is the final model")
    args = parser.parse_args()

    swarm = llm_node.SwarmCallback(args.link or llm_node.Host("grpo", unit="completions"), home=args.home)
    new_trainer(args.model, args.output, steps=args.steps, lr=args.lr, callbacks=[swarm]).train()

"""Preference tuning with trl's `DPOTrainer`, together with other machines.

    python dpo.py --model NAME --data pairs.jsonl        # hosts the run, and prints its invitation link
    python dpo.py LINK --model NAME --data pairs.jsonl   # each further peer

Each line of the data has the fields `prompt`, `chosen` and `rejected`. Each peer may have other data. It loads the reference
model by itself, so all peers must name the same model.

This script trains all weights. For adapters and shared pairs, `llm-node train --dpo` needs no script (docs/guides/objectives.md).
"""

import argparse
import json
from pathlib import Path

import torch
from datasets import Dataset
from trl import DPOConfig, DPOTrainer

import llm_node

parser = argparse.ArgumentParser()
parser.add_argument("link", nargs="?", help="join the run of this invitation link; without it, host the run")
parser.add_argument("--model", required=True, help="a folder, or a name on the Hugging Face Hub")
parser.add_argument("--data", type=Path, required=True)
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--lr", type=float, default=1e-6)
parser.add_argument("--home", help="each script on one machine needs its own folder")
parser.add_argument("--output", default="dpo", help="its last checkpoint is the final model")
args = parser.parse_args()

has_gpu = torch.accelerator.is_available()
config = DPOConfig(
    args.output, max_steps=args.steps, learning_rate=args.lr, lr_scheduler_type="constant", bf16=has_gpu, use_cpu=not has_gpu
)
pairs = Dataset.from_list([json.loads(line) for line in args.data.read_text().splitlines()])
swarm = llm_node.SwarmCallback(args.link or llm_node.Host("dpo", unit="pairs"), home=args.home)
DPOTrainer(args.model, args=config, train_dataset=pairs, callbacks=[swarm]).train()

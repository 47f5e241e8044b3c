"""The tests and benchmarks."""

import os
from pathlib import Path

import kernels  # noqa: F401  # otherwise transformers takes this folder for Hugging Face's package
from protocol.helpers.hub_timeouts import limit_hub_timeouts

ROOT = Path(__file__).parents[1]
"""The folder of the repository."""

# No test or benchmark may reach the real public network. Tests that need one start their own (tests/net/internet.py).
os.environ["LIBP2P_BOOTSTRAP_PEERS"] = ""
# Nor may they reach Weights & Biases, whose library other packages use too if it is installed.
os.environ["WANDB_MODE"] = "offline"
os.environ["WANDB_ERROR_REPORTING"] = "false"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # trl reports each trainer
limit_hub_timeouts()  # as the command does
